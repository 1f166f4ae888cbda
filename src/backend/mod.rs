//! Delivers commands to the servers.
//!
//! A request enters through [`Backend`] with a time `budget`, and passes three levels:
//!
//! | Directory | Question that it answers |
//! |---|---|
//! | `topology` | Which node gets this request? |
//! | `node` | Which connection does it use, and when? |
//! | `connection` | How do its bytes get there? |
//!
//! Each level imports only those below it. A request that fails returns a `failure`, which says
//! whether the server may have applied it. A release or a rollback is then retried in the
//! `background`.
//!
//! # Threads
//!
//! A request runs on the caller's thread while a connection is free, and otherwise joins the next
//! pipeline. Renewals, the periodic polls of waiters and the requests to Redlock are pipelined in
//! any case. A client starts with the first two threads below and that of its observer, and spawns
//! the others when it first needs them.
//!
//! | Name | Number | Reason |
//! |---|---|---|
//! | `leasehold-pool` | 1 | r2d2 grows its pools on a thread. |
//! | `leasehold-start` | 1 | Spawns watchdogs after a delay, so that a brief lock never needs one. |
//! | `leasehold-watchdog` | 1 per held lock | Decides when to renew, and waits for the reply. |
//! | `leasehold-batch` | Up to 12 per node, or 3 + `pool_size` per Redlock node | Pipelines renewals (3), polls (1) and other requests (8). |
//! | `leasehold-query` | 1 per sentinel, or per query to a cluster node | Asks for the primary or the slot map, so that a slow node delays nobody. |
//! | `leasehold-slots` | 1 during a refresh | Refreshes a cluster's slot map, however long its callers can wait. |
//! | `leasehold-block` | 2 per Redlock node | Waits for the replies to blocked claims. |
//! | `leasehold-listen` | 1 per node, until 20 to 50 s after the last waiter | Receives notifications. |
//! | `leasehold-clean` | 1, and 1 per Redlock node, while needed | Retries releases and rollbacks. |
//! | `leasehold-dns` | 1 per node, during a lookup | A DNS lookup has no timeout. |
//! | `leasehold-auth` | 1 per call to a credentials provider | A credentials provider has no timeout. |
//! | `leasehold-exit` | 1 per lost lock, during an exit | Shortens a lease that has no watchdog. |
//! | `leasehold-event` | Up to 2 | Calls the observer (1) and the logger (1), which may block. |
//!
//! # Connections
//!
//! Connections are opened on first use. Each kind is separate so that it does not wait for another,
//! although the first three share their sockets while a node refuses new ones.
//!
//! | Kind | Maximum | Carries |
//! |---|---|---|
//! | Main pool | `pool_size` per node | Acquires, releases, transactions and inspection |
//! | Watchdog pool | 3 per node | Batches of renewals |
//! | Poll pool | 1 per node | Batches of polls |
//! | Blocking pool | 2 per node | Claims that wait on the server, behind a `BLPOP` |
//! | Subscription | 1 per node | Notifications |
//!
//! A query for a cluster's slot map uses the pool of the request that needs it.

mod background;
mod budget;
mod config;
mod connection;
mod failure;
mod in_flight;
mod node;
mod topology;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use background::{BackgroundWorker, Prerequisite};
pub(crate) use budget::{Budget, Timeouts};
pub(crate) use config::{AddressMapping, NodeConfig, Scheduler};
pub use connection::{ConnectionManager, Credentials, ManagedConnection};
pub(crate) use connection::{CredentialsProvider, Endpoint, Tls};
pub(crate) use failure::{Cause, Failure, MIGRATION_HINT};
pub(crate) use in_flight::InFlight;
pub(crate) use node::{Commit, Node, Notifications, Subscription, Wakeup};
pub use topology::TopologyKind;
pub(crate) use topology::{Cluster, Redlock, Sentinel, Topology, VoteCollector};

