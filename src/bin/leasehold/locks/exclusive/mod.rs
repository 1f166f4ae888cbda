//! The exclusive lock of `leasehold run`, which is a pair of the library's locks with one name.
//!
//! The mutex excludes Rust programs that use a `Mutex`, and the write lock excludes readers. A run
//! acquires them in that order, and releases them in the opposite one. Redlock has no read-write
//! locks, so the mutex is enough there.
//!
//! Other modules see a single lock, whose guard may have two leases.

mod acquire;
mod guard;
pub(super) mod inspect;
pub(super) mod revoke;

pub(crate) use acquire::{acquire, acquire_any};
pub(crate) use guard::ExclusiveGuard;
