//! Routes requests on standalone, Sentinel and Cluster deployments, where each key has one primary.
//!
//! A request takes three steps:
//!
//! 1. Find its `route`. `sentinel` asks the sentinels, and `cluster` looks up the key's hash slot.
//! 2. Send the request to that [`Node`]. For a command, `delivery` does all three steps.
//! 3. Confirm the reply, which checks that it did not come from a primary that has been replaced,
//!    and that its replicas have what the caller relies on.
//!
//! While a cluster *migrates* a slot, a lock's keys can be split between two nodes, and Redis then
//! rejects a script that uses them all. Renewals and releases of exclusive locks fall back to
//! scripts that use one key each.

mod acquirer;
mod cluster;
mod delivery;
mod route;
mod sentinel;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) use self::acquirer::PrimaryAcquirer;
pub(crate) use self::cluster::Cluster;
use self::delivery::Progress;
use self::route::Routing;
pub(crate) use self::sentinel::Sentinel;
use super::background::CleanupTarget;
use super::budget::Budget;
use super::failure::{Cause, Failure};
use super::follow_up::Hazard;
#[cfg(feature = "serde")]
use super::node::Get;
use super::node::{Commit, Hold, Node, RoundTrips};
use super::pipeline::{PendingReply, Pipeline};
use super::store::{LockStore, TopologyKind};
use crate::error::Result;
use crate::protocol::{
    Cleanup, Command, ForceUnlock, GateState, Inspect, Keys, Ownership, PrimaryCheck, Release,
    Renew, Shorten, Snapshot, Transaction,
};

pub(crate) enum Primaries {
    Standalone(Arc<Node>),
    Sentinel(Arc<Sentinel>),
    Cluster(Arc<Cluster>),
}

