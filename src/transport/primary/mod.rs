//! Routes requests on standalone, Sentinel and Cluster deployments, where each key has one primary.
//!
//! A request takes three steps:
//!
//! 1. Find its `route`. `sentinel` asks the sentinels, and `cluster` looks up the key's hash slot.
//! 2. Send the request to that [`Node`]. For a command, `delivery` does all three steps.
//! 3. Confirm the reply, which checks that it did not come from a primary that has been replaced,
//!    and that its replicas have what the caller relies on.

mod cluster;
mod delivery;
mod route;
mod sentinel;

use std::sync::Arc;
use std::time::{Duration, Instant};

use self::cluster::Cluster;
pub(crate) use self::delivery::Progress;
use self::route::Routing;
use self::sentinel::Sentinel;
use super::budget::Budget;
use super::command::{Command, KeyGroup, PrimaryCheck, Watched};
use super::config::Config;
use super::failure::Failure;
use super::node::{Bundle, Commit, Node, PendingReply, RoundTrips};
use crate::error::{Delivery, Result};
use crate::util::slot::slot_of;

pub(crate) enum Primaries {
    Standalone(Arc<Node>),
    Sentinel(Arc<Sentinel>),
    Cluster(Arc<Cluster>),
}

impl Primaries {
    /// `service` is the service name, or a URL with that name as its host.
    pub(crate) fn sentinel(service: &str, urls: &[String], config: &Config) -> Result<Self> {
        Sentinel::new(service, urls, config).map(Self::Sentinel)
    }

    pub(crate) fn cluster(urls: &[String], config: &Config) -> Result<Self> {
        Ok(Self::Cluster(Arc::new(Cluster::new(urls, config)?)))
    }

    /// Identifies the deployment. Contains no credentials.
    pub(crate) fn description(&self) -> Arc<str> {
        match self {
            Self::Standalone(node) => node.address(),
            Self::Sentinel(sentinel) => sentinel.description.clone(),
            Self::Cluster(cluster) => cluster.description.clone(),
        }
    }

    /// Executes `command` on the primary that serves its keys.
    pub(crate) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        self.send(command, Delivery::NotApplied, budget, &budget)
    }

    /// Like [`execute`](Self::execute), but as part of a `bundle`.
    pub(crate) fn begin<C: Command>(
        &self,
        command: C,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> PendingReply<'_, C::Reply> {
        let progress = self.start(&command, budget, bundle);
        Box::new(move |budget| self.complete(&command, progress, budget, &budget))
    }

    /// Makes one attempt at a transaction.
    pub(crate) fn transact(
        &self,
        transaction: &dyn Watched,
        round_trips: RoundTrips<'_>,
        budget: Budget,
    ) -> Result<Commit, Failure> {
        let route = self.route(transaction.keys().routing_key(), Routing::DEFAULT, budget)?;
        route.follow(budget, |node, addressing| {
            let reply = node.transact(transaction, addressing, round_trips, budget)?;
            reply.confirm(transaction, &node.replicas, &round_trips)
        })
    }

    /// Returns the primary for a request that bypasses [`execute`](Self::execute). If a cluster has
    /// moved the keys since, that request fails with a redirect.
    pub(crate) fn recent_primary(&self, keys: &dyn KeyGroup, budget: Budget) -> Option<Arc<Node>> {
        if let Self::Sentinel(sentinel) = self {
            sentinel.check_primary(PrimaryCheck::Recent, budget).ok()?;
        }
        self.cached_primary(keys)
    }

    /// Returns the primary that last served `keys`, without any I/O.
    pub(crate) fn cached_primary(&self, keys: &dyn KeyGroup) -> Option<Arc<Node>> {
        match self {
            Self::Standalone(node) => Some(node.clone()),
            Self::Sentinel(sentinel) => Some(sentinel.primary.clone()),
            Self::Cluster(cluster) => cluster.cached_primary(slot_of(keys.routing_key())),
        }
    }

    /// Returns the node if it may be a proxy that spreads keys over servers.
    #[cfg(feature = "serde")]
    pub(crate) fn possible_proxy(&self) -> Option<&Node> {
        match self {
            Self::Standalone(node) if node.may_be_proxy() => Some(node),
            _ => None,
        }
    }

    pub(crate) fn ping(&self, budget: Budget) -> Result<Duration, Failure> {
        // On a cluster, the empty key selects slot 0.
        let route = self.route(b"", Routing::DEFAULT, budget)?;
        route.follow(budget, |node, _| node.ping(budget))
    }

    /// Returns every primary. An outdated view of the topology is refreshed.
    pub(crate) fn nodes(&self, budget: Budget) -> Result<Vec<Arc<Node>>> {
        match self {
            Self::Standalone(node) => Ok(vec![node.clone()]),
            Self::Sentinel(sentinel) => {
                sentinel.check_primary(PrimaryCheck::Recent, budget)?;
                Ok(vec![sentinel.primary.clone()])
            }
            Self::Cluster(cluster) => cluster.primaries(budget),
        }
    }

    /// Whether the primary of `keys` is [unresponsive](Node::is_unresponsive).
    pub(crate) fn is_unresponsive(&self, keys: &dyn KeyGroup, now: Instant) -> bool {
        match self {
            Self::Standalone(node) => node.is_unresponsive(now),
            Self::Sentinel(sentinel) => sentinel.primary.is_unresponsive(now),
            Self::Cluster(cluster) => cluster.is_unresponsive(slot_of(keys.routing_key()), now),
        }
    }

    /// Returns the name of the service and the configured sentinels, if there are any.
    pub(crate) fn sentinels(&self) -> Option<(&str, Vec<&Node>)> {
        match self {
            Self::Sentinel(sentinel) => Some(sentinel.sentinels()),
            _ => None,
        }
    }

    /// Returns the replicas in a cluster's latest slot map: the ID of each, which is empty if a
    /// proxy omits it, its `host:port` before any mapping, and the node to use if it were promoted.
    pub(crate) fn cluster_replicas(&self, config: &Config) -> Vec<(String, String, Result<Node>)> {
        match self {
            Self::Cluster(cluster) => cluster.replicas(config),
            _ => Vec::new(),
        }
    }
}
