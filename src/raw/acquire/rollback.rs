//! Removes what the attempts of a call have left on the server.

use std::time::Instant;

use super::call::Call;
use super::cutoff::hurried;
use crate::backend::pipeline::Pipeline;
use crate::backend::{Budget, FollowUp, Hazard, Origin, follow_up};
use crate::protocol::Cleanup;
use crate::raw::client::ClientInner;

/// An owner ID that may have a grant or a place in a queue.
pub(super) struct Leftover {
    pub(super) rollback: Cleanup,
    /// Whether one of its requests may still arrive.
    pub(super) hazard: Hazard,
}

/// Rolls back `leftovers` together, and leaves to the background worker what that does not settle.
pub(super) fn roll_back(
    client: &ClientInner,
    call: &Call,
    leftovers: Vec<Leftover>,
    cutoff: Option<Instant>,
) {
    roll_back_beside(client, call, leftovers, cutoff, 0, || ());
}

/// Like [`roll_back`], but calls `send_others` before it waits, so that this many `others` share
/// the round trip.
pub(super) fn roll_back_beside(
    client: &ClientInner,
    call: &Call,
    leftovers: Vec<Leftover>,
    cutoff: Option<Instant>,
    others: usize,
    send_others: impl FnOnce(),
) {
    let is_outage = leftovers
        .iter()
        .any(|leftover| leftover.hazard != Hazard::None);
    let budget = budget(client, call, is_outage, cutoff);
    let store = client.backend.store();
    let mut pipeline = Pipeline::new(leftovers.len() + others);
    let begin =
        |leftover: &Leftover| store.begin_cleanup(&leftover.rollback, budget, &mut pipeline);
    let replies: Vec<_> = leftovers.iter().map(begin).collect();
    drop(pipeline);
    send_others();
    for (leftover, reply) in leftovers.into_iter().zip(replies) {
        let result = call.request(budget, reply);
        if follow_up(Origin::Unattended, &result, leftover.hazard) != FollowUp::Done {
            client.background.submit(leftover.rollback, None);
        }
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
