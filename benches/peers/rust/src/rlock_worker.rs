//! The worker for rlock's blocking API.

use std::time::Duration;

use rlock::sync_lock::{RLock, RLockGuard, RMultiKeyLockGuard, RReadLockGuard, RWriteLockGuard};
use rlock::{AcquireOptions, LockKeys};

use crate::protocol::{self, Result};
use crate::target::Target;

pub(crate) fn serve(ports: &str, id: &str, url: &str) -> Result<()> {
    let mut options = AcquireOptions::builder();
    if id == "rlock-1ms" {
        options = options.retry_interval(Duration::from_millis(1));
    }
    let options = options.build()?;
    let manager = RLock::new(protocol::with_nodelay(url)?)?;
    protocol::serve(
        ports,
        |target| Guard::acquire(&manager, target, options.clone()),
        Guard::release,
    )
}

enum Guard {
    Mutex(RLockGuard),
    Read(RReadLockGuard),
    Write(RWriteLockGuard),
    Set(RMultiKeyLockGuard),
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
            Target::Permit(..) | Target::Nested(_) | Target::Sale(_) | Target::Update(_) => {
                return Err(format!("unsupported target: {target}").into());
            }
        })
    }

    /// Waits for the server, as the other workers do. Dropping a guard only queues its release.
    fn release(self) -> Result<()> {
        match self {
            Self::Mutex(mut guard) => guard.release()?,
            Self::Read(mut guard) => guard.release()?,
            Self::Write(mut guard) => guard.release()?,
            Self::Set(mut guard) => guard.release()?,
        }
        Ok(())
    }
}
