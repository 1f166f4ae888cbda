//! Deployments in which each key has one primary.
//!
//! They differ only in how they find it. A standalone server needs no decision, `sentinel` asks the
//! sentinels, and `cluster` looks up the key's hash slot.

mod acquirer;
mod cluster;
mod sentinel;

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

pub(super) use self::acquirer::PrimaryAcquirer;
pub(crate) use self::cluster::Cluster;
pub(crate) use self::sentinel::Sentinel;
use super::background::CleanupTarget;
use super::budget::{Budget, Timeouts};
use super::cleanup::Hazard;
use super::failure::Failure;
use super::node::{Addressing, Commit, Node};
use super::store::{LockStore, TopologyKind};
use crate::error::{Delivery, Error, Result};
use crate::protocol::{
    Cleanup, Command, ForceUnlock, Inspect, Keys, Ownership, PrimaryCheck, Renew, Shorten,
    Snapshot, Transaction,
};
use crate::timing::FAILOVER_DELAY;

pub(crate) enum Primaries {
    Standalone(Arc<Node>),
    Sentinel(Sentinel),
    Cluster(Cluster),
}

impl Primaries {
    /// Executes `command` on the primary that serves its keys.
    pub(super) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        match self {
            Self::Standalone(node) => node.execute(Addressing::Plain, command, budget),
            Self::Sentinel(sentinel) => sentinel.execute(command, budget),
            Self::Cluster(cluster) => cluster.execute(command, budget),
        }
    }

    /// Calls `request` with the primary that serves `key`, and again if that has changed.
    pub(super) fn on_primary<T>(
        &self,
        key: &str,
        budget: Budget,
        request: impl Fn(&Node, Addressing) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let check = PrimaryCheck::Recent;
        match self {
            Self::Standalone(node) => request(node, Addressing::Plain),
            Self::Sentinel(sentinel) => {
                sentinel.on_primary(check, budget, |node| request(node, Addressing::Plain))
            }
            Self::Cluster(cluster) => {
                let slot = Keys::slot_of(key);
                let may_resend = |failure: &Failure| failure.delivery == Delivery::NotApplied;
                cluster.on_slot(slot, check, budget, may_resend, request)
            }
        }
    }

    /// Makes one attempt at a fenced transaction.
    ///
    /// A commit that is confirmed late may be the work of a primary that has been replaced:
    ///
    /// 1. The primary freezes, and the `EXEC` waits in its socket.
    /// 2. A replica is promoted.
    /// 3. The old primary resumes, commits, and then discards its data to follow the new one.
    ///
    /// Such a commit counts only if its node is still the primary once a failover would be known.
    pub(super) fn transact(
        &self,
        transaction: &Transaction,
        await_until: Instant,
        timeouts: Timeouts,
    ) -> Result<Commit, Failure> {
        let keys = &transaction.fences[0].keys;
        let budget = timeouts.budget();
        let late_at = Instant::now() + timeouts.io.min(FAILOVER_DELAY);
        let (address, commit) = self.on_primary(&keys.lock, budget, |node, _| {
            // Read this first, because another thread may discover a new primary at any time.
            let address = node.address();
            Ok((address, node.transact(transaction, await_until, budget)?))
        })?;
        if self.fails_over() && matches!(commit, Commit::Committed(_)) && Instant::now() > late_at {
            thread::sleep(FAILOVER_DELAY);
            if !self.is_primary(&address, keys, timeouts.budget()) {
                let message = format!("{address} replied late, and may no longer be the primary");
                return Err(Failure::maybe_applied(
                    Error::unavailable(message).on_node(&address),
                ));
            }
        }
        Ok(commit)
    }

    /// Returns the primary that last served `keys`, without any I/O.
    pub(crate) fn cached_primary(&self, keys: &Keys) -> Option<Arc<Node>> {
        match self {
            Self::Standalone(node) => Some(node.clone()),
            Self::Sentinel(sentinel) => Some(sentinel.primary.clone()),
            Self::Cluster(cluster) => cluster.cached_primary(Keys::slot_of(&keys.lock)),
        }
    }

    /// Whether `address` is known to serve `keys`. An outdated view of the topology is refreshed.
    pub(crate) fn is_primary(&self, address: &str, keys: &Keys, budget: Budget) -> bool {
        self.on_primary(&keys.lock, budget, |node, _| Ok(node.address()))
            .is_ok_and(|current| *current == *address)
    }

    /// Whether this client would follow a failover.
    fn fails_over(&self) -> bool {
        !matches!(self, Self::Standalone(_))
    }
}

impl LockStore for Primaries {
    fn kind(&self) -> TopologyKind {
        match self {
            Self::Standalone(_) => TopologyKind::Standalone,
            Self::Sentinel(_) => TopologyKind::Sentinel,
            Self::Cluster(_) => TopologyKind::Cluster,
        }
    }

    fn description(&self) -> Arc<str> {
        match self {
            Self::Standalone(node) => node.address(),
            Self::Sentinel(sentinel) => sentinel.description.clone(),
            Self::Cluster(cluster) => cluster.description.clone(),
        }
    }

