//! The retry state machine of an acquire. It performs no I/O and never reads the clock.

use std::time::{Duration, Instant};

use super::deadline::Deadline;
use crate::timing::POLL_INTERVAL;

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
    GiveUp(Reason),
}

/// The reason why an acquire failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// The lock was still contended.
    Busy,
    /// An outage lasted longer than the caller was willing to wait.
    Unavailable,
}

/// The retry state of one acquire.
#[derive(Clone, Debug)]
pub(super) struct WaitState {
    deadline: Deadline,
    pub(super) unavailable_since: Option<Instant>,
    /// When a restart quarantine last caused a failure. It has a known end, so it is waited out.
    pub(super) quarantined_at: Option<Instant>,
    /// Whether the lock was found contended, on the server or in the local queue.
    pub(super) was_busy: bool,
    backoff: Duration,
    /// The first disconnect may just be a stale connection, so it does not count as an outage.
    has_reconnected: bool,
}

impl WaitState {
    pub(super) fn new(deadline: Deadline) -> Self {
        Self {
            deadline,
            unavailable_since: None,
            quarantined_at: None,
            was_busy: false,
            backoff: MIN_BACKOFF,
            has_reconnected: false,
        }
    }

    /// Returns the reason to give up if the deadline has passed.
    pub(super) fn expired(&self, now: Instant) -> Option<Reason> {
        if !self.deadline.has_passed(now) {
            None
        } else if self.unavailable_since.is_some() {
            Some(Reason::Unavailable)
        } else {
            Some(Reason::Busy)
        }
    }

    /// Returns the time from which the current outage counts toward the caller's limit.
    pub(super) fn outage_start(&self) -> Option<Instant> {
        let since = self.unavailable_since?;
        Some(self.quarantined_at.map_or(since, |at| at.max(since)))
    }

    /// Returns what to do after an attempt that ended in `setback`.
    pub(super) fn on(&mut self, setback: Setback, now: Instant) -> Action {
        match setback {
            Setback::Busy => self.on_contention(now),
            Setback::Disconnected if !self.has_reconnected => {
                self.has_reconnected = true;
                Action::RestartNow
            }
            Setback::Rejected | Setback::Indeterminate | Setback::Disconnected => {
                self.on_outage(setback, now)
            }
        }
    }

    fn on_contention(&mut self, now: Instant) -> Action {
        self.unavailable_since = None;
        self.was_busy = true;
        self.backoff = MIN_BACKOFF;
        self.has_reconnected = false;
        if self.deadline.has_passed(now) || self.deadline.is_immediate {
            return Action::GiveUp(Reason::Busy);
        }
        Action::Pause(self.cap_at_deadline(POLL_INTERVAL, now))
    }

    fn on_outage(&mut self, setback: Setback, now: Instant) -> Action {
        self.unavailable_since.get_or_insert(now);
        let since = self.outage_start().unwrap_or(now);
        let give_up_at = self.deadline.during_outage(since, self.was_busy);
        if self.deadline.is_immediate || give_up_at.is_some_and(|at| now >= at) {
            return Action::GiveUp(Reason::Unavailable);
        }
        let pause = self.cap_at_deadline(self.backoff, now);
        self.backoff = (2 * self.backoff).min(POLL_INTERVAL);
        if setback == Setback::Rejected {
            Action::Pause(pause)
        } else {
            Action::Restart(pause)
        }
    }

