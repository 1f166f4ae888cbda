//! The retry state machine of an acquire. It performs no I/O and never reads the clock.

use std::time::{Duration, Instant};

/// The poll interval between notifications. It is just under a second, so that the connection does
/// not need an idle check.
const POLL_INTERVAL: Duration = Duration::from_millis(950);
/// The initial backoff after a failure, which doubles up to [`POLL_INTERVAL`].
const MIN_BACKOFF: Duration = Duration::from_millis(25);
/// How long `try_lock` keeps retrying after a split Redlock vote.
const MAX_SPLIT_DURATION: Duration = Duration::from_secs(5);

/// The outcome of an unsuccessful attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The lock is contended. A blocking caller is now queued.
    Busy,
    /// No Redlock quorum granted the lock, so any minority grants must be rolled back.
    Split,
    /// The request failed and was definitely not applied.
    Rejected,
    /// The server may have granted the lock, or may still do so.
    Indeterminate,
    /// Indeterminate because the connection was closed, possibly before the request was sent.
    Disconnected,
}

/// The waiter's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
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
pub(crate) enum Reason {
    /// A non-blocking attempt found the lock contended.
    WouldBlock,
    /// The deadline passed while the lock was contended.
    TimedOut,
    /// An outage lasted longer than the caller was willing to wait.
    Unavailable,
}

/// How long a caller is willing to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitLimit {
    OneAttempt,
    Until(Instant),
    Forever,
}

impl WaitLimit {
    pub(crate) fn deadline(self) -> Option<Instant> {
        match self {
            Self::Until(deadline) => Some(deadline),
            Self::OneAttempt | Self::Forever => None,
        }
    }
}

/// How long the servers may be unavailable before a wait fails. `None` is unlimited.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OutageLimits {
    /// Applies until the lock is found contended. Until then, the address may simply be wrong.
    pub(crate) before_contact: Option<Duration>,
    pub(crate) after_contact: Option<Duration>,
}

impl OutageLimits {
    pub(crate) fn always(max: Duration) -> Self {
        Self {
            before_contact: Some(max),
            after_contact: Some(max),
        }
    }
}

/// The retry state of one acquire.
#[derive(Clone, Debug)]
pub(crate) struct WaitState {
    limit: WaitLimit,
    outage_limits: OutageLimits,
    pub(crate) unavailable_since: Option<Instant>,
    /// Whether the lock was found contended, on the server or in the local queue.
    pub(crate) was_busy: bool,
    backoff: Duration,
    /// The first disconnect may just be a stale connection, so it does not count as an outage.
    has_reconnected: bool,
    split_since: Option<Instant>,
}

impl WaitState {
    pub(crate) fn new(limit: WaitLimit, outage_limits: OutageLimits) -> WaitState {
        WaitState {
            limit,
            outage_limits,
            unavailable_since: None,
            was_busy: false,
            backoff: MIN_BACKOFF,
            has_reconnected: false,
            split_since: None,
        }
    }

    /// Returns the reason to give up if the deadline has passed.
    pub(crate) fn expired(&self, now: Instant) -> Option<Reason> {
        let reason = match self.unavailable_since {
            Some(_) => Reason::Unavailable,
            None => Reason::TimedOut,
        };
        self.limit
            .deadline()
            .is_some_and(|until| now >= until)
            .then_some(reason)
    }

