//! A distributed mutex with FIFO ordering among all threads.

use std::time::{Duration, Instant};

use super::MutexGuard;
#[cfg(doc)]
use crate::Mutex;
use crate::admin::{self, LockInfo};
use crate::client::Client;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;
use crate::options::LockOptions;
use crate::protocol::{LockKind, MutexSpec};
use crate::raw::{Queueing, RawLock};
use crate::wait::Wait;

/// A distributed mutex that is granted in FIFO order among all threads of all processes.
///
/// A [`Mutex`] lets threads that share a client pass the lock among themselves for a short time,
/// ahead of other processes. Use a `FairMutex` if every thread must wait its turn.
///
/// In all other respects, this type behaves like a [`Mutex`], and it can also be
/// [lost](crate::guide::writing#fencing) while held. A `FairMutex` and a `Mutex` with the same name
/// are the same lock.
///
/// # Fairness
///
/// Each waiting thread has its own entry in the server's queue. Every handoff goes through Redis,
/// which costs throughput when threads of one process contend.
///
/// A waiter that dies or is paused is usually skipped within four seconds. However, if the first
/// waiter freezes just before its turn, Redis may still grant it the lock. The others then wait for
/// one TTL, and the next holder sees [`Abandoned`](crate::Predecessor::Abandoned). The guide lists
/// the [exceptions to FIFO order](crate::guide::limits#fairness).
///
/// # Examples
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// # fn print_document() {}
/// let printer = client.fair_mutex("printer");
/// let guard = printer.lock()?;
/// print_document();
///
/// // The mutex with the same name is locked too.
/// assert!(client.mutex("printer").is_locked()?);
/// guard.unlock()?;
/// assert!(!printer.is_locked()?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct FairMutex {
    raw: RawLock,
}

impl Client {
    /// Creates a handle to the [`FairMutex`] called `name`, without contacting Redis.
    ///
    /// The [name](crate::ErrorKind::InvalidName) and the options are validated on use.
    #[must_use = "creating a handle does not acquire the lock"]
    pub fn fair_mutex(&self, name: impl AsRef<str>) -> FairMutex {
        FairMutex {
            raw: RawLock::new(&self.inner, name.as_ref(), LockKind::Mutex),
        }
    }
}

impl FairMutex {
    /// Sets the TTL, which bounds how long a crashed holder keeps the mutex.
    ///
    /// This is a shorthand for [`LockOptions::ttl`], which describes the default and the limits.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_options(LockOptions::new().ttl(ttl))
    }

    /// Applies the options that are set in `options`, and keeps the others.
    #[must_use]
    pub fn with_options(mut self, options: LockOptions) -> Self {
        self.raw.set_options(options);
        self
    }

    /// Acquires the mutex, blocking the current thread until all earlier callers have released it.
    ///
    /// # Errors
    ///
    /// Same as [`Mutex::lock`].
    pub fn lock(&self) -> Result<MutexGuard> {
        self.lock_with(Wait::default())
    }

    /// Attempts to acquire the mutex without waiting for other holders.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if the mutex is locked or has waiters. Other errors are the same
    /// as for [`lock`](Self::lock).
    pub fn try_lock(&self) -> Result<MutexGuard> {
        self.lock_with(Wait::immediate())
    }

    /// Attempts to acquire the mutex, waiting for other holders for at most `timeout`.
    ///
    /// See [`Mutex::try_lock_for`] for how outages and short timeouts are handled.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] if the timeout expires. Other errors are the same as for
    /// [`lock`](Self::lock).
    pub fn try_lock_for(&self, timeout: Duration) -> Result<MutexGuard> {
        self.lock_with(Wait::for_duration(timeout))
    }

    /// Attempts to acquire the mutex, waiting for other holders until `deadline`.
    ///
    /// # Errors
    ///
    /// Same as [`try_lock_for`](Self::try_lock_for).
    pub fn try_lock_until(&self, deadline: Instant) -> Result<MutexGuard> {
        self.lock_with(Wait::until(deadline))
    }

    /// Attempts to acquire the mutex with the timeout and cancellation token of a [`Wait`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Cancelled`] if the wait is cancelled. Other errors are the same as for
    /// [`try_lock_for`](Self::try_lock_for).
    pub fn lock_with(&self, wait: impl Into<Wait>) -> Result<MutexGuard> {
        let raw = self.raw.lock(MutexSpec, Queueing::Server, &wait.into())?;
        Ok(MutexGuard::new(raw))
    }

    /// Returns the name of the mutex.
    pub fn name(&self) -> &str {
        self.raw.name()
    }

    /// Fetches a snapshot of the mutex's state, holders and waiters.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidName`] if the name is invalid, or an error such as
    /// [`ErrorKind::Unavailable`] if the request fails.
    pub fn inspect(&self) -> Result<LockInfo> {
        admin::inspect(&self.raw)
    }

    /// Queries whether the mutex is locked.
    ///
    /// The result can be stale by the time it is returned, so do not use it for synchronization.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn is_locked(&self) -> Result<bool> {
        admin::is_locked(&self.raw)
    }

    /// Revokes the mutex from its holder. Returns `false` if there was nothing to revoke.
    ///
    /// Holders on other clients do not notice immediately, and an unrelated key with the same name
    /// can be deleted. See [`Mutex::force_unlock`].
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn force_unlock(&self) -> Result<bool> {
        admin::force_unlock(&self.raw)
    }
}
