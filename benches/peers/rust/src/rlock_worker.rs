//! The worker for rlock's blocking API.

use std::cell::RefCell;
use std::time::Duration;

use redis::{Commands, Connection};
use rlock::sync_lock::{RLock, RLockGuard, RMultiKeyLockGuard, RReadLockGuard, RWriteLockGuard};
use rlock::{AcquireOptions, LockKeys};

use crate::protocol::{self, Result};
use crate::target::{Target, settle, stock_keys};

pub(crate) fn serve(ports: &str, id: &str, url: &str) -> Result<()> {
    let mut options = AcquireOptions::builder();
    if id == "rlock-1ms" {
        options = options.retry_interval(Duration::from_millis(1));
    }
    let options = options.build()?;
    let manager = RLock::new(protocol::with_nodelay(url)?)?;
    let server = redis::Client::open(protocol::with_nodelay(url)?)?;
    protocol::serve(
        ports,
        |target| Guard::acquire(&manager, target, options.clone()),
        |guard| guard.release(&server),
    )
}

/// Reads and writes the balances at `keys`, on the current thread's own connection.
fn transfer(server: &redis::Client, keys: &[String]) -> Result<()> {
    thread_local! {
        static CONNECTION: RefCell<Option<Connection>> = const { RefCell::new(None) };
    }
    let mut connection = match CONNECTION.take() {
        Some(connection) => connection,
        None => server.get_connection()?,
    };
    let mut counts: Vec<i64> = connection.mget(keys)?;
    settle(&mut counts);
    let pairs: Vec<_> = keys.iter().zip(counts).collect();
    let () = connection.mset(&pairs)?;
    CONNECTION.set(Some(connection));
    Ok(())
}

enum Guard {
    Mutex(RLockGuard),
    Read(RReadLockGuard),
    Write(RWriteLockGuard),
    Set(RMultiKeyLockGuard),
    Transfer(RMultiKeyLockGuard, Vec<String>),
}

impl Guard {
    fn acquire(manager: &RLock, target: &str, options: AcquireOptions) -> Result<Self> {
        Ok(match Target::parse(target)? {
            Target::Mutex(name) => Self::Mutex(manager.acquire_mutex_with_options(name, options)?),
            Target::Read(name) => Self::Read(manager.acquire_read_with_options(name, options)?),
            Target::Write(name) => Self::Write(manager.acquire_write_with_options(name, options)?),
            Target::Set(names) => {
                let keys = LockKeys::new(names)?;
                Self::Set(manager.acquire_multi_key_mutex_with_options(&keys, options)?)
            }
            Target::Transfer(accounts) => {
                let balances = stock_keys(&accounts);
                let keys = LockKeys::new(accounts)?;
                let guard = manager.acquire_multi_key_mutex_with_options(&keys, options)?;
                Self::Transfer(guard, balances)
            }
            Target::Permit(..) | Target::Nested(_) | Target::Sale(_) | Target::Update(_) => {
                return Err(format!("unsupported target: {target}").into());
            }
        })
    }

    /// Waits for the server, as the other workers do. Dropping a guard only queues its release.
    fn release(self, server: &redis::Client) -> Result<()> {
        match self {
            Self::Mutex(mut guard) => guard.release()?,
            Self::Read(mut guard) => guard.release()?,
            Self::Write(mut guard) => guard.release()?,
            Self::Set(mut guard) => guard.release()?,
            Self::Transfer(mut guard, keys) => {
                transfer(server, &keys)?;
                guard.release()?;
            }
        }
        Ok(())
    }
}
