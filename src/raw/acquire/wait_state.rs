//! The retry state machine of an acquire. It performs no I/O and never reads the clock.

use std::time::{Duration, Instant};

use super::deadline::Deadline;
use crate::timing::{Backoff, POLL_INTERVAL, cap};

/// The initial backoff after a failure, which doubles up to [`POLL_INTERVAL`].
const MIN_BACKOFF: Duration = Duration::from_millis(25);

/// The outcome of an unsuccessful attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Setback {
    /// The lock is contended. A blocking caller is now queued.
    Busy,
    /// The request failed and was definitely not applied.
    Rejected,
    /// The server may have granted the lock, or may still do so.
    Indeterminate,
    /// Indeterminate because the connection was closed, possibly before the request was sent.
    Disconnected,
}

/// The waiter's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Roll back and retry immediately with a new owner ID.
    RestartNow,
    /// Wait up to this long for a notification, then retry unless the deadline has passed.
    Pause(Duration),
    /// Roll back, switch to a new owner ID, and then pause.
    Restart(Duration),
    /// Leave the queue and return an error.
    GiveUp,
}

/// The backoff of one acquire.
#[derive(Clone, Debug)]
pub(super) struct WaitState {
    deadline: Deadline,
    backoff: Backoff,
    /// The first disconnect may just be a stale connection, so even `try_lock` tries again.
    has_reconnected: bool,
}

impl WaitState {
    pub(super) fn new(deadline: Deadline) -> Self {
        Self {
            deadline,
            backoff: Backoff::new(MIN_BACKOFF, POLL_INTERVAL),
            has_reconnected: false,
        }
    }

    /// Returns what to do after an attempt that ended in `setback`.
    pub(super) fn on(
        &mut self,
        setback: Setback,
        give_up_at: Option<Instant>,
        now: Instant,
    ) -> Action {
        if setback == Setback::Disconnected && !self.has_reconnected {
            self.has_reconnected = true;
            return Action::RestartNow;
        }
        if self.deadline.is_immediate || give_up_at.is_some_and(|at| now >= at) {
            return Action::GiveUp;
        }
        if setback == Setback::Busy {
            if self.deadline.ends_at_refusal {
                return Action::GiveUp;
            }
            *self = Self::new(self.deadline);
            return Action::Pause(cap(POLL_INTERVAL, now, self.deadline.at));
        }
        let pause = self.backoff.next_pause(now, self.deadline.at);
        if setback == Setback::Rejected {
            Action::Pause(pause)
        } else {
            Action::Restart(pause)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::Setback::*;
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Asserts the action for each `(milliseconds, setback, action)` step.
    fn check(until: Option<u32>, is_try: bool, steps: &[(u32, Setback, Action)]) {
        let start = Instant::now();
        let until = until.map(|ms| start + ms * MS);
        let mut deadline = Deadline::without_timeout(start, 5000 * MS);
        deadline.is_immediate = is_try;
        deadline.at = until;
        let mut state = WaitState::new(deadline);
        for (at, setback, expected) in steps {
            let action = state.on(*setback, until, start + *at * MS);
            assert_eq!(action, *expected, "after {setback:?} at {at} ms");
        }
    }

    #[test]
    fn no_pause_outlasts_a_short_timeout() {
        check(Some(1500), false, &[(0, Busy, Pause(POLL_INTERVAL))]);
        let contention = [(1, Busy, Pause(39 * MS)), (40, Busy, GiveUp)];
        check(Some(40), false, &contention);
        let outage = [
            (0, Rejected, Pause(25 * MS)),
            (25, Indeterminate, Restart(15 * MS)),
            (40, Indeterminate, GiveUp),
        ];
        check(Some(40), false, &outage);
    }

    #[test]
    fn one_attempt_never_waits() {
        check(None, true, &[(0, Busy, GiveUp)]);
        check(None, true, &[(0, Indeterminate, GiveUp)]);
        check(None, true, &[(0, Rejected, GiveUp)]);
    }

    #[test]
    fn broken_connection_is_replaced_once_even_for_one_attempt() {
        let steps = [(0, Disconnected, RestartNow), (1, Disconnected, GiveUp)];
        check(None, true, &steps);
        let steps = [
            (0, Disconnected, RestartNow),
            (1, Disconnected, Restart(25 * MS)),
            (30, Busy, Pause(POLL_INTERVAL)),
            (1030, Disconnected, RestartNow),
        ];
        check(None, false, &steps);
    }

    #[test]
    fn backoff_doubles_until_the_server_answers() {
        let steps = [
            (0, Indeterminate, Restart(25 * MS)),
            (30, Rejected, Pause(50 * MS)),
            (81, Busy, Pause(POLL_INTERVAL)),
            (100, Indeterminate, Restart(25 * MS)),
        ];
        check(None, false, &steps);
    }
}
