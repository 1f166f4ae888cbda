//! A primary and its replicas, whose failover happens exactly when a test asks for it.

use std::collections::HashMap;
use std::net::TcpStream;

use test_support::prelude::*;

/// Neither a renewal nor an expiration happens during a test.
pub(super) const LONG_TTL: Duration = secs(3600);

/// How clients find the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Discovery {
    Sentinel,
    Cluster,
    OneAddress,
}

enum Directory {
    /// A sentinel that lacks a quorum, so it never starts a failover itself.
    Sentinel(Server),
    Cluster,
    Address(Forwarder),
}

/// Clients reach every server through its proxy. A failover promotes the first replica.
pub(super) struct Shard {
    pub(super) primary: ProxiedServer,
    pub(super) replicas: Vec<ProxiedServer>,
    /// What the primary sends to each replica passes through its link.
    pub(super) links: Vec<Forwarder>,
    directory: Directory,
    info: Info,
}

impl Shard {
    pub(super) fn start(discovery: Discovery) -> Self {
        Self::with_replicas(discovery, 1)
    }

    /// Starts a shard behind one address, whose servers answer `INFO` as `info` says.
    pub(super) fn hosted(info: Info, replicas: usize) -> Self {
        let shard = Self::with_replicas(Discovery::OneAddress, replicas);
        shard.nodes().for_each(|node| node.proxy.show(info));
        Self { info, ..shard }
    }

    pub(super) fn with_replicas(discovery: Discovery, count: usize) -> Self {
        let start_node = || {
            let mut args = vec!["--repl-diskless-sync-delay", "0"];
            if discovery == Discovery::Cluster {
                args.extend(["--cluster-enabled", "yes"]);
                args.extend(["--cluster-node-timeout", "60000"]);
            }
            ProxiedServer::with_args(args)
        };
        let primary = start_node();
        let replicas: Vec<_> = (0..count).map(|_| start_node()).collect();
        let start_link = |_| Forwarder::with_lag(&primary.server, Duration::from_micros(1));
        let links: Vec<_> = (0..count).map(start_link).collect();
        if discovery == Discovery::Cluster {
            form_cluster(&primary, &replicas, &links[0]);
        } else {
            for (replica, link) in replicas.iter().zip(&links) {
                replica.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", link.port()));
            }
        }
        wait_for_replicas(&primary.server, count);
        let directory = match discovery {
            Discovery::Sentinel => Directory::Sentinel(monitor(&primary.server, count)),
            Discovery::Cluster => Directory::Cluster,
            Discovery::OneAddress => {
                Directory::Address(Forwarder::to_port(primary.proxy.port(), Duration::ZERO))
            }
        };
        Self {
            primary,
            replicas,
            links,
            directory,
            info: Info::Listed,
        }
    }

    pub(super) fn discovery(&self) -> Discovery {
        match self.directory {
            Directory::Sentinel(_) => Discovery::Sentinel,
            Directory::Cluster => Discovery::Cluster,
            Directory::Address(_) => Discovery::OneAddress,
        }
    }

    pub(super) fn sentinel(&self) -> &Server {
        let Directory::Sentinel(sentinel) = &self.directory else {
            panic!("there is no sentinel");
        };
        sentinel
    }

    pub(super) fn address(&self) -> &Forwarder {
        let Directory::Address(address) = &self.directory else {
            panic!("there is no single address");
        };
        address
    }

    /// Returns the replica that a failover promotes.
    pub(super) fn successor(&self) -> &ProxiedServer {
        &self.replicas[0]
    }

    fn nodes(&self) -> impl Iterator<Item = &ProxiedServer> {
        [&self.primary].into_iter().chain(&self.replicas)
    }

    /// Builds clients whose requests and leases outlast any step of a test.
    pub(super) fn builder(&self) -> ClientBuilder {
        let builder = Client::builder().ttl(LONG_TTL);
        let builder = builder.io_timeout(secs(60)).connect_timeout(secs(60));
        let builder = match &self.directory {
            Directory::Sentinel(sentinel) => builder.sentinel(SERVICE_NAME, [sentinel.url()]),
            Directory::Cluster => builder.cluster(self.nodes().map(|node| node.proxy.url())),
            Directory::Address(address) => {
                return builder.url(format!("redis://{}/", address.address()));
            }
        };
        self.through_proxies(builder)
    }

    /// Returns a client that has already locked, so that it knows the replicas.
    pub(super) fn client(&self) -> Client {
        let client = self.builder().build().unwrap();
        let name = uuid::Uuid::new_v4().to_string();
        client.mutex(name).lock().unwrap().unlock().unwrap();
        assert!(client.flush(TIMEOUT));
        client
    }

    /// Maps the announced addresses to the proxies.
    pub(super) fn through_proxies(&self, builder: ClientBuilder) -> ClientBuilder {
        let route = |node: &ProxiedServer| (node.server.port(), node.proxy.port());
        let mut routes: HashMap<u16, u16> = self.nodes().map(route).collect();
        routes.insert(self.links[0].port(), self.primary.proxy.port());
        builder.address_mapping(move |host, port| {
            (host.to_owned(), *routes.get(&port).unwrap_or(&port))
        })
    }

