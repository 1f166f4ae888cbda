//! Takes one command to its primary and judges the reply, whether it is alone or in a pipeline.

use std::time::{Duration, Instant};

use super::Primaries;
use super::failover::Judge;
use super::route::{Route, Routing};
use crate::backend::budget::Budget;
use crate::backend::failure::Failure;
use crate::backend::node::{Begun, Shortfall, resolve_retry};
use crate::backend::pipeline::Pipeline;
use crate::error::Delivery;
use crate::protocol::Command;
use crate::timing::MAX_REPLICA_HOLD;

/// How far a command has come.
pub(super) enum Progress<'a, R> {
    /// It has yet to be sent. The field says whether a previous attempt may have been applied,
    /// which can change the meaning of this attempt's result.
    Unsent(Delivery),
    /// A pipeline has sent it to the first node of its route.
    Sent(Route<'a>, Begun<R>),
    /// A pipeline has failed to send it.
    Failed(Failure),
}

impl<R> Default for Progress<'_, R> {
    fn default() -> Self {
        Self::Unsent(Delivery::NotApplied)
    }
}

impl Primaries {
    /// Adds `command` to `pipeline`, unless it is better sent by itself.
    pub(super) fn start<C: Command>(
        &self,
        command: &C,
        budget: Budget,
        pipeline: &mut Pipeline,
    ) -> Progress<'_, C::Reply> {
        if pipeline.is_single || !command.replication().can_share() {
            return Progress::default();
        }
        if let Some(failure) = &pipeline.failure {
            return Progress::Failed(failure.clone());
        }
        self.send(command, budget, pipeline)
            .unwrap_or_else(|failure| {
                pipeline.failure = Some(failure.clone());
                Progress::Failed(failure)
            })
    }

    fn send<C: Command>(
        &self,
        command: &C,
        budget: Budget,
        pipeline: &mut Pipeline,
    ) -> Result<Progress<'_, C::Reply>, Failure> {
        let routing = Routing::of(command, pipeline.began_at.elapsed());
        let route = self.route(&command.keys().lock, routing, budget)?;
        match route.node().begin(command, budget, &mut pipeline.outbox) {
            Ok(begun) => Ok(Progress::Sent(route, begun)),
            // Following the route records the failure, so that the next request looks for a new
            // primary.
            Err(failure) => route.follow(budget, |_, _| Err(failure.clone())),
        }
    }

    /// Takes `command` from its `progress` to its result.
    pub(super) fn complete<C: Command>(
        &self,
        command: &C,
        progress: Progress<'_, C::Reply>,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        // Short timeouts say how soon the server answers, which must not make a verdict too late.
        let give_up_at = budget.deadline().max(Instant::now() + MAX_REPLICA_HOLD);
        self.complete_with(command, progress, budget, |shortfall| {
            shortfall.wait(give_up_at)
        })
    }

    /// Like [`complete`](Self::complete), but leaves a shortfall of replicas to `hold`.
    pub(super) fn complete_with<C: Command>(
        &self,
        command: &C,
        progress: Progress<'_, C::Reply>,
        budget: Budget,
        mut hold: impl FnMut(Shortfall) -> Result<(), Failure>,
    ) -> Result<C::Reply, Failure> {
        let (route, mut begun, mut earlier) = match progress {
            Progress::Unsent(earlier) => {
                let routing = Routing::of(command, Duration::ZERO);
                let route = self.route(&command.keys().lock, routing, budget)?;
                (route, None, earlier)
            }
            Progress::Sent(route, begun) => (route, Some(begun), Delivery::NotApplied),
            Progress::Failed(failure) => return Err(failure),
        };
        route.follow(budget, |node, addressing| {
            let judge = Judge::new(self, node);
            let reply = match begun.take() {
                Some(begun) => node.finish(begun, command, &judge, budget),
                None => node.execute(addressing, command, &judge, budget),
            };
            let result = reply.and_then(|reply| judge.accept_command(command, reply, &mut hold));
            let result = resolve_retry(&node.endpoint, command, earlier, result);
            if let Err(failure) = &result {
                // The next attempt has to know whether this one may have been applied.
                earlier = failure.delivery;
            }
            result
        })
    }
}