use self::background::CleanupTarget;
use self::node::BlockingConnection;
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::protocol::{
    Acquire, AcquireReply, Claim, Cleanup, Command, ForceUnlock, Holder, Inspect, Keys, Ownership,
    PrimaryCheck, Renew, RestoreVote, Shorten, Snapshot, Transaction,
};
use crate::timing::{FAILOVER_DELAY, MIN_GRACE, ROLLBACK_REPEAT_DELAY};

/// Permission to send one blocked claim.
pub(crate) enum Blocker {
    Primary(Box<BlockingConnection>),
    /// Each Redlock node connects on a thread of its own.
    Voters,
}

/// The servers of one client.
pub(crate) struct Backend {
    topology: Topology,
    pub(crate) config: NodeConfig,
    /// Identifies the deployment. Contains no credentials.
    pub(crate) description: Arc<str>,
    pub(crate) subscription: Subscription,
}

impl Backend {
    pub(crate) fn new(topology: Topology, config: NodeConfig) -> Self {
        let description = match &topology {
            Topology::Standalone(node) => node.address(),
            Topology::Sentinel(sentinel) => sentinel.description.clone(),
            Topology::Cluster(cluster) => cluster.description.clone(),
            Topology::Redlock(redlock) => redlock.description.clone(),
        };
        let subscription = Subscription::new(config.timeouts);
        Self {
            topology,
            config,
            description,
            subscription,
        }
    }

    pub(crate) fn topology_kind(&self) -> TopologyKind {
        match self.topology {
            Topology::Standalone(_) => TopologyKind::Standalone,
            Topology::Sentinel(_) => TopologyKind::Sentinel,
            Topology::Cluster(_) => TopologyKind::Cluster,
            Topology::Redlock(_) => TopologyKind::Redlock,
        }
    }

    pub(crate) fn is_redlock(&self) -> bool {
        matches!(self.topology, Topology::Redlock(_))
    }

    pub(crate) fn sentinel(&self) -> Option<&Sentinel> {
        match &self.topology {
            Topology::Sentinel(sentinel) => Some(sentinel),
            _ => None,
        }
    }

    /// Starts the default budget for one operation.
    pub(crate) fn budget(&self) -> Budget {
        self.config.timeouts.budget()
    }