impl Primaries {
    /// Executes `command` on the primary that serves its keys.
    pub(crate) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        self.execute_with(command, budget, &budget)
    }

    /// Like [`execute`](Self::execute), but with a `hold` of the caller's.
    pub(crate) fn execute_with<C: Command>(
        &self,
        command: &C,
        budget: Budget,
        hold: &dyn Hold,
    ) -> Result<C::Reply, Failure> {
        self.complete(command, Progress::default(), budget, hold)
    }

    /// Like [`execute`](Self::execute), but as part of a `pipeline`.
    pub(crate) fn begin<C: Command>(
        &self,
        command: C,
        budget: Budget,
        pipeline: &mut Pipeline,
    ) -> PendingReply<'_, C::Reply> {
        let progress = self.start(&command, budget, pipeline);
        Box::new(move |budget| self.complete(&command, progress, budget, &budget))
    }

    /// Makes one attempt at a fenced transaction.
    pub(crate) fn transact(
        &self,
        transaction: &Transaction,
        round_trips: RoundTrips<'_>,
        budget: Budget,
    ) -> Result<Commit, Failure> {
        let route = self.route(&transaction.keys().lock, Routing::DEFAULT, budget)?;
        route.follow(budget, |node, _| {
            let reply = node.transact(transaction, round_trips, budget)?;
            reply.confirm(transaction, &node.replicas, &round_trips)
        })
    }

    /// Reads the string at `key`, without a fence.
    #[cfg(feature = "serde")]
    pub(crate) fn get(&self, key: &str, budget: Budget) -> Result<Option<Vec<u8>>, Failure> {
        let route = self.route(key, Routing::DEFAULT, budget)?;
        route.follow(budget, |node, addressing| {
            let reply = node.get(addressing, key, budget)?;
            reply.confirm(&Get, &node.replicas, &budget)
        })
    }

    /// Completes a release. An exclusive lock is released one key at a time during a migration.
    fn release(
        &self,
        release: &Release,
        progress: Progress<'_, Ownership>,
        budget: Budget,
    ) -> Result<Ownership, Failure> {
        let failure = match self.complete(release, progress, budget, &budget) {
            Err(failure) if self.needs_single_keys(&release.keys, &failure) => failure,
            result => return result,
        };
        // A *completion* is a release that records a job's success. Once the lease has expired, the
        // server needs all of the keys to decide whether to accept one. Renew the lease first, so
        // that it does not expire between the single-key steps.
        let renew = Renew::new(release.keys.clone(), release.owner, budget.remaining());
        if release.is_completion()
            && self.execute(&renew.lock_key_only(), budget)? == Ownership::NotHeld
        {
            return Err(failure);
        }
        for step in release.other_keys() {
            self.execute(&step, budget)?;
        }
        let progress = Progress::Unsent(failure.delivery);
        self.complete(&release.lock_key_only(), progress, budget, &budget)
    }

    /// Whether `failure` says that a cluster is migrating `keys`, and they can be used one by one.
    fn needs_single_keys(&self, keys: &Keys, failure: &Failure) -> bool {
        matches!(self, Self::Cluster(_))
            && failure.cause == Cause::Migrating
            && keys.kind.is_exclusive()
    }

    /// Returns the primary for a request that bypasses [`execute`](Self::execute). If a cluster has
    /// moved the keys since, that request fails with a redirect.
    fn recent_primary(&self, keys: &Keys, budget: Budget) -> Option<Arc<Node>> {
        if let Self::Sentinel(sentinel) = self {
            sentinel.check_primary(PrimaryCheck::Recent, budget).ok()?;
        }
        self.cached_primary(keys)
    }

    /// Returns the primary that last served `keys`, without any I/O.
    pub(crate) fn cached_primary(&self, keys: &Keys) -> Option<Arc<Node>> {
        match self {
            Self::Standalone(node) => Some(node.clone()),
            Self::Sentinel(sentinel) => Some(sentinel.primary.clone()),
            Self::Cluster(cluster) => cluster.cached_primary(Keys::slot_of(&keys.lock)),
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

    /// Whether this client would follow a failover.
    pub(super) fn fails_over(&self) -> bool {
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

    /// Renews a lease. An exclusive lock needs only its own key for that during a migration.
    fn renew(&self, renew: &Renew, budget: Budget, hold: &dyn Hold) -> Result<Ownership, Failure> {
        match self.execute_with(renew, budget, hold) {
            Err(failure) if self.needs_single_keys(&renew.keys, &failure) => {
                let progress = Progress::Unsent(failure.delivery);
                self.complete(&renew.lock_key_only(), progress, budget, hold)
            }
            result => result,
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

    fn begin_inspect(
        &self,
        inspect: Inspect,
        budget: Budget,
        pipeline: &mut Pipeline,
    ) -> PendingReply<'_, Snapshot> {
        self.begin(inspect, budget, pipeline)
    }

    fn gate_state(&self, inspect: &Inspect, budget: Budget) -> Result<GateState, Failure> {
        let gate = self.execute(inspect, budget)?;
        let keys = inspect.keys();
        // Timing this call would count connecting, which passing the gate does not repeat, and
        // would miss the wait for replicas, which it does.
        let round_trip = match self.cached_primary(keys) {
            Some(node) if !gate.is_idle() => node.grant_time(keys, budget),
            _ => Duration::ZERO,
        };
        Ok(GateState::new(&gate, round_trip))
    }

    fn ping(&self, budget: Budget) -> Result<Duration, Failure> {
        // On a cluster, the empty key selects slot 0.
        let route = self.route("", Routing::DEFAULT, budget)?;
        route.follow(budget, |node, _| node.ping(budget))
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

    /// Reports whether a failover could undo a release. A primary that has just stalled may have
    /// been replaced by a replica that still stores the lease.
    fn release_hazard(&self, keys: &Keys) -> Hazard {
        if let Some(node) = self.cached_primary(keys)
            && node
                .replicas
                .primacy
                .suspect_until(Instant::now())
                .is_some()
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

    fn begin_cleanup(
        &self,
        cleanup: &Cleanup,
        budget: Budget,
        pipeline: &mut Pipeline,
    ) -> PendingReply<'_, Ownership> {
        match cleanup.clone() {
            Cleanup::Release(release) => {
                let progress = self.start(&release, budget, pipeline);
                Box::new(move |budget| self.release(&release, progress, budget))
            }
            Cleanup::Rollback(rollback) => {
                let reply = self.begin(rollback, budget, pipeline);
                Box::new(|budget| reply(budget).map(|_| Ownership::Held))
            }
        }
    }

    fn deferred_hazard(&self, cleanup: &Cleanup) -> Hazard {
        // The failure that deferred this cleanup may have been the start of a failover, so the lock
        // could reappear on the new primary. A delayed acquire could also recreate it, but
        // `Failover` lasts longer than `LateAcquire`, and so covers both.
        let is_replicated = || {
            self.cached_primary(cleanup.keys())
                .is_some_and(|node| node.replicas.are_awaited())
        };
        if self.fails_over() || is_replicated() {
            return Hazard::Failover;
        }
        match cleanup {
            Cleanup::Rollback(_) => Hazard::LateAcquire,
            // A release follows a grant, so no acquire can still be in flight.
            Cleanup::Release(_) => Hazard::None,
        }
    }
}
