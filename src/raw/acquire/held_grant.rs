//! A grant that too few replicas have acknowledged.
//!
//! The caller must not have it before `backend/node/replicas` has ruled out a failover, which takes
//! seconds. The waiter renews the lease meanwhile, because it may be shorter than that, and once more
//! at the end, so that the caller gets all of it.

use std::sync::Arc;
use std::time::Instant;

use super::call::Call;
use crate::backend::{Failure, Shortfall};
use crate::error::Delivery;
use crate::protocol::{Ownership, Renew};
use crate::raw::client::ClientInner;
use crate::timing::MAX_REPLICA_LAG;
use crate::util::clock::BootTime;

pub(super) struct HeldGrant<'a> {
    pub(super) client: &'a ClientInner,
    pub(super) call: &'a Call,
    pub(super) renew: Renew,
    pub(super) give_up_at: Option<Instant>,
}

impl HeldGrant<'_> {
    /// Returns when the last renewal was sent, if the verdict took long enough to need one. After a
    /// failure, the grant needs a rollback.
    pub(super) fn await_verdict(&self, shortfall: &Shortfall) -> Result<Option<BootTime>, Failure> {
        let ended = shortfall.ended();
        let interval = MAX_REPLICA_LAG.min(self.renew.ttl / 3);
        let mut renewed_at = None;
        loop {
            let renew_at = Instant::now() + interval;
            let until = self.give_up_at.map_or(renew_at, |at| at.min(renew_at));
            self.call.recv(&ended.receiver, Some(until))?;
            if ended.is_sent() || until < renew_at {
                break;
            }
            renewed_at = Some(self.renew()?);
        }
        shortfall.verdict()?;
        if renewed_at.is_some() {
            renewed_at = Some(self.renew()?);
        }
        Ok(renewed_at)
    }

    /// Renews the lease as a watchdog would, and returns when the request was sent.
    fn renew(&self) -> Result<BootTime, Failure> {
        let backend = &self.client.backend;
        let renew = Renew {
            withdrawn: Some(Arc::default()),
            ..self.renew.clone()
        };
        let sent_at = self.client.context.clock.now();
        let send = |budget| backend.store().renew(&renew, budget);
        let failure = match self.call.request(backend.budget(), send) {
            Ok(Ownership::Held) => return Ok(sent_at),
            Ok(Ownership::NotHeld) => Failure::unreplicated_grant_is_gone(),
            Err(failure) => failure,
        };
        Err(failure.with_delivery(Delivery::MaybeApplied))
    }
}
