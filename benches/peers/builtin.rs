//! The workers that this executable contains: leasehold and a bare `BLPOP` token.

use leasehold::{
    Client, MultiMutexGuard, MutexGuard, ReentrantMutexGuard, RwLockReadGuard, RwLockWriteGuard,
    SemaphorePermit,
};
use parking_lot::Mutex;

use crate::protocol::{self, Result};
use crate::target::Target;

/// Ends the URL of a server whose replica must acknowledge each lock.
pub(crate) const REPLICATED: &str = "?replicated";

pub(crate) fn serve(ports: &str, id: &str, urls: &[&str]) -> Result<()> {
    if id == "blpop" {
        return serve_token(ports, urls[0]);
    }
    // The results describe the default settings, so no scenario may tune any.
    let client = match urls {
        [url] if url.ends_with(REPLICATED) => {
            Client::builder().url(*url).min_replicas(1).build()?
        }
        [url] => Client::open(url)?,
        _ => Client::builder().redlock(urls.iter().copied()).build()?,
    };
    if id.ends_with("-fair") {
        let lock = |name: &str| Ok(client.fair_mutex(name).lock()?);
        protocol::serve(ports, lock, |guard| Ok(guard.unlock()?))
    } else {
        protocol::serve(
            ports,
            |target| Guard::acquire(&client, target),
            Guard::release,
        )
    }
}

enum Guard {
    Mutex(MutexGuard),
    Permit(SemaphorePermit),
    Read(RwLockReadGuard),
    Write(RwLockWriteGuard),
    Set(MultiMutexGuard),
    Nested(Vec<ReentrantMutexGuard>),
}

impl Guard {
    fn acquire(client: &Client, target: &str) -> Result<Self> {
        Ok(match Target::parse(target)? {
            Target::Mutex(name) => Self::Mutex(client.mutex(name).lock()?),
            Target::Permit(name, permits) => {
                Self::Permit(client.semaphore(name, permits).acquire()?)
            }
            Target::Read(name) => Self::Read(client.rw_lock(name).read()?),
            Target::Write(name) => Self::Write(client.rw_lock(name).write()?),
            Target::Set(names) => Self::Set(client.multi_mutex(names).lock()?),
            Target::Nested(name) => {
                let mutex = client.reentrant_mutex(name);
                Self::Nested(vec![mutex.lock()?, mutex.lock()?, mutex.lock()?])
            }
        })
    }

    fn release(self) -> Result<()> {
        match self {
            Self::Mutex(guard) => guard.unlock()?,
            Self::Permit(permit) => permit.release()?,
            Self::Read(guard) => guard.unlock()?,
            Self::Write(guard) => guard.unlock()?,
            Self::Set(guard) => guard.unlock()?,
            Self::Nested(guards) => {
                for guard in guards.into_iter().rev() {
                    guard.unlock()?;
                }
            }
        }
        Ok(())
    }
}

/// Passes one list element per permit around. An element has no owner and no expiry, so a crash
/// loses it for good.
fn serve_token(ports: &str, url: &str) -> Result<()> {
    const CREATE: &str = "
        if redis.call('SETNX', KEYS[2], 1) == 1 then
            for _ = 1, tonumber(ARGV[1]) do redis.call('RPUSH', KEYS[1], 1) end
        end";
    let connection =
        Mutex::new(redis::Client::open(protocol::with_nodelay(url)?)?.get_connection()?);
    let execute = |command: &redis::Cmd| command.exec(&mut *connection.lock());
    let created = Mutex::new(String::new());
    let lock = |name: &str| {
        if *created.lock() != name {
            let tokens = Target::parse(name)?.max_holders();
            let keys = [name.to_owned(), format!("{name}:created")];
            execute(redis::cmd("EVAL").arg(CREATE).arg(2).arg(&keys).arg(tokens))?;
            *created.lock() = name.to_owned();
        }
        execute(redis::cmd("BLPOP").arg(name).arg(0))?;
        Ok(name.to_owned())
    };
    let unlock = |name: String| Ok(execute(redis::cmd("RPUSH").arg(name).arg(1))?);
    protocol::serve(ports, lock, unlock)
}
