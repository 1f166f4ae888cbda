//! The servers of each topology, and the proxies in front of them.
//!
//! Automatic failover is enabled only after a primary has been killed or frozen for that purpose.
//! Otherwise a scheduler stall could cause a data loss that the checker does not know about.

mod cluster;
mod failover;
mod network;
mod node;

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::UNIX_EPOCH;

use leasehold::testing::Port;
use serde::{Deserialize, Serialize};
use test_support::prelude::*;

use self::node::Node;
pub(crate) use self::node::{RECOVERY_TIMEOUT, retry, try_connect, wait_until};
use crate::chaos::history::{Damage, Loss, micros, now};
use crate::chaos::worker::{LOCKS, TTL};

/// The server writes before it replies, which is enough to survive `SIGKILL`.
const DURABLE: &str = "--appendonly yes --appendfsync no --auto-aof-rewrite-min-size 2mb";
const REPLICATED: &str = "--repl-diskless-sync-delay 0";
const REPLICATION_LAG: Duration = ms(150);
const NEVER_DOWN_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Topology {
    Standalone,
    /// A primary, a replica and three sentinels.
    Sentinel,
    /// Three shards with one replica each.
    Cluster,
    /// This many independent nodes, at different distances.
    Redlock(usize),
    /// A primary and a replica behind one address, as in a managed service.
    MovingAddress,
    /// The same, but clients wait for the replica.
    MinReplicas,
    /// The same, and the replica is `REPLICATION_LAG` behind.
    LaggingReplica,
}

impl Topology {
    pub(crate) fn is_redlock(self) -> bool {
        matches!(self, Topology::Redlock(_))
    }
}

/// Tells a worker how to connect.
#[derive(Serialize, Deserialize)]
pub(crate) struct Endpoints {
    pub(crate) topology: Topology,
    ports: Vec<u16>,
    /// Maps a server's port to that of its proxy.
    proxies: HashMap<u16, u16>,
    /// The root certificate, if those proxies require TLS.
    tls_root: Option<String>,
}

impl Endpoints {
    pub(crate) fn builder(&self) -> ClientBuilder {
        let proxies = self.proxies.clone();
        let route = move |port| proxies.get(&port).copied().unwrap_or(port);
        let builder = Client::builder().ttl(TTL);
        let (scheme, builder) = match &self.tls_root {
            Some(root) => ("rediss", builder.tls_roots(root.clone())),
            None => ("redis", builder),
        };
        let url = |&port| format!("{scheme}://127.0.0.1:{}", route(port));
        let urls: Vec<_> = self.ports.iter().map(url).collect();
        let map = move |_: &str, port| ("127.0.0.1".to_owned(), route(port));
        match self.topology {
            Topology::Standalone | Topology::MovingAddress => builder.url(&urls[0]),
            Topology::MinReplicas | Topology::LaggingReplica => {
                builder.url(&urls[0]).min_replicas(1)
            }
            Topology::Sentinel => builder.sentinel(SERVICE_NAME, urls).address_mapping(map),
            Topology::Cluster => builder.cluster(urls).address_mapping(map),
            Topology::Redlock(_) => builder.redlock(urls),
        }
    }
}

pub(crate) struct Deployment {
    pub(crate) topology: Topology,
    /// By upstream port.
    pub(crate) proxies: HashMap<u16, Proxy>,
    /// One for each shard or Redlock node.
    pub(crate) primaries: Vec<Node>,
    pub(crate) sentinels: Vec<Server>,
    replicas: Vec<Node>,
    forwarder: Option<Forwarder>,
    ca: CertificateAuthority,
    /// By the port of the server or sentinel that they lead to.
    terminators: HashMap<u16, TlsTerminator>,
    bus_ports: Vec<Port>,
    /// The shard of each lock.
    shards: HashMap<&'static str, usize>,
}

