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

use std::panic::{RefUnwindSafe, UnwindSafe};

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
pub use shared_value::{SharedValue, SharedValues};

/// A `PhantomData<dyn ThreadBound>` gives a guard every auto trait but `Send`. A guard must stay on
/// its thread, because deadlock detection and reentrancy track which thread holds each lock.
///
/// This is a trait because the compiler blames the innermost type that is not `Send`. For a struct,
/// that would be one of its fields.
pub(crate) trait ThreadBound: Sync + Unpin + UnwindSafe + RefUnwindSafe {}

/// Like [`ThreadBound`], for the guards that have an `into_sendable` method.
#[expect(
    non_camel_case_types,
    reason = "the name is advice in a compiler error"
)]
pub(crate) trait ThreadBound_use_into_sendable: ThreadBound {}
