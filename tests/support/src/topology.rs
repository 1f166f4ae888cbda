//! Minimal deployments of each topology, with all client traffic through one proxy.

use std::collections::VecDeque;
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;

use crate::prelude::*;
use crate::{NO_SYNC_DELAY, start_replica};

/// A deployment with a [`Proxy`] between the servers and the clients under test.
pub trait Topology: Sized + Sync {
    /// Number of commands that an uncontended acquire sends.
    const COMMANDS: usize = 1;

    /// Whether this is Redlock, which supports only mutexes and has a coarse clock.
    const IS_REDLOCK: bool = false;

    /// The TTL of a client that sets none.
    const DEFAULT_TTL: Duration = secs(30);

    /// The error reported when no server is reachable.
    const OUTAGE_ERROR: ErrorKind = ErrorKind::Unavailable;

    fn start() -> Self {
        Self::with_args([])
    }

    /// Starts the servers with these arguments.
    fn with_args<const N: usize>(args: [&str; N]) -> Self;

    /// Builds clients that connect through the proxy.
    fn builder(&self) -> ClientBuilder {
        builder_from_spec(&self.spec())
    }

    /// Like [`builder`](Self::builder), but authenticates as an ACL user.
    fn builder_as(&self, user: &str, password: &str) -> ClientBuilder {
        let userinfo = format!("://{user}:{password}@");
        builder_from_spec(&self.spec().replace("://", &userinfo))
    }

    /// Serializes the topology and its addresses for [`builder_from_spec`].
    fn spec(&self) -> String;

    /// Returns a client that bypasses the proxy.
    fn direct_client(&self) -> Client {
        self.node().server.client()
    }

    /// The server that stores the locks.
    fn node(&self) -> &ProxiedServer;

    fn proxy(&self) -> &Proxy {
        &self.node().proxy
    }

    /// Opens a raw connection that bypasses the proxy.
    fn connection(&self) -> Connection {
        self.node().server.connection()
    }
}

/// The default of [`ClientBuilder::pool_size`].
pub const DEFAULT_POOL_SIZE: usize = 8;

/// Returns the most connections that a client has to a node without replicas, as documented on [`Client`].
///
/// How many of them are open depends on scheduling, so a test cannot rely on a smaller limit.
pub const fn max_connections(pool_size: usize) -> usize {
    let multiplexers = 2;
    let blocked_claims = 2;
    let pubsub = 1;
    pool_size + multiplexers + blocked_claims + pubsub
}

/// Returns a builder for a [`Topology::spec`], typically in a child process.
pub fn builder_from_spec(spec: &str) -> ClientBuilder {
    match spec.split_once(' ') {
        Some(("replicated", url)) => Client::builder().url(url).min_replicas(1),
        Some(("sentinel", all)) => Client::builder().sentinel(SERVICE_NAME, all.split(',')),
        Some(("cluster", url)) => Client::builder().cluster([url]),
        Some(("redlock", urls)) => Client::builder().redlock(urls.split(',')),
        _ => Client::builder().url(spec),
    }
}

/// One server.
pub type Standalone = ProxiedServer;

impl Topology for Standalone {
    fn with_args<const N: usize>(args: [&str; N]) -> ProxiedServer {
        ProxiedServer::with_args(args)
    }

    fn spec(&self) -> String {
        self.proxy.url()
    }

    fn node(&self) -> &ProxiedServer {
        self
    }
}

/// A primary and a replica that must acknowledge each lease.
pub struct Replicated {
    pub node: ProxiedServer,
    pub replica: Server,
}

impl Topology for Replicated {
    /// The script, and WAIT.
    const COMMANDS: usize = 2;

    fn with_args<const N: usize>(args: [&str; N]) -> Replicated {
        let node = ProxiedServer::with_args(args.into_iter().chain(NO_SYNC_DELAY));
        let replica = start_replica(&node.server);
        wait_for_sync(&node.server);
        Replicated { node, replica }
    }

    fn spec(&self) -> String {
        format!("replicated {}", self.node.spec())
    }

