//! The public locking primitives, each a thin wrapper around a raw lock.

// The constructors appear on the page of `Client` in this order.
mod mutex;
mod reentrant_mutex;
mod rwlock;
mod semaphore;

mod fair_mutex;
mod guard;
mod multi_mutex;
mod sendable;
#[cfg(feature = "serde")]
mod shared_value;

use std::marker::PhantomData;

pub use fair_mutex::FairMutex;
pub(crate) use guard::Sealed;
pub use guard::{FencedGuard, Guard};
pub use multi_mutex::{MultiMutex, MultiMutexGuard};
pub use mutex::{Mutex, MutexGuard};
pub use reentrant_mutex::{ReentrantMutex, ReentrantMutexGuard};
pub use rwlock::{RwLock, RwLockReadGuard, RwLockWriteGuard};
pub use semaphore::{Semaphore, SemaphorePermit};
pub use sendable::Sendable;
#[cfg(feature = "serde")]
pub use shared_value::SharedValue;

/// Makes a guard `Sync` but not `Send`, because deadlock detection and reentrancy track which
/// thread holds each lock.
pub(crate) struct ThreadBound(PhantomData<std::sync::MutexGuard<'static, ()>>);
