//! Planned and unplanned failovers.

use std::collections::HashMap;
use std::mem;

use test_support::prelude::*;

use super::node::{Node, admin};
use super::{Deployment, NEVER_DOWN_MS, Topology, retry, try_connect, wait_until};
use crate::chaos::history::{Damage, Loss, Time, micros, now};

/// How long a primary keeps accepting writes that its replica will never receive.
const REPLICATION_OUTAGE: Duration = ms(300);
/// Clients suspect a failover only after a second without a reply, so failure detection must take
/// longer than that, as it does in any real deployment.
const MIN_FREEZE: Duration = secs(2);
/// How long a resumed primary keeps its role under Sentinel, which is enough to be asked for locks.
const SPLIT_BRAIN: Duration = ms(500);
/// Clients of Sentinel and Cluster confirm no write that a replica lacks for this long after its
/// link has broken. Only a stalled test takes longer to stop the primary.
const MIN_HOLD: Duration = ms(2900);
/// Longer than the write pause of a `CLUSTER FAILOVER` that has timed out.
const RETRY_INTERVAL: Duration = secs(12);

/// The state of a replica that has been partitioned from its primary.
#[derive(Clone, Copy)]
struct Cut {
    /// The time up to which it has all writes.
    replicated: Time,
    /// Its value of the counter.
    counter: u64,
}

impl Deployment {
    /// Partitions a primary from its replica, and then promotes the replica.
    pub(crate) fn fail_over(&mut self, shard: usize) -> Loss {
        let cut = self.stop_replication(shard);
        let (old, new) = (&self.primaries[shard], &self.replicas[shard]);
        let loss = self.lose_unreplicated(shard, cut, || match &self.forwarder {
            // A brief split brain. Clients stay connected to the demoted primary.
            Some(forwarder) => {
                new.run("REPLICAOF NO ONE");
                forwarder.switch_to(&new.server);
                old.run(&new.replicaof());
            }
            None => old.kill(),
        });
        self.recover_from_failover(shard);
        loss
    }

    /// Waits for the promotion, and makes the old primary a replica.
    fn recover_from_failover(&mut self, shard: usize) {
        let (old, new) = (&self.primaries[shard], &self.replicas[shard]);
        match self.topology {
            Topology::Sentinel => {
                self.wait_for_sentinels_to_promote(new);
                old.restart(&new.replicaof());
            }
            Topology::Cluster => {
                wait_for_election(new);
                // The node restarts as a primary, and must not accept writes as one.
                old.restart("min-replicas-to-write 1");
                wait_until("the old primary steps down", || !old.is_primary());
                old.run("CONFIG SET min-replicas-to-write 0");
            }
            _ => old.run("ACL SETUSER default +@all"),
        }
        self.swap_roles(shard);
    }

    /// Freezes a primary, and resumes it `delay` after its replica has been promoted. Nothing that
    /// it says from then on is excused.
    pub(crate) fn replace_frozen_primary(&mut self, shard: usize, delay: Duration) -> Loss {
        let cut = self.stop_replication(shard);
        let (old, new) = (&self.primaries[shard], &self.replicas[shard]);
        let loss = self.lose_unreplicated(shard, cut, || retry("pause", || old.server.pause()));
        if loss.damage != Damage::Leases {
            // Clients have stopped waiting for the replica, so they would believe the old primary.
            old.kill();
            self.recover_from_failover(shard);
            return loss;
        }
        thread::sleep(MIN_FREEZE);
        if self.topology == Topology::Sentinel {
            self.detect_failure_until("the replica is promoted", || new.is_primary());
        } else {
            wait_for_election(new);
        }
        thread::sleep(delay);
        old.server.resume().unwrap();
        if self.topology == Topology::Sentinel {
            thread::sleep(SPLIT_BRAIN);
            self.wait_for_sentinels_to_promote(new);
            old.run(&new.replicaof());
        }
        wait_until("the old primary steps down", || !old.is_primary());
        old.run("ACL SETUSER default +@all");
        self.swap_roles(shard);
        loss
    }

