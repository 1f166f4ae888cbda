//! Locks on standalone, Sentinel and Cluster deployments, where each key has one primary.
//!
//! While a cluster *migrates* a slot, a lock's keys can be split between two nodes, and Redis then
//! rejects a script that uses them all. Renewals and releases of exclusive locks fall back to
//! scripts that use one key each.

mod acquirer;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) use self::acquirer::PrimaryAcquirer;
use super::background::CleanupTarget;
use super::follow_up::Hazard;
use super::store::{LockStore, TopologyKind};
use super::unsettled::Unsettled;
use crate::error::{Delivery, Result};
use crate::protocol::{
    Cleanup, ForceUnlock, GateState, Inspect, Keys, Ownership, Release, Renew, Shorten, Snapshot,
};
use crate::transport::{
    Budget, Bundle, Cause, Failure, Hold, Node, PendingReply, Primaries, Progress,
};

pub(crate) struct PrimaryStore {
    pub(super) primaries: Primaries,
    pub(super) unsettled: Arc<Unsettled>,
}

impl PrimaryStore {
    /// Completes a release. An exclusive lock is released one key at a time during a migration.
    fn release(
        &self,
        release: &Release,
        progress: Progress<'_, Ownership>,
        budget: Budget,
    ) -> Result<Ownership, Failure> {
        let repetition = || Cleanup::Release(release.repetition());
        let hold = self.unsettled.tracker(repetition, budget);
        let failure = match self.primaries.complete(release, progress, budget, &hold) {
            Err(failure) if self.needs_single_keys(&release.keys, &failure) => failure,
            result => return result,
        };
        // A *completion* is a release that records a job's success. Once the lease has expired, the
        // server needs all of the keys to decide whether to accept one. Renew the lease first, so
        // that it does not expire between the single-key steps.
        let renew = Renew::new(release.keys.clone(), release.owner, budget.remaining());
        if release.is_completion()
            && self.primaries.execute(&renew.lock_key_only(), budget)? == Ownership::NotHeld
        {
            return Err(failure);
        }
        for step in release.other_keys() {
            self.primaries
                .send(&step, Delivery::NotApplied, budget, &hold)?;
        }
        self.primaries
            .send(&release.lock_key_only(), failure.delivery, budget, &hold)
    }

    /// Whether `failure` says that a cluster is migrating `keys`, and they can be used one by one.
    fn needs_single_keys(&self, keys: &Keys, failure: &Failure) -> bool {
        matches!(self.primaries, Primaries::Cluster(_))
            && failure.cause == Cause::Migrating
            && keys.kind.is_exclusive()
    }
}

impl LockStore for PrimaryStore {
    fn kind(&self) -> TopologyKind {
        match self.primaries {
            Primaries::Standalone(_) => TopologyKind::Standalone,
            Primaries::Sentinel(_) => TopologyKind::Sentinel,
            Primaries::Cluster(_) => TopologyKind::Cluster,
        }
    }

    fn description(&self) -> Arc<str> {
        self.primaries.description()
    }

    /// Renews a lease. An exclusive lock needs only its own key for that during a migration.
    fn renew(&self, renew: &Renew, budget: Budget, hold: &dyn Hold) -> Result<Ownership, Failure> {
        match self
            .primaries
            .send(renew, Delivery::NotApplied, budget, hold)
        {
            Err(failure) if self.needs_single_keys(&renew.keys, &failure) => {
                self.primaries
                    .send(&renew.lock_key_only(), failure.delivery, budget, hold)
            }
            result => result,
        }
    }

    fn shorten(&self, shorten: &Shorten, budget: Budget) -> Result<Ownership, Failure> {
        self.primaries.execute(shorten, budget)
    }

    fn force_unlock(&self, command: &ForceUnlock, budget: Budget) -> Result<Ownership, Failure> {
        self.primaries.execute(command, budget)
    }

    fn inspect(&self, inspect: &Inspect, budget: Budget) -> Result<Snapshot, Failure> {
        self.primaries.execute(inspect, budget)
    }

    fn begin_inspect(
        &self,
        inspect: Inspect,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> PendingReply<'_, Snapshot> {
        self.primaries.begin(inspect, budget, bundle)
    }

    fn gate_state(&self, inspect: &Inspect, budget: Budget) -> Result<GateState, Failure> {
        let gate = self.primaries.execute(inspect, budget)?;
        let keys = &*inspect.keys;
        // Timing this call would count connecting, which passing the gate does not repeat, and
        // would miss the wait for replicas, which it does.
        let round_trip = match self.primaries.cached_primary(keys) {
            Some(node) if !gate.is_idle() => node.grant_time(keys, budget),
            _ => Duration::ZERO,
        };
        Ok(GateState::new(&gate, round_trip))
    }

    fn ping(&self, budget: Budget) -> Result<Duration, Failure> {
        self.primaries.ping(budget)
    }

    fn nodes(&self, budget: Budget) -> Result<Vec<Arc<Node>>> {
        self.primaries.nodes(budget)
    }

    fn cached_nodes(&self, keys: &Keys) -> Vec<Arc<Node>> {
        self.primaries.cached_primary(keys).into_iter().collect()
    }

    fn is_unresponsive(&self, keys: &Keys, now: Instant) -> bool {
        self.primaries.is_unresponsive(keys, now)
    }

    /// Reports whether a failover could undo a release. A primary that has just stalled may have
    /// been replaced by a replica that still stores the lease.
    fn release_hazard(&self, keys: &Keys) -> Hazard {
        match self.primaries.cached_primary(keys) {
            Some(node) if node.has_just_stalled() => Hazard::Failover,
            _ => Hazard::None,
        }
    }
}

impl CleanupTarget for PrimaryStore {
    fn node_address(&self, keys: &Keys) -> Arc<str> {
        if let Primaries::Cluster(_) = self.primaries
            && let Some(node) = self.primaries.cached_primary(keys)
        {
            return node.address();
        }
        self.primaries.description()
    }

    fn begin_cleanup(
        &self,
        cleanup: &Cleanup,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> PendingReply<'_, Ownership> {
        match cleanup.clone() {
            Cleanup::Release(release) => {
                let progress = self.primaries.start(&release, budget, bundle);
                Box::new(move |budget| self.release(&release, progress, budget))
            }
            Cleanup::Rollback(rollback) => {
                let progress = self.primaries.start(&rollback, budget, bundle);
                Box::new(move |budget| {
                    let repetition = || Cleanup::Rollback(rollback.clone());
                    let hold = self.unsettled.tracker(repetition, budget);
                    self.primaries
                        .complete(&rollback, progress, budget, &hold)?;
                    Ok(Ownership::Held)
                })
            }
        }
    }

    fn deferred_hazard(&self, cleanup: &Cleanup) -> Hazard {
        // The failure that deferred this cleanup may have been the start of a failover, so the lock
        // could reappear on the new primary. A delayed acquire could also recreate it, but
        // `Failover` lasts longer than `LateAcquire`, and so covers both.
        let is_replicated = || {
            self.primaries
                .cached_primary(&**cleanup.keys())
                .is_some_and(|node| node.awaits_replicas())
        };
        if self.kind() != TopologyKind::Standalone || is_replicated() {
            return Hazard::Failover;
        }
        match cleanup {
            Cleanup::Rollback(_) => Hazard::LateAcquire,
            // A release follows a grant, so no acquire can still be in flight.
            Cleanup::Release(_) => Hazard::None,
        }
    }
}