    /// Executes `command` on the primary that serves its keys. Redlock has no such node; the
    /// commands that it supports have methods of their own.
    pub(crate) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        match &self.topology {
            Topology::Standalone(node) => node.execute(command, budget),
            Topology::Sentinel(sentinel) => sentinel.execute(command, budget),
            Topology::Cluster(cluster) => cluster.execute(command, budget),
            Topology::Redlock(_) => Err(topology::unsupported()),
        }
    }

    /// Returns the state that Redlock keeps between the attempts of one call.
    pub(crate) fn vote_collector(&self, waits: bool) -> Option<VoteCollector> {
        self.is_redlock().then(|| VoteCollector::new(waits))
    }

    /// Makes one attempt. With a `blocker`, the server first waits for the lock to be released.
    pub(crate) fn acquire<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        collector: Option<&mut VoteCollector>,
        notifications: Option<&Notifications>,
        blocker: Option<Blocker>,
        budget: Budget,
    ) -> Result<AcquireReply<C::Reply>, Failure> {
        if let (Topology::Redlock(redlock), Some(collector)) = (&self.topology, collector) {
            return redlock.acquire(acquire, collector, notifications, blocker.is_some(), budget);
        }
        if let (Some(Blocker::Primary(connection)), Some(wake_key)) = (blocker, &acquire.keys.wake)
        {
            match connection.claim(acquire, wake_key, || true, budget) {
                // The ordinary path deals with a missing script or a redirect.
                Err(failure) if failure.delivery == Delivery::NotApplied => {}
                result => return result,
            }
        }
        let reply = self.execute(acquire, budget)?;
        // `WAIT` would block the connection that polls share, so a renewal replicates the grant.
        if acquire.is_poll && self.config.min_replicas > 0 && acquire.needs_replication(&reply) {
            let renew = Renew::new(acquire.keys.clone(), acquire.owner, acquire.ttl);
            let ownership = self
                .renew(&renew, budget)
                .map_err(|failure| failure.with_delivery(Delivery::MaybeApplied))?;
            if ownership == Ownership::NotHeld {
                return Err(Failure::maybe_applied(Error::unavailable(
                    "the lock disappeared before it was replicated",
                )));
            }
        }
        Ok(reply)
    }

    /// Subscribes to notifications on the nodes that store `keys`, in the background.
    pub(crate) fn listen(&self, keys: &Keys) {
        for node in self.topology.cached_nodes(keys) {
            node.listener.listen(&self.subscription);
        }
    }

    /// Whether notifications arrive from the node that stores `keys`, or from a majority of them.
    pub(crate) fn is_subscribed(&self, keys: &Keys) -> bool {
        let nodes = self.topology.cached_nodes(keys);
        let subscribed = nodes.iter().filter(|node| node.listener.is_subscribed());
        subscribed.count() > nodes.len() / 2
    }

    /// Whether a waiter for `keys` should send its claim in advance. See `node/blocking.rs`.
    pub(crate) fn favors_blocking(&self, keys: &Keys) -> bool {
        match &self.topology {
            _ if keys.wake.is_none() => false,
            Topology::Redlock(redlock) => redlock.favors_blocking(),
            other => other
                .cached_primary(keys)
                .is_some_and(|node| node.favors_blocking()),
        }
    }

    /// Returns `None` if no connection is available for a blocked claim.
    pub(crate) fn connect_for_blocking(&self, keys: &Keys, budget: Budget) -> Option<Blocker> {
        match &self.topology {
            Topology::Redlock(_) => return Some(Blocker::Voters),
            Topology::Sentinel(sentinel) => {
                sentinel.check_primary(PrimaryCheck::Recent, budget).ok()?
            }
            Topology::Standalone(_) | Topology::Cluster(_) => {}
        }
        let connection = self.topology.cached_primary(keys)?.blocking.try_get()?;
        Some(Blocker::Primary(connection.open(budget)?.into()))
    }

    pub(crate) fn renew(&self, renew: &Renew, budget: Budget) -> Result<Ownership, Failure> {
        match &self.topology {
            Topology::Cluster(cluster) => cluster.renew(renew, budget),
            Topology::Redlock(redlock) => redlock.renew(renew, budget),
            _ => self.execute(renew, budget),
        }
    }

    pub(crate) fn shorten(&self, shorten: &Shorten, budget: Budget) -> Result<Ownership, Failure> {
        match &self.topology {
            Topology::Redlock(redlock) => redlock.shorten(shorten, budget),
            _ => self.execute(shorten, budget),
        }
    }

    /// Asks the Redlock nodes that lack the vote of `holder` to store it for the `remaining` lease.
    pub(crate) fn restore_votes(&self, keys: &Arc<Keys>, holder: &Holder, remaining: Duration) {
        if let (Topology::Redlock(redlock), Some(quarantine)) =
            (&self.topology, self.config.quarantine())
        {
            redlock.restore_votes(&RestoreVote {
                keys: keys.clone(),
                holder: holder.clone(),
                remaining,
                quarantine,
            });
        }
    }

    /// Sends a release or a rollback. A rollback reports `Held` whether or not it finds the lock.
    pub(crate) fn clean_up(&self, cleanup: &Cleanup, budget: Budget) -> Result<Ownership, Failure> {
        match (&self.topology, cleanup) {
            (Topology::Redlock(redlock), _) => redlock.clean_up(cleanup, budget),
            (Topology::Cluster(cluster), Cleanup::Release(release)) => {
                cluster.release(release, budget)
            }
            (_, Cleanup::Release(release)) => self.execute(release, budget),
            (_, Cleanup::Rollback(rollback)) => {
                self.execute(rollback, budget).map(|_| Ownership::Held)
            }
        }
    }

    /// Makes one attempt at a fenced transaction.
    pub(crate) fn transact(&self, transaction: &Transaction) -> Result<Commit, Failure> {
        if self.is_redlock() {
            let message = "Redlock does not support transactions";
            let error = Error::new(ErrorKind::Unsupported, message);
            return Err(Failure::not_applied(error.with_hint("use fencing tokens")));
        }
        let (key, budget) = (&transaction.fences[0].keys.lock, self.budget());
        self.topology
            .on_primary(key, budget, |node, _| node.transact(transaction, budget))
    }

    pub(crate) fn inspect(&self, inspect: &Inspect, budget: Budget) -> Result<Snapshot, Failure> {
        match &self.topology {
            Topology::Redlock(redlock) => redlock.inspect(inspect, budget),
            _ => self.execute(inspect, budget),
        }
    }

    /// Returns `true` only if the lock has neither a lease nor a waiter.
    pub(crate) fn is_idle(&self, inspect: &Inspect, budget: Budget) -> Result<bool, Failure> {
        match &self.topology {
            Topology::Redlock(redlock) => redlock.is_idle(inspect, budget),
            _ => Ok(self.execute(inspect, budget)?.is_idle()),
        }
    }

    pub(crate) fn force_unlock(&self, command: &ForceUnlock) -> Result<Ownership, Failure> {
        match &self.topology {
            Topology::Redlock(redlock) => redlock.force_unlock(command, self.budget()),
            _ => self.execute(command, self.budget()),
        }
    }

    /// Reads the string at `key` from the primary that serves it, without a fence.
    #[cfg(feature = "serde")]
    pub(crate) fn get(&self, key: &str, budget: Budget) -> Result<Option<Vec<u8>>, Failure> {
        self.topology.on_primary(key, budget, |node, addressing| {
            node.get(addressing, key, budget)
        })
    }

    pub(crate) fn ping(&self) -> Result<Duration, Failure> {
        let budget = self.budget();
        match &self.topology {
            Topology::Redlock(redlock) => redlock.ping(),
            // On a cluster, the empty key selects slot 0.
            other => other.on_primary("", budget, |node, _| node.ping(budget)),
        }
    }

    /// Returns every node that stores locks.
    pub(crate) fn primaries(&self) -> Result<Vec<Arc<Node>>> {
        match &self.topology {
            Topology::Standalone(node) => Ok(vec![node.clone()]),
            Topology::Sentinel(sentinel) => {
                sentinel.check_primary(PrimaryCheck::Recent, self.budget())?;
                Ok(vec![sentinel.primary.clone()])
            }
            Topology::Cluster(cluster) => cluster.primaries(self.budget()),
            Topology::Redlock(redlock) => Ok(redlock.nodes()),
        }
    }

    /// Whether a release to the server of `keys` has just timed out, and no reply has arrived since.
    pub(crate) fn is_unresponsive(&self, keys: &Keys) -> bool {
        let now = Instant::now();
        match &self.topology {
            Topology::Standalone(node) => node.endpoint.health.is_unresponsive(now),
            Topology::Sentinel(sentinel) => sentinel.primary.endpoint.health.is_unresponsive(now),
            Topology::Cluster(cluster) => cluster.is_unresponsive(Keys::slot_of(&keys.lock), now),
            Topology::Redlock(redlock) => redlock.is_unresponsive(now),
        }
    }

    /// Records that a renewal has held up a release for a full I/O timeout.
    pub(crate) fn record_timeout(&self, keys: &Keys) {
        for node in self.topology.cached_nodes(keys) {
            node.endpoint.health.record_timeout();
        }
    }

    /// Returns the error for a request that was not sent because of earlier timeouts.
    pub(crate) fn unresponsive(&self, keys: &Keys) -> Error {
        let kind = match self.topology {
            Topology::Redlock(_) => ErrorKind::Quorum,
            _ => ErrorKind::Unavailable,
        };
        let message = format!("{} is unresponsive", self.node_address(keys));
        Error::new(kind, message)
    }

    /// Returns enough time for a healthy server to reply to a request for `keys`. Giving up sooner
    /// closes the connection.
    pub(crate) fn grace(&self, keys: &Keys) -> Duration {
        // This is zero before the first reply.
        let latency = match &self.topology {
            Topology::Sentinel(sentinel) => sentinel.latency(),
            Topology::Redlock(redlock) => redlock.latency(),
            Topology::Cluster(cluster) => cluster.latency(Keys::slot_of(&keys.lock)),
            Topology::Standalone(node) => node.endpoint.health.latency(),
        };
        MIN_GRACE + 2 * latency
    }

    /// Whether the primary of `keys` may have been replaced while it stalled. A request that it has
    /// just confirmed must then be repeated after [`FAILOVER_DELAY`].
    pub(crate) fn may_have_failed_over(&self, keys: &Keys) -> bool {
        let has_stalled = |node: Arc<Node>| node.endpoint.health.has_just_stalled(Instant::now());
        matches!(self.topology, Topology::Sentinel(_) | Topology::Cluster(_))
            && self.topology.cached_primary(keys).is_some_and(has_stalled)
    }

    /// Returns the address of the primary that last served `keys`, without any I/O.
    pub(crate) fn last_primary(&self, keys: &Keys) -> Option<Arc<str>> {
        let node = self.topology.cached_primary(keys)?;
        Some(node.address())
    }

    /// Whether `address` is known to serve `keys`. An outdated view of the topology is refreshed.
    pub(crate) fn is_primary(&self, address: &str, keys: &Keys) -> bool {
        self.topology
            .on_primary(&keys.lock, self.budget(), |node, _| Ok(node.address()))
            .is_ok_and(|current| *current == *address)
    }

    /// Whether requests to slow Redlock nodes are still pending.
    pub(crate) fn has_pending(&self) -> bool {
        matches!(&self.topology, Topology::Redlock(redlock) if redlock.has_pending())
    }
}

