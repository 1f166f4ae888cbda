//! Cluster setup and slot migration. Unlike those of `ClusterFixture`, these nodes keep their
//! identity across restarts.

use std::collections::BTreeSet;

use leasehold::testing::Port;
use test_support::prelude::*;

use super::{Deployment, Node, REPLICATED, Topology, retry};
use crate::chaos::worker::CROWD;

const SHARDS: usize = 3;
const SLOTS_PER_SHARD: u16 = SLOTS.div_ceil(SHARDS as u16);
const ARGS: &str = "--cluster-enabled yes --cluster-node-timeout 1500
    --cluster-replica-no-failover yes --cluster-replica-validity-factor 0
    --cluster-allow-replica-migration no --cluster-require-full-coverage no";

impl Deployment {
    pub(super) fn start_cluster(&mut self) {
        for n in 0..2 * SHARDS {
            let start = |more: &str| Node::start(&[ARGS, REPLICATED, more].join(" "));
            // A reserved bus port stays free while its node is down, but requires Redis 7.
            let reserved = Port::reserve().unwrap();
            let (bus, node) = match start(&format!("--cluster-port {}", reserved.number())) {
                Ok(node) => (reserved.number(), node),
                Err(_) => {
                    let node = retry("start", || start(""));
                    (node.server.port() + 10_000, node)
                }
            };
            self.bus_ports.push(reserved);
            node.run(&format!("CLUSTER SET-CONFIG-EPOCH {}", n + 1));
            let port = node.server.port();
            let id = node.id();
            for other in self.nodes() {
                retry("the nodes meet", || {
                    other.run(&format!("CLUSTER MEET 127.0.0.1 {port} {bus}"));
                    let view: String = other.query("CLUSTER NODES");
                    view.contains(&id).then_some(()).ok_or(view)
                });
            }
            if n < SHARDS {
                let first = n as u16 * SLOTS_PER_SHARD;
                let slots = first..SLOTS.min(first + SLOTS_PER_SHARD);
                assign_slots(&mut connect(&node.server.url()), port, slots);
                self.primaries.push(node);
            } else {
                let primary = self.primaries[n - SHARDS].id();
                node.run(&format!("CLUSTER REPLICATE {primary}"));
                self.replicas.push(node);
            }
        }
        for (lock, shard) in &mut self.shards {
            *shard = usize::from(self.primaries[0].slot_of(lock) / SLOTS_PER_SHARD);
        }
        self.wait_for_gossip();
    }

    /// Waits until all nodes are healthy and agree on roles, epochs and slots. Elections and
    /// migrations that start from a stale view can fail or be reverted.
    pub(super) fn wait_for_gossip(&self) {
        if self.topology != Topology::Cluster {
            return;
        }
        retry("the cluster converges", || {
            let views: BTreeSet<_> = self.nodes().map(Node::cluster_view).collect();
            let healthy = !views.iter().flatten().any(|node| node.contains("fail"));
            (healthy && views.len() == 1).then_some(()).ok_or(views)
        });
    }

    /// Moves the slot of `lock` to the next shard, one key at a time.
    pub(crate) fn migrate(&mut self, lock: &'static str, delay_per_key: Duration) {
        self.wait_for_gossip();
        let shard = (self.shards[lock] + 1) % SHARDS;
        let (source, target) = (&self.primaries[self.shards[lock]], &self.primaries[shard]);
        let (slot, port) = (source.slot_of(lock), target.server.port());
        target.run(&format!("CLUSTER SETSLOT {slot} IMPORTING {}", source.id()));
        source.run(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", target.id()));
        let list = format!("CLUSTER GETKEYSINSLOT {slot} 100");
        while let Some(key) = fastrand::choice(source.query::<Vec<String>>(&list)) {
            source.run(&format!("MIGRATE 127.0.0.1 {port} {key} 0 60000 REPLACE"));
            // A crowd has too many keys to pause after each.
            if !key.contains(CROWD) {
                thread::sleep(delay_per_key);
            }
        }
        for node in [target, source] {
            node.run(&format!("CLUSTER SETSLOT {slot} NODE {}", target.id()));
        }
        self.shards.insert(lock, shard);
    }
}

impl Node {
    fn id(&self) -> String {
        self.query("CLUSTER MYID")
    }

    fn slot_of(&self, key: &str) -> u16 {
        self.query(&format!("CLUSTER KEYSLOT {key}"))
    }

    /// Returns each node's ID, flags and primary, and a primary's epoch and slots.
    fn cluster_view(&self) -> BTreeSet<String> {
        let describe = |line: &str| {
            let fields: Vec<_> = line.split(' ').collect();
            let ownership = (fields[3] == "-").then(|| (fields[6], &fields[8..]));
            format!("{} {} {} {ownership:?}", fields[0], fields[2], fields[3])
        };
        let nodes = self.query::<String>("CLUSTER NODES").replace("myself,", "");
        let nodes = nodes.replace(",nofailover", "");
        nodes.lines().map(describe).collect()
    }
}
