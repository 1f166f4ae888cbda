//! When the watchdog of a Redlock holder asks for the votes that it lacks.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::state::LeaseState;
use crate::timing::{MAX_RESTORE_PAUSE, RESTORE_DELAY, RESTORE_ROUNDS};
use crate::util::clock::BootTime;
use crate::util::random;

/// Runs a few rounds a moment after the acquire, and again once the watchdog notices that the
/// lease has been renewed or extended. A round sends nothing if every node has the vote.
pub(super) struct Restorer<'a> {
    lease: &'a LeaseState,
    /// The deadline of the lease when `rounds` was planned.
    deadline: BootTime,
    rounds: VecDeque<Instant>,
}

impl<'a> Restorer<'a> {
    /// Returns `None` unless `lease` is on Redlock.
    pub(super) fn new(lease: &'a LeaseState) -> Option<Self> {
        lease.owner().attempt.is_some().then(|| Self {
            lease,
            deadline: lease.deadline.get(),
            rounds: plan(Instant::now() + RESTORE_DELAY),
        })
    }

    /// Returns the time until the next round, if one is planned.
    pub(super) fn time_until_due(&mut self) -> Option<Duration> {
        let (deadline, now) = (self.lease.deadline.get(), Instant::now());
        if deadline != self.deadline {
            self.deadline = deadline;
            self.rounds = plan(now);
        }
        Some(self.rounds.front()?.saturating_duration_since(now))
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
