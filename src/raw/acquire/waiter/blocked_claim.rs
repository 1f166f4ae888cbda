//! The claim that the head of a queue sends in advance.

use std::time::{Duration, Instant};

use super::Waiter;
use crate::error::{Delivery, Result};
use crate::options::LeasePolicy;
use crate::protocol::{AcquireReply, AcquireSpec, Busy, Occupant};
use crate::raw::acquire::deadline::Deadline;
use crate::timing::{MAX_BLOCK, MAX_OVERRUN};
use crate::transport::Failure;
use crate::util::clock::BootTime;

/// The one blocked claim that a waiter may make. A longer wait gains little from saving a round
/// trip.
///
/// It is sent in advance, behind a `BLPOP`, so that the server runs it as soon as the lock is
/// released. `transport/node/blocking.rs` has the details.
///
/// | State | Next state |
/// |---|---|
/// | `Unused` | `Announced`, if blocking is worthwhile when an attempt begins |
/// | `Announced` | `Ready` once it has a connection, or `Unused` if blocking is no longer worthwhile |
/// | `Ready` | `Sent`, when the next attempt begins |
/// | `Sent` | `Spent`, when the next attempt begins, or `Abandoned` |
/// | `Spent`, `Abandoned` | None |
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockedClaim {
    Unused,
    /// The latest attempt has asked for a release to end the `BLPOP` that a claim waits behind.
    Announced,
    /// The next attempt is the blocked claim.
    Ready,
    /// The latest attempt is the blocked claim.
    Sent,
    Spent,
    /// The call has timed out during the block, so the server may still run the claim.
    Abandoned,
}

impl BlockedClaim {
    /// Returns the state of the attempt that begins now.
    pub(super) fn next(self, is_worthwhile: bool) -> Self {
        match self {
            Self::Unused | Self::Announced if is_worthwhile => Self::Announced,
            Self::Unused | Self::Announced => Self::Unused,
            Self::Ready => Self::Sent,
            Self::Sent | Self::Spent | Self::Abandoned => Self::Spent,
        }
    }
}

impl<S: AcquireSpec> Waiter<'_, S> {
    /// Whether a blocked claim is worthwhile for this call.
    ///
    /// That depends on the call's whole timeout, and not on what is left of it. In a backlog, every
    /// head of the queue is about to time out. If those did not block, each handoff would take
    /// twice as long just when the lock has to catch up, and the backlog would never clear.
    pub(super) fn favors_blocking(&self) -> bool {
        let Deadline { started_at, at, .. } = self.call.deadline;
        let wait = at.map_or(Duration::MAX, |at| at.duration_since(started_at));
        let timeout = self.unlimited_budget().io_timeout().min(wait);
        // A release under a rate limit starts a cooldown, so there is no handoff to speed up.
        self.request.mandatory_cooldown().is_none()
            && self.client.backend.favors_blocking(&self.request.keys)
            && can_afford_block(self.request.options.lease, timeout)
    }

    /// Makes the next attempt a blocked claim, and returns `true`, if that is possible.
    pub(super) fn prepare_to_block(&mut self) -> bool {
        let budget = self.budget();
        // A server that refuses subscriptions may be a proxy, which would hang up on `BLPOP`.
        let is_ready = self.blocked_claim == BlockedClaim::Announced
            && !self.call.is_in_outage()
            && self.client.backend.is_subscribed(&self.request.keys)
            && self.favors_blocking()
            && self.acquirer.prepare_to_block(&self.request.keys, budget);
        if is_ready {
            self.blocked_claim = BlockedClaim::Ready;
        }
        is_ready
    }

    /// Fails if the call was cancelled while it waited for the `reply` to a blocked claim, even if
    /// that has granted the lock. The rollback then frees it.
    ///
    /// A cancellation does not interrupt the block itself. If it did, the claim would stay on the
    /// server, and could be granted after its rollback.
    pub(super) fn check_cancelled_during_block(
        &mut self,
        reply: &Result<AcquireReply<S::Reply>, Failure>,
    ) -> Result<()> {
        if self.blocked_claim != BlockedClaim::Sent {
            return Ok(());
        }
        let Err(cancelled) = self.call.check_cancelled() else {
            return Ok(());
        };
        // A claim that has timed out or lost its connection may still be granted. Recording the
        // failure makes `roll_back` repeat the rollback, which may have come too early.
        if let Err(failure) = reply {
            self.on_failure(failure.clone())?;
        }
        Err(cancelled)
    }

    /// Fails if the call has run out of time while its claim was still blocked. An idle server can
    /// end a block late, so the missing `reply` is no sign of an outage, and the last refusal stands.
    pub(super) fn check_timeout_during_block(
        &mut self,
        reply: &Result<AcquireReply<S::Reply>, Failure>,
        sent_at: BootTime,
    ) -> Result<(), Failure> {
        if self.blocked_claim != BlockedClaim::Sent
            || !reply.as_ref().is_err_and(Failure::is_transient)
            || !self.call.deadline.has_passed(Instant::now())
        {
            return Ok(());
        }
        // A claim that has waited for longer was sent early enough to get its reply.
        if self.client.context.clock.now().since(sent_at) > MAX_BLOCK + MAX_OVERRUN {
            return Ok(());
        }
        self.blocked_claim = BlockedClaim::Abandoned;
        self.delivery = Delivery::MaybeApplied;
        self.call.check_cancelled()?;
        Err(self.call.give_up())
    }
}

/// Whether `busy` says that only a release stands between its waiter and the lock.
pub(super) fn awaits_only_a_release(busy: &Busy) -> bool {
    let is_held = matches!(busy.occupant, Some(Occupant::Holder(_)));
    busy.is_head && is_held && busy.expires_in > MAX_BLOCK
}

/// Whether the longest block fits into a request's `timeout`, which already reflects the TTL and
/// the caller's timeout.
///
/// A lease counts from before the block, so the caller loses that time. Renewals make up for it,
/// but not under a `max_hold`, which counts from the same moment.
fn can_afford_block(lease: LeasePolicy, timeout: Duration) -> bool {
    matches!(lease, LeasePolicy::Renewed { max_hold: None, .. }) && timeout > MAX_BLOCK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_needs_a_renewed_lease_and_time_for_an_overshoot() {
        let ttl = Duration::from_secs(30);
        let renewed = |max_hold| LeasePolicy::Renewed { ttl, max_hold };
        assert!(can_afford_block(renewed(None), 2 * MAX_BLOCK));
        assert!(!can_afford_block(renewed(None), MAX_BLOCK));
        assert!(!can_afford_block(renewed(Some(ttl)), 2 * MAX_BLOCK));
        assert!(!can_afford_block(LeasePolicy::Fixed(ttl), 2 * MAX_BLOCK));
    }
}