    /// Counts the matching requests to all servers.
    pub(super) fn count(&self, matches: impl Fn(&Request) -> bool) -> usize {
        self.nodes().map(|node| node.proxy.count(&matches)).sum()
    }

    /// Waits until the replicas have all writes so far.
    pub(super) fn wait_for_replication(&self) {
        wait_for_replicas(&self.primary.server, self.replicas.len());
    }

    /// Promotes the successor, and tells whoever asks. Only in a cluster does the old primary learn
    /// of that. Elsewhere, it keeps accepting writes.
    ///
    /// One that lists no replicas is demoted, because nothing else tells it from its successor.
    pub(super) fn fail_over(&self) {
        self.promote();
        self.announce();
        let is_running = || TcpStream::connect(("127.0.0.1", self.primary.server.port())).is_ok();
        if self.info != Info::Listed && is_running() {
            self.demote();
        }
    }

    /// The first half of a failover. A cluster announces the promotion by itself.
    pub(super) fn promote(&self) {
        match self.directory {
            Directory::Cluster => self.successor().query("CLUSTER FAILOVER TAKEOVER"),
            _ => self.successor().query("REPLICAOF NO ONE"),
        }
    }

    /// The second half of a failover.
    pub(super) fn announce(&self) {
        let successor = self.successor();
        match &self.directory {
            Directory::Sentinel(sentinel) => {
                // The sentinel runs both commands before it answers anybody else.
                let mut commands = redis::pipe();
                commands.cmd("SENTINEL").arg(&["REMOVE", SERVICE_NAME]);
                commands.cmd("SENTINEL").arg(&["MONITOR", SERVICE_NAME]);
                commands.arg(("127.0.0.1", successor.server.port(), 2));
                commands.exec(&mut sentinel.connection()).unwrap();
            }
            Directory::Cluster => {
                let mut connection = successor.connection();
                eventually("the cluster is ready", || is_cluster_ready(&mut connection));
            }
            Directory::Address(address) => address.switch_to_port(successor.proxy.port()),
        }
    }

    /// Makes the old primary follow its successor, which ends a planned failover.
    pub(super) fn demote(&self) {
        if self.discovery() != Discovery::Cluster {
            let port = self.successor().server.port();
            self.primary
                .query::<()>(&format!("REPLICAOF 127.0.0.1 {port}"));
        }
        eventually("the old primary is a replica", || {
            let info: String = self.primary.query("INFO replication");
            info.contains("role:slave")
        });
    }
}

/// Whether this `WAIT` is for a write. Others ask whether the command is allowed, or count replicas.
pub(super) fn is_wait(request: &Request) -> bool {
    request.name() == "WAIT" && request.args[1] != b"0" && request.args[1] != b"100"
}

/// Returns a client that bypasses the proxy of `node`, and waits for no replica.
pub(super) fn bystander(node: &ProxiedServer) -> Client {
    let builder = Client::builder().url(node.server.url()).min_replicas(0);
    let builder = builder.io_timeout(TIMEOUT).connect_timeout(TIMEOUT);
    builder.ttl(LONG_TTL).build().unwrap()
}

/// Starts a sentinel, and waits until it has reached `replicas` replicas.
fn monitor(primary: &Server, replicas: usize) -> Server {
    let config = format!(
        "sentinel monitor {SERVICE_NAME} 127.0.0.1 {} 2",
        primary.port()
    );
    let sentinel = Server::start_sentinel(&config).unwrap();
    eventually("the sentinel knows the replicas", || {
        let listed: Vec<HashMap<String, String>> =
            sentinel.query(&format!("SENTINEL REPLICAS {SERVICE_NAME}"));
        let reached = listed.iter().filter(|it| !it["runid"].is_empty());
        reached.count() == replicas
    });
    sentinel
}

/// Forms a cluster of one shard. Replicas connect to the announced port, so they all share `link`.
fn form_cluster(primary: &ProxiedServer, replicas: &[ProxiedServer], link: &Forwarder) {
    let bus_port = primary.server.port() + BUS_PORT_OFFSET;
    primary.query::<()>(&format!("CONFIG SET cluster-announce-bus-port {bus_port}"));
    primary.query::<()>("CLUSTER SET-CONFIG-EPOCH 1");
    assign_slots(&mut primary.connection(), link.port(), 0..SLOTS);
    let id: String = primary.query("CLUSTER MYID");
    for replica in replicas {
        replica.query::<()>("CONFIG SET cluster-announce-ip 127.0.0.1");
        replica.query::<()>(&format!(
            "CLUSTER MEET 127.0.0.1 {} {bus_port}",
            link.port()
        ));
        let replicate = format!("CLUSTER REPLICATE {id}");
        eventually("the replica accepts its primary", || {
            try_query::<()>(&mut replica.connection(), &replicate).is_ok()
        });
    }
    eventually("the primary knows the replicas", || {
        let listed: Vec<String> = primary.query(&format!("CLUSTER REPLICAS {id}"));
        listed.len() == replicas.len()
    });
}
