//! The life cycle of one lock, shared by all primitives.
//!
//! [`RawLock::lock`] waits in the `local_queue`, then as a `waiter` on the server, and returns a
//! [`RawGuard`]. A `watchdog` renews the guard's lease. Dropping the guard joins the watchdog and
//! then runs the release script.

mod client;
pub(crate) mod deadlock;
mod guard;
mod lease;
mod lease_state;
mod local_queue;
mod lock;
mod multi;
mod predecessor;
mod reentrant;
mod request;
mod transaction;
mod wait_state;
mod waiter;
mod watchdog;

pub(crate) use client::{ClientHandle, ClientInner, Settings};
pub(crate) use guard::RawGuard;
pub use lease::Lease;
#[cfg(all(feature = "testing", unix))]
pub(crate) use lease_state::LeaseState;
pub(crate) use lock::RawLock;
pub(crate) use multi::RawMultiGuard;
pub use predecessor::Predecessor;
pub(crate) use reentrant::ReentrantGuard;
pub(crate) use request::{Admission, Queueing};
pub(crate) use transaction::transaction;