impl Deployment {
    pub(crate) fn start(topology: Topology) -> Self {
        let mut this = Self {
            topology,
            proxies: HashMap::new(),
            primaries: Vec::new(),
            sentinels: Vec::new(),
            replicas: Vec::new(),
            forwarder: None,
            ca: CertificateAuthority::generate(),
            terminators: HashMap::new(),
            bus_ports: Vec::new(),
            shards: LOCKS.map(|(name, _)| (name, 0)).into(),
        };
        let node = |args| retry("start", || Node::start(args));
        match topology {
            Topology::Standalone => this.primaries.push(node(DURABLE)),
            Topology::Cluster => this.start_cluster(),
            Topology::Redlock(count) => {
                this.primaries.extend((0..count).map(|_| node(DURABLE)));
                this.end_quarantine();
            }
            Topology::LaggingReplica => {
                let node = || node(REPLICATED).with_replication_lag(REPLICATION_LAG);
                this.start_replicated(node(), node());
            }
            _ => this.start_replicated(node(REPLICATED), node(REPLICATED)),
        }
        for node in this.primaries.iter().chain(&this.replicas) {
            let port = this.port_of(node);
            let start = || Proxy::start(format!("127.0.0.1:{port}"));
            this.proxies.entry(port).or_insert_with(start);
        }
        this
    }

    fn start_replicated(&mut self, primary: Node, replica: Node) {
        replica.run(&primary.replicaof());
        replica.catch_up_with(&primary);
        if self.topology == Topology::Sentinel {
            let start = |_| start_sentinel(primary.server.port(), 2, NEVER_DOWN_MS);
            self.sentinels.extend((0..3).map(start));
            wait_for_discovery(&self.sentinels);
        } else {
            self.forwarder = Some(Forwarder::to(&primary.server));
        }
        self.primaries.push(primary);
        self.replicas.push(replica);
    }

    /// Ends the restart quarantine of all Redlock nodes.
    pub(crate) fn end_quarantine(&self) {
        let client = self.endpoints(false).builder().build().unwrap();
        retry("end_quarantine", || client.end_quarantine());
    }

    /// Returns the port through which clients reach `node` while it is a primary.
    fn port_of(&self, node: &Node) -> u16 {
        self.forwarder
            .as_ref()
            .map_or(node.server.port(), Forwarder::port)
    }

    pub(crate) fn endpoints(&self, proxied: bool) -> Endpoints {
        let proxies = self.proxies.iter().filter(|_| proxied);
        Endpoints {
            topology: self.topology,
            ports: match self.topology {
                Topology::Sentinel => self.sentinels.iter().map(Server::port).collect(),
                _ => self.nodes().map(|node| self.port_of(node)).collect(),
            },
            proxies: proxies.map(|(&port, proxy)| (port, proxy.port())).collect(),
            tls_root: None,
        }
    }

    /// Returns endpoints that use TLS. It ends in front of the proxies, which need the plaintext.
    pub(crate) fn tls_endpoints(&mut self) -> Endpoints {
        let mut endpoints = self.endpoints(true);
        for sentinel in &self.sentinels {
            endpoints.proxies.insert(sentinel.port(), sentinel.port());
        }
        for (&port, route) in &mut endpoints.proxies {
            let start = || TlsTerminator::start(&self.ca, *route);
            *route = self.terminators.entry(port).or_insert_with(start).port;
        }
        endpoints.tls_root = Some(self.ca.root_pem());
        endpoints
    }

    fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.primaries.iter().chain(&self.replicas)
    }

    pub(crate) fn proxy(&self, shard: usize) -> &Proxy {
        &self.proxies[&self.port_of(&self.primaries[shard])]
    }

    /// Whether a `PING` through each primary's proxy returns within the timeout of an acquire.
    pub(crate) fn is_responsive(&self) -> bool {
        let timeout = TTL / 6;
        let ping = |shard| -> io::Result<bool> {
            let start = Instant::now();
            let address = ([127, 0, 0, 1], self.proxy(shard).port()).into();
            let mut stream = TcpStream::connect_timeout(&address, timeout)?;
            stream.set_read_timeout(Some(timeout))?;
            stream.write_all(&redis::cmd("PING").get_packed_command())?;
            stream.read_exact(&mut [0; b"+PONG\r\n".len()])?;
            Ok(start.elapsed() < timeout)
        };
        (0..self.primaries.len()).all(|shard| ping(shard).unwrap_or(false))
    }

    pub(crate) fn shard_of(&self, lock: &str) -> usize {
        self.shards[lock]
    }

    /// Runs `destroy`, and describes the resulting loss on `shard`.
    pub(crate) fn lose(&self, shard: usize, damage: Damage, destroy: impl FnOnce()) -> Loss {
        let locks = self.shards.keys().copied();
        let start = now();
        destroy();
        Loss {
            max_token: micros(UNIX_EPOCH.elapsed().unwrap()),
            window: start..now(),
            locks: locks.filter(|lock| self.shards[lock] == shard).collect(),
            damage,
            counter: 0,
        }
    }
}
