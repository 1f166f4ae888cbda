//! Sentinel and Cluster with the servers' default settings.

use std::collections::HashMap;

use crate::prelude::*;

/// How long a stock deployment may take to detect a failure, or to settle after a failover.
pub const STOCK_TIMEOUT: Duration = secs(180);

/// Three sentinels, and the servers that they monitor. The first server starts as the primary.
pub struct StockSentinels {
    pub servers: Vec<Server>,
    pub sentinels: Vec<Server>,
}

impl StockSentinels {
    pub fn start(replicas: usize) -> Self {
        let primary = Server::start().unwrap();
        let port = primary.port();
        Self::replicating(primary, &vec![port; replicas])
    }

    /// Starts one replica for each of `ports`, which must lead to `primary`.
    pub fn replicating(primary: Server, ports: &[u16]) -> Self {
        let config = format!(
            "sentinel monitor {SERVICE_NAME} 127.0.0.1 {} 2",
            primary.port()
        );
        let mut servers = vec![primary];
        for port in ports {
            let args = ["--replicaof", "127.0.0.1", &port.to_string()];
            servers.push(Server::start_with(args).unwrap());
        }
        // A sentinel looks for replicas as it starts, and then only every ten seconds.
        wait_for_replicas(&servers[0], ports.len());
        let sentinels = (0..3).map(|_| Server::start_sentinel(&config).unwrap());
        let this = Self {
            servers,
            sentinels: sentinels.collect(),
        };
        this.wait_until_settled();
        this
    }

    pub fn addresses(&self) -> Vec<String> {
        self.sentinels.iter().map(Server::url).collect()
    }

    pub fn builder(&self) -> ClientBuilder {
        Client::builder().sentinel(SERVICE_NAME, self.addresses())
    }

    /// Returns the server that the last sentinel names, which never leads a planned failover.
    pub fn primary(&self) -> &Server {
        let command = format!("SENTINEL GET-MASTER-ADDR-BY-NAME {SERVICE_NAME}");
        let (_, port): (String, u16) = self.sentinels[2].query(&command);
        self.servers.iter().find(|it| it.port() == port).unwrap()
    }

    /// Runs `SENTINEL FAILOVER` as soon as the sentinel accepts it, and waits for a new primary.
    pub fn fail_over(&self) {
        let old = self.primary();
        let mut leader = self.sentinels[0].connection();
        eventually_within(STOCK_TIMEOUT, "a failover begins", || {
            try_query::<()>(&mut leader, &format!("SENTINEL FAILOVER {SERVICE_NAME}")).is_ok()
        });
        self.wait_for_successor_of(old);
    }

    pub fn wait_for_successor_of(&self, old: &Server) {
        eventually_within(STOCK_TIMEOUT, "there is a new primary", || {
            self.primary().port() != old.port()
        });
    }

    /// Waits until the sentinels know each other, and every other server follows the primary.
    pub fn wait_until_settled(&self) {
        let count = self.servers.len() - 1;
        wait_for_replicas(self.primary(), count);
        for sentinel in &self.sentinels {
            eventually_within(STOCK_TIMEOUT, "the sentinel has settled", || {
                let primary: HashMap<String, String> =
                    sentinel.query(&format!("SENTINEL MASTER {SERVICE_NAME}"));
                let replicas: Vec<HashMap<String, String>> =
                    sentinel.query(&format!("SENTINEL REPLICAS {SERVICE_NAME}"));
                let is_ready = |replica: &&HashMap<String, String>| {
                    replica["flags"] == "slave" && replica["master-link-status"] == "ok"
                };
                primary["num-other-sentinels"] == "2"
                    && primary["flags"] == "master"
                    && replicas.iter().filter(is_ready).count() == count
            });
        }
    }
}

/// Waits until `count` replicas acknowledge a write to `primary`.
pub fn wait_for_replicas(primary: &Server, count: usize) {
    eventually_within(STOCK_TIMEOUT, "the replicas are in sync", || {
        // A change of role closes the connection.
        let mut connection = primary.connection();
        let write = try_query::<()>(&mut connection, "SET probe 1 PX 1");
        write.is_ok() && try_query(&mut connection, &format!("WAIT {count} 1000")) == Ok(count)
    });
}

/// Starts three shards with one replica each.
pub fn stock_cluster() -> ClusterFixture {
    let nodes = (0..6).map(|_| ProxiedServer::with_args(["--cluster-enabled", "yes"]));
    let cluster = ClusterFixture::form(nodes.collect(), 3);
    for node in &cluster.nodes {
        eventually_within(STOCK_TIMEOUT, "the slot map has every replica", || {
            // The map omits a replica until it has received a write.
            for (shard, primary) in cluster.nodes[..3].iter().enumerate() {
                primary.query::<()>(&format!("SET {} 1 PX 1", cluster.name_on("probe", shard)));
            }
            let shards: Vec<Vec<redis::Value>> = node.query("CLUSTER SLOTS");
            shards.iter().all(|shard| shard.len() == 4)
        });
    }
    cluster
}
