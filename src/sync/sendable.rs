//! Guards that can move between threads.

use std::fmt;

use crossbeam_channel::Receiver;
use redis::{FromRedisValue, Pipeline};

use super::guard::{FencedGuard, Guard, Sealed};
use super::{MultiMutexGuard, MutexGuard, RwLockWriteGuard};
#[cfg(doc)]
use crate::ErrorKind;
use crate::error::Result;
use crate::fencing::FencingToken;
use crate::raw::{Lease, Predecessor, transaction};

/// A guard of type `G` that can be sent to another thread. Dropping it releases the lock.
///
/// Most guards are not [`Send`], because deadlock detection tracks which thread holds each lock. To
/// move a guard to another thread, convert it with a method such as [`MutexGuard::into_sendable`].
///
/// The conversion turns off deadlock detection for that lock. If the thread that owns the guard
/// acquires the same lock again, it blocks instead of failing with [`ErrorKind::Deadlock`].
///
/// The common methods of `G` are available directly. Use [`into_inner`](Self::into_inner) for the
/// others, such as [`run`](MutexGuard::run).
///
/// # Examples
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// # fn export(_: leasehold::FencingToken) {}
/// let mutex = client.mutex("export");
/// let guard = mutex.lock()?.into_sendable();
/// let worker = std::thread::spawn(move || {
///     export(guard.fencing_token());
///     guard.unlock()
/// });
/// worker.join().expect("the worker panicked")?;
/// assert!(!mutex.is_locked()?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Without the conversion, the guard cannot leave its thread:
///
/// ```compile_fail,E0277
/// # let client = leasehold::Client::open("redis://127.0.0.1/")?;
/// let guard = client.mutex("export").lock()?;
/// std::thread::spawn(move || guard.unlock());
/// # Ok::<(), leasehold::Error>(())
/// ```
#[must_use = "if unused, the lock is released immediately"]
pub struct Sendable<G> {
    /// Never empty.
    leases: Vec<Lease>,
    /// `G` is not `Send`, but its raw guard is. This closure owns the raw guard and wraps it again.
    rebuild: Box<dyn FnOnce() -> G + Send + Sync>,
}

impl<G> Sealed for Sendable<G> {}

impl<G: Guard> Guard for Sendable<G> {
    fn leases(&self) -> &[Lease] {
        &self.leases
    }
}

impl<G: FencedGuard> FencedGuard for Sendable<G> {}

impl<G> Sendable<G> {
    /// The caller must have excluded `leases` from deadlock detection.
    pub(crate) fn new(
        leases: Vec<Lease>,
        rebuild: impl FnOnce() -> G + Send + Sync + 'static,
    ) -> Self {
        Self {
            leases,
            rebuild: Box::new(rebuild),
        }
    }

    /// Checks that the lock is still held, without contacting Redis.
    ///
    /// # Errors
    ///
    /// Same as [`Lease::check`].
    pub fn check(&self) -> Result<()> {
        self.leases.iter().try_for_each(Lease::check)
    }

    /// Returns the original guard. Its lock remains excluded from deadlock detection.
    pub fn into_inner(self) -> G {
        (self.rebuild)()
    }
}

impl<G: FencedGuard> Sendable<G> {
    /// Returns the name of the lock.
    pub fn name(&self) -> &str {
        self.lease().name()
    }

    /// Returns the fencing token of this acquisition.
    pub fn fencing_token(&self) -> FencingToken {
        self.lease().fencing_token()
    }

    /// Returns how the previous holder left its critical section.
    #[doc(alias = "previous_holder_crashed")]
    pub fn predecessor(&self) -> &Predecessor {
        self.lease().predecessor()
    }

    /// Returns the lease, which has further methods for monitoring and extending it.
    pub fn lease(&self) -> &Lease {
        &self.leases[0]
    }

    /// Runs `pipeline` as a Redis transaction that commits only if the lock is still held.
    ///
    /// # Errors
    ///
    /// See [`MutexGuard::transaction`] for guarantees and errors.
    pub fn transaction<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T> {
        transaction(&[self.lease()], pipeline)
    }
}

impl Sendable<MutexGuard> {
    /// Releases the mutex, and fails if it was lost before this call.
    ///
    /// # Errors
    ///
    /// Same as [`MutexGuard::unlock`].
    pub fn unlock(self) -> Result<()> {
        self.into_inner().unlock()
    }
}

impl Sendable<RwLockWriteGuard> {
    /// Releases the write lock, and fails if it was lost before this call.
    ///
    /// # Errors
    ///
    /// Same as [`RwLockWriteGuard::unlock`].
    pub fn unlock(self) -> Result<()> {
        self.into_inner().unlock()
    }
}

impl Sendable<MultiMutexGuard> {
    /// Returns the leases, sorted by name. Each has its own fencing token and predecessor.
    pub fn leases(&self) -> &[Lease] {
        &self.leases
    }

    /// Returns a channel that disconnects as soon as any of the mutexes is lost or released.
    pub fn ended(&self) -> &Receiver<!> {
        // The leases of a `MultiMutex` share one channel.
        self.leases[0].ended()
    }

    /// Runs `pipeline` as a Redis transaction that commits only if all mutexes are still held.
    ///
    /// # Errors
    ///
    /// See [`MultiMutexGuard::transaction`] for guarantees and errors.
    pub fn transaction<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T> {
        transaction(&self.leases.iter().collect::<Vec<_>>(), pipeline)
    }

    /// Releases all mutexes, continuing even if a release fails.
    ///
    /// # Errors
    ///
    /// Same as [`MultiMutexGuard::unlock`].
    pub fn unlock(self) -> Result<()> {
        self.into_inner().unlock()
    }
}

impl<G> fmt::Debug for Sendable<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Sendable").field(&self.leases).finish()
    }
}

/// A guard that cannot fence has no transactions, even if it becomes sendable one day.
///
/// ```compile_fail,E0599
/// fn write(guard: leasehold::Sendable<leasehold::RwLockReadGuard>) -> leasehold::Result<()> {
///     guard.transaction(&leasehold::redis::pipe())
/// }
/// ```
#[cfg(doctest)]
struct TransactionRequiresAFence;
