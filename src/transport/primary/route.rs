//! Finds the primary of a key, and follows it through redirects and failovers.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use super::cluster::Destination;
use super::{Cluster, Primaries, Sentinel};
use crate::error::Delivery;
use crate::transport::node::Addressing;
use crate::transport::{Budget, Cause, Command, Failure, Node, PrimaryCheck};
use crate::util::signal::Signal;
use crate::util::slot::slot_of;

/// The properties of a request that affect its routing. See [`Command`] for the fields.
pub(super) struct Routing {
    check: PrimaryCheck,
    is_retry_safe: bool,
    withdrawn: Option<Arc<Signal>>,
    /// The time since the request's bundle began, if it has one.
    age: Duration,
}

impl Routing {
    /// For a request that is not a script.
    pub(super) const DEFAULT: Self = Self {
        check: PrimaryCheck::Recent,
        is_retry_safe: false,
        withdrawn: None,
        age: Duration::ZERO,
    };

    pub(super) fn of(command: &impl Command, age: Duration) -> Self {
        let policy = command.policy();
        Self {
            check: policy.primary_check,
            is_retry_safe: policy.is_retry_safe,
            withdrawn: command.withdrawn(),
            age,
        }
    }

    /// Asks the sentinels for the primary, unless their last answer is recent enough.
    fn consult(&self, sentinel: &Sentinel, budget: Budget) -> Result<(), Failure> {
        sentinel.check_unless_withdrawn(self.check, self.age, budget, self.withdrawn.as_deref())
    }

    /// Whether the request may go to a new primary after `failure`.
    fn may_resend(&self, failure: &Failure) -> bool {
        let is_safe = self.is_retry_safe || failure.delivery == Delivery::NotApplied;
        is_safe && !self.withdrawn.as_deref().is_some_and(Signal::is_sent)
    }
}

/// The way of one request, whose primary has been found.
pub(crate) struct Route<'a> {
    routing: Routing,
    target: Target<'a>,
}

enum Target<'a> {
    Standalone(&'a Node),
    Sentinel(&'a Sentinel),
    Cluster(&'a Cluster, Destination),
}

impl Primaries {
    /// Finds the primary that serves `key`.
    pub(super) fn route(
        &self,
        key: &[u8],
        routing: Routing,
        budget: Budget,
    ) -> Result<Route<'_>, Failure> {
        let target = match self {
            Self::Standalone(node) => Target::Standalone(node),
            Self::Sentinel(sentinel) => {
                routing.consult(sentinel, budget)?;
                Target::Sentinel(sentinel)
            }
            Self::Cluster(cluster) => {
                let slot = slot_of(key);
                let destination = cluster.locate(slot, routing.check, routing.age, budget)?;
                Target::Cluster(cluster, destination)
            }
        };
        Ok(Route { routing, target })
    }
}

impl Route<'_> {
    /// Returns the node that gets the next attempt.
    pub(super) fn node(&self) -> &Node {
        match &self.target {
            Target::Standalone(node) => node,
            Target::Sentinel(sentinel) => &sentinel.primary,
            Target::Cluster(_, destination) => &destination.member.node,
        }
    }

    /// Records the `failure`, if any, of a request to [`node`](Self::node). Returns whether to look
    /// for the primary again, and resend the request.
    pub(super) fn record(&self, failure: Option<&Failure>) -> bool {
        let may_have_moved = match &self.target {
            Target::Standalone(_) => {
                failure.is_some_and(|failure| failure.cause == Cause::Replaced)
            }
            Target::Sentinel(sentinel) => sentinel.record(failure),
            Target::Cluster(cluster, destination) => cluster.record(destination, failure),
        };
        may_have_moved && failure.is_some_and(|failure| self.routing.may_resend(failure))
    }

    /// Calls `request` with the primary, again after each redirect, and once more after a failover.
    pub(super) fn follow<T>(
        mut self,
        budget: Budget,
        mut request: impl FnMut(&Node, Addressing) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut may_fail_over = true;
        loop {
            let addressing = match &self.target {
                Target::Cluster(_, destination) => destination.addressing,
                _ => Addressing::Plain,
            };
            let result = request(self.node(), addressing);
            if !self.record(result.as_ref().err()) {
                return result;
            }
            let failure = match result {
                Err(failure) if failure.is_redirect() || mem::take(&mut may_fail_over) => failure,
                result => return result,
            };
            match &mut self.target {
                Target::Standalone(_) => {}
                Target::Sentinel(sentinel) => self.routing.consult(sentinel, budget)?,
                Target::Cluster(cluster, destination) => {
                    cluster.reroute(destination, failure, budget)?
                }
            }
        }
    }
}
