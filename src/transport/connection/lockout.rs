//! Whether a node accepts new connections.
//!
//! A *lockout* begins when connecting fails, or a new socket fails before it has served a request.
//! Missing a timeout below [`MIN_MEANINGFUL_TIMEOUT`](crate::timing::MIN_MEANINGFUL_TIMEOUT) does
//! not count. Requests then share the sockets that are still open, until a new one serves a request
//! or the endpoint moves to a new primary.

use std::time::Instant;

use parking_lot::Mutex;

use crate::error::Error;
use crate::timing::RECOVERY_DELAY;

#[derive(Default)]
pub(crate) struct Lockout(Mutex<Option<Failures>>);

struct Failures {
    /// The first one, until it has been logged.
    error: Option<Error>,
    latest_at: Instant,
}

impl Lockout {
    /// Begins a lockout. One that has already begun keeps its error.
    pub(super) fn record(&self, error: &Error) {
        let latest_at = Instant::now();
        let mut failures = self.0.lock();
        let first = || Failures {
            error: Some(error.clone()),
            latest_at,
        };
        failures.get_or_insert_with(first).latest_at = latest_at;
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    pub(crate) fn is_active(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Returns the cause, but only once.
    pub(crate) fn take_error(&self) -> Option<Error> {
        self.0.lock().as_mut()?.error.take()
    }

    /// Whether connecting has failed within the last [`RECOVERY_DELAY`].
    pub(crate) fn is_recent(&self, now: Instant) -> bool {
        let latest_at = self.0.lock().as_ref().map(|it| it.latest_at);
        latest_at.is_some_and(|at| now < at + RECOVERY_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lockout_outlasts_the_pause_after_it() {
        let lockout = Lockout::default();
        let before = Instant::now();
        lockout.record(&Error::unavailable("refused"));
        assert!(lockout.is_recent(before));
        assert!(!lockout.is_recent(Instant::now() + RECOVERY_DELAY));
        assert!(lockout.is_active());
        lockout.clear();
        assert!(!lockout.is_recent(before) && !lockout.is_active());
    }
}
