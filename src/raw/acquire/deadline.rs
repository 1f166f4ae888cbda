//! When a wait gives up.

use std::time::{Duration, Instant};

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
        }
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
        self.at.into_iter().chain(outage_ends).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A thread in the local queue sleeps until this time.
    #[test]
    fn wait_ends_at_the_timeout_or_the_outage_limit_whichever_is_first() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let deadline = Deadline {
            at: Some(at(8)),
            ..Deadline::without_timeout(start, Duration::from_secs(5))
        };
        assert_eq!(deadline.during_outage(at(1), true), Some(at(6)));
        assert_eq!(deadline.during_outage(at(4), true), Some(at(8)));
        assert!(!deadline.has_passed(at(8) - Duration::from_nanos(1)));
        assert!(deadline.has_passed(at(8)));
    }
}