    fn cap_at_deadline(&self, pause: Duration, now: Instant) -> Duration {
        match self.deadline.at {
            Some(at) => pause.min(at.saturating_duration_since(now)),
            None => pause,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::Setback::*;
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Asserts the action for each `(milliseconds, setback, action)` step, and returns the reason
    /// for giving up at `until`.
    fn check(until: Option<u32>, is_try: bool, steps: &[(u32, Setback, Action)]) -> Option<Reason> {
        let start = Instant::now();
        let until = until.map(|ms| start + ms * MS);
        let mut state = WaitState::new(Deadline {
            is_immediate: is_try,
            at: until,
            ..Deadline::without_timeout(start, 5000 * MS)
        });
        for (at, setback, expected) in steps {
            let action = state.on(*setback, start + *at * MS);
            assert_eq!(action, *expected, "after {setback:?} at {at} ms");
        }
        until.and_then(|until| state.expired(until))
    }

    #[test]
    fn polls_until_the_deadline() {
        let steps = [
            (0, Busy, Pause(POLL_INTERVAL)),
            (1001, Busy, Pause(499 * MS)),
        ];
        assert_eq!(check(Some(1500), false, &steps), Some(Reason::Busy));
    }

    #[test]
    fn no_pause_outlasts_a_short_timeout() {
        let contention = [(1, Busy, Pause(39 * MS)), (40, Busy, GiveUp(Reason::Busy))];
        check(Some(40), false, &contention);
        let outage = [
            (0, Rejected, Pause(25 * MS)),
            (25, Indeterminate, Restart(15 * MS)),
            (40, Indeterminate, GiveUp(Reason::Unavailable)),
        ];
        check(Some(40), false, &outage);
    }

    #[test]
    fn one_attempt_never_waits() {
        check(None, true, &[(0, Busy, GiveUp(Reason::Busy))]);
        check(
            None,
            true,
            &[(0, Indeterminate, GiveUp(Reason::Unavailable))],
        );
        check(None, true, &[(0, Rejected, GiveUp(Reason::Unavailable))]);
    }

    #[test]
    fn broken_connection_is_replaced_once_even_for_one_attempt() {
        let steps = [
            (0, Disconnected, RestartNow),
            (1, Disconnected, GiveUp(Reason::Unavailable)),
        ];
        check(None, true, &steps);
        check(
            None,
            false,
            &[
                (0, Disconnected, RestartNow),
                (1, Disconnected, Restart(25 * MS)),
                (30, Busy, Pause(POLL_INTERVAL)),
                (1030, Disconnected, RestartNow),
            ],
        );
    }

    #[test]
    fn wait_survives_a_short_outage_but_not_a_long_one() {
        check(
            None,
            false,
            &[
                (0, Indeterminate, Restart(25 * MS)),
                (30, Rejected, Pause(50 * MS)),
                (81, Busy, Pause(POLL_INTERVAL)),
                (100, Indeterminate, Restart(25 * MS)),
                (5100, Indeterminate, GiveUp(Reason::Unavailable)),
            ],
        );
    }

    #[test]
    fn quarantine_does_not_count_toward_the_outage_limit() {
        let start = Instant::now();
        let mut state = WaitState::new(Deadline::without_timeout(start, 5000 * MS));
        for now in [start, start + 60_000 * MS] {
            state.quarantined_at = Some(now);
            assert!(matches!(state.on(Rejected, now), Pause(_)));
        }
        let action = state.on(Rejected, start + 65_000 * MS);
        assert_eq!(action, GiveUp(Reason::Unavailable));
    }

    #[test]
    fn outage_limit_depends_on_whether_the_server_was_reached() {
        let start = Instant::now();
        let deadline = Deadline {
            max_outage: None,
            ..Deadline::without_timeout(start, 5000 * MS)
        };
        for (first, last) in [
            (Rejected, GiveUp(Reason::Unavailable)),
            (Busy, Pause(50 * MS)),
        ] {
            let mut state = WaitState::new(deadline);
            state.on(first, start);
            assert!(matches!(state.on(Rejected, start + 4999 * MS), Pause(_)));
            assert_eq!(state.on(Rejected, start + 3_600_000 * MS), last);
        }
    }

    #[test]
    fn deadline_during_an_outage_reports_unavailable() {
        let steps = [(0, Rejected, Pause(25 * MS))];
        assert_eq!(check(Some(100), false, &steps), Some(Reason::Unavailable));
    }
}
