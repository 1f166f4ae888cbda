//! How much time a call has, and how long it pauses between attempts. This performs no I/O.
//!
//! A timeout limits only the wait for other holders. After it, a call may still have to lock the
//! rest of a set or to roll back. A [`Deadline`] therefore answers two questions:
//!
//! - When does the call stop waiting? At its timeout, or when an outage has lasted too long.
//! - By when must its requests have ended? At the *cutoff*, which is one allowance after the
//!   timeout or the server's latest answer. Nothing but an answer moves it, so all the steps that
//!   run into an unresponsive server share that allowance.

use std::time::{Duration, Instant};

use crate::timing::{
    Backoff, MAX_OVERRUN, POLL_INTERVAL, ROLLBACK_RESERVE, ROLLBACK_TIMEOUT, cap, earliest,
};

/// The time limits of a wait that has started.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    pub(super) started_at: Instant,
    /// Whether the caller makes one attempt instead of waiting.
    pub(super) is_immediate: bool,
    /// Whether a busy lock or a full server ends the wait, although an outage does not.
    pub(super) ends_at_refusal: bool,
    /// When the wait times out, if ever.
    pub(super) at: Option<Instant>,
    /// Like `at`, but only if the application has limited the wait, for this call or with
    /// `max_wait`. `at` also includes the end of a job's occurrence, which may be days away.
    pub(super) timeout_at: Option<Instant>,
    /// How long the servers may be unavailable. `None` is unlimited.
    pub(super) max_outage: Option<Duration>,
    /// Replaces `max_outage` until the servers have replied once, because their address may simply
    /// be wrong.
    pub(super) max_outage_before_contact: Option<Duration>,
    /// The cutoff before any answer. `None` if the call waits without a timeout.
    first_cutoff: Option<Instant>,
    allowance: Duration,
}

impl Deadline {
    /// Returns a deadline that only an outage of `max_outage` ends.
    pub(super) fn without_timeout(started_at: Instant, max_outage: Duration) -> Self {
        Self {
            started_at,
            is_immediate: false,
            ends_at_refusal: false,
            at: None,
            timeout_at: None,
            max_outage: Some(max_outage),
            max_outage_before_contact: Some(max_outage),
            first_cutoff: None,
            allowance: MAX_OVERRUN,
        }
    }

    /// Derives the cutoff from the timeout. A call that has no time to wait gets a whole `budget`,
    /// which is the time for connecting and one round trip.
    pub(super) fn with_cutoff(mut self, budget: Duration) -> Self {
        let mut from = self.timeout_at;
        if self.is_immediate || from == Some(self.started_at) {
            from = Some(self.started_at);
            self.allowance = budget + ROLLBACK_TIMEOUT;
        }
        self.first_cutoff = from.and_then(|from| from.checked_add(self.allowance));
        self
    }

    /// Returns the cutoff, given the time of the server's latest answer.
    pub(super) fn cutoff(&self, answered_at: Instant) -> Option<Instant> {
        Some(self.first_cutoff?.max(answered_at + self.allowance))
    }

    /// Whether the caller joins the queue if it finds the lock busy.
    pub(super) fn waits_for_holder(&self) -> bool {
        !self.is_immediate && !self.ends_at_refusal
    }

    pub(super) fn has_passed(&self, now: Instant) -> bool {
        self.at.is_some_and(|at| now >= at)
    }

    /// Returns when to give up if the servers stay unavailable, as they have been `since` then.
    /// Any part of the outage that preceded the wait does not count.
    pub(super) fn during_outage(&self, since: Instant, has_contact: bool) -> Option<Instant> {
        let limit = if has_contact {
            self.max_outage
        } else {
            self.max_outage_before_contact
        };
        let outage_ends = limit.map(|limit| since.max(self.started_at) + limit);
        earliest(self.at, outage_ends)
    }
}

/// Returns the cutoff for a request that can go unanswered although the call's rollbacks would get
/// through. If it used up all the time, those would be left to the background, and the program may
/// exit before they are sent.
pub(super) fn before_rollbacks(cutoff: Option<Instant>) -> Option<Instant> {
    cutoff.map(|cutoff| cutoff - ROLLBACK_RESERVE)
}

/// Returns the cutoff for a rollback that must not keep its caller waiting for long.
pub(super) fn hurried(cutoff: Option<Instant>) -> Instant {
    let soon = Instant::now() + ROLLBACK_TIMEOUT;
    cutoff.map_or(soon, |cutoff| cutoff.min(soon))
}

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

    /// A thread in the local queue sleeps until this time.
    #[test]
    fn wait_ends_at_the_timeout_or_the_outage_limit_whichever_is_first() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut deadline = Deadline::without_timeout(start, Duration::from_secs(5));
        deadline.at = Some(at(8));
        assert_eq!(deadline.during_outage(at(1), true), Some(at(6)));
        assert_eq!(deadline.during_outage(at(4), true), Some(at(8)));
        assert!(!deadline.has_passed(at(8) - Duration::from_nanos(1)));
        assert!(deadline.has_passed(at(8)));
    }

    #[test]
    fn cutoff_follows_the_timeout_or_the_last_answer() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        for (timeout, answer, expected) in [
            (None, 100, None),
            (Some(500), 100, Some(1300)),
            (Some(500), 900, Some(1700)),
            (Some(0), 0, Some(4400)),
            (Some(0), 900, Some(5300)),
        ] {
            let mut deadline = Deadline::without_timeout(start, Duration::ZERO);
            deadline.timeout_at = timeout.map(at);
            let deadline = deadline.with_cutoff(Duration::from_secs(4));
            assert_eq!(deadline.cutoff(at(answer)), expected.map(at));
        }
    }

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
