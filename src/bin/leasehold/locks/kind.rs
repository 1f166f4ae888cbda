//! The kinds of locks that can share a name.

use clap::ValueEnum;
use leasehold::connection::TopologyKind;
use leasehold::inspect::{LockInfo, LockKind};
use leasehold::{__private, Client, Result};

/// A kind of lock. Locks of different kinds are independent even if they share a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Includes fair mutexes and other libraries' locks
    Mutex,
    RwLock,
    Semaphore,
    /// A running job of `leasehold once`
    Job,
    /// The lock of a `SharedValue`, but not its data
    SharedValue,
}

impl Kind {
    pub(super) fn is_supported(self, client: &Client) -> bool {
        self == Kind::Mutex || client.topology() != TopologyKind::Redlock
    }

    pub(crate) fn inspect(self, client: &Client, name: &str) -> Result<LockInfo> {
        match self {
            Kind::Mutex => client.mutex(name).inspect(),
            Kind::RwLock => client.rw_lock(name).inspect(),
            // Inspection reports the server's limit and ignores this one.
            Kind::Semaphore => client.semaphore(name, 1).inspect(),
            Kind::Job => client.job(name).inspect(),
            Kind::SharedValue => client.shared_value::<()>(name).inspect(),
        }
    }

    /// Like [`inspect`](Self::inspect), but cheap enough for every waiter to repeat. It leaves out
    /// the waiters and most holders.
    pub(super) fn summarize(self, client: &Client, name: &str) -> Result<LockInfo> {
        let kind = match self {
            Kind::Mutex => LockKind::Mutex,
            Kind::RwLock => LockKind::RwLock,
            Kind::Semaphore => LockKind::Semaphore,
            Kind::Job => LockKind::Job,
            Kind::SharedValue => LockKind::SharedValue,
        };
        __private::summarize(client, name, kind)
    }

    pub(super) fn force_unlock(self, client: &Client, name: &str) -> Result<bool> {
        match self {
            Kind::Mutex => client.mutex(name).force_unlock(),
            Kind::RwLock => client.rw_lock(name).force_unlock(),
            Kind::Semaphore => client.semaphore(name, 1).force_unlock(),
            Kind::Job => client.job(name).force_unlock(),
            Kind::SharedValue => client.shared_value::<()>(name).force_unlock(),
        }
    }
}

/// Inspects every kind of lock with this name, starting with the mutex.
pub(crate) fn inspect_each_kind(client: &Client, name: &str) -> Result<Vec<(Kind, LockInfo)>> {
    let mut locks = Vec::new();
    for &kind in Kind::value_variants() {
        if kind.is_supported(client) {
            locks.push((kind, kind.inspect(client, name)?));
        }
    }
    Ok(locks)
}
