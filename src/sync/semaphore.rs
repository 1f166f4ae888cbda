//! A distributed counting semaphore.

use std::fmt;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use crate::admin::{self, LockInfo};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::LockOptions;
use crate::protocol::{Claim, LockKind, PermitsClaim};
use crate::raw::{Lease, Queueing, RawGuard, RawLock};
use crate::telemetry::EventKind;
use crate::wait::Wait;
#[cfg(doc)]
use crate::{ErrorKind, Mutex, MutexGuard};

/// A distributed counting semaphore, for limiting concurrency or rate across processes.
///
/// A semaphore has a total number of *permits*. Each caller acquires one or more, and waits if too
/// few are available. Every acquisition has its own lease, so the permits of a crashed holder
/// become available again after its TTL.
///
/// Like any lock, a permit can be [lost](crate::guide::limits) while held. It cannot protect writes
/// with a fencing token, because several holders run concurrently.
///
/// A `Semaphore` and a [`Mutex`] with the same name are separate locks. On Redlock, this type is
/// not supported, and its operations fail with [`ErrorKind::Unsupported`].
///
/// # Changing the number of permits
///
/// Redis stores the total while the semaphore is in use, so that all processes agree on it. If you
/// pass a different number to [`Client::semaphore`] during that time, the handle logs a warning and
/// uses the stored total. To change the total for everyone, call
/// [`set_permits`](Self::set_permits).
///
/// # Fairness
///
/// Permits are granted in FIFO order. A large request at the front of the queue blocks smaller ones
/// behind it, even if enough permits are available for them.
///
/// # Examples
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// # fn upload() {}
/// // Allow five concurrent uploads across all hosts.
/// let uploads = client.semaphore("uploads", 5);
/// let permit = uploads.acquire()?;
/// assert_eq!(uploads.available_permits()?, 4);
/// upload();
///
/// drop(permit);
/// assert_eq!(uploads.available_permits()?, 5);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Rate limiting
///
/// To limit how often something starts, set [`LockOptions::hold_at_least`]. Each permit then stays
/// in use for at least that long after the acquire returns, even if its holder releases it earlier
/// or crashes. To change the rate later, call [`set_permits`](Self::set_permits).
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// # fn send_request() {}
/// use leasehold::LockOptions;
/// use std::time::Duration;
///
/// // Start at most ten requests per minute across all hosts.
/// let per_minute = LockOptions::new().hold_at_least(Duration::from_secs(60));
/// let limiter = client.semaphore("requests", 10).with_options(per_minute);
/// // Release right away, so that a slow request does not lower the rate.
/// drop(limiter.acquire()?);
/// assert_eq!(limiter.available_permits()?, 9);
/// send_request();
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Semaphore {
    raw: RawLock,
    permits: u32,
}

impl Client {
    /// Creates a handle to the [`Semaphore`] called `name`, without contacting Redis.
    ///
    /// The [name](crate::ErrorKind::InvalidName) and the options are validated on use.
    #[must_use = "creating a handle does not acquire the lock"]
    pub fn semaphore(&self, name: impl Into<String>, permits: u32) -> Semaphore {
        Semaphore {
            raw: RawLock::new(&self.inner, name.into(), LockKind::Semaphore),
            permits,
        }
    }
}

impl Semaphore {
    /// Sets the TTL, which bounds how long a crashed holder keeps its permits.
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

    /// Acquires one permit, blocking the current thread until it is available.
    ///
    /// Deadlock detection does not cover permits. If a thread holds all of them and requests
    /// another, it blocks instead of getting an error.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidOptions`] if the handle was created with zero permits. Other errors are
    /// the same as for [`Mutex::lock`].
    pub fn acquire(&self) -> Result<SemaphorePermit> {
        self.acquire_with(Wait::default())
    }

    /// Attempts to acquire one permit without waiting for other holders.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if no permit is available or other callers are queued ahead. Other
    /// errors are the same as for [`acquire`](Self::acquire).
    pub fn try_acquire(&self) -> Result<SemaphorePermit> {
        self.acquire_with(Wait::immediate())
    }

    /// Attempts to acquire one permit, blocking for at most `timeout`.
    ///
    /// See [`Mutex::try_lock_for`] for how outages and short timeouts are handled.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] if the timeout expires. Other errors are the same as for
    /// [`acquire`](Self::acquire).
    pub fn try_acquire_for(&self, timeout: Duration) -> Result<SemaphorePermit> {
        self.acquire_with(Wait::for_duration(timeout))
    }

    /// Attempts to acquire one permit, blocking until `deadline` at the latest.
    ///
    /// # Errors
    ///
    /// Same as [`try_acquire_for`](Self::try_acquire_for).
    pub fn try_acquire_until(&self, deadline: Instant) -> Result<SemaphorePermit> {
        self.acquire_with(Wait::until(deadline))
    }

    /// Attempts to acquire one permit with the timeout and cancellation token of a [`Wait`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Cancelled`] if the wait is cancelled. Other errors are the same as for
    /// [`try_acquire_for`](Self::try_acquire_for).
    pub fn acquire_with(&self, wait: impl Into<Wait>) -> Result<SemaphorePermit> {
        self.acquire_many_with(1, wait)
    }

    /// Atomically acquires `n` permits, blocking the current thread until all are available.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidOptions`] if `n` is zero or exceeds the total number of permits. Other
    /// errors are the same as for [`acquire`](Self::acquire).
    pub fn acquire_many(&self, n: u32) -> Result<SemaphorePermit> {
        self.acquire_many_with(n, Wait::default())
    }

