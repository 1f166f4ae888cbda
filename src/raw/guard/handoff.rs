//! A release that passes the lock to the next thread of the same client, without a round trip.
//!
//! The server does not learn of a handoff. The next thread continues the same lease, with the same
//! owner ID and deadline, but gets a fencing token, a guard and a watchdog of its own.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::fencing::FencingToken;
use crate::options::LeasePolicy;
use crate::protocol::{Holder, Outcome};
use crate::raw::lease::LeaseState;
use crate::raw::local_queue::QueueHead;
use crate::raw::request::Acquisition;
use crate::timing::MAX_HANDOFFS;

/// Returns whether the oldest thread behind `head` has taken `lease` over. The server must have
/// granted the lock less than `window` ago, so that other clients get their turn.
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
            // The server leaves a gap after each token, with room for `MAX_HANDOFFS` of these.
            fencing_token: FencingToken::new(previous.holder.fencing_token.get() + 1),
            owner: previous.holder.owner,
            identity,
        },
        // No release records this on the server, so the next thread is told directly.
        previous_crash: outcome.crash().cloned(),
        was_contended: true,
        deadline: lease.deadline.get(),
        handoffs: previous.handoffs + 1,
        value: None,
        ..*previous
    })
}

/// Whether `lease` is as good as a new one to the next thread.
fn can_hand_off(lease: &LeaseState, window: Duration) -> bool {
    let options = &lease.request.options;
    let acquisition = &lease.acquisition;
    // A fixed lease or a maximum hold time counts from the grant, so part of it is used up.
    let LeasePolicy::Renewed {
        ttl,
        max_hold: None,
    } = options.lease
    else {
        return false;
    };
    // A copy of that script may still be in flight, and only the owner ID fences it.
    if lease.has_sent_store.load(Ordering::Relaxed) {
        return false;
    }
    // A cooldown is enforced by the server, which needs a release to start it.
    if options.hold_at_least.is_some() {
        return false;
    }
    let since_grant = lease.context.clock.now().since(acquisition.received_at);
    if since_grant >= window || acquisition.handoffs >= MAX_HANDOFFS {
        return false;
    }
    // No renewal may be due. One that was in flight during the release may have found the lease
    // revoked, and the next thread would not hear of that.
    lease.remaining() > ttl * 2 / 3
}
