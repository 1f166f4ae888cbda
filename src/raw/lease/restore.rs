//! When the watchdog of a Redlock holder asks for the votes that it lacks.

use std::collections::VecDeque;
use std::mem;
use std::time::{Duration, Instant};

use super::state::LeaseState;
use crate::timing::{MAX_RESTORE_PAUSE, RESTORE_DELAY, RESTORE_ROUNDS};
use crate::util::random;

/// Schedules the *rounds* in which a holder asks the nodes that lack its vote to restore it. A
/// round sends nothing if every node has the vote.
///
/// A few rounds run a moment after the acquire, and again whenever the watchdog goes back to sleep.
/// They also follow a failed renewal, which may have failed for lack of these very votes.
pub(super) struct Restorer<'a> {
    lease: &'a LeaseState,
    /// Precedes only the first rounds.
    initial_delay: Duration,
    /// When the remaining rounds of the current sleep are due, earliest first.
    rounds: VecDeque<Instant>,
}

impl<'a> Restorer<'a> {
    /// Returns `None` unless `lease` is on Redlock.
    pub(super) fn new(lease: &'a LeaseState) -> Option<Self> {
        // Only the owner ID of a Redlock holder has an attempt number.
        let is_on_redlock = lease.owner().attempt.is_some();
        if !is_on_redlock {
            return None;
        }
        Some(Self {
            lease,
            initial_delay: RESTORE_DELAY,
            rounds: VecDeque::new(),
        })
    }

    /// Plans the rounds for the sleep that the watchdog is about to begin.
    pub(super) fn plan_rounds(&mut self) {
        let delay = mem::take(&mut self.initial_delay);
        self.rounds = plan(Instant::now() + delay);
    }

    /// Returns how long the watchdog may sleep. A fixed lease has no renewals to wake it, but needs
    /// its votes in order to be extended.
    pub(super) fn max_sleep(&self) -> Duration {
        (self.lease.remaining() / 3).max(RESTORE_DELAY)
    }

    /// Returns the time until the next round, if one is planned.
    pub(super) fn time_until_due(&self) -> Option<Duration> {
        let due = self.rounds.front()?;
        Some(due.saturating_duration_since(Instant::now()))
    }

    /// Runs the next round, unless the lease has ended. A vote that was restored after that would
    /// keep others from a lock that nobody holds.
    pub(super) fn run_round(&mut self) {
        self.rounds.pop_front();
        let lease = self.lease;
        let remaining = lease.remaining();
        if let Ok(backend) = lease.check().and_then(|()| lease.backend()) {
            backend.restore_votes(&lease.request.keys, &lease.acquisition.holder, remaining);
        }
    }
}

/// Returns the times of the rounds, the first of which is `at`.
///
/// One round is not enough, because it can collide with a waiter:
///
/// 1. The waiter polls, and gets the vote of the node that lacks the holder's.
/// 2. That node refuses to restore the holder's vote.
/// 3. The waiter misses its quorum, and gives the vote back a round trip later.
///
/// A poll tends to come at the same moment as the first round, so the others follow after random
/// pauses.
fn plan(mut at: Instant) -> VecDeque<Instant> {
    let mut rounds = VecDeque::new();
    for _ in 0..RESTORE_ROUNDS {
        rounds.push_back(at);
        at += random::up_to(MAX_RESTORE_PAUSE);
    }
    rounds
}
