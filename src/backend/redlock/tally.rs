//! Counts what the nodes say about a lock that has been granted, and combines their failures.

use super::{REPORT_GRACE, Redlock, Votes};
use crate::error::{Delivery, Error, ErrorKind};
use crate::protocol::Ownership;
use crate::transport::{Budget, Cause, Failure};
use crate::util::worker::recv_parked;

/// A count in which the nodes that failed would have decided whether the lock is held.
pub(super) struct Undecided {
    /// The number of nodes that replied, whether or not they stored the lock.
    replies: usize,
    failures: Vec<Failure>,
}

impl Redlock {
    /// Returns what a quorum says about a lock.
    pub(super) fn tally(
        &self,
        votes: &Votes<Ownership>,
        budget: Budget,
    ) -> Result<Ownership, Failure> {
        self.count(votes, budget)
            .map_err(|undecided| self.no_quorum(undecided.failures))
    }

    /// Counts `votes` until the outcome is certain, a quorum has failed, or `budget` runs out.
    ///
    /// A node that fails may still have the vote, so it counts for neither side. The lock is
    /// `NotHeld` only if so many nodes say so that the others cannot form a quorum.
    pub(super) fn count(
        &self,
        votes: &Votes<Ownership>,
        budget: Budget,
    ) -> Result<Ownership, Undecided> {
        let mut held = 0;
        let mut not_held = 0;
        let mut failures = Vec::new();
        while held < self.quorum()
            && not_held <= self.minority()
            && failures.len() < self.quorum()
            && let Some(vote) = recv_parked(votes, Some(budget.deadline() + REPORT_GRACE))
        {
            match vote {
                Ok(Ownership::Held) => held += 1,
                Ok(Ownership::NotHeld) => not_held += 1,
                Err(failure) => failures.push(failure),
            }
        }
        if held >= self.quorum() {
            Ok(Ownership::Held)
        } else if not_held > self.minority() {
            Ok(Ownership::NotHeld)
        } else {
            Err(Undecided {
                replies: held + not_held,
                failures,
            })
        }
    }

    /// Combines the `failures` of single nodes into that of the operation.
    ///
    /// The result is always `MaybeApplied`, because other nodes may have applied the request. That
    /// is what makes a failed acquire roll back the votes that it did win.
    pub(super) fn no_quorum(&self, failures: Vec<Failure>) -> Failure {
        // A specific cause is more useful than a count: one that a quorum shares, an ambiguous
        // release, or a failure in this process.
        let count = |kind| {
            failures
                .iter()
                .filter(|other| other.error.kind() == kind)
                .count()
        };
        let specific = failures.iter().find(|failure| match failure.error.kind() {
            ErrorKind::Indeterminate => true,
            ErrorKind::Unavailable => failure.error.nodes().is_empty(),
            kind => count(kind) >= self.quorum(),
        });
        if let Some(failure) = specific {
            return failure.clone().with_delivery(Delivery::MaybeApplied);
        }

        let summary = format!(
            "no quorum of {} out of {} nodes",
            self.quorum(),
            self.voters.len()
        );
        let error = match failures.first() {
            Some(first) => {
                let message = format!("{summary}: {}", first.error.message());
                Error::new(ErrorKind::Quorum, message).with_hint_of(&first.error)
            }
            None => Error::new(ErrorKind::Quorum, format!("{summary} agreed in time")),
        };
        let mut combined = Failure::maybe_applied(error);
        for failure in &failures {
            combined.error = combined.error.with_nodes_of(&failure.error);
            // Reconnecting may restore the quorum, so an acquire should retry immediately.
            if failure.cause == Cause::Disconnected {
                combined.cause = Cause::Disconnected;
            }
        }
        combined
    }

    /// Returns the result of a cleanup for which no quorum has said either `Held` or `NotHeld`.
    ///
    /// That can happen to a holder that has done nothing wrong:
    ///
    /// 1. It wins on nodes A and B, while a rival has the vote of C.
    /// 2. A fails before the vote of C has been restored.
    /// 3. The release gets `Held` from B, `NotHeld` from C, and an error from A.
    ///
    /// Redlock is meant to hide the failure of one node. The release has reached a quorum, and C
    /// never had the vote, so nothing suggests that the lock was lost. That counts as `Held`.
    pub(super) fn resolve_cleanup(
        &self,
        undecided: Undecided,
        has_lost_a_vote: bool,
    ) -> Result<Ownership, Failure> {
        let mut failure = self.no_quorum(undecided.failures);
        if has_lost_a_vote {
            failure.cause = Cause::LostVote;
        }
        // An ambiguous release or a failure in this process is more than a node that is down.
        let has_specific_cause = failure.error.kind() != ErrorKind::Quorum;
        if undecided.replies < self.quorum() || has_lost_a_vote || has_specific_cause {
            return Err(failure);
        }
        Ok(Ownership::Held)
    }
}