    /// Runs `stop`, which ends the service of a primary whose replica has been `cut` off.
    ///
    /// On Sentinel and Cluster, that may lose only renewals.
    fn lose_unreplicated(&self, shard: usize, cut: Cut, stop: impl FnOnce()) -> Loss {
        let loss = self.lose(shard, Damage::WritesSince(cut.replicated), stop);
        let awaits_replica = matches!(self.topology, Topology::Sentinel | Topology::Cluster);
        if awaits_replica && loss.window.end < cut.replicated + micros(MIN_HOLD) {
            return Loss {
                damage: Damage::Leases,
                ..loss
            };
        }
        Loss {
            counter: cut.counter,
            ..loss
        }
    }

    /// Partitions a primary from its replica.
    fn stop_replication(&self, shard: usize) -> Cut {
        self.wait_for_gossip();
        let (old, new) = (&self.primaries[shard], &self.replicas[shard]);
        let replicated = now();
        new.catch_up_with(old);
        old.run("ACL SETUSER default -psync -sync");
        old.run("CLIENT KILL TYPE replica");
        thread::sleep(REPLICATION_OUTAGE);
        wait_until("the replica is disconnected", || !new.is_replicating());
        let has_counter = self.shard_of("transaction") == shard;
        let counter = if has_counter { new.counter() } else { 0 };
        Cut {
            replicated,
            counter,
        }
    }

    /// Promotes a replica without losing writes.
    pub(crate) fn switch_over(&mut self, shard: usize) {
        self.wait_for_gossip();
        let (old, new) = (&self.primaries[shard], &self.replicas[shard]);
        new.catch_up_with(old);
        let (node, command) = match self.topology {
            Topology::Cluster => (new, "CLUSTER FAILOVER"),
            _ => (old, "FAILOVER"),
        };
        let mut next_attempt = Instant::now();
        wait_until("the roles are swapped", || {
            let send = || try_query::<()>(&mut try_connect(&node.server)?, command);
            if Instant::now() >= next_attempt && send().is_ok() {
                next_attempt = Instant::now() + RETRY_INTERVAL;
            }
            new.is_primary() && !old.is_primary()
        });
        if let Some(forwarder) = &self.forwarder {
            forwarder.switch_to(&new.server);
        }
        self.swap_roles(shard);
    }

    fn swap_roles(&mut self, shard: usize) {
        mem::swap(&mut self.primaries[shard], &mut self.replicas[shard]);
        self.replicas[shard].catch_up_with(&self.primaries[shard]);
    }

    fn wait_for_sentinels_to_promote(&self, replica: &Node) {
        let all_report = |field: &str, value: &str| {
            let command = format!("SENTINEL MASTER {SERVICE_NAME}");
            let view = |sentinel| admin::<HashMap<String, String>>(sentinel, &command);
            self.sentinels.iter().all(|it| view(it)[field] == value)
        };
        self.detect_failure_until("all sentinels report the new primary", || {
            all_report("port", &replica.server.port().to_string())
        });
        self.set_down_after(NEVER_DOWN_MS);
        // An election that a stall has started must end before there is a replica to promote.
        wait_until("the sentinels are idle", || all_report("flags", "master"));
    }

    /// Enables the sentinels' failure detection, and waits for `condition`.
    fn detect_failure_until(&self, what: &str, condition: impl Fn() -> bool) {
        let (start, mut down_after) = (Instant::now(), 0);
        wait_until(what, || {
            // Sentinels never promote a replica that was disconnected for ten times this setting
            // before they noticed the failure, so it has to grow if they are slow.
            let needed = 1000 * (1 + start.elapsed().as_secs() / 5);
            if mem::replace(&mut down_after, needed) != needed {
                self.set_down_after(needed);
            }
            condition()
        });
    }

    fn set_down_after(&self, millis: u64) {
        let command = format!("SENTINEL SET {SERVICE_NAME} down-after-milliseconds {millis}");
        for sentinel in &self.sentinels {
            admin::<()>(sentinel, &command);
        }
    }
}

/// Lets a cluster replica replace its unresponsive primary.
fn wait_for_election(replica: &Node) {
    replica.run("CONFIG SET cluster-replica-no-failover no");
    wait_until("the replica is elected", || replica.is_primary());
    replica.run("CONFIG SET cluster-replica-no-failover yes");
}
