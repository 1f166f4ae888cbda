//! Replacements for `std`, `parking_lot` and `crossbeam-channel` that run on shuttle's scheduler.
//!
//! Shuttle does not model time, so a timed wait polls once per millisecond of its timeout and
//! yields between polls.

pub use ::std::*;

mod channel;
mod condvar;
mod mutex;
pub mod thread;

pub use channel::{Receiver, Select, SelectedOperation, Sender, bounded, never, unbounded};
pub use condvar::Condvar;
pub use crossbeam_channel::{RecvError, RecvTimeoutError, SendError, TryRecvError, TrySendError};
pub use mutex::{Mutex, Mutex as FairMutex};
pub use shuttle_parking_lot_impl::{MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use ::std::time::{Duration, Instant};

/// Polls until `ready` returns a value or the timeout elapses.
fn wait<R>(deadline: Option<Instant>, mut ready: impl FnMut() -> Option<R>) -> Option<R> {
    let timeout = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    let mut polls_left = timeout.map_or(primitive::u128::MAX, |timeout| timeout.as_millis() + 1);
    loop {
        preempt();
        if let Some(ready) = ready() {
            return Some(ready);
        }
        if polls_left == 0 {
            return None;
        }
        polls_left -= 1;
        shuttle::thread::yield_now();
    }
}

/// Lets the scheduler switch threads.
fn preempt() {
    shuttle::thread::sleep(Duration::ZERO);
}
