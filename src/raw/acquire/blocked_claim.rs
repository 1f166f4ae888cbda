//! Decides whether a waiter sends its claim in advance. `backend/node/blocking.rs` explains how the
//! server then runs it as soon as the lock is released, which saves one round trip.

use std::time::Duration;

use crate::backend::{Acquirer, Backend, Budget};
use crate::options::LeasePolicy;
use crate::protocol::{AcquireSpec, Busy, Occupant};
use crate::raw::request::AcquireRequest;
use crate::timing::MAX_BLOCK;

/// The one blocked claim that a waiter may make. A longer wait gains little from saving a round
/// trip.
///
/// The methods take the `budget` of an attempt, which must end at the waiter's deadline.
pub(super) struct BlockedClaim<'a> {
    backend: &'a Backend,
    request: &'a AcquireRequest,
    state: State,
}

/// | State | Next state |
/// |---|---|
/// | `Unused` | `Announced`, if blocking is worthwhile when an attempt begins |
/// | `Announced` | `Ready` after `prepare`, or `Unused` if blocking is no longer worthwhile |
/// | `Ready` | `Sent`, when the next attempt begins |
/// | `Sent` | `Spent`, when the next attempt begins |
/// | `Spent` | None |
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Unused,
    /// The latest attempt has asked for a release to end the `BLPOP` that a claim waits behind.
    Announced,
    /// The next attempt is the blocked claim.
    Ready,
    /// The latest attempt is the blocked claim.
    Sent,
    Spent,
}

impl<'a> BlockedClaim<'a> {
    pub(super) fn new(backend: &'a Backend, request: &'a AcquireRequest) -> Self {
        Self {
            backend,
            request,
            state: State::Unused,
        }
    }

    /// Notes that an attempt begins, and returns whether it should announce a blocked claim.
    pub(super) fn begin_attempt(&mut self, budget: Budget) -> bool {
        self.state = match self.state {
            State::Unused | State::Announced if self.is_worthwhile(budget) => State::Announced,
            State::Unused | State::Announced => State::Unused,
            State::Ready => State::Sent,
            State::Sent | State::Spent => State::Spent,
        };
        self.state == State::Announced
    }

    /// Whether the latest attempt was the blocked claim.
    pub(super) fn was_sent(&self) -> bool {
        self.state == State::Sent
    }

    /// Makes the next attempt of `acquirer` a blocked claim, and returns `true`, if it can be one.
    pub(super) fn prepare<S: AcquireSpec>(
        &mut self,
        acquirer: &mut dyn Acquirer<S>,
        budget: Budget,
    ) -> bool {
        let keys = &self.request.keys;
        // A server that refuses subscriptions may be a proxy, which would hang up on `BLPOP`.
        let is_possible = self.state == State::Announced && self.backend.is_subscribed(keys);
        if !is_possible || !self.is_worthwhile(budget) || !acquirer.prepare_to_block(keys, budget) {
            return false;
        }
        self.state = State::Ready;
        true
    }

    fn is_worthwhile(&self, budget: Budget) -> bool {
        self.backend.favors_blocking(&self.request.keys)
            && can_afford_block(self.request.options.lease, budget.io_timeout())
    }
}

/// Whether `busy` says that only a release stands between its waiter and the lock.
pub(super) fn awaits_only_a_release(busy: &Busy) -> bool {
    let is_held = matches!(busy.occupant, Some(Occupant::Holder(_)));
    busy.is_head && is_held && busy.expires_in > MAX_BLOCK
}

/// Whether the longest block fits into a request's `timeout`, which already reflects the TTL and
/// the caller's deadline.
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