    /// Returns what to do after `event`.
    pub(crate) fn on(&mut self, event: Event, now: Instant) -> Action {
        match event {
            Event::Busy | Event::Split => {
                self.unavailable_since = None;
                self.was_busy = true;
                self.backoff = MIN_BACKOFF;
                self.has_reconnected = false;
                let may_win = event == Event::Split
                    && now - *self.split_since.get_or_insert(now) < MAX_SPLIT_DURATION;
                let pause = self.cap_at_deadline(POLL_INTERVAL, now);
                match self.expired(now) {
                    Some(reason) => Action::GiveUp(reason),
                    None if self.limit == WaitLimit::OneAttempt && !may_win => {
                        Action::GiveUp(Reason::WouldBlock)
                    }
                    None if event == Event::Split => Action::Restart(pause),
                    None => Action::Pause(pause),
                }
            }
            Event::Disconnected if !self.has_reconnected => {
                self.has_reconnected = true;
                Action::RestartNow
            }
            // A request cut short by the caller's deadline is not evidence of an outage.
            Event::Indeterminate
                if self.was_busy
                    && self.unavailable_since.is_none()
                    && self.expired(now).is_some() =>
            {
                Action::GiveUp(Reason::TimedOut)
            }
            Event::Rejected | Event::Indeterminate | Event::Disconnected => {
                let since = *self.unavailable_since.get_or_insert(now);
                if self.limit == WaitLimit::OneAttempt
                    || self.expired(now).is_some()
                    || self.max_outage().is_some_and(|max| now - since >= max)
                {
                    return Action::GiveUp(Reason::Unavailable);
                }
                let pause = self.cap_at_deadline(self.backoff, now);
                self.backoff = (2 * self.backoff).min(POLL_INTERVAL);
                match event {
                    Event::Rejected => Action::Pause(pause),
                    _ => Action::Restart(pause),
                }
            }
        }
    }

    fn max_outage(&self) -> Option<Duration> {
        if self.was_busy {
            self.outage_limits.after_contact
        } else {
            self.outage_limits.before_contact
        }
    }

    fn cap_at_deadline(&self, pause: Duration, now: Instant) -> Duration {
        let left = self
            .limit
            .deadline()
            .map(|until| until.saturating_duration_since(now));
        left.map_or(pause, |left| pause.min(left))
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::Event::*;
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Asserts the action for each `(milliseconds, event, action)` step, and returns the reason for
    /// giving up at `until`.
    fn check(until: Option<u32>, is_try: bool, steps: &[(u32, Event, Action)]) -> Option<Reason> {
        let start = Instant::now();
        let until = until.map(|ms| start + ms * MS);
        let limit = if is_try {
            WaitLimit::OneAttempt
        } else {
            until.map_or(WaitLimit::Forever, WaitLimit::Until)
        };
        let mut state = WaitState::new(limit, OutageLimits::always(5000 * MS));
        for (at, event, expected) in steps {
            let action = state.on(*event, start + *at * MS);
            assert_eq!(action, *expected, "after {event:?} at {at} ms");
        }
        until.and_then(|until| state.expired(until))
    }

    #[test]
    fn polls_until_the_deadline() {
        let steps = [
            (0, Busy, Pause(POLL_INTERVAL)),
            (1001, Busy, Pause(499 * MS)),
        ];
        assert_eq!(check(Some(1500), false, &steps), Some(Reason::TimedOut));
    }

    #[test]
    fn one_attempt_never_waits() {
        check(None, true, &[(0, Busy, GiveUp(Reason::WouldBlock))]);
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
    fn one_attempt_retries_a_split_vote() {
        let steps = [
            (0, Split, Restart(POLL_INTERVAL)),
            (4900, Split, Restart(POLL_INTERVAL)),
            (5000, Split, GiveUp(Reason::WouldBlock)),
        ];
        check(None, true, &steps);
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
    fn outage_limit_depends_on_whether_the_server_was_reached() {
        let limits = OutageLimits {
            before_contact: Some(5000 * MS),
            after_contact: None,
        };
        let start = Instant::now();
        for (first, last) in [
            (Rejected, GiveUp(Reason::Unavailable)),
            (Busy, Pause(50 * MS)),
        ] {
            let mut state = WaitState::new(WaitLimit::Forever, limits);
            state.on(first, start);
            assert!(matches!(state.on(Rejected, start + 4999 * MS), Pause(_)));
            assert_eq!(state.on(Rejected, start + 3_600_000 * MS), last);
        }
    }

    #[test]
    fn request_cut_short_by_the_deadline_is_a_timeout() {
        let steps = [
            (0, Busy, Pause(POLL_INTERVAL)),
            (1510, Indeterminate, GiveUp(Reason::TimedOut)),
        ];
        check(Some(1500), false, &steps);
    }

    #[test]
    fn deadline_during_an_outage_reports_unavailable() {
        let steps = [(0, Rejected, Pause(25 * MS))];
        assert_eq!(check(Some(100), false, &steps), Some(Reason::Unavailable));
    }
}
