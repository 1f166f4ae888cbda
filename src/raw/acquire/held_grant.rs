//! A grant that too few replicas have acknowledged.
//!
//! The caller must not have it before `backend/node/replicas` has ruled out a failover, which takes
//! seconds. The waiter renews the lease meanwhile, because it may be shorter than that, and once more
//! at the end, so that the caller gets all of it.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::call::Call;
use crate::backend::{Failure, Hold};
use crate::error::Delivery;
use crate::protocol::{Ownership, Renew};
use crate::raw::client::ClientInner;
use crate::timing::{MAX_VERDICT_WAIT, is_long_hold};
use crate::util::clock::BootTime;
use crate::util::signal::Signal;

/// How one attempt waits if its grant is held.
pub(super) struct HeldGrant<'a> {
    client: &'a ClientInner,
    call: &'a Call,
    renew: Renew,
    /// When the attempt or the latest renewal was sent.
    leased_at: Cell<BootTime>,
    /// When the hold began, if it has.
    held_since: Cell<Option<Instant>>,
}

impl<'a> HeldGrant<'a> {
    /// `renew` would renew the lease of an attempt that was sent at `sent_at`.
    pub(super) fn new(
        client: &'a ClientInner,
        call: &'a Call,
        renew: Renew,
        sent_at: BootTime,
    ) -> Self {
        Self {
            client,
            call,
            renew,
            leased_at: Cell::new(sent_at),
            held_since: Cell::new(None),
        }
    }

    pub(super) fn held_since(&self) -> Option<Instant> {
        self.held_since.get()
    }

    /// Notes that the grant has waited behind another of its set, which was held `since` then.
    pub(super) fn inherit(&self, since: Option<Instant>) {
        self.held_since.set(since.or(self.held_since.get()));
    }

    /// Returns when the lease of a confirmed grant begins. After a failure, it needs a rollback.
    pub(super) fn finish(&self) -> Result<BootTime, Failure> {
        let is_long = |since: Instant| is_long_hold(since.elapsed(), self.renew.ttl);
        if self.held_since.get().is_some_and(is_long) {
            self.renew()?;
        }
        Ok(self.leased_at.get())
    }

    /// Renews the lease as a watchdog would.
    fn renew(&self) -> Result<(), Failure> {
        let backend = &self.client.backend;
        let renew = Renew {
            withdrawn: Some(Arc::default()),
            ..self.renew.clone()
        };
        let sent_at = self.client.context.clock.now();
        let budget = backend.budget();
        let failure = match backend.store.renew(&renew, budget, &budget) {
            Ok(Ownership::Held) => {
                self.leased_at.set(sent_at);
                return Ok(());
            }
            Ok(Ownership::NotHeld) => Failure::unreplicated_grant_is_gone(),
            Err(failure) => failure,
        };
        Err(failure.with_delivery(Delivery::MaybeApplied))
    }
}

impl Hold for HeldGrant<'_> {
    /// A timeout limits only the wait for other holders. If it ended this one, a replica would make a
    /// free lock look busy.
    fn time_left(&self, waited: Duration) -> Duration {
        match self.call.cutoff() {
            Some(_) => MAX_VERDICT_WAIT.time_left(waited),
            None => Duration::MAX,
        }
    }

    fn cancellations(&self) -> &[Arc<Signal>] {
        &self.call.cancellations
    }

    fn keep_alive(&self) -> Result<Duration, Failure> {
        self.held_since
            .set(self.held_since.get().or(Some(Instant::now())));
        let interval = self.renew.ttl / 3;
        let age = self.client.context.clock.now().since(self.leased_at.get());
        if age < interval {
            return Ok(interval - age);
        }
        self.renew()?;
        Ok(interval)
    }
}