    /// Attempts to acquire `n` permits without waiting for other holders.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if fewer than `n` permits are available or other callers are
    /// queued ahead. Other errors are the same as for [`acquire_many`](Self::acquire_many).
    pub fn try_acquire_many(&self, n: u32) -> Result<SemaphorePermit> {
        self.acquire_many_with(n, Wait::immediate())
    }

    /// Attempts to acquire `n` permits with the timeout and cancellation token of a [`Wait`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] if the timeout expires, or [`ErrorKind::Cancelled`] if the wait is
    /// cancelled. Other errors are the same as for [`acquire_many`](Self::acquire_many).
    pub fn acquire_many_with(&self, n: u32, wait: impl Into<Wait>) -> Result<SemaphorePermit> {
        let claim = PermitsClaim::new(self.nonzero(n)?, self.nonzero(self.permits)?);
        let raw = self.raw.lock(claim, Queueing::Server, &wait.into())?;
        let state = &raw.lease().state;
        if let Some(mismatch) = EventKind::limit_mismatch(claim.mode(), state.acquisition.limit) {
            state.emit(mismatch);
        }
        Ok(SemaphorePermit { raw, permits: n })
    }

    /// Fetches the number of permits that are currently available.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn available_permits(&self) -> Result<u32> {
        let stored = self.inspect()?.permits;
        Ok(stored.map_or(self.permits, |permits| permits.available))
    }

    /// Overrides the total number of permits for all processes.
    ///
    /// Lowering the total does not revoke permits that are held. The override lasts until
    /// [`reset_permits`](Self::reset_permits) is called or the semaphore has been unused for a
    /// week. Until then, a handle that was created with another number logs a warning, and
    /// [`inspect`](Self::inspect) reports the override.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidOptions`] if `permits` is zero. Other errors are the same as for
    /// [`inspect`](Self::inspect).
    pub fn set_permits(&self, permits: u32) -> Result<()> {
        admin::set_limit(&self.raw, Some(self.nonzero(permits)?))
    }

    /// Removes the override made by [`set_permits`](Self::set_permits).
    ///
    /// Once the semaphore is idle, the next handle to acquire it determines the total.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn reset_permits(&self) -> Result<()> {
        admin::set_limit(&self.raw, None)
    }

    /// Returns the name of the semaphore.
    pub fn name(&self) -> &str {
        self.raw.name()
    }

    /// Fetches a snapshot of the semaphore's state, holders and waiters.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidName`] if the name is invalid, or an error such as
    /// [`ErrorKind::Unavailable`] if the request fails.
    pub fn inspect(&self) -> Result<LockInfo> {
        admin::inspect(&self.raw)
    }

    /// Queries whether any permit is in use.
    ///
    /// The result can be stale by the time it is returned, so do not use it for synchronization.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn is_locked(&self) -> Result<bool> {
        Ok(self.inspect()?.is_locked())
    }

    /// Revokes the permits of all holders. Returns `false` if there was nothing to revoke.
    ///
    /// Holders on other clients do not notice immediately. See [`Mutex::force_unlock`].
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn force_unlock(&self) -> Result<bool> {
        admin::force_unlock(&self.raw)
    }

    fn nonzero(&self, permits: u32) -> Result<NonZeroU32> {
        NonZeroU32::new(permits).ok_or_else(|| {
            Error::invalid("the number of permits must be at least 1").for_lock(self.name())
        })
    }
}

/// An RAII guard that returns one or more permits to a [`Semaphore`] when dropped.
///
/// It can be sent to another thread.
#[must_use = "if unused, the permits are released immediately"]
pub struct SemaphorePermit {
    raw: RawGuard,
    permits: u32,
}

impl SemaphorePermit {
    /// Returns the name of the semaphore.
    pub fn name(&self) -> &str {
        self.lease().name()
    }

    /// Checks that the permits are still held, without contacting Redis.
    ///
    /// # Errors
    ///
    /// Same as [`Lease::check`].
    pub fn check(&self) -> Result<()> {
        self.lease().check()
    }

    /// Returns the lease, which has further methods for monitoring and extending it.
    pub fn lease(&self) -> &Lease {
        self.raw.lease()
    }

    /// Returns the number of permits that this guard holds.
    pub fn permits(&self) -> u32 {
        self.permits
    }

    /// Releases the permits, reporting errors that dropping the guard would only log.
    ///
    /// # Errors
    ///
    /// Same as [`MutexGuard::unlock`].
    #[doc(alias = "unlock")]
    pub fn release(self) -> Result<()> {
        self.raw.unlock()
    }

    // rustc ignores the doc aliases of other crates, so only this makes it suggest `release`.
    #[doc(hidden)]
    #[deprecated(note = "use `release`")]
    pub fn unlock(self) -> Result<()> {
        self.release()
    }

    /// Returns unused permits without a [cooldown](LockOptions::hold_at_least).
    ///
    /// See [`MutexGuard::release_unused`].
    ///
    /// # Errors
    ///
    /// Same as [`release`](Self::release).
    pub fn release_unused(self) -> Result<()> {
        self.raw.rollback()
    }
}

impl fmt::Debug for SemaphorePermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SemaphorePermit")
            .field(self.raw.lease())
            .finish()
    }
}
