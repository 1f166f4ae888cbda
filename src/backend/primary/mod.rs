//! Routes requests on standalone, Sentinel and Cluster deployments, where each key has one primary.
//!
//! A request takes three steps:
//!
//! 1. Find the primary. `sentinel` asks the sentinels, and `cluster` looks up the key's hash slot.
//! 2. Send the request to that [`Node`].
//! 3. Have a [`Judge`] check that the reply did not come from a primary that has been replaced, and
//!    that its replicas have what the caller relies on.
//!
//! While a cluster *migrates* a slot, a lock's keys can be split between two nodes, and Redis then
//! rejects a script that uses them all. Renewals and releases of exclusive locks fall back to
//! scripts that use one key each.

mod acquirer;
mod cluster;
mod failover;
mod sentinel;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) use self::acquirer::PrimaryAcquirer;
pub(crate) use self::cluster::Cluster;
use self::failover::Judge;
pub(crate) use self::sentinel::Sentinel;
use super::background::CleanupTarget;
use super::budget::Budget;
use super::cleanup::Hazard;
use super::failure::{Cause, Failure};
use super::node::{Addressing, Authority, Commit, Node, RoundTrips, Shortfall, resolve_retry};
use super::store::{LockStore, PendingReply, TopologyKind};
use crate::error::{Delivery, Result};
use crate::protocol::{
    Cleanup, Command, ForceUnlock, GateState, Inspect, Keys, Ownership, PrimaryCheck, Release,
    Renew, Shorten, Snapshot, Transaction,
};
use crate::timing::MAX_REPLICA_HOLD;
use crate::util::oneshot::Oneshot;
use crate::util::signal::Signal;

pub(crate) enum Primaries {
    Standalone(Arc<Node>),
    Sentinel(Arc<Sentinel>),
    Cluster(Arc<Cluster>),
}

impl Primaries {
    /// Executes `command` on the primary that serves its keys.
    pub(super) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        self.retry(command, Delivery::NotApplied, budget)
    }

    /// Brings the cached primaries up to date, before a series of calls to [`begin`](Self::begin).
    ///
    /// A dead machine sends no redirect, so without this, a caller that only reads would never find
    /// its successor.
    pub(super) fn prepare_pipeline(&self, budget: Budget) -> Result<(), Failure> {
        match self {
            Self::Standalone(_) => Ok(()),
            Self::Sentinel(sentinel) => sentinel.check_primary(PrimaryCheck::Recent, budget),
            Self::Cluster(cluster) => Ok(cluster.check_map(budget)?),
        }
    }

    /// Sends a read-only `command` to its cached primary, without waiting for the reply.
    pub(super) fn begin<C: Command>(
        &self,
        command: C,
        budget: Budget,
    ) -> PendingReply<'_, C::Reply> {
        let Some(node) = self.cached_primary(command.keys()) else {
            return Box::new(move || self.execute(&command, budget));
        };
        let result = Arc::new(Oneshot::new());
        let sender = result.clone();
        node.requests
            .submit(command.clone(), budget, move |reply| sender.send(reply));
        // On a slow link, the replies to a whole pipeline may never fit into one budget, so each
        // one's time starts when the caller has the previous one. These times do not add up on a
        // frozen server, because the caller stops at the first timeout.
        let timeout = budget.remaining();
        Box::new(move || match result.recv(Instant::now() + timeout) {
            Some(Ok(reply)) => Judge::new(self, &node).accept(reply),
            Some(Err(failure)) if failure.cause == Cause::TimedOut => Err(failure),
            // Retry through `execute`, which follows redirects and failovers. The caller collects
            // replies one at a time, so earlier retries may have used up `budget`. Start a new one.
            Some(Err(_)) => self.execute(&command, node.timeouts().budget()),
            None => Err(node.endpoint.timed_out(Delivery::NotApplied)),
        })
    }

    /// Executes `command`. `earlier` says whether a previous attempt may have been applied, which
    /// can change the meaning of this attempt's result.
    fn retry<C: Command>(
        &self,
        command: &C,
        earlier: Delivery,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        // Short timeouts say how soon the server answers, which must not make a verdict too late.
        let give_up_at = budget.deadline().max(Instant::now() + MAX_REPLICA_HOLD);
        self.send(command, earlier, budget, |shortfall| {
            shortfall.wait(give_up_at)
        })
    }

    /// Like [`retry`](Self::retry), but leaves a shortfall of replicas to `hold`.
    fn send<C: Command>(
        &self,
        command: &C,
        mut earlier: Delivery,
        budget: Budget,
        mut hold: impl FnMut(Shortfall) -> Result<(), Failure>,
    ) -> Result<C::Reply, Failure> {
        let withdrawn = command.withdrawn();
        let routing = Routing {
            check: command.primary_check(),
            is_retry_safe: command.is_retry_safe(),
            withdrawn: withdrawn.as_deref(),
        };
        let key = &command.keys().lock;
        self.on_primary(key, routing, budget, |node, addressing| {
            let judge = Judge::new(self, node);
            let reply = node.execute(addressing, command, &judge, budget);
            let result = reply.and_then(|reply| judge.accept_command(command, reply, &mut hold));
            let result = resolve_retry(&node.endpoint, command, earlier, result);
            if let Err(failure) = &result {
                // The next attempt has to know whether this one may have been applied.
                earlier = failure.delivery;
            }
            result
        })
    }

    /// Makes one attempt at a fenced transaction.
    pub(super) fn transact(
        &self,
        transaction: &Transaction,
        round_trips: RoundTrips<'_>,
        budget: Budget,
    ) -> Result<Commit, Failure> {
        let keys = transaction.keys();
        self.on_primary(&keys.lock, Routing::DEFAULT, budget, |node, _| {
            let judge = Judge::new(self, node);
            let reply = node.transact(transaction, round_trips, &judge, budget)?;
            let is_write = matches!(reply.value, Commit::Committed(_)) && !transaction.is_read();
            if is_write && let Some(shortfall) = judge.shortfall(&reply, keys, true)? {
                round_trips.await_verdict(&shortfall)?;
            }
            match reply.value {
                Commit::Committed(_) | Commit::Unreplicated(_) => judge.accept_durable(reply),
                // Nothing was written, so a failover has nothing to lose. `Node::transact` has
                // already passed the reply to its ownership check through `judge`.
                Commit::Aborted | Commit::NotHeld(_) => Ok(reply.value),
            }
        })
    }

    /// Reads the string at `key`, without a fence.
    #[cfg(feature = "serde")]
    pub(super) fn get(&self, key: &str, budget: Budget) -> Result<Option<Vec<u8>>, Failure> {
        self.on_primary(key, Routing::DEFAULT, budget, |node, addressing| {
            let judge = Judge::new(self, node);
            let result = judge.accept(node.get(addressing, key, budget)?);
            result.map_err(|failure| failure.with_delivery(Delivery::NotApplied))
        })
    }

    /// Calls `request` with the primary that serves `key`. After a failover or a redirect, it may
    /// call `request` again with the new primary.
    fn on_primary<T>(
        &self,
        key: &str,
        routing: Routing<'_>,
        budget: Budget,
        mut request: impl FnMut(&Node, Addressing) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        match self {
            Self::Standalone(node) => request(node, Addressing::Plain),
            Self::Sentinel(sentinel) => {
                let request = |node: &Node| request(node, Addressing::Plain);
                sentinel.on_primary(routing.check, budget, routing.withdrawn, request)
            }
            Self::Cluster(cluster) => {
                let may_resend = |failure: &Failure| routing.may_resend(failure);
                cluster.on_slot(
                    Keys::slot_of(key),
                    routing.check,
                    budget,
                    may_resend,
                    request,
                )
            }
        }
    }

    /// Releases a lock. An exclusive lock is released one key at a time during a migration.
    fn release(&self, release: &Release, budget: Budget) -> Result<Ownership, Failure> {
        let failure = match self.execute(release, budget) {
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
        self.retry(&release.lock_key_only(), failure.delivery, budget)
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
    fn cached_primary(&self, keys: &Keys) -> Option<Arc<Node>> {
        match self {
            Self::Standalone(node) => Some(node.clone()),
            Self::Sentinel(sentinel) => Some(sentinel.primary.clone()),
            Self::Cluster(cluster) => cluster.cached_primary(Keys::slot_of(&keys.lock)),
        }
    }

    /// Returns whom to ask about a failover, if this client would follow one.
    fn authority(&self) -> Option<Arc<dyn Authority>> {
        match self {
            Self::Standalone(_) => None,
            Self::Sentinel(sentinel) => Some(sentinel.clone()),
            Self::Cluster(cluster) => Some(cluster.clone()),
        }
    }

    /// Whether this client would follow a failover.
    pub(super) fn fails_over(&self) -> bool {
        !matches!(self, Self::Standalone(_))
    }
}

/// The properties of a request that affect its routing. See [`Command`] for the fields.
#[derive(Clone, Copy)]
struct Routing<'a> {
    check: PrimaryCheck,
    is_retry_safe: bool,
    withdrawn: Option<&'a Signal>,
}

