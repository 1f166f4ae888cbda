//! Decides whether a waiter sends its claim in advance. `backend/node/blocking.rs` explains how the
//! server then runs it as soon as the lock is released, which saves one round trip.

use std::time::Duration;

use crate::options::LeasePolicy;
use crate::protocol::{Busy, Occupant};
use crate::timing::MAX_BLOCK;

/// The one blocked claim that a waiter may make. A longer wait gains little from saving a round
/// trip.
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
pub(super) fn can_afford_block(lease: LeasePolicy, timeout: Duration) -> bool {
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
