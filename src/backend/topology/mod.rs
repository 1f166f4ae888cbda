//! Which node gets this request?
//!
//! A standalone server needs no decision. `sentinel` asks the sentinels for the primary, `cluster`
//! looks up the key's hash slot, and `redlock` asks every node and counts the votes.

mod cluster;
mod redlock;
mod sentinel;

use std::sync::Arc;

pub(crate) use self::cluster::Cluster;
pub(super) use self::redlock::unsupported;
pub(crate) use self::redlock::{Redlock, VoteCollector};
pub(crate) use self::sentinel::Sentinel;
use super::budget::Budget;
use super::failure::Failure;
use super::node::{Addressing, Node};
use crate::error::Delivery;
use crate::protocol::{Keys, PrimaryCheck, Route};

/// The kinds of deployment, as returned by [`Client::topology`](crate::Client::topology).
///
/// The [guide](crate::guide::servers) compares their guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TopologyKind {
    /// One primary at a fixed address.
    Standalone,
    /// One primary, discovered through [Sentinel](crate::ClientBuilder::sentinel).
    Sentinel,
    /// A [Redis Cluster](crate::ClientBuilder::cluster).
    Cluster,
    /// Independent [Redlock](crate::ClientBuilder::redlock) nodes, which support only mutexes.
    Redlock,
}

pub(crate) enum Topology {
    Standalone(Arc<Node>),
    Sentinel(Sentinel),
    Cluster(Cluster),
    Redlock(Redlock),
}

impl Topology {
    /// Calls `request` with the primary that serves `key`, and again if that has changed.
    pub(super) fn on_primary<T>(
        &self,
        key: &str,
        budget: Budget,
        request: impl Fn(&Node, Addressing) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let check = PrimaryCheck::Recent;
        match self {
            Self::Standalone(node) => request(node, Addressing::Direct),
            Self::Sentinel(sentinel) => {
                sentinel.on_primary(check, budget, |node| request(node, Addressing::Direct))
            }
            Self::Cluster(cluster) => {
                let slot = Keys::slot_of(key);
                let may_resend = |failure: &Failure| failure.delivery == Delivery::NotApplied;
                cluster.on_slot(slot, check, Route::Main, budget, may_resend, request)
            }
            Self::Redlock(_) => Err(unsupported()),
        }
    }

    /// Returns the nodes that last stored `keys`, without any I/O.
    pub(super) fn cached_nodes(&self, keys: &Keys) -> Vec<Arc<Node>> {
        match self {
            Self::Redlock(redlock) => redlock.nodes(),
            _ => Vec::from_iter(self.cached_primary(keys)),
        }
    }

    /// Returns the primary that last served `keys`, without any I/O. Redlock has none.
    pub(super) fn cached_primary(&self, keys: &Keys) -> Option<Arc<Node>> {
        match self {
            Self::Standalone(node) => Some(node.clone()),
            Self::Sentinel(sentinel) => Some(sentinel.primary.clone()),
            Self::Cluster(cluster) => cluster.cached_primary(Keys::slot_of(&keys.lock)),
            Self::Redlock(_) => None,
        }
    }
}
