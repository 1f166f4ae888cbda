//! Keeps a lease alive while its grant, `extend` or downgrade is held for a verdict on replicas.
//!
//! That takes seconds, during which no watchdog renews the lease, so the caller does. Those
//! renewals wait for no replica, and a failover can therefore undo them:
//!
//! 1. The replica is promoted, and the request is held.
//! 2. The caller renews the lease on the old primary, and moves its deadline.
//! 3. The request succeeds on the new primary, where the lease ends before that deadline.
//!
//! A lease that has been kept alive is therefore renewed once more after the hold.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::state::LeaseState;
use crate::backend::Backend;
use crate::error::{Delivery, LossReason};
use crate::protocol::{Owner, Ownership, Renew};
use crate::timing::{MAX_VERDICT_WAIT, is_long_hold};
use crate::transport::{Budget, Cause, Failure, Hold};
use crate::util::clock::{BootTime, Clock};
use crate::util::signal::Signal;

/// The longest time between two looks at the lease.
const MAX_INTERVAL: Duration = Duration::from_millis(250);
/// What a lease that has a holder is renewed for. That is brief, because it may exceed what the
/// caller has asked for.
const BRIEF_TTL: Duration = Duration::from_secs(2);

pub(in crate::raw) struct LeaseKeeper<'a> {
    backend: &'a Backend,
    clock: &'a Clock,
    renew: Renew,
    /// `None` for a grant, which has no holder yet.
    lease: Option<&'a LeaseState>,
    /// When the request or the latest renewal was sent.
    leased_at: Cell<BootTime>,
    /// How long the caller waits for the verdict.
    limit: Duration,
    cancellations: &'a [Arc<Signal>],
    /// When the hold began, if it has.
    held_since: Cell<Option<Instant>>,
    was_renewed: Cell<bool>,
}

impl<'a> LeaseKeeper<'a> {
    /// For an attempt to acquire that was sent at `sent_at`, and whose lease `renew` would renew.
    /// Its caller waits for up to `limit`, or until one of `cancellations` is sent.
    pub(in crate::raw) fn of_grant(
        backend: &'a Backend,
        clock: &'a Clock,
        renew: Renew,
        sent_at: BootTime,
        limit: Duration,
        cancellations: &'a [Arc<Signal>],
    ) -> Self {
        Self {
            backend,
            clock,
            renew,
            lease: None,
            leased_at: Cell::new(sent_at),
            limit,
            cancellations,
            held_since: Cell::new(None),
            was_renewed: Cell::new(false),
        }
    }

    /// For a request under `lease`. Once the server has applied it, the lease belongs to `owner`.
    pub(in crate::raw) fn of_holder(
        backend: &'a Backend,
        lease: &'a LeaseState,
        owner: Owner,
    ) -> Self {
        let clock = &lease.context.clock;
        let renew = Renew::new(lease.request.keys.clone(), owner, BRIEF_TTL);
        Self {
            lease: Some(lease),
            ..Self::of_grant(backend, clock, renew, clock.now(), MAX_VERDICT_WAIT, &[])
        }
    }

    pub(in crate::raw) fn held_since(&self) -> Option<Instant> {
        self.held_since.get()
    }

    /// Notes that the grant has waited behind another of its set, which was held `since` then.
    pub(in crate::raw) fn inherit(&self, since: Option<Instant>) {
        self.held_since.set(since.or(self.held_since.get()));
    }

    /// Ends the hold of a request that has succeeded, and returns when the lease was last set. A
    /// grant is also renewed after a long hold, so that its caller gets the whole TTL.
    pub(in crate::raw) fn finish(&self) -> Result<BootTime, Failure> {
        let is_long = |since: Instant| is_long_hold(since.elapsed(), self.renew.ttl);
        let has_aged = self.is_renewal_due() || self.held_since.get().is_some_and(is_long);
        if self.was_renewed.get() || (self.lease.is_none() && has_aged) {
            self.renew()?;
        }
        Ok(self.leased_at.get())
    }

    /// Makes a holder's request by calling `send` with this hold. If the hold ends in a failover,
    /// which has used up `budget`, it calls `send` once more with a new one. If the request
    /// succeeds, that alone makes the lease last until `secured_until`.
    pub(in crate::raw) fn send(
        &self,
        budget: Budget,
        secured_until: BootTime,
        send: impl Fn(Budget, &dyn Hold) -> Result<Ownership, Failure>,
    ) -> Result<Ownership, Failure> {
        let mut result = match send(budget, self) {
            Err(failure) if self.held_since().is_some() && failure.cause != Cause::Unreplicated => {
                send(self.backend.budget(), self).map_err(|second| second.after(failure.delivery))
            }
            result => result,
        };
        let is_covered = self
            .lease
            .is_some_and(|it| it.deadline.get() <= secured_until);
        if matches!(result, Ok(Ownership::Held)) && !is_covered {
            result = self.finish().map(|_| Ownership::Held);
        }
        // Without that last renewal, the deadline can no longer be trusted.
        if result.is_err()
            && self.was_renewed.get()
            && let Some(lease) = self.lease
        {
            lease.lose(LossReason::Expired);
        }
        result
    }

    /// Whether a third of the TTL has gone. A lease that its holder has lost stays lost.
    fn is_renewal_due(&self) -> bool {
        let ttl = self.renew.ttl;
        match self.lease.map(LeaseState::remaining) {
            Some(remaining) => !remaining.is_zero() && remaining <= ttl * 2 / 3,
            None => self.clock.now().since(self.leased_at.get()) >= ttl / 3,
        }
    }

    /// Renews the lease as a watchdog would.
    fn renew(&self) -> Result<(), Failure> {
        let mut renew = self.renew.clone();
        renew.withdrawn = Some(Arc::default());
        let mut budget = self.backend.budget();
        let mut extension = None;
        if let Some(lease) = self.lease {
            // A maximum hold time or an exit limits the renewal, and the lease limits its reply.
            let (limited, secured) = lease.renewal(renew.ttl);
            renew.ttl = limited.ttl;
            extension = Some((lease, secured));
            let timeouts = self.backend.config.timeouts;
            budget = timeouts.budget_within(lease.remaining());
        }
        let sent_at = self.clock.now();
        let reply = self.backend.store.renew(&renew, budget, &budget);
        if reply.map_err(|it| it.with_delivery(Delivery::MaybeApplied))? == Ownership::NotHeld {
            return Err(Failure::unreplicated_grant_is_gone().with_delivery(Delivery::MaybeApplied));
        }
        self.leased_at.set(sent_at);
        // A reply that arrives after the deadline must not revive the lease.
        if let Some((lease, extension)) = extension
            && !lease.remaining().is_zero()
        {
            lease.apply(extension);
        }
        Ok(())
    }
}

impl Hold for LeaseKeeper<'_> {
    fn time_left(&self, waited: Duration) -> Duration {
        self.limit.saturating_sub(waited)
    }

    fn cancellations(&self) -> &[Arc<Signal>] {
        self.cancellations
    }

    /// A renewal that fails is no reason to stop waiting. The lease then merely ends earlier.
    fn keep_alive(&self) -> Duration {
        self.held_since
            .set(self.held_since.get().or(Some(Instant::now())));
        if self.is_renewal_due() && self.renew().is_ok() {
            self.was_renewed.set(true);
        }
        MAX_INTERVAL.min(self.renew.ttl / 6)
    }
}
