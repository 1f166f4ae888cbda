//! An `extend` or a downgrade that too few replicas have acknowledged.
//!
//! Its reply is held for seconds, during which no watchdog renews the lease. The caller therefore
//! keeps the lease from running out, as it does for a held grant.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::LeaseState;
use crate::backend::{Backend, Budget, Cause, Failure, Hold};
use crate::error::LossReason;
use crate::protocol::{Owner, Ownership, Renew};
use crate::timing::MAX_VERDICT_WAIT;

/// How often the lease is looked at.
const INTERVAL: Duration = Duration::from_millis(250);
/// A lease with less than `MIN_LEFT` is renewed for `TTL`. That is brief, because it may exceed what
/// the caller has asked for.
const MIN_LEFT: Duration = Duration::from_millis(1500);
const TTL: Duration = Duration::from_secs(2);

pub(in crate::raw) struct HeldLease<'a> {
    backend: &'a Backend,
    lease: &'a LeaseState,
    /// Who has the lease on the server once the request has been applied.
    owner: Owner,
    was_held: Cell<bool>,
    was_renewed: Cell<bool>,
}

impl<'a> HeldLease<'a> {
    pub(in crate::raw) fn new(backend: &'a Backend, lease: &'a LeaseState, owner: Owner) -> Self {
        Self {
            backend,
            lease,
            owner,
            was_held: Cell::new(false),
            was_renewed: Cell::new(false),
        }
    }

    pub(super) fn was_held(&self) -> bool {
        self.was_held.get()
    }

    /// Calls `send` with this hold. If the hold ends in a failover, which has used up `budget`, it
    /// calls `send` once more with a new one.
    pub(in crate::raw) fn send(
        &self,
        budget: Budget,
        send: impl Fn(Budget, &dyn Hold) -> Result<Ownership, Failure>,
    ) -> Result<Ownership, Failure> {
        let result = match send(budget, self) {
            Err(failure) if self.was_held.get() && failure.cause != Cause::Unreplicated => {
                send(self.backend.budget(), self).map_err(|second| second.after(failure.delivery))
            }
            result => result,
        };
        // A new primary may lack the renewals too, so the deadline can no longer be trusted.
        if result.is_err() && self.was_renewed.get() {
            self.lease.lose(LossReason::Expired);
        }
        result
    }
}

impl Hold for HeldLease<'_> {
    fn time_left(&self, waited: Duration) -> Duration {
        MAX_VERDICT_WAIT.time_left(waited)
    }

    /// A renewal that fails is no reason to stop waiting. The lease then merely ends earlier.
    fn keep_alive(&self) -> Result<Duration, Failure> {
        self.was_held.set(true);
        let left = self.lease.remaining();
        if left.is_zero() || left >= MIN_LEFT {
            return Ok(INTERVAL);
        }
        let (renewal, extension) = self.lease.renewal(TTL);
        let renew = Renew {
            withdrawn: Some(Arc::default()),
            ..Renew::new(renewal.keys, self.owner, renewal.ttl)
        };
        let budget = self.backend.config.timeouts.budget_within(left);
        let reply = self.backend.store.renew(&renew, budget, &budget);
        if matches!(reply, Ok(Ownership::Held)) && !self.lease.remaining().is_zero() {
            self.lease.apply(extension);
            self.was_renewed.set(true);
        }
        Ok(INTERVAL)
    }
}
