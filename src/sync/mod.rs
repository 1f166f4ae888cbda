//! The public locking primitives, each a thin wrapper around a raw lock.

mod fair_mutex;
mod job;
mod multi_mutex;
mod mutex;
mod reentrant_mutex;
mod rwlock;
mod semaphore;

use std::marker::PhantomData;

pub use fair_mutex::{FairMutex, FairMutexGuard, OwnedFairMutexGuard};
pub use job::{Job, JobRun, OwnedJobRun};
pub use multi_mutex::{MultiMutex, MultiMutexGuard, OwnedMultiMutexGuard};
pub use mutex::{Mutex, MutexGuard, OwnedMutexGuard};
pub use reentrant_mutex::{ReentrantMutex, ReentrantMutexGuard};
pub use rwlock::{OwnedRwLockWriteGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
pub use semaphore::{Semaphore, SemaphorePermit};

/// Marks a guard that must stay on the thread that acquired it.
///
/// Deadlock detection tracks which thread holds each lock, so such a guard is [`Sync`] but not
/// [`Send`]. Methods such as [`MutexGuard::into_owned`] lift the restriction.
///
/// ```compile_fail,E0277
/// fn release_elsewhere(guard: leasehold::MutexGuard) {
///     std::thread::spawn(move || drop(guard));
/// }
/// ```
#[derive(Debug)]
pub struct ThreadBound(PhantomData<std::sync::MutexGuard<'static, ()>>);

/// Marks a guard that can be sent to another thread, such as [`OwnedMutexGuard`].
///
/// Its lock is excluded from deadlock detection: a thread that owns the guard and acquires the same
/// lock again blocks instead of failing with [`ErrorKind::Deadlock`](crate::ErrorKind::Deadlock).
#[derive(Debug)]
pub struct Unbound(());
