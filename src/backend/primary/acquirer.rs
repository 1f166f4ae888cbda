//! The attempts of one call to acquire a lock from its primary.

use std::mem;
use std::ops::ControlFlow;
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

    /// A primary that is being replaced grants locks that their callers never get. Its successor
    /// would seem to have forgotten those, and would block the lock for nobody's sake.
    fn ignore_doubtful_holder(
        &self,
        acquire: &Acquire<S>,
        mut reply: AcquireReply<S::Reply>,
    ) -> AcquireReply<S::Reply> {
        if let AcquireReply::Busy(busy) = &mut reply
            && self.is_in_doubt(&acquire.keys)
        {
            busy.sighting = acquire.sighting.clone();
        }
        reply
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

/// The waiter holds a grant itself, because it knows when to give up and how to renew.
fn leave_to_waiter(slot: &mut Option<Shortfall>) -> impl FnMut(Shortfall) -> Result<(), Failure> {
    *slot = None;
    |shortfall| {
        *slot = Some(shortfall);
        Ok(())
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

    fn collect(
        &mut self,
        acquire: &Acquire<S>,
        _: Option<&Notifications>,
        budget: Budget,
    ) -> Option<Result<AcquireReply<S::Reply>, Failure>> {
        let progress = mem::take(&mut self.progress);
        let hold = leave_to_waiter(&mut self.shortfall);
        // An acquire that may have been applied is never resent.
        let ControlFlow::Break(reply) = self.primaries.collect(acquire, progress, budget, hold)
        else {
            return None;
        };
        Some(reply.map(|reply| self.ignore_doubtful_holder(acquire, reply)))
    }

    fn attempt(
        &mut self,
        acquire: &Acquire<S>,
        _: Option<&Notifications>,
        budget: Budget,
    ) -> Result<AcquireReply<S::Reply>, Failure> {
        let hold = leave_to_waiter(&mut self.shortfall);
        if let Some(blocking) = self.blocking.take() {
            let (node, connection) = *blocking;
            let judge = Judge::new(self.primaries, &node);
            match connection.claim(acquire, &acquire.wake_key(), || true, budget) {
                // The ordinary path deals with a missing script or a redirect.
                Err(failure) if failure.delivery == Delivery::NotApplied => {}
                result => return judge.accept_command(acquire, result?, hold),
            }
        }
        let reply = self
            .primaries
            .send(acquire, Delivery::NotApplied, budget, hold)?;
        Ok(self.ignore_doubtful_holder(acquire, reply))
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
