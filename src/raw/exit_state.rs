//! What acquires, leases and guards need to know about an [exit](super::exit).

use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use crate::error::{Error, ErrorKind, Result};
use crate::timing::EXIT_LEASE;
use crate::util::clock::BootTime;
use crate::util::counter::{Counted, Counter};
use crate::util::signal::Signal;

/// How long an exit waits for the process's children to end.
pub(super) const MAX_CHILD_WAIT: Duration = Duration::from_millis(500);

/// Whether a client's process is exiting, and what it is waiting for.
#[derive(Default)]
pub(crate) struct Exit {
    /// The first caller's exit code.
    code: OnceLock<i32>,
    /// Sent after `code` has been set. It cancels every wait.
    pub(super) requested: Arc<Signal>,
    /// Never set if the leases keep their TTL.
    deadline: OnceLock<BootTime>,
    /// Sent after `deadline` has been set. It wakes the watchdogs.
    pub(super) begun: Arc<Signal>,
    /// Issues every [`Unfinished`].
    pub(super) unfinished: Counter,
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
    /// Stops all acquires, but leaves the leases alone. Returns the first caller's `code`.
    pub(super) fn request(&self, code: i32) -> i32 {
        let code = *self.code.get_or_init(|| code);
        self.requested.send();
        code
    }

    fn is_requested(&self) -> bool {
        self.code.get().is_some()
    }

    pub(super) fn check_not_requested(&self) -> Result<()> {
        if self.is_requested() {
            return Err(Error::new(ErrorKind::Cancelled, "the process is exiting"));
        }
        Ok(())
    }

    /// Begins to shorten the leases, unless another thread has.
    pub(super) fn begin(&self, deadline: BootTime) {
        self.deadline.get_or_init(|| deadline);
        self.begun.send();
    }

    /// Returns when all leases of the client end, once the exit has begun.
    pub(super) fn deadline(&self) -> Option<BootTime> {
        self.deadline.get().copied()
    }

    pub(super) fn has_begun(&self) -> bool {
        self.deadline.get().is_some()
    }

    /// Returns `result` to the application, but holds back an error until the process has ended.
    ///
    /// The exit makes calls fail. Without this, `main` would return such an error, release its
    /// locks as if the work were complete, and exit with another code. The caller must have nothing
    /// [`Unfinished`], or the exit would wait for it in turn.
    pub(super) fn delay_error<T>(&self, result: Result<T>) -> Result<T> {
        if result.is_err() && self.is_requested() {
            // If the process were paused, one long sleep would elapse in the meantime, and this
            // thread would race with the exit when both resume. A pause uses up only one of these
            // short sleeps.
            for _ in 0..100 {
                thread::sleep((MAX_CHILD_WAIT + EXIT_LEASE) / 100);
            }
        }
        result
    }
}
