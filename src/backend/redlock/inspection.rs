//! Merges the nodes' snapshots of a lock into one.

use super::collector::reconcile;
use super::{REPORT_GRACE, Redlock, Votes};
use crate::protocol::Snapshot;
use crate::transport::{Budget, Failure};
use crate::util::worker::recv_parked;

impl Redlock {
    /// Returns the state that a quorum agrees on, with the longest of their queues. If all nodes
    /// reply and there is no such state, the lock is free. If the missing nodes would decide,
    /// `fallback` may choose among the replies.
    pub(super) fn collect_snapshots(
        &self,
        votes: Votes<Snapshot>,
        fallback: impl FnOnce(&[Snapshot]) -> Option<Snapshot>,
        budget: Budget,
    ) -> Result<Snapshot, Failure> {
        let mut snapshots = Vec::new();
        let mut failures = Vec::new();
        let deadline = budget.deadline() + REPORT_GRACE;
        while let Some(vote) = recv_parked(&votes, Some(deadline)) {
            match vote {
                Ok(snapshot) => snapshots.push(snapshot),
                Err(failure) => failures.push(failure),
            }
            // If only some nodes find a renewal overdue, the missing ones may complete a quorum.
            if let Some(agreed) = self.agreed_snapshot(&snapshots)
                && (agreed.is_overdue() || !snapshots.iter().any(Snapshot::is_overdue))
            {
                break;
            }
        }
        let agreed = self.agreed_snapshot(&snapshots);
        let Some(mut snapshot) = agreed.or_else(|| fallback(&snapshots)) else {
            return Err(self.no_quorum(failures));
        };
        snapshot.past = reconcile(snapshots.iter().map(|other| &other.past));
        snapshot.fencing_token = snapshots.iter().filter_map(|s| s.fencing_token).max();
        Ok(snapshot)
    }

    /// Chooses the snapshot for an inspection, or returns `None` if that takes more
    /// replies.
    fn agreed_snapshot(&self, snapshots: &[Snapshot]) -> Option<Snapshot> {
        let waiters = |snapshot: &&Snapshot| snapshot.waiter_count;
        let has_quorum = |a: &&Snapshot| {
            let agreeing = snapshots.iter().filter(|b| value(a) == value(b));
            agreeing.count() >= self.quorum()
        };
        // A live holder may miss a minority of the nodes, so it is overdue only on a quorum.
        let is_overdue = snapshots.iter().filter(|s| s.is_overdue()).count() >= self.quorum();
        let candidates = snapshots.iter().filter(|s| s.is_overdue() == is_overdue);
        if let Some(agreed) = candidates.filter(has_quorum).max_by_key(waiters) {
            return Some(agreed.clone());
        }
        if snapshots.len() < self.voters.len() {
            return None;
        }
        // The vote is split, so nobody holds the lock.
        let longest_queue = snapshots.iter().max_by_key(waiters);
        Some(Snapshot {
            leases: Vec::new(),
            ..longest_queue.cloned().unwrap_or_default()
        })
    }

    /// Returns a snapshot of the occupant with the most votes, provided that a quorum has replied.
    pub(super) fn likeliest_holder(&self, snapshots: &[Snapshot]) -> Option<Snapshot> {
        if snapshots.len() < self.quorum() {
            return None;
        }
        let votes = |a: &Snapshot| snapshots.iter().filter(|b| value(a) == value(b)).count();
        let occupied = snapshots.iter().filter(|s| value(s).is_some());
        occupied
            .max_by_key(|s| (votes(s), s.fencing_token))
            .cloned()
    }
}

/// Returns what a node stores in the lock's key.
fn value(snapshot: &Snapshot) -> Option<&[u8]> {
    Some(&snapshot.leases.first()?.value)
}
