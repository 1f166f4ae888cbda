//! Takes one command to its primary and confirms the reply, whether it is alone or in a bundle.

use std::ops::ControlFlow;
use std::time::Duration;

use super::Primaries;
use super::route::{Route, Routing};
use crate::error::Delivery;
use crate::transport::budget::Budget;
use crate::transport::command::Command;
use crate::transport::failure::{Cause, Failure};
use crate::transport::node::{Bundle, Hold, InFlight, resolve_retry};

/// How far a command has come.
pub(crate) enum Progress<'a, R> {
    /// It has yet to be sent. The field says whether a previous attempt may have been applied,
    /// which can change the meaning of this attempt's result.
    Unsent(Delivery),
    /// A bundle has taken it to the first node of its route, which may have failed to send it.
    Routed(Route<'a>, Result<InFlight<R>, Failure>),
    /// A bundle has found no route for it, or has failed to send an earlier command.
    Failed(Failure),
}

impl<R> Default for Progress<'_, R> {
    fn default() -> Self {
        Self::Unsent(Delivery::NotApplied)
    }
}

impl Primaries {
    /// Adds `command` to `bundle`, unless it is better sent by itself.
    pub(crate) fn start<C: Command>(
        &self,
        command: &C,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> Progress<'_, C::Reply> {
        if bundle.is_single {
            return Progress::default();
        }
        if let Some(failure) = &bundle.failure {
            return Progress::Failed(failure.clone());
        }
        let routing = Routing::of(command, bundle.began_at.elapsed());
        match self.route(command.keys().routing_key(), routing, budget) {
            Ok(route) => {
                let begun = route.node().enqueue(command, budget, bundle);
                bundle.failure = begun.as_ref().err().cloned();
                Progress::Routed(route, begun)
            }
            Err(failure) => {
                bundle.failure = Some(failure.clone());
                Progress::Failed(failure)
            }
        }
    }

    /// Takes `command` from its `progress` to its result.
    pub(crate) fn complete<C: Command>(
        &self,
        command: &C,
        progress: Progress<'_, C::Reply>,
        budget: Budget,
        hold: &dyn Hold,
    ) -> Result<C::Reply, Failure> {
        match self.collect(command, progress, budget, hold) {
            ControlFlow::Break(result) => result,
            ControlFlow::Continue(earlier) => self.send(command, earlier, budget, hold),
        }
    }

    /// Returns the result of what a bundle has sent. If `command` has yet to reach its primary,
    /// this returns the delivery so far instead.
    pub(crate) fn collect<C: Command>(
        &self,
        command: &C,
        progress: Progress<'_, C::Reply>,
        budget: Budget,
        hold: &dyn Hold,
    ) -> ControlFlow<Result<C::Reply, Failure>, Delivery> {
        let (route, begun) = match progress {
            Progress::Unsent(earlier) => return ControlFlow::Continue(earlier),
            Progress::Routed(route, begun) => (route, begun),
            Progress::Failed(failure) => return ControlFlow::Break(Err(failure)),
        };
        let node = route.node();
        let reply = begun.and_then(|begun| begun.wait(&node.endpoint, budget));
        let result = reply.and_then(|reply| reply.confirm(command, &node.replicas, hold));
        let should_resend = route.record(result.as_ref().err());
        match result {
            // After a timeout, too little time is left for the rest of the bundle.
            Err(failure) if should_resend && failure.cause != Cause::TimedOut => {
                ControlFlow::Continue(failure.delivery)
            }
            result => ControlFlow::Break(result),
        }
    }

    /// Like [`execute`](Self::execute), but after attempts whose delivery is `earlier`, and with a
    /// `hold` of the caller's.
    pub(crate) fn send<C: Command>(
        &self,
        command: &C,
        mut earlier: Delivery,
        budget: Budget,
        hold: &dyn Hold,
    ) -> Result<C::Reply, Failure> {
        let routing = Routing::of(command, Duration::ZERO);
        let route = self.route(command.keys().routing_key(), routing, budget);
        let route = route.map_err(|failure| failure.after(earlier))?;
        let result = route.follow(budget, |node, addressing| {
            let reply = node.execute(addressing, command, budget);
            let result = reply.and_then(|reply| reply.confirm(command, &node.replicas, hold));
            // The next attempt has to know whether this one may have been applied.
            resolve_retry(&node.endpoint, command, earlier, result)
                .inspect_err(|failure| earlier = failure.delivery)
        });
        // Finding the next primary can fail too.
        result.map_err(|failure| failure.after(earlier))
    }
}
