//! Sentinel and replication fixtures.

use std::collections::HashMap;

use crate::prelude::*;

/// A sentinel's view of a server.
type Fields = HashMap<String, String>;

pub const SERVICE_NAME: &str = "mymaster";

/// A `down-after-milliseconds` or `cluster-node-timeout` that no stall reaches.
pub const NEVER_DOWN_MS: u64 = 60_000;

/// Makes a primary start the initial sync immediately instead of waiting for more replicas.
pub(crate) const NO_SYNC_DELAY: [&str; 2] = ["--repl-diskless-sync-delay", "0"];

pub(crate) fn start_replica(primary: &Server) -> Server {
    let port = primary.port().to_string();
    let replica_of = ["--replicaof", "127.0.0.1", &port];
    Server::start_with(replica_of.iter().chain(&NO_SYNC_DELAY)).unwrap()
}

/// Starts a sentinel that monitors the primary on `port`.
pub fn start_sentinel(port: u16, quorum: usize, down_after_ms: u64) -> Server {
    let sentinel = Server::start_sentinel(&format!(
        "sentinel monitor {SERVICE_NAME} 127.0.0.1 {port} {quorum}\n\
         sentinel down-after-milliseconds {SERVICE_NAME} {down_after_ms}\n\
         sentinel failover-timeout {SERVICE_NAME} 5000\n"
    ))
    .unwrap();
    // Speed up replica discovery, which runs every 10 s by default. Requires Redis 7.0.
    let shorten_periods = "SENTINEL DEBUG INFO-PERIOD 1000 PUBLISH-PERIOD 500";
    let _ = try_query::<()>(&mut connect(&sentinel.url()), shorten_periods);
    sentinel
}

/// Whether a replica is acknowledging the primary's writes.
pub fn is_replica_synced(primary: &mut Connection) -> bool {
    query::<()>(primary, "SET probe 1 PX 100");
    let acknowledged = query::<u64>(primary, "WAIT 1 100") == 1;
    acknowledged && !query::<String>(primary, "INFO replication").contains(",offset=0,")
}

pub fn wait_for_sync(primary: &Server) {
    let mut primary = primary.connection();
    eventually("the replica is in sync", || is_replica_synced(&mut primary));
}

/// Waits until three sentinels have discovered each other, the primary and its replica.
pub fn wait_for_discovery(sentinels: &[Server]) {
    let mut connections: Vec<_> = sentinels.iter().map(|s| connect(&s.url())).collect();
    eventually_within(secs(30), "Sentinel discovery completes", || {
        connections.iter_mut().all(|connection| {
            let command = format!("SENTINEL MASTER {SERVICE_NAME}");
            let primary: Fields = query(connection, &command);
            let replicas: Vec<Fields> =
                query(connection, &format!("SENTINEL REPLICAS {SERVICE_NAME}"));
            primary["num-other-sentinels"] == "2"
                && primary["flags"] == "master"
                && replicas.len() == 1
                && replicas[0]["flags"] == "slave"
                && replicas[0]["master-link-status"] == "ok"
        })
    });
}

/// Waits until `replica` has become a primary.
pub fn wait_for_promotion(replica: &Server) {
    eventually_within(secs(180), "the replica is promoted", || {
        // Reconnect on every poll, because a role change disconnects clients.
        let client = redis::Client::open(replica.url()).unwrap();
        let connection = client.get_connection_with_timeout(TIMEOUT);
        let role = connection.and_then(|mut c| try_query::<String>(&mut c, "INFO replication"));
        role.is_ok_and(|role| role.contains("role:master"))
    });
}

/// Waits until a majority of the sentinels report `primary` as the primary.
pub fn wait_for_agreement(sentinels: &[Server], primary: &Server) {
    let port = primary.port().to_string();
    eventually("a majority reports the new primary", || {
        let agrees = |s: &&Server| {
            let command = format!("SENTINEL GET-MASTER-ADDR-BY-NAME {SERVICE_NAME}");
            let address: Vec<String> = s.query(&command);
            address[1] == port
        };
        sentinels.iter().filter(agrees).count() * 2 > sentinels.len()
    });
}

/// A primary (`servers[0]`), a replica, and three sentinels behind proxies.
///
/// The sentinels detect a failure only while a test waits for it, so that a stalled server cannot
/// cause a failover of its own.
pub struct SentinelFixture {
    pub proxies: Vec<Proxy>,
    pub sentinels: Vec<Server>,
    pub servers: [Server; 2],
}

impl SentinelFixture {
    pub fn start() -> SentinelFixture {
        let primary = Server::start_with(NO_SYNC_DELAY).unwrap();
        let replica = start_replica(&primary);
        let sentinels: Vec<_> = (0..3)
            .map(|_| start_sentinel(primary.port(), 2, NEVER_DOWN_MS))
            .collect();
        wait_for_discovery(&sentinels);
        wait_for_sync(&primary);
        SentinelFixture {
            proxies: sentinels.iter().map(Proxy::to).collect(),
            sentinels,
            servers: [primary, replica],
        }
    }

    pub fn builder(&self) -> ClientBuilder {
        let address = |proxy: &Proxy| format!("127.0.0.1:{}", proxy.port());
        Client::builder().sentinel(SERVICE_NAME, self.proxies.iter().map(address))
    }

    /// Opens a raw connection to the initial primary.
    pub fn connection(&self) -> Connection {
        connect(&self.servers[0].url())
    }

    /// Starts another replica, which follows a failover but is never promoted.
    pub fn add_spare_replica(&self) -> Server {
        let spare = start_replica(&self.servers[0]);
        spare.query::<()>("CONFIG SET replica-priority 0");
        let port = spare.port().to_string();
        let is_spare = |replica: &Fields| {
            replica["port"] == port
                && replica["slave-priority"] == "0"
                && replica["master-link-status"] == "ok"
        };
        let command = format!("SENTINEL REPLICAS {SERVICE_NAME}");
        for sentinel in &self.sentinels {
            eventually_within(secs(30), "the sentinel discovers the replica", || {
                sentinel.query::<Vec<Fields>>(&command).iter().any(is_spare)
            });
        }
        spare
    }

    /// Breaks the replication link, so that subsequent writes are lost in a failover.
    pub fn stop_replication(&self) {
        let mut primary = self.connection();
        query::<()>(&mut primary, "ACL SETUSER default -psync -sync -replconf");
        query::<u64>(&mut primary, "CLIENT KILL TYPE replica");
        eventually("the replica is disconnected", || {
            let replication: String = query(&mut primary, "INFO replication");
            replication.contains("connected_slaves:0")
        });
    }

    /// Waits until the second server is promoted and a majority of the sentinels agree.
    pub fn wait_for_failover(&self) {
        self.wait_for_failover_after(1000);
    }

    /// Like [`wait_for_failover`](Self::wait_for_failover), with a custom detection time.
    pub fn wait_for_failover_after(&self, down_after_ms: u64) {
        self.set_down_after(down_after_ms);
        wait_for_promotion(&self.servers[1]);
        wait_for_agreement(&self.sentinels, &self.servers[1]);
        self.set_down_after(NEVER_DOWN_MS);
    }

    /// Sets how long the primary may be unresponsive before the sentinels replace it.
    pub fn set_down_after(&self, millis: u64) {
        let command = format!("SENTINEL SET {SERVICE_NAME} down-after-milliseconds {millis}");
        for sentinel in &self.sentinels {
            sentinel.query::<()>(&command);
        }
    }
}
