//! How much time a call has.
//!
//! A timeout limits only the wait for other holders. After it, a call may still have to lock the
//! rest of a set or to roll back. A [`Deadline`] therefore answers two questions:
//!
//! - When does the call stop waiting? At its timeout, or when an outage has lasted too long.
//! - By when must its requests have ended? At the *cutoff*, which is one allowance after the
//!   timeout or the server's latest answer. Nothing but an answer moves it, so all the steps that
//!   run into an unresponsive server share that allowance.

use std::time::{Duration, Instant};

use crate::timing::{MAX_OVERRUN, ROLLBACK_RESERVE, ROLLBACK_TIMEOUT, earliest};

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

#[cfg(test)]
mod tests {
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
}
