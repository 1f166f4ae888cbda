//! The life cycle of one lock, shared by all primitives.
//!
//! | Directory | Phase |
//! |---|---|
//! | `acquire` | [`RawLock`] waits until the server grants the lock |
//! | `lease` | A watchdog thread renews the [`Lease`] |
//! | `guard` | [`RawGuard`] joins the watchdog and releases the lock |
//!
//! The files next to this one hold what the phases share: the `client`, the `request` and its
//! result, and the process-local tables in `local_queue` and `deadlock`. In a `value_turn`, several
//! threads share one grant of a shared value. An `exit` cuts all three phases short, which they
//! learn from the `exit_state`.
//!
//! Imports run one way: from `acquire` and `exit` to `guard`, `client`, `lease`, and then the
//! remaining files. Every request to a server goes through [`backend`](crate::backend).
//!
//! # The states of a lease
//!
//! A lease is *held* until its deadline, which renewals move forward. It ends exactly once: either
//! its guard *finishes* it, with a release or a downgrade, or it is *lost*. Both are final, so a
//! late reply never revives a lease. `lease/state.rs` has the table of states.
//!
//! # Releasing
//!
//! A guard ends the lease, joins the watchdog, and sends the script. `guard/release.rs` then
//! decides what the reply means:
//!
//! | Case | `unlock` returns |
//! |---|---|
//! | The server confirmed it, or the next local thread took over | `Ok` |
//! | The watchdog or the server did not respond in time, so the background worker takes over | `Ok` |
//! | The lease had been lost, or the server no longer had it although it had not expired | `Lost` |
//! | The server rejected the script, or a Redlock node has lost its vote | That error |
//!
//! # Lock order
//!
//! A thread may take these mutexes only from top to bottom, and holds none of them while it calls
//! the logger or an observer. Only the first is ever held during I/O.
//!
//! 1. A `WatchdogSlot`, which the starter holds while it renews in place of the watchdog.
//! 2. The `registrations` of a lease.
//! 3. The local queues, the wait-for graph or the table of reentrant guards, one at a time.
//! 4. Leaves, under which no other mutex of a lock is taken: `renewal_failure`, `unrepaired`,
//!    `unreported_loss`, `unshortened`, `spawn_error`, a `Signal`, the `fate` of a store, the
//!    `LeaseRegistry`, the metrics and the thread count of a `Worker`.

mod acquire;
mod client;
pub(crate) mod deadlock;
mod exit;
mod exit_state;
mod guard;
mod lease;
mod local_queue;
mod request;
mod value_turn;

pub(crate) use acquire::RawLock;
pub(crate) use acquire::any::lock_any;
pub(crate) use acquire::set::RawMultiGuard;
pub(crate) use client::{ClientHandle, ClientInner, Settings};
pub(crate) use guard::RawGuard;
pub(crate) use guard::commit::{query, transaction};
#[cfg(feature = "serde")]
pub(crate) use guard::commit::{script_transaction, snapshot};
pub(crate) use guard::reentrant::ReentrantGuard;
#[cfg(feature = "serde")]
pub(crate) use guard::store::ValueGuard;
pub use lease::Lease;
pub(crate) use lease::Starter;
pub(crate) use request::Queueing;
pub use request::{Admission, Predecessor};
#[cfg(feature = "serde")]
pub(crate) use value_turn::Reading;
