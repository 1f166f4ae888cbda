//! A release that passes the lock to the next thread of the same client, without a round trip.

use std::time::Duration;

use crate::fencing::FencingToken;
use crate::options::LeasePolicy;
use crate::protocol::{Holder, Outcome};
use crate::raw::lease::LeaseState;
use crate::raw::local_queue::QueueHead;
use crate::raw::request::Acquisition;
use crate::timing::MAX_HANDOFFS;

/// Returns whether the thread behind `head` has taken `lease` over. The server must have granted
/// the lock less than `window` ago, so that other clients get their turn.
pub(super) fn try_hand_off(
    head: &mut QueueHead,
    lease: &LeaseState,
    outcome: &Outcome,
    window: Duration,
) -> bool {
    if !can_hand_off(lease, window) {
        return false;
    }
    let previous = &lease.acquisition;
    head.try_hand_off(&lease.request.options, |identity| Acquisition {
        holder: Holder {
            fencing_token: FencingToken::new(previous.holder.fencing_token.get() + 1),
            owner: previous.holder.owner,
            identity,
        },
        previous_crash: outcome.crash().cloned(),
        was_contended: true,
        deadline: lease.deadline.get(),
        handoffs: previous.handoffs + 1,
        ..*previous
    })
}

/// Whether `lease` is as good as a new one. A hold limit or a cooldown needs the server.
fn can_hand_off(lease: &LeaseState, window: Duration) -> bool {
    let (options, acquisition) = (&lease.request.options, &lease.acquisition);
    let LeasePolicy::Renewed {
        ttl,
        max_hold: None,
    } = options.lease
    else {
        return false;
    };
    options.hold_at_least.is_none()
        && lease.context.clock.now().since(acquisition.received_at) < window
        && acquisition.handoffs < MAX_HANDOFFS
        && lease.remaining() > ttl / 2
}
