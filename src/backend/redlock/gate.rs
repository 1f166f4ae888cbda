//! Judges the gate of `lock_any` by what a quorum has seen of it.

use std::time::{Duration, Instant};

use super::decider::MAX_OPTIONAL_WAIT;
use super::{REPORT_GRACE, Redlock, Votes};
use crate::protocol::{GateState, Snapshot};
use crate::transport::{Budget, Failure};
use crate::util::worker::recv_parked;

impl Redlock {
    /// Returns the best state of a gate that a quorum has seen.
    ///
    /// The round trip is that of the fastest quorum, because each step through the gate waits for
    /// one. By its own round trip, a nearby node would find a moving gate stuck.
    ///
    /// The remaining nodes can only improve the state, and a worse one merely sends the caller to
    /// the queue sooner. So once a quorum has replied, they get little time.
    pub(super) fn collect_gate_state(
        &self,
        votes: Votes<Snapshot>,
        sent_at: Instant,
        budget: Budget,
    ) -> Result<GateState, Failure> {
        let deadline = budget.deadline() + REPORT_GRACE;
        let mut snapshots = Vec::new();
        let mut failures = Vec::new();
        while snapshots.len() < self.quorum() {
            match recv_parked(&votes, Some(deadline)) {
                Some(Ok(snapshot)) => snapshots.push(snapshot),
                Some(Err(failure)) => failures.push(failure),
                None => return Err(self.no_quorum(failures)),
            }
        }
        let round_trip = sent_at.elapsed().min(self.quorum_round_trip());
        let classify = |gate| GateState::new(&gate, round_trip);
        let mut states: Vec<_> = snapshots.into_iter().map(classify).collect();

        let deadline = deadline.min(Instant::now() + MAX_OPTIONAL_WAIT);
        while self.could_improve(&states)
            && let Some(vote) = recv_parked(&votes, Some(deadline))
        {
            if let Ok(snapshot) = vote {
                states.push(classify(snapshot));
            }
        }
        Ok(self.best_of_quorum(&states))
    }

    /// Returns the last round trip of the fastest quorum. Unlike the time of a whole request, it
    /// does not include connecting, which passing the gate does not repeat.
    fn quorum_round_trip(&self) -> Duration {
        let times = self
            .voters
            .iter()
            .filter(|voter| voter.latency().is_some_and(|latency| !latency.is_zero()))
            .map(|voter| voter.node.last_round_trip())
            .collect();
        self.lowest_of_quorum(times).unwrap_or(Duration::MAX)
    }

    /// Returns the best state that a quorum has seen or bettered. At least a quorum of the nodes
    /// must be in `states`.
    fn best_of_quorum(&self, states: &[GateState]) -> GateState {
        self.lowest_of_quorum(states.to_vec())
            .expect("a quorum has replied")
    }

    /// Whether the nodes that are missing from `states` could change the best state of a quorum.
    fn could_improve(&self, states: &[GateState]) -> bool {
        let mut best_case = states.to_vec();
        best_case.resize(self.voters.len(), GateState::Idle);
        self.best_of_quorum(&best_case) != self.best_of_quorum(states)
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::bounded;

    use super::*;
    use crate::backend::redlock::tests::three_nodes;
    use crate::error::Result;
    use crate::protocol::GateState::{Idle, Moving, Stuck};
    use crate::transport::Timeouts;

    #[test]
    fn gate_has_the_best_state_that_a_quorum_has_seen() -> Result<()> {
        let redlock = three_nodes()?;
        assert_eq!(redlock.best_of_quorum(&[Idle, Stuck, Idle]), Idle);
        assert_eq!(redlock.best_of_quorum(&[Stuck, Idle, Moving]), Moving);
        assert_eq!(redlock.best_of_quorum(&[Moving, Stuck, Moving]), Moving);
        assert_eq!(redlock.best_of_quorum(&[Stuck, Idle, Stuck]), Stuck);
        assert_eq!(redlock.best_of_quorum(&[Moving, Idle]), Moving);
        assert_eq!(redlock.best_of_quorum(&[Stuck, Moving]), Stuck);
        Ok(())
    }

    #[test]
    fn last_node_is_awaited_only_if_the_others_disagree_about_the_gate() -> Result<()> {
        let redlock = three_nodes()?;
        for a in [Idle, Moving, Stuck] {
            for b in [Idle, Moving, Stuck] {
                assert_eq!(redlock.could_improve(&[a, b]), a != b, "{a:?}, {b:?}");
            }
        }
        Ok(())
    }

    #[test]
    fn last_node_completes_a_quorum_that_finds_the_gate_idle() -> Result<()> {
        let redlock = three_nodes()?;
        let (sender, votes) = bounded(3);
        for waiter_count in [1, 0, 0] {
            let snapshot = Snapshot {
                waiter_count,
                ..Snapshot::default()
            };
            sender.send(Ok(snapshot)).unwrap();
        }
        let timeout = Duration::from_secs(2);
        let budget = Timeouts {
            connect: timeout,
            io: timeout,
        }
        .budget();
        let state = redlock.collect_gate_state(votes, Instant::now(), budget)?;
        assert_eq!(state, Idle);
        Ok(())
    }
}
