//! The attempts of one call to acquire a lock from its primary.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use super::Primaries;
use super::delivery::Progress;
use super::failover::Judge;
use crate::backend::budget::Budget;
use crate::backend::failure::Failure;
use crate::backend::node::{BlockingConnection, Node, Notifications, Shortfall};
use crate::backend::pipeline::Pipeline;
use crate::backend::store::Acquirer;
use crate::error::Delivery;
use crate::protocol::{Acquire, AcquireReply, AcquireSpec, Keys};

pub(crate) struct PrimaryAcquirer<'a, S: AcquireSpec> {
    primaries: &'a Primaries,
    /// How far a pipeline has taken the next attempt.
    progress: Progress<'a, AcquireReply<S::Reply>>,
    /// Set if the next attempt is a blocked claim.
    blocking: Option<Box<(Arc<Node>, BlockingConnection)>>,
    /// Set if too few replicas have acknowledged the last attempt's grant.
    shortfall: Option<Shortfall>,
}

impl<'a, S: AcquireSpec> PrimaryAcquirer<'a, S> {
    pub(crate) fn new(primaries: &'a Primaries) -> Self {
        Self {
            primaries,
            progress: Progress::default(),
            blocking: None,
            shortfall: None,
        }
    }

    fn is_in_doubt(&self, keys: &Keys) -> bool {
        let node = self.primaries.cached_primary(keys);
        let replicas = node.as_ref().and_then(|node| node.replicas.as_ref());
        replicas.is_some_and(|replicas| replicas.is_in_doubt())
    }

    fn connect_for_blocking(
        &self,
        keys: &Keys,
        budget: Budget,
    ) -> Option<(Arc<Node>, BlockingConnection)> {
        let node = self.primaries.recent_primary(keys, budget)?;
        let connection = node.blocking.try_get(budget)?.open(budget)?;
        Some((node, connection))
    }
}

impl<S: AcquireSpec> Acquirer<S> for PrimaryAcquirer<'_, S> {
    fn begin(
        &mut self,
        acquire: &Acquire<S>,
        _: Option<&Notifications>,
        budget: Budget,
        pipeline: &mut Pipeline,
    ) {
        self.progress = self.primaries.start(acquire, budget, pipeline);
    }

    fn attempt(
        &mut self,
        acquire: &Acquire<S>,
        _: Option<&Notifications>,
        budget: Budget,
    ) -> Result<AcquireReply<S::Reply>, Failure> {
        self.shortfall = None;
        // The waiter holds the grant itself, because it knows when to give up and how to renew.
        let hold = |shortfall| {
            self.shortfall = Some(shortfall);
            Ok(())
        };
        if let Some(blocking) = self.blocking.take() {
            let (node, connection) = *blocking;
            let judge = Judge::new(self.primaries, &node);
            match connection.claim(acquire, &acquire.wake_key(), || true, budget) {
                // The ordinary path deals with a missing script or a redirect.
                Err(failure) if failure.delivery == Delivery::NotApplied => {}
                result => return judge.accept_command(acquire, result?, hold),
            }
        }
        let progress = mem::take(&mut self.progress);
        let mut reply = self
            .primaries
            .complete_with(acquire, progress, budget, hold)?;
        // A primary that is being replaced grants locks that their callers never get. Its successor
        // would seem to have forgotten those, and would block the lock for nobody's sake.
        if let AcquireReply::Busy(busy) = &mut reply
            && self.is_in_doubt(&acquire.keys)
        {
            busy.sighting = acquire.sighting.clone();
        }
        Ok(reply)
    }

    fn take_shortfall(&mut self) -> Option<Shortfall> {
        self.shortfall.take()
    }

    fn prepare_to_block(&mut self, keys: &Keys, budget: Budget) -> bool {
        self.blocking = self.connect_for_blocking(keys, budget).map(Box::new);
        self.blocking.is_some()
    }

    fn refusal_needs_rollback(&self) -> bool {
        false
    }

    /// One node cannot split its vote.
    fn retry_in(&self) -> Option<Duration> {
        None
    }
}
