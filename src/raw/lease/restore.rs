//! When the watchdog of a Redlock holder asks for the votes that it lacks.

use std::collections::VecDeque;
use std::mem;
use std::time::{Duration, Instant};

use super::state::LeaseState;
use crate::timing::{MAX_RESTORE_PAUSE, RESTORE_DELAY, RESTORE_ROUNDS};
use crate::util::random;

/// Runs a few rounds a moment after the acquire, and again whenever the watchdog goes back to
/// sleep. That includes a failed renewal, which may have failed for lack of these very votes. A
/// round sends nothing if every node has the vote.
pub(super) struct Restorer<'a> {
    lease: &'a LeaseState,
    /// Precedes only the first rounds.
    initial_delay: Duration,
    rounds: VecDeque<Instant>,
}

impl<'a> Restorer<'a> {
    /// Returns `None` unless `lease` is on Redlock.
    pub(super) fn new(lease: &'a LeaseState) -> Option<Self> {
        lease.owner().attempt.is_some().then(|| Self {
            lease,
            initial_delay: RESTORE_DELAY,
            rounds: VecDeque::new(),
        })
    }

    /// Plans the rounds for the sleep that the watchdog is about to begin.
    pub(super) fn plan_rounds(&mut self) {
        self.rounds = plan(Instant::now() + mem::take(&mut self.initial_delay));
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

    pub(super) fn run_round(&mut self) {
        self.rounds.pop_front();
        let (lease, remaining) = (self.lease, self.lease.remaining());
        if let Ok(backend) = lease.check().and_then(|()| lease.backend()) {
            backend.restore_votes(&lease.request.keys, &lease.acquisition.holder, remaining);
        }
    }
}

/// Returns the times of the rounds. A standby's poll holds the free vote for a round trip, and tends
/// to come at the same moment as the first round, so the others follow after random pauses.
fn plan(mut at: Instant) -> VecDeque<Instant> {
    let mut rounds = VecDeque::new();
    for _ in 0..RESTORE_ROUNDS {
        rounds.push_back(at);
        at += random::up_to(MAX_RESTORE_PAUSE);
    }
    rounds
}
