//! Redis Cluster fixtures.

use std::ops::Range;

use redis::Connection;

use crate::prelude::*;

pub const SLOTS: u16 = 16_384;

/// Assigns these slots to a node, and makes it announce this port.
pub fn assign_slots(node: &mut Connection, port: u16, slots: Range<u16>) {
    query::<()>(node, "CONFIG SET cluster-announce-ip 127.0.0.1");
    query::<()>(node, &format!("CONFIG SET cluster-announce-port {port}"));
    if !slots.is_empty() {
        let mut add = redis::cmd("CLUSTER");
        add.arg("ADDSLOTS").arg(slots.collect::<Vec<_>>());
        add.exec(node).unwrap();
    }
}

/// Whether the node reports that every slot is covered.
pub fn is_cluster_ready(node: &mut Connection) -> bool {
    query::<String>(node, "CLUSTER INFO").contains("cluster_state:ok")
}

/// A multi-shard cluster. Nodes announce their proxies' addresses unless there are replicas,
/// because the proxy cannot forward replication.
pub struct ClusterFixture {
    /// The primaries come first.
    pub nodes: Vec<ProxiedServer>,
    pub primaries: usize,
}

impl ClusterFixture {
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
        let nodes: Vec<_> = (0..count).map(|_| ProxiedServer::with_args(args)).collect();
        let fixture = ClusterFixture { nodes, primaries };
        let bound = |n: usize| u16::try_from(usize::from(SLOTS) * n / primaries).unwrap();
        for (n, node) in fixture.nodes.iter().enumerate() {
            let slots = if n < primaries {
                bound(n)..bound(n + 1)
            } else {
                0..0
            };
            let mut connection = node.connection();
            let bus = node.server.port() + 10_000;
            query::<()>(
                &mut connection,
                &format!("CONFIG SET cluster-announce-bus-port {bus}"),
            );
            // Otherwise the primaries agree on their epochs during the test. A replica that does
            // not know the new epoch of its primary gets no votes.
            query::<()>(
                &mut connection,
                &format!("CLUSTER SET-CONFIG-EPOCH {}", n + 1),
            );
            // A replica connects to the address that its primary announces. The proxy can't forward
            // replication.
            let port = match replicas {
                0 => node.proxy.port(),
                _ => node.server.port(),
            };
            assign_slots(&mut connection, port, slots);
            let first = &fixture.nodes[0].server;
            let meet = format!(
                "CLUSTER MEET 127.0.0.1 {} {}",
                first.port(),
                first.port() + 10_000
            );
            if n > 0 {
                query::<()>(&mut connection, &meet);
            }
        }
        fixture.wait_for_all(|connection| {
            let known: String = query(connection, "CLUSTER NODES");
            known.lines().count() == count
                && !known.contains("handshake")
                && !known.contains("fail")
        });
        for (n, node) in fixture.nodes.iter().enumerate().skip(primaries) {
            let of = fixture.id((n - primaries) % primaries);
            let replicate = format!("CLUSTER REPLICATE {of}");
            eventually("the replica follows", || {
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
            eventually_within(secs(30), "all nodes agree", || condition(&mut connection));
        }
    }

    fn wait_for_replicas(&self) {
        let replicas = self.nodes.len() / self.primaries - 1;
        for primary in &self.nodes[..self.primaries] {
            let mut connection = primary.connection();
            eventually_within(secs(30), "the replicas follow", || {
                let told: String = query(&mut connection, "INFO replication");
                told.matches("state=online").count() == replicas
            });
        }
    }

    pub fn id(&self, node: usize) -> String {
        query(&mut self.nodes[node].connection(), "CLUSTER MYID")
    }

    pub fn builder(&self) -> ClientBuilder {
        Client::builder().cluster(self.nodes.iter().map(|node| node.proxy.url()))
    }

    /// Returns the index of the primary that initially owns `key`.
    pub fn primary_of(&self, key: &str) -> usize {
        usize::from(self.slot(key)) * self.primaries / usize::from(SLOTS)
    }

    pub fn slot(&self, key: &str) -> u16 {
        query(
            &mut self.nodes[0].connection(),
            &format!("CLUSTER KEYSLOT {key}"),
        )
    }

    /// Returns a lock name with the given prefix that hashes to `primary`.
    pub fn name_on(&self, prefix: &str, primary: usize) -> String {
        (0..)
            .map(|n| format!("{prefix}{n}"))
            .find(|name| self.primary_of(name) == primary)
            .expect("a name")
    }

    /// Begins the migration of a slot from one primary to another.
    pub fn begin_migration(&self, slot: u16, from: usize, to: usize) {
        let (source, target) = (self.id(from), self.id(to));
        let importing = format!("CLUSTER SETSLOT {slot} IMPORTING {source}");
        query::<()>(&mut self.nodes[to].connection(), &importing);
        let migrating = format!("CLUSTER SETSLOT {slot} MIGRATING {target}");
        query::<()>(&mut self.nodes[from].connection(), &migrating);
    }

    pub fn migrate_key(&self, key: &str, from: usize, to: usize) {
        let port = self.nodes[to].server.port();
        let migrate = format!("MIGRATE 127.0.0.1 {port} {key} 0 5000");
        assert_eq!(
            query::<String>(&mut self.nodes[from].connection(), &migrate),
            "OK"
        );
    }

    pub fn finish_migration(&self, slot: u16, to: usize) {
        let target = self.id(to);
        for node in &self.nodes[..self.primaries] {
            let now = format!("CLUSTER SETSLOT {slot} NODE {target}");
            query::<()>(&mut node.connection(), &now);
        }
    }
}
