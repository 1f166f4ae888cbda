//! The life cycle of one lock, shared by all primitives.
//!
//! # Acquiring
//!
//! [`RawLock::acquire`] takes a `Claim`, which supplies the script and the replies of one kind of
//! lock, and a `Call`, which says when to give up.
//!
//! 1. The threads of a client that want the same mutex wait for their `Turn` in a `local_queue`, so
//!    that only one of them talks to the server.
//! 2. A `Waiter` repeats the acquire script. Between attempts it sleeps until it is notified or a
//!    poll is due. It rolls back any request whose outcome is indeterminate, and never uses that
//!    owner ID again. At the head of the queue, it may send one attempt in advance, which the
//!    server runs as soon as the lock is released.
//!    The server may also reply that the claim is `Done` and needs no lock.
//! 3. The grant becomes a [`RawGuard`]. If that is still alive a moment later, the client's
//!    `Starter` spawns a `watchdog` thread, which renews the lease.
//!
//! # The states of a lease
//!
//! A lease is *held* until its deadline, which counts from the time a request was sent. Renewals
//! only move the deadline forward. It then ends exactly once, in one of two ways:
//!
//! - It is *finished* by its guard, with a release or a downgrade.
//! - It is *lost* when its deadline passes, the server denies having it, a transaction under it is
//!   indeterminate, or its holder abandons it. Whichever thread notices first records the reason
//!   and signals `ended`.
//!
//! Both are final, so a late reply never revives a lease.
//!
//! # Releasing
//!
//! [`RawGuard::release`] joins the watchdog, ends the lease, and sends the script. Its `Ending` is
//! one of these:
//!
//! | Ending | Meaning | `unlock` returns |
//! |---|---|---|
//! | `Released` | The server confirmed it | `Ok` |
//! | `HandedOff` | The next local thread took over, and nothing was sent | `Ok` |
//! | `AlreadyLost` | The lease had been lost; any remains are freed in the background | `Lost` |
//! | `Revoked` | The server no longer had the lease | `Lost` |
//! | `Deferred` | The watchdog or the server did not respond; the background worker joins the one and retries the other | An indeterminate error |
//! | `Failed` | The server rejected the script | That error |
//!
//! Two variants take the same steps with another script: `guard/downgrade.rs` passes the lease to a
//! reader, and `guard/confirm.rs` retries on the caller's thread, even if the lease was lost.
//!
//! # Lock order
//!
//! A thread may take these mutexes only from top to bottom, and holds none of them during I/O or
//! while it calls application code:
//!
//! 1. A `WatchdogSlot`.
//! 2. The `registrations` of a lease.
//! 3. The local queues, the wait-for graph or the table of reentrant guards, one at a time.
//! 4. Leaves, under which no other mutex of a lock is taken: `renewal_error`, `spawn_error`, a
//!    `Signal` and the thread count of a `Worker`.

mod any;
mod call;
mod client;
mod deadline;
pub(crate) mod deadlock;
mod guard;
mod lease;
mod lease_state;
mod local_queue;
mod lock;
mod multi;
#[cfg(feature = "serde")]
mod poll;
mod predecessor;
mod reentrant;
mod request;
mod transaction;
mod wait_state;
mod waiter;
mod watchdog;

pub(crate) use any::lock_any;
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
pub(crate) use watchdog::Starter;
