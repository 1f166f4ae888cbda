//! Finds locks by name, whatever their kind.

pub(crate) mod pair;

use clap::ValueEnum;
use leasehold::inspect::LockInfo;
use leasehold::{Client, ErrorKind};

use crate::failure::Result;

/// A kind of lock. Locks of different kinds are independent even if they share a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Includes fair mutexes and other libraries' locks
    Mutex,
    RwLock,
    Semaphore,
    /// A running job of `leasehold once`
    Job,
}

impl Kind {
    pub(crate) fn inspect(self, client: &Client, name: &str) -> leasehold::Result<LockInfo> {
        match self {
            Kind::Mutex => client.mutex(name).inspect(),
            Kind::RwLock => client.rw_lock(name).inspect(),
            // Inspection reports the server's limit and ignores this one.
            Kind::Semaphore => client.semaphore(name, 1).inspect(),
            Kind::Job => client.job(name).inspect(),
        }
    }

    /// Inspects the lock that a run waits for. An exclusive run also waits for readers.
    pub(crate) fn inspect_blocker(
        self,
        client: &Client,
        name: &str,
    ) -> leasehold::Result<LockInfo> {
        if self == Kind::Mutex {
            match Kind::RwLock.inspect(client, name) {
                Ok(info) if info.holder_count > 0 => return Ok(info),
                Err(e) if e.kind() != ErrorKind::Unsupported => return Err(e),
                _ => {}
            }
        }
        self.inspect(client, name)
    }

    pub(crate) fn force_unlock(self, client: &Client, name: &str) -> leasehold::Result<bool> {
        match self {
            Kind::Mutex => client.mutex(name).force_unlock(),
            Kind::RwLock => client.rw_lock(name).force_unlock(),
            Kind::Semaphore => client.semaphore(name, 1).force_unlock(),
            Kind::Job => client.job(name).force_unlock(),
        }
    }
}

/// Inspects every kind of lock with this name, starting with the mutex.
pub(crate) fn inspect_all(client: &Client, name: &str) -> Result<Vec<(Kind, LockInfo)>> {
    let mut locks = Vec::new();
    for &kind in Kind::value_variants() {
        match kind.inspect(client, name) {
            Ok(info) => locks.push((kind, info)),
            // Redlock supports only mutexes.
            Err(e) if e.kind() == ErrorKind::Unsupported && e.nodes().is_empty() => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(locks)
}