    fn direct_client(&self) -> Client {
        let url = self.node.server.url();
        Client::builder().url(&url).min_replicas(1).build().unwrap()
    }

    fn node(&self) -> &ProxiedServer {
        &self.node
    }
}

/// A primary and one sentinel, which announces the proxy's address.
pub struct Sentinel {
    node: ProxiedServer,
    sentinel: Server,
}

impl Topology for Sentinel {
    const DEFAULT_TTL: Duration = secs(60);

    fn with_args<const N: usize>(args: [&str; N]) -> Sentinel {
        let node = ProxiedServer::with_args(args);
        // There is no replica, so the sentinel can't replace this primary.
        let sentinel = start_sentinel(node.proxy.port(), 1, 60_000);
        // A sentinel opens a command connection and a Pub/Sub connection.
        eventually("the sentinel connects", || {
            node.proxy.sentinel_connections() >= 2
        });
        Sentinel { node, sentinel }
    }

    fn builder_as(&self, user: &str, password: &str) -> ClientBuilder {
        let primary = format!("redis://{user}:{password}@{SERVICE_NAME}");
        Client::builder().sentinel(&primary, [self.address()])
    }

    fn spec(&self) -> String {
        format!("sentinel {}", self.address())
    }

    fn node(&self) -> &ProxiedServer {
        &self.node
    }
}

impl Sentinel {
    fn address(&self) -> String {
        format!("127.0.0.1:{}", self.sentinel.port())
    }
}

/// A single-shard cluster. See [`ClusterFixture`] for multiple shards.
pub struct Cluster(ProxiedServer);

/// Nodes started ahead of time, because a new cluster rejects commands for two seconds.
static WARM_NODES: Mutex<VecDeque<JoinHandle<ProxiedServer>>> = Mutex::new(VecDeque::new());
const MAX_WARM_NODES: usize = 12;

impl Cluster {
    fn start_node<const N: usize>(args: [&str; N]) -> ProxiedServer {
        let node = ProxiedServer::cluster_node(args);
        assign_slots(&mut node.connection(), node.proxy.port(), 0..SLOTS);
        node
    }

    fn when_ready(node: ProxiedServer) -> Cluster {
        let mut connection = node.connection();
        eventually("the cluster is ready", || is_cluster_ready(&mut connection));
        Cluster(node)
    }
}

impl Topology for Cluster {
    const DEFAULT_TTL: Duration = secs(60);

    fn start() -> Cluster {
        if crate::is_process_per_test() {
            return Cluster::with_args([]);
        }
        let node = {
            let mut nodes = WARM_NODES.lock();
            while nodes.len() <= MAX_WARM_NODES {
                nodes.push_back(thread::spawn(|| Cluster::start_node([])));
            }
            nodes.pop_front().unwrap()
        };
        Cluster::when_ready(node.join().expect("failed to start a node"))
    }

    fn with_args<const N: usize>(args: [&str; N]) -> Cluster {
        Cluster::when_ready(Cluster::start_node(args))
    }

    fn spec(&self) -> String {
        format!("cluster {}", self.0.proxy.url())
    }

    fn node(&self) -> &ProxiedServer {
        &self.0
    }
}

/// Redlock over a single node. See [`RedlockFixture`] for multiple nodes.
pub struct Redlock(ProxiedServer);

impl Topology for Redlock {
    const IS_REDLOCK: bool = true;
    const OUTAGE_ERROR: ErrorKind = ErrorKind::Quorum;

    fn with_args<const N: usize>(args: [&str; N]) -> Redlock {
        let node = ProxiedServer::redlock_node(args);
        let builder = Client::builder().redlock([node.server.url()]);
        builder.build().unwrap().end_quarantine().unwrap();
        Redlock(node)
    }

    fn spec(&self) -> String {
        format!("redlock {}", self.0.proxy.url())
    }

    fn direct_client(&self) -> Client {
        let builder = Client::builder().redlock([self.0.server.url()]);
        builder.build().unwrap()
    }

    fn node(&self) -> &ProxiedServer {
        &self.0
    }
}