    fn renew(&self, renew: &Renew, budget: Budget) -> Result<Ownership, Failure> {
        match self {
            // A cluster has a fallback for a slot that is being migrated.
            Self::Cluster(cluster) => cluster.renew(renew, budget),
            _ => self.execute(renew, budget),
        }
    }

    fn shorten(&self, shorten: &Shorten, budget: Budget) -> Result<Ownership, Failure> {
        self.execute(shorten, budget)
    }

    fn force_unlock(&self, command: &ForceUnlock, budget: Budget) -> Result<Ownership, Failure> {
        self.execute(command, budget)
    }

    fn inspect(&self, inspect: &Inspect, budget: Budget) -> Result<Snapshot, Failure> {
        self.execute(inspect, budget)
    }

    fn is_idle(&self, inspect: &Inspect, budget: Budget) -> Result<bool, Failure> {
        Ok(self.execute(inspect, budget)?.is_idle())
    }

    fn ping(&self, budget: Budget) -> Result<Duration, Failure> {
        // On a cluster, the empty key selects slot 0.
        self.on_primary("", budget, |node, _| node.ping(budget))
    }

    fn nodes(&self, budget: Budget) -> Result<Vec<Arc<Node>>> {
        match self {
            Self::Standalone(node) => Ok(vec![node.clone()]),
            Self::Sentinel(sentinel) => {
                sentinel.check_primary(PrimaryCheck::Recent, budget)?;
                Ok(vec![sentinel.primary.clone()])
            }
            Self::Cluster(cluster) => cluster.primaries(budget),
        }
    }

    fn cached_nodes(&self, keys: &Keys) -> Vec<Arc<Node>> {
        self.cached_primary(keys).into_iter().collect()
    }

    fn latency(&self, keys: &Keys) -> Duration {
        match self {
            Self::Standalone(node) => node.endpoint.health.latency(),
            Self::Sentinel(sentinel) => sentinel.latency(),
            Self::Cluster(cluster) => cluster.latency(Keys::slot_of(&keys.lock)),
        }
    }

    fn favors_blocking(&self, keys: &Keys) -> bool {
        self.cached_primary(keys)
            .is_some_and(|node| node.favors_blocking())
    }

    fn is_unresponsive(&self, keys: &Keys, now: Instant) -> bool {
        match self {
            Self::Standalone(node) => node.endpoint.health.is_unresponsive(now),
            Self::Sentinel(sentinel) => sentinel.primary.endpoint.health.is_unresponsive(now),
            Self::Cluster(cluster) => cluster.is_unresponsive(Keys::slot_of(&keys.lock), now),
        }
    }

    fn unresponsive_error(&self, keys: &Keys) -> Error {
        Error::unavailable(format!("{} is unresponsive", self.node_address(keys)))
    }

    /// A primary that has just stalled may have been replaced in the meantime.
    fn release_hazard(&self, keys: &Keys) -> Hazard {
        if self.fails_over()
            && let Some(node) = self.cached_primary(keys)
            && node.endpoint.health.has_just_stalled(Instant::now())
        {
            Hazard::Failover
        } else {
            Hazard::None
        }
    }

    fn has_pending(&self) -> bool {
        false
    }
}

impl CleanupTarget for Primaries {
    fn node_address(&self, keys: &Keys) -> Arc<str> {
        if let Self::Cluster(_) = self
            && let Some(node) = self.cached_primary(keys)
        {
            return node.address();
        }
        self.description()
    }

    fn clean_up(&self, cleanup: &Cleanup, budget: Budget) -> Result<Ownership, Failure> {
        match cleanup {
            Cleanup::Release(release) => match self {
                Self::Cluster(cluster) => cluster.release(release, budget),
                _ => self.execute(release, budget),
            },
            Cleanup::Rollback(rollback) => {
                self.execute(rollback, budget)?;
                Ok(Ownership::Held)
            }
        }
    }

    fn pipeline_cleanups(&self, cleanups: &[&Cleanup], budget: Budget) -> usize {
        let Some(node) = self.cached_primary(cleanups[0].keys()) else {
            return 0;
        };
        let scripts = cleanups.iter().map_while(|cleanup| match cleanup {
            // A completion has to wait for replicas, which this pipeline does not.
            Cleanup::Release(release) if release.is_completion() => None,
            Cleanup::Release(release) => Some(release.invocation()),
            Cleanup::Rollback(rollback) => Some(rollback.invocation()),
        });
        node.pipeline(scripts, budget)
    }

    fn deferred_hazard(&self, cleanup: &Cleanup) -> Hazard {
        // The failure that deferred the cleanup may have been the start of a failover. The wait
        // for a new primary is the longer one, so it covers a late acquire too.
        if self.fails_over() {
            return Hazard::Failover;
        }
        match cleanup {
            Cleanup::Rollback(_) => Hazard::LateAcquire,
            // A release follows a grant, so no acquire can still be in flight.
            Cleanup::Release(_) => Hazard::None,
        }
    }
}