impl Routing<'_> {
    /// For a request that is not a script.
    const DEFAULT: Self = Self {
        check: PrimaryCheck::Recent,
        is_retry_safe: false,
        withdrawn: None,
    };

    /// Whether the request may go to a new primary after `failure`.
    fn may_resend(self, failure: &Failure) -> bool {
        let is_safe = self.is_retry_safe || failure.delivery == Delivery::NotApplied;
        is_safe && !self.withdrawn.is_some_and(Signal::is_sent)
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
    fn renew(&self, renew: &Renew, budget: Budget) -> Result<Ownership, Failure> {
        match self.execute(renew, budget) {
            Err(failure) if self.needs_single_keys(&renew.keys, &failure) => {
                self.retry(&renew.lock_key_only(), failure.delivery, budget)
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

    fn begin_inspect(&self, inspect: Inspect, budget: Budget) -> PendingReply<'_, Snapshot> {
        self.begin(inspect, budget)
    }

    fn gate_state(&self, inspect: &Inspect, budget: Budget) -> Result<GateState, Failure> {
        let gate = self.execute(inspect, budget)?;
        let keys = inspect.keys();
        // Timing this call would count connecting, which passing the gate does not repeat, and would
        // miss the wait for replicas, which it does.
        let round_trip = match self.cached_primary(keys) {
            Some(node) if !gate.is_idle() => node.grant_time(keys, budget),
            _ => Duration::ZERO,
        };
        Ok(GateState::new(&gate, round_trip))
    }

    fn ping(&self, budget: Budget) -> Result<Duration, Failure> {
        let ping = |node: &Node, _| node.ping(budget);
        // On a cluster, the empty key selects slot 0.
        self.on_primary("", Routing::DEFAULT, budget, ping)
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
            && Judge::new(self, &node).suspect_until().is_some()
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
            Cleanup::Release(release) => self.release(release, budget),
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
        // The failure that deferred this cleanup may have been the start of a failover, so the lock
        // could reappear on the new primary. A delayed acquire could also recreate it, but
        // `Failover` lasts longer than `LateAcquire`, and so covers both.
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