impl CleanupTarget for Backend {
    fn node_address(&self, keys: &Keys) -> Arc<str> {
        match self.topology.cached_primary(keys) {
            Some(node) if self.topology_kind() == TopologyKind::Cluster => node.address(),
            _ => self.description.clone(),
        }
    }

    fn send_cleanup(&self, cleanup: &Cleanup, budget: Budget) -> Result<(), Failure> {
        self.clean_up(cleanup, budget).map(drop)
    }

    fn pipeline_cleanups(&self, cleanups: &[&Cleanup], budget: Budget) -> usize {
        if let Topology::Redlock(redlock) = &self.topology {
            // Each voter pipelines them, and continues by itself if they fail.
            cleanups
                .iter()
                .for_each(|cleanup| redlock.begin_cleanup(cleanup));
            return cleanups.len();
        }
        // A completion has to wait for replicas, which a pipeline does not.
        let scripts = cleanups.iter().map_while(|cleanup| match cleanup {
            Cleanup::Release(release) => (!release.is_completion()).then(|| release.invocation()),
            Cleanup::Rollback(rollback) => Some(rollback.invocation()),
        });
        let node = self.topology.cached_primary(cleanups[0].keys());
        node.map_or(0, |node| node.pipeline(scripts, budget))
    }

    fn repeat_after(&self, cleanup: &Cleanup) -> Option<Duration> {
        match (&self.topology, cleanup) {
            // The failure that deferred the cleanup may have been the start of a failover.
            (Topology::Sentinel(_) | Topology::Cluster(_), _) => Some(FAILOVER_DELAY),
            (Topology::Standalone(_), Cleanup::Rollback(_)) => Some(ROLLBACK_REPEAT_DELAY),
            // A release follows a grant, so no acquire can still be in flight. Redlock repeats a
            // cleanup only on the nodes that need that.
            (Topology::Standalone(_) | Topology::Redlock(_), _) => None,
        }
    }
}
