//! Redis Cluster fixtures.

use std::ops::Range;

use crate::prelude::*;

pub const SLOTS: u16 = 16_384;
pub const BUS_PORT_OFFSET: u16 = 10_000;

/// Assigns `slots` to a node and makes it announce `port`.
pub fn assign_slots(node: &mut Connection, port: u16, slots: Range<u16>) {
    query::<()>(node, "CONFIG SET cluster-announce-ip 127.0.0.1");
    query::<()>(node, &format!("CONFIG SET cluster-announce-port {port}"));
    if slots.is_empty() {
        return;
    }
    // Redis 6 lacks this command, and naming each slot costs more than starting the node.
    let add_range = format!("CLUSTER ADDSLOTSRANGE {} {}", slots.start, slots.end - 1);
    if try_query::<()>(node, &add_range).is_err() {
        let mut add = redis::cmd("CLUSTER");
        add.arg("ADDSLOTS").arg(slots.collect::<Vec<_>>());
        add.exec(node).unwrap();
    }
}

/// Whether the node reports that every slot is covered.
pub fn is_cluster_ready(node: &mut Connection) -> bool {
    query::<String>(node, "CLUSTER INFO").contains("cluster_state:ok")
}

/// Sets how long a node may be unresponsive before `nodes` consider it down.
pub fn set_node_timeout<'a>(nodes: impl IntoIterator<Item = &'a ProxiedServer>, millis: u64) {
    for node in nodes {
        node.query::<()>(&format!("CONFIG SET cluster-node-timeout {millis}"));
    }
}

/// A multi-shard cluster. Nodes announce their proxies' addresses unless there are replicas,
/// because the proxy cannot forward replication.
pub struct ClusterFixture {
    /// The primaries come first.
    pub nodes: Vec<ProxiedServer>,
    pub primaries: usize,
}

impl ClusterFixture {
    /// Starts `primaries` shards with `replicas` replicas each, and waits until they are ready.
    pub fn start(primaries: usize, replicas: usize) -> ClusterFixture {
        let args = [
            "--cluster-enabled",
            "yes",
            "--cluster-node-timeout",
            "1500",
            "--repl-diskless-sync-delay",
            "0",
        ];
        let count = primaries * (1 + replicas);
        let start_node = |_| match replicas {
            0 => ProxiedServer::cluster_node(args),
            _ => ProxiedServer::with_args(args),
        };
        let nodes = (0..count).map(start_node).collect();
        ClusterFixture::form(nodes, primaries)
    }

    /// Joins new `nodes` into `primaries` shards of equal size, and waits until they are ready.
    pub fn form(nodes: Vec<ProxiedServer>, primaries: usize) -> ClusterFixture {
        let count = nodes.len();
        let replicas = count / primaries - 1;
        let fixture = ClusterFixture { nodes, primaries };
        let first_slot = |n: usize| u16::try_from(usize::from(SLOTS) * n / primaries).unwrap();
        for (n, node) in fixture.nodes.iter().enumerate() {
            let slots = if n < primaries {
                first_slot(n)..first_slot(n + 1)
            } else {
                0..0
            };
            let mut connection = node.connection();
            let bus_port = node.server.port() + BUS_PORT_OFFSET;
            query::<()>(
                &mut connection,
                &format!("CONFIG SET cluster-announce-bus-port {bus_port}"),
            );
            // Assign distinct epochs up front. Resolving collisions during the test could leave a
            // replica with a stale epoch, unable to win a failover election.
            query::<()>(
                &mut connection,
                &format!("CLUSTER SET-CONFIG-EPOCH {}", n + 1),
            );
            // Replicas connect to the announced port, and the proxy cannot forward replication.
            let port = match replicas {
                0 => node.proxy.port(),
                _ => node.server.port(),
            };
            assign_slots(&mut connection, port, slots);
            let seed = &fixture.nodes[0].server;
            let meet = format!(
                "CLUSTER MEET 127.0.0.1 {} {}",
                seed.port(),
                seed.port() + BUS_PORT_OFFSET
            );
            if n > 0 {
                query::<()>(&mut connection, &meet);
            }
        }
        fixture.wait_for_all(|connection| {
            let nodes: String = query(connection, "CLUSTER NODES");
            nodes.lines().count() == count
                && !nodes.contains("handshake")
                && !nodes.contains("fail")
        });
        for (n, node) in fixture.nodes.iter().enumerate().skip(primaries) {
            let primary_id = fixture.id((n - primaries) % primaries);
            let replicate = format!("CLUSTER REPLICATE {primary_id}");
            eventually("the replica accepts its primary", || {
                try_query::<()>(&mut node.connection(), &replicate).is_ok()
            });
        }
        fixture.wait_for_all(is_cluster_ready);
        fixture.wait_for_replicas();
        fixture
    }

    fn wait_for_all(&self, condition: impl Fn(&mut Connection) -> bool) {
        for node in &self.nodes {
            let mut connection = node.connection();
            eventually_within(secs(30), "the cluster converges", || {
                condition(&mut connection)
            });
        }
    }

    fn wait_for_replicas(&self) {
        let replicas = self.nodes.len() / self.primaries - 1;
        for primary in &self.nodes[..self.primaries] {
            let mut connection = primary.connection();
            eventually_within(secs(30), "all replicas are online", || {
                let info: String = query(&mut connection, "INFO replication");
                info.matches("state=online").count() == replicas
            });
        }
    }

    pub fn id(&self, node: usize) -> String {
        self.nodes[node].query("CLUSTER MYID")
    }

    pub fn builder(&self) -> ClientBuilder {
        Client::builder().cluster(self.nodes.iter().map(|node| node.proxy.url()))
    }

    /// Returns the index of the primary that initially owns `key`.
    pub fn primary_of(&self, key: &str) -> usize {
        usize::from(self.slot(key)) * self.primaries / usize::from(SLOTS)
    }

    pub fn slot(&self, key: &str) -> u16 {
        self.nodes[0].query(&format!("CLUSTER KEYSLOT {key}"))
    }

    /// Returns a lock name with the given prefix that hashes to `primary`.
    pub fn name_on(&self, prefix: &str, primary: usize) -> String {
        (0..)
            .map(|n| format!("{prefix}{n}"))
            .find(|name| self.primary_of(name) == primary)
            .unwrap()
    }

    /// Marks `slot` as migrating between two primaries, without moving any keys.
    pub fn begin_migration(&self, slot: u16, from: usize, to: usize) {
        let (source, target) = (self.id(from), self.id(to));
        let importing = format!("CLUSTER SETSLOT {slot} IMPORTING {source}");
        self.nodes[to].query::<()>(&importing);
        let migrating = format!("CLUSTER SETSLOT {slot} MIGRATING {target}");
        self.nodes[from].query::<()>(&migrating);
    }

    pub fn migrate_key(&self, key: &str, from: usize, to: usize) {
        let port = self.nodes[to].server.port();
        let migrate = format!("MIGRATE 127.0.0.1 {port} {key} 0 5000");
        assert_eq!(self.nodes[from].query::<String>(&migrate), "OK");
    }

    pub fn finish_migration(&self, slot: u16, to: usize) {
        let target = self.id(to);
        for node in &self.nodes[..self.primaries] {
            let assign = format!("CLUSTER SETSLOT {slot} NODE {target}");
            node.query::<()>(&assign);
        }
    }
}
