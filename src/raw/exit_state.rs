//! What acquires, leases and guards need to know about an [exit](super::exit).

use std::sync::{Arc, OnceLock};
use std::thread;

use crate::error::Result;
use crate::timing::EXIT_LEASE;
use crate::util::clock::BootTime;
use crate::util::counter::{Counted, Counter};
use crate::util::signal::Signal;

/// Whether a client's process is exiting, and what it is waiting for.
#[derive(Default)]
pub(crate) struct Exit {
    /// Set by the first caller.
    plan: OnceLock<Plan>,
    /// Sent after `plan` has been set. It cancels every wait, and wakes the watchdogs.
    pub(super) begun: Arc<Signal>,
    /// Issues every [`Unfinished`].
    pub(super) unfinished: Counter,
}

struct Plan {
    deadline: BootTime,
    code: i32,
}

/// Delays the exit for the sake of an acquire, a release, or a lease that has not been shortened.
///
/// A lock passes from its acquire to its lease, and then to its release. Each must create its own
/// `Unfinished` before the previous one is dropped. Otherwise, the exit could find none in between,
/// and end the process while the server still has a long lease.
///
/// An acquire creates its own before it checks for cancellation, so either the exit waits for it,
/// or it sends nothing.
pub(super) type Unfinished = Counted;

impl Exit {
    /// Begins the exit, unless another thread has. Returns the first caller's `code`.
    pub(super) fn begin(&self, deadline: BootTime, code: i32) -> i32 {
        let plan = self.plan.get_or_init(|| Plan { deadline, code });
        self.begun.send();
        plan.code
    }

    /// Returns when all leases of the client end, once the exit has begun.
    pub(super) fn deadline(&self) -> Option<BootTime> {
        self.plan.get().map(|plan| plan.deadline)
    }

    pub(super) fn has_begun(&self) -> bool {
        self.plan.get().is_some()
    }

    /// Returns `result` to the application, but holds back an error until the process has ended.
    ///
    /// The exit makes calls fail. Without this, `main` would return such an error, release its
    /// locks as if the work were complete, and exit with another code. The caller must have nothing
    /// [`Unfinished`], or the exit would wait for it in turn.
    pub(super) fn delay_error<T>(&self, result: Result<T>) -> Result<T> {
        if result.is_err() && self.has_begun() {
            // If the process were paused, one long sleep would elapse in the meantime, and this
            // thread would race with the exit when both resume. A pause uses up only one of these
            // short sleeps.
            for _ in 0..100 {
                thread::sleep(EXIT_LEASE / 100);
            }
        }
        result
    }
}
