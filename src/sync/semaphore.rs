//! A distributed counting semaphore.

use std::fmt;
use std::time::{Duration, Instant};

use crate::admin::{self, LockInfo};
use crate::client::Client;
use crate::error::Result;
use crate::options::LockOptions;
use crate::protocol::{LockKind, PermitsSpec, Question};
use crate::raw::{Lease, Queueing, RawGuard, RawLock};
use crate::wait::Wait;
#[cfg(doc)]
use crate::{ErrorKind, Mutex, MutexGuard};

/// A distributed counting semaphore, for limiting concurrency or rate across processes.
///
/// A semaphore limits how many *permits* are in use. Each caller acquires one or more, and waits if
/// too few are available. Every acquisition has its own lease, so the permits of a crashed holder
/// become available again after its TTL. In a service, call [`Client::exit`] on `SIGTERM`, so that
/// a deploy does not tie up permits for that long.
///
/// Like any lock, a permit can be [lost](crate::guide::writing#fencing) while held. It cannot
/// protect writes with a fencing token, because several holders run concurrently.
///
/// A `Semaphore` and a [`Mutex`] with the same name are separate locks. On Redlock, this type is
/// not supported, and its operations fail with [`ErrorKind::Unsupported`].
///
/// # Changing the limit
///
/// The limit belongs to the handle: a request is granted if the permits in use, plus its own, fit
/// the number that you passed to [`Client::semaphore`]. To change the limit, deploy a new number.
/// To change it without a deploy, read it from your configuration and create a handle for each
/// call, which is cheap.
///
/// While limits differ, as in a rolling deploy, total usage can reach the highest of them. A waiter
/// with a lower limit holds up those behind it until enough permits have been released. Lowering
/// the limit never revokes a permit.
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
/// permit.release()?;
/// assert_eq!(uploads.available_permits()?, 5);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Rate limiting
///
/// To limit how often something starts, set [`LockOptions::hold_at_least`]. Each permit then stays
/// in use for at least that long after the acquire returns, even if its holder releases it earlier
/// or crashes. Add a margin to the period, because each request reaches its service a little after
/// the grant, and some take longer than others.
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// # fn send_request() {}
/// use leasehold::LockOptions;
/// use std::time::Duration;
///
/// // Start at most ten requests per minute across all hosts.
/// let per_minute = LockOptions::new().hold_at_least(Duration::from_secs(61));
/// let limiter = client.semaphore("requests", 10).with_options(per_minute);
/// // Release right away, so that a slow request does not lower the rate.
/// limiter.acquire()?.release()?;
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
    /// `permits` is the [limit](Semaphore#changing-the-limit) for requests through this handle.
    /// The [name](crate::ErrorKind::InvalidName) and the options are validated on use.
    #[must_use = "creating a handle does not acquire the lock"]
    #[doc(alias = "rate_limit")]
    pub fn semaphore(&self, name: impl AsRef<str>, permits: u32) -> Semaphore {
        Semaphore {
            raw: RawLock::new(&self.inner, name.as_ref(), LockKind::Semaphore),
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
    ///
    /// To [limit a rate](Self#rate-limiting), set [`LockOptions::hold_at_least`].
    #[must_use]
    #[doc(alias("per", "rate_limit"))]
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
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// let permit = client.semaphore("uploads", 3).acquire()?;
    /// println!("uploading, alongside at most two others");
    /// permit.release()?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn acquire(&self) -> Result<SemaphorePermit> {
        self.acquire_with(Wait::default())
    }

    /// Attempts to acquire one permit without waiting for other holders.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if no permit is available or other callers are queued ahead. Other
    /// errors are the same as for [`acquire`](Self::acquire).
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// let uploads = client.semaphore("uploads", 2);
    /// let _first = uploads.try_acquire()?;
    /// let _second = uploads.try_acquire()?;
    /// assert!(uploads.try_acquire().unwrap_err().is_busy());
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn try_acquire(&self) -> Result<SemaphorePermit> {
        self.acquire_with(Wait::immediate())
    }

    /// Attempts to acquire one permit, waiting for other holders for at most `timeout`.
    ///
    /// See [`Mutex::try_lock_for`] for how outages and short timeouts are handled.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] if the timeout expires. Other errors are the same as for
    /// [`acquire`](Self::acquire).
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// use leasehold::BusyAsNone;
    /// use std::time::Duration;
    ///
    /// let uploads = client.semaphore("uploads", 3);
    /// match uploads.try_acquire_for(Duration::from_secs(5)).busy_as_none()? {
    ///     Some(_permit) => println!("uploading"),
    ///     None => println!("too many uploads; try again later"),
    /// }
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn try_acquire_for(&self, timeout: Duration) -> Result<SemaphorePermit> {
        self.acquire_with(Wait::for_duration(timeout))
    }

    /// Attempts to acquire one permit, waiting for other holders until `deadline`.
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
    /// [`ErrorKind::InvalidOptions`] if `n` is zero or exceeds the limit of this handle. Other
    /// errors are the same as for [`acquire`](Self::acquire).
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// // Each permit stands for a gigabyte of scratch space.
    /// let scratch = client.semaphore("scratch", 100);
    /// let permit = scratch.acquire_many(30)?;
    /// assert_eq!(scratch.available_permits()?, 70);
    /// permit.release()?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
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
        let spec =
            PermitsSpec::new(n, self.permits).map_err(|error| error.for_lock(self.name()))?;
        let raw = self.raw.lock(spec, Queueing::Server, &wait.into())?;
        Ok(SemaphorePermit { raw, permits: n })
    }

    /// Fetches the number of permits that are currently available.
    ///
    /// This is the limit of this handle minus the permits in use, or zero if those exceed it.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::KeyConflict`] if the semaphore's keys hold unrelated data. Other errors are the
    /// same as for [`inspect`](Self::inspect).
    pub fn available_permits(&self) -> Result<u32> {
        let snapshot = admin::snapshot(&self.raw, Question::Summary)?;
        Ok(snapshot.available_permits(self.permits))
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

    /// Releases the permits, and fails if they were lost before this call.
    ///
    /// # Errors
    ///
    /// Same as [`MutexGuard::unlock`].
    #[doc(alias = "unlock")]
    pub fn release(self) -> Result<()> {
        self.raw.unlock()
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
