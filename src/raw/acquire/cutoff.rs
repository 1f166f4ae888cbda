//! When a call stops waiting for a server that does not answer.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::deadline::Deadline;
use crate::timing::{MAX_OVERRUN, ROLLBACK_RESERVE, ROLLBACK_TIMEOUT};

/// The time by which the requests of a call must have ended.
///
/// A timeout limits only the wait for other holders. After it, a call may still have to lock the
/// rest of a set or to roll back, so each answer moves the cutoff. Nothing else does, so all the
/// steps that run into an unresponsive server share one allowance.
pub(super) struct Cutoff {
    /// `None` if the call waits without a timeout.
    at: Cell<Option<Instant>>,
    allowance: Duration,
}

impl Cutoff {
    /// `budget` is the time for connecting and one round trip.
    pub(super) fn new(deadline: &Deadline, budget: Duration) -> Self {
        let start = Some(deadline.started_at);
        let (from, allowance) = if deadline.is_immediate || deadline.timeout_at == start {
            (start, budget + ROLLBACK_TIMEOUT)
        } else {
            (deadline.timeout_at, MAX_OVERRUN)
        };
        let at = Cell::new(from.and_then(|from| from.checked_add(allowance)));
        Self { at, allowance }
    }

    pub(super) fn get(&self) -> Option<Instant> {
        self.at.get()
    }

    /// Notes that the server has answered.
    pub(super) fn extend(&self, now: Instant) {
        self.at
            .set(self.get().map(|at| at.max(now + self.allowance)));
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
            let cutoff = Cutoff::new(&deadline, Duration::from_secs(4));
            cutoff.extend(at(answer));
            assert_eq!(cutoff.get(), expected.map(at));
        }
    }
}
