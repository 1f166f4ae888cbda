//! Removes what the attempts of a call have left on the server.

use std::time::Instant;

use super::call::Call;
use super::cutoff::hurried;
use crate::backend::pipeline::{PendingReply, Pipeline};
use crate::backend::{Budget, FollowUp, Hazard, Origin, follow_up};
use crate::protocol::{Cleanup, Ownership};
use crate::raw::client::ClientInner;

/// An owner ID that may have a grant or a place in a queue.
pub(super) struct Leftover {
    pub(super) rollback: Cleanup,
    /// Whether one of its requests may still arrive.
    pub(super) hazard: Hazard,
}

/// Rollbacks that have been begun. Dropping this waits for their replies, and leaves to the
/// background worker what those do not settle.
pub(super) struct Rollbacks<'a> {
    client: &'a ClientInner,
    call: &'a Call,
    budget: Budget,
    begun: Vec<(PendingReply<'a, Ownership>, Leftover)>,
}

impl<'a> Rollbacks<'a> {
    pub(super) fn begin(
        client: &'a ClientInner,
        call: &'a Call,
        leftovers: Vec<Leftover>,
        cutoff: Option<Instant>,
        mut pipeline: Pipeline,
    ) -> Self {
        let is_outage = leftovers
            .iter()
            .any(|leftover| leftover.hazard != Hazard::None);
        let budget = budget(client, call, is_outage, cutoff);
        let store = &client.backend.store;
        let begin = |leftover: Leftover| {
            let reply = store.begin_cleanup(&leftover.rollback, budget, &mut pipeline);
            (reply, leftover)
        };
        Self {
            client,
            call,
            budget,
            begun: leftovers.into_iter().map(begin).collect(),
        }
    }
}

impl Drop for Rollbacks<'_> {
    fn drop(&mut self) {
        for (reply, leftover) in self.begun.drain(..) {
            let result = self.call.request(self.budget, reply);
            if follow_up(Origin::Unattended, &result, leftover.hazard) != FollowUp::Done {
                self.client.background.submit(leftover.rollback, None);
            }
        }
        self.client.background.watch();
    }
}

/// Starts the budget for a rollback. During an outage, it is unlikely to succeed soon, and a
/// cancelled caller does not want to wait.
pub(super) fn budget(
    client: &ClientInner,
    call: &Call,
    is_outage: bool,
    cutoff: Option<Instant>,
) -> Budget {
    let budget = client.backend.budget();
    if is_outage || call.is_in_outage() || call.check_cancelled().is_err() {
        budget.capped_at(hurried(cutoff))
    } else {
        budget.capped_at(cutoff)
    }
}
