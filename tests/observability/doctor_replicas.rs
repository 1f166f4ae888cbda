//! With Sentinel and Cluster, `Client::doctor` examines each replica that could be promoted.

use std::collections::HashMap;

use leasehold::connection::Credentials;
use leasehold::inspect::Finding;
use leasehold::inspect::Severity::{self, Advisory, Unsafe};
use rstest::rstest;
use test_support::prelude::*;

use super::doctor::findings;

const GUIDE: &str = include_str!("../../src/guide/servers.md");
const SERVER_ARGS: [&str; 4] = ["--appendonly", "yes", "--repl-diskless-sync-delay", "0"];
const SETTLED: [&str; 4] = [
    "master_link_status:up",
    "aof_enabled:1",
    "aof_rewrite_in_progress:0",
    "aof_rewrite_scheduled:0",
];
const CLOSED_PORT: u16 = 1;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Sentinel,
    Cluster,
}

/// Primaries with two replicas each, which never fail over.
struct Deployment {
    kind: Kind,
    /// The primaries come first.
    nodes: Vec<ProxiedServer>,
    sentinels: Vec<Server>,
}

impl Deployment {
    /// Starts one primary, and waits until `doctor` has nothing to say about its replicas.
    fn start(kind: Kind) -> Deployment {
        let deployment = match kind {
            Kind::Sentinel => Deployment::with_sentinels(1),
            Kind::Cluster => Deployment::with_shards(1),
        };
        // `doctor` reports the rewrite that follows a sync only once a test has run `CONFIG SET`.
        for replica in &deployment.nodes[1..] {
            eventually("the replica has written its append-only file", || {
                let info: String = replica.query("INFO");
                SETTLED.iter().all(|field| info.contains(field))
            });
        }
        wait_for_approval(&deployment.client());
        deployment
    }

    /// Like [`start`](Self::start), with enough servers to declare a replica down.
    fn with_quorum(kind: Kind) -> Deployment {
        let deployment = match kind {
            Kind::Sentinel => Deployment::with_sentinels(1),
            // On Redis 6, a primary needs the word of another one to declare a node down.
            Kind::Cluster => Deployment::with_shards(2),
        };
        wait_for_approval(&deployment.client());
        deployment
    }

    fn with_sentinels(count: usize) -> Deployment {
        let mut nodes = vec![ProxiedServer::with_args(SERVER_ARGS)];
        let port = nodes[0].server.port();
        let port_text = port.to_string();
        for _ in 0..2 {
            let replica_of = ["--replicaof", "127.0.0.1", &port_text];
            let args = SERVER_ARGS.into_iter().chain(replica_of);
            nodes.push(ProxiedServer::with_args(args));
        }
        eventually("the replicas are online", || {
            let info: String = nodes[0].query("INFO replication");
            info.matches("state=online").count() == 2
        });
        let start = |_| start_sentinel(port, count + 1, NEVER_DOWN_MS);
        Deployment {
            kind: Kind::Sentinel,
            nodes,
            sentinels: (0..count).map(start).collect(),
        }
    }

    fn with_shards(count: usize) -> Deployment {
        let start = |_| {
            let mut args = SERVER_ARGS.to_vec();
            args.extend(["--cluster-enabled", "yes"]);
            // While the cluster forms, a short timeout makes its nodes gossip more often.
            args.extend(["--cluster-node-timeout", "1500"]);
            // A replica is announced only once it has received something.
            args.extend(["--repl-ping-replica-period", "1"]);
            ProxiedServer::with_args(args)
        };
        let cluster = ClusterFixture::form((0..3 * count).map(start).collect(), count);
        wait_for_approval(&client_with_long_timeouts(cluster.builder()));
        set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
        Deployment {
            kind: Kind::Cluster,
            nodes: cluster.nodes,
            sentinels: Vec::new(),
        }
    }

    fn primaries(&self) -> &[ProxiedServer] {
        &self.nodes[..self.nodes.len() / 3]
    }

    fn primary(&self) -> &Server {
        &self.nodes[0].server
    }

    /// The replica that the tests change.
    fn replica(&self) -> &Server {
        &self.nodes.last().unwrap().server
    }

    fn other_replica(&self) -> &Server {
        &self.nodes[self.nodes.len() - 2].server
    }

    /// `userinfo` is empty, or `USER:PASSWORD@` for the servers and the sentinels alike.
    fn builder_as(&self, userinfo: &str) -> ClientBuilder {
        let url = |server: &Server| format!("redis://{userinfo}127.0.0.1:{}", server.port());
        match self.kind {
            Kind::Sentinel => Client::builder().sentinel(
                format!("redis://{userinfo}{SERVICE_NAME}"),
                self.sentinels.iter().map(url),
            ),
            Kind::Cluster => Client::builder().cluster([url(self.primary())]),
        }
    }

    fn client(&self) -> Client {
        client_with_long_timeouts(self.builder_as(""))
    }

    /// Returns a client for which the replica's address leads to the port that `target` returns.
    fn client_mapping_replica(&self, target: impl Fn() -> u16 + Send + Sync + 'static) -> Client {
        let replica = self.replica().port();
        let builder = self.builder_as("").address_mapping(move |host, port| {
            let port = if port == replica { target() } else { port };
            (host.to_owned(), port)
        });
        client_with_long_timeouts(builder)
    }

    fn set_promotable(&self, is_promotable: bool) {
        let setting = match (self.kind, is_promotable) {
            (Kind::Sentinel, true) => "replica-priority 100",
            (Kind::Sentinel, false) => "replica-priority 0",
            (Kind::Cluster, true) => "cluster-replica-no-failover no",
            (Kind::Cluster, false) => "cluster-replica-no-failover yes",
        };
        self.replica().query::<()>(&format!("CONFIG SET {setting}"));
        if self.kind == Kind::Cluster {
            eventually("the replica updates its flags", || {
                let nodes: String = self.replica().query("CLUSTER NODES");
                nodes.contains("myself,slave,nofailover") != is_promotable
            });
        }
    }

    /// Keeps `replica` from being promoted, and waits until the sentinel or every primary knows.
    fn make_backup(&self, replica: &Server) {
        match self.kind {
            Kind::Sentinel => {
                replica.query::<()>("CONFIG SET replica-priority 0");
                eventually("the sentinel knows the priority", || {
                    self.sentinel_field(replica, "slave-priority") == "0"
                });
            }
            Kind::Cluster => {
                replica.query::<()>("CONFIG SET cluster-replica-no-failover yes");
                eventually("the primaries know the flag", || {
                    self.has_cluster_flag(replica, "nofailover")
                });
            }
        }
    }

    /// Breaks the link between `replica` and the only primary.
    fn stop_replication(&self, replica: &Server) {
        replica.query::<()>("CONFIG SET masterauth wrong");
        replica.query::<()>("CONFIG SET masteruser nobody");
        replica.query::<()>("CLIENT KILL TYPE master");
        eventually("the primary has one replica", || {
            let info: String = self.primary().query("INFO replication");
            info.contains("connected_slaves:1")
        });
    }

    /// Makes the replica fail the health checks of the sentinel or the cluster, although it keeps
    /// replicating.
    fn fail_health_checks(&self) {
        let mut replica = self.replica().connection();
        match self.kind {
            Kind::Sentinel => {
                query::<()>(&mut replica, "CONFIG SET requirepass unknown");
                query::<()>(&mut replica, "CLIENT KILL TYPE normal");
            }
            Kind::Cluster => {
                let announce = format!("CONFIG SET cluster-announce-bus-port {CLOSED_PORT}");
                query::<()>(&mut replica, &announce);
                // A node learns the port only from the replica's pings, and would otherwise gossip
                // the old one. But pings are also a sign of life, so they must then become rare.
                let (node, others) = self.nodes.split_last().unwrap();
                set_node_timeout([node], 1000);
                let address = format!(":{}@{CLOSED_PORT}", node.server.port());
                eventually("every node knows the port", || {
                    others.iter().all(|other| {
                        let nodes: String = other.query("CLUSTER NODES");
                        nodes.split([' ', ',']).any(|word| word.ends_with(&address))
                    })
                });
                set_node_timeout([node], NEVER_DOWN_MS);
            }
        }
    }

    /// From now on, a stall can make a healthy replica seem down for a moment.
    fn shorten_detection_time(&self) {
        match self.kind {
            Kind::Sentinel => self.sentinels[0].query::<()>(&format!(
                "SENTINEL SET {SERVICE_NAME} down-after-milliseconds 1000"
            )),
            Kind::Cluster => set_node_timeout(self.primaries(), 1000),
        }
    }

    /// Shortens the detection time, and waits until the replica is considered down.
    fn detect_failed_replica(&self) {
        self.shorten_detection_time();
        let replica = self.replica();
        eventually("the replica is down", || match self.kind {
            Kind::Sentinel => self.sentinel_field(replica, "flags").contains("s_down"),
            Kind::Cluster => self.has_cluster_flag(replica, "fail"),
        });
    }

    /// Returns a field of the sentinel's entry for `replica`, or an empty string if it has none.
    fn sentinel_field(&self, replica: &Server, name: &str) -> String {
        let entries: Vec<HashMap<String, String>> =
            self.sentinels[0].query(&format!("SENTINEL REPLICAS {SERVICE_NAME}"));
        let port = replica.port().to_string();
        let entry = entries.iter().find(|entry| entry["port"] == port);
        entry.map_or_else(String::new, |entry| entry[name].clone())
    }

    /// Whether every primary lists `replica` with `flag`.
    fn has_cluster_flag(&self, replica: &Server, flag: &str) -> bool {
        let address = format!(":{}@", replica.port());
        self.primaries().iter().all(|primary| {
            let nodes: String = primary.query("CLUSTER NODES");
            let line = nodes.lines().find(|line| line.contains(&address));
            line.is_some_and(|line| line.split([' ', ',']).any(|word| word == flag))
        })
    }
}

/// Omits the findings about the primary, such as the advice to use `min_replicas`.
fn replica_findings(client: &Client) -> Vec<Finding> {
    let mut findings = findings(client);
    findings.retain(|f| {
        f.message.starts_with("the replica ")
            || f.message.starts_with("every replica ")
            || f.message.contains("examined")
    });
    findings
}

#[track_caller]
fn wait_for_approval(client: &Client) {
    eventually("the replicas are approved", || {
        replica_findings(client).is_empty()
    });
}

/// Returns the only finding about replicas, which must mention `text`.
#[track_caller]
fn assert_reports(client: &Client, severity: Severity, text: &str) -> Finding {
    let findings = replica_findings(client);
    let [finding] = &findings[..] else {
        panic!("expected one finding: {findings:#?}");
    };
    assert!(finding.message.contains(text), "{finding:?}");
    assert_eq!(finding.severity, severity, "{finding:?}");
    finding.clone()
}

/// Waits until the only finding about replicas is that the one at `port` is considered down.
#[track_caller]
fn wait_for_down_note(client: &Client, port: u16) -> Finding {
    let text = format!("the replica 127.0.0.1:{port} is considered down");
    let mut findings = Vec::new();
    eventually(&format!("doctor says only that {text}"), || {
        findings = replica_findings(client);
        matches!(&findings[..], [note] if note.message.contains(&text))
    });
    findings.remove(0)
}

fn no_failover_note(client: &Client) -> Option<Finding> {
    let mut findings = findings(client).into_iter();
    findings.find(|f| f.message.contains("replica-priority 0"))
}

fn enable_eviction(server: &Server) {
    server.query::<()>("CONFIG SET maxmemory-policy volatile-lru");
    server.query::<()>("CONFIG SET maxmemory 1gb");
}

#[rstest]
#[ignore = "long level"]
fn reports_unsafe_settings(#[values(Kind::Sentinel, Kind::Cluster)] kind: Kind) {
    let deployment = Deployment::start(kind);
    let client = deployment.client();
    let replica = deployment.replica();
    let name = format!("the replica 127.0.0.1:{}/0", replica.port());

    enable_eviction(replica);
    assert_reports(&client, Unsafe, &format!("{name} has the maxmemory-policy"));
    replica.query::<()>("CONFIG SET maxmemory-policy noeviction");
    assert_eq!(replica_findings(&client), []);

    replica.query::<()>("CONFIG SET appendonly no");
    assert_reports(&client, Unsafe, &format!("{name} has no append-only file"));
    replica.query::<()>("CONFIG SET appendonly yes");
    wait_for_approval(&client);
}

#[test]
#[ignore = "long level"]
fn reports_clock_skew_an_old_version_and_loading() {
    let deployment = Deployment::start(Kind::Sentinel);
    let replica = deployment.nodes.last().unwrap();
    let port = replica.proxy.port();
    let client = deployment.client_mapping_replica(move || port);

    let time = Action::ReplaceReply("*2\r\n$1\r\n1\r\n$1\r\n0\r\n".into());
    let rule = replica.proxy.always(named("TIME"), time);
    assert_reports(&client, Advisory, "has a clock that differs");
    rule.remove();

    let edit_info = |old: &str, new: &str| {
        let info = replica.query::<String>("INFO").replace(old, new);
        let reply = format!("${}\r\n{info}\r\n", info.len());
        let action = Action::ReplaceReply(reply.into());
        replica.proxy.always(named("INFO"), action)
    };
    let rule = edit_info("redis_version:", "redis_version:5.0.14\r\nactual:");
    assert_reports(&client, Unsafe, "has version 5.0.14");
    rule.remove();

    edit_info("\nloading:0", "\nloading:1");
    assert_reports(&client, Advisory, "loading or syncing");
}

#[rstest]
#[ignore = "long level"]
fn notes_an_address_that_does_not_lead_to_its_replica(
    #[values(Kind::Sentinel, Kind::Cluster)] kind: Kind,
) {
    let deployment = Deployment::start(kind);
    let unreachable = deployment.client_mapping_replica(|| CLOSED_PORT);
    let note = assert_reports(&unreachable, Advisory, "refused the connection");
    assert!(note.remedy.contains("address_mapping"), "{note:?}");

    let unmapped = deployment.client_mapping_replica(|| panic!("unknown address"));
    assert_reports(&unmapped, Advisory, "the mapping of");

    let primary = deployment.primary().port();
    let misled = deployment.client_mapping_replica(move || primary);
    assert_reports(&misled, Advisory, "its address leads to a primary");

    // A replica that is examined twice does not make up for one that is missed.
    let sibling = deployment.other_replica().port();
    let misled = deployment.client_mapping_replica(move || sibling);
    assert_reports(&misled, Advisory, "some replicas were not examined");

    // Neither does the replica of another deployment.
    let other = Deployment::start(Kind::Sentinel);
    let stranger = other.replica().port();
    let misled = deployment.client_mapping_replica(move || stranger);
    assert_reports(&misled, Advisory, "some replicas were not examined");
}

#[rstest]
#[ignore = "long level"]
fn notes_a_replica_that_rejects_the_user(#[values(Kind::Sentinel, Kind::Cluster)] kind: Kind) {
    let deployment = Deployment::start(kind);
    let add_user = portable_acl("ACL SETUSER app on >s3cret ~* &* +@all");
    for node in &deployment.nodes[..2] {
        node.query::<()>(&add_user);
    }
    let builder = deployment
        .builder_as("")
        .credentials_provider(|| Ok(Credentials::new("s3cret").with_username("app")));
    let client = client_with_long_timeouts(builder);
    let note = assert_reports(&client, Advisory, "WRONGPASS");
    assert!(!format!("{note:?}").contains("s3cret"), "{note:?}");
    deployment.replica().query::<()>(&add_user);
    assert_eq!(replica_findings(&client), []);
}

#[rstest]
#[ignore = "long level"]
fn notes_a_replica_that_is_missing_from_the_certificate(
    #[values(Kind::Sentinel, Kind::Cluster)] kind: Kind,
) {
    let deployment = Deployment::start(kind);
    let ca = CertificateAuthority::generate();
    let servers = deployment.nodes.iter().map(|node| &*node.server);
    let terminate = |server: &Server| (server.port(), TlsTerminator::start(&ca, server.port()));
    let terminators: HashMap<_, _> = servers
        .chain(&deployment.sentinels)
        .map(terminate)
        .collect();
    let url = |server: &Server| format!("rediss://127.0.0.1:{}", terminators[&server.port()].port);
    let builder = match kind {
        Kind::Sentinel => Client::builder().sentinel(SERVICE_NAME, [url(&deployment.sentinels[0])]),
        Kind::Cluster => Client::builder().cluster([url(deployment.primary())]),
    };
    let replica = deployment.replica().port();
    let builder = builder
        .tls_roots(ca.root_pem())
        .address_mapping(move |host, port| {
            let host = if port == replica { "localhost" } else { host };
            (host.to_owned(), terminators[&port].port)
        });
    let client = client_with_long_timeouts(builder);
    let note = assert_reports(&client, Advisory, "certificate is for another host");
    assert!(note.remedy.contains("the certificate names"), "{note:?}");
}

#[rstest]
#[ignore = "long level"]
fn asks_to_be_run_again_while_a_replica_is_syncing(
    #[values(Kind::Sentinel, Kind::Cluster)] kind: Kind,
) {
    let deployment = Deployment::start(kind);
    let (primary, replica) = (deployment.primary(), deployment.replica());
    // Such a replica rejects even `PING` during a sync.
    replica.query::<()>("CONFIG SET replica-serve-stale-data no");
    // Without `PSYNC`, a replica that reconnects needs a full sync, which this key stalls.
    primary.query::<()>("ACL SETUSER default -psync");
    primary.query::<()>("SET data 1");
    primary.query::<()>("CONFIG SET rdb-key-save-delay 600000000");
    replica.query::<()>("CLIENT KILL TYPE master");
    eventually("the sync begins", || {
        let info: String = replica.query("INFO replication");
        info.contains("master_sync_in_progress:1")
    });
    // Redis does the same once it has received the data, until it has loaded that.
    replica.query::<()>("CONFIG SET appendonly no");

    let name = format!("the replica 127.0.0.1:{}", replica.port());
    let note = assert_reports(&deployment.client(), Advisory, &name);
    assert!(note.remedy.starts_with("run doctor again"), "{note:?}");
}

#[rstest]
#[ignore = "long level"]
fn notes_a_working_replica_that_is_not_announced(
    #[values(Kind::Sentinel, Kind::Cluster)] kind: Kind,
) {
    if kind == Kind::Sentinel && skip_before((6, 2), "replica-announced") {
        return;
    }
    let deployment = Deployment::start(kind);
    let client = deployment.client();
    let replica = deployment.replica();
    match kind {
        Kind::Sentinel => replica.query::<()>("CONFIG SET replica-announced no"),
        Kind::Cluster => {
            let id: String = replica.query("CLUSTER MYID");
            let forget = format!("CLUSTER FORGET {id}");
            // The slot map can come from any node.
            let (_, others) = deployment.nodes.split_last().unwrap();
            others.iter().for_each(|node| node.query::<()>(&forget));
        }
    }
    eventually("the replica is missed", || {
        !replica_findings(&client).is_empty()
    });
    assert_reports(&client, Advisory, "online but not announced");

    // An announced replica that has lost its link to the primary does not make up for it.
    deployment.stop_replication(deployment.other_replica());
    let findings = format!("{:?}", replica_findings(&client));
    assert!(findings.contains("only 0 of the 1"), "{findings}");
}

#[rstest]
#[ignore = "long level"]
fn notes_a_listed_replica_that_cannot_authenticate(
    #[values(Kind::Sentinel, Kind::Cluster)] kind: Kind,
) {
    let deployment = Deployment::start(kind);
    deployment.stop_replication(deployment.replica());
    let port = deployment.replica().port();
    let text = format!(":{port} is listed but does not acknowledge");
    let note = assert_reports(&deployment.client(), Advisory, &text);
    assert!(note.remedy.contains("masterauth"), "{note:?}");
}

#[test]
#[ignore = "long level"]
fn notes_a_ghost_until_it_is_forgotten() {
    let deployment = Deployment::start(Kind::Cluster);
    let id: String = deployment.replica().query("CLUSTER MYID");
    deployment.replica().query::<()>("CLUSTER RESET HARD");
    eventually("the primary has lost the address", || {
        let nodes: String = deployment.primary().query("CLUSTER NODES");
        nodes.contains("noaddr")
    });
    let note = assert_reports(&deployment.client(), Advisory, "is a ghost");
    let forget = format!("CLUSTER FORGET {id}");
    assert!(note.remedy.contains(&forget), "{note:?}");
    for node in [deployment.primary(), deployment.other_replica()] {
        // Since Redis 7.2, the second node may have heard of it from the first.
        let _ = try_query::<()>(&mut node.connection(), &forget);
    }
    wait_for_approval(&deployment.client());
}

#[test]
#[ignore = "long level"]
fn chained_replica_does_not_make_up_for_one_that_is_not_announced() {
    if skip_before((6, 2), "replica-announced") {
        return;
    }
    let deployment = Deployment::start(Kind::Sentinel);
    let (hidden, chained) = (deployment.replica(), deployment.other_replica());
    hidden.query::<()>("CONFIG SET replica-announced no");
    // The sentinel waits this long before it points a replica at the primary again.
    let delay = format!("SENTINEL SET {SERVICE_NAME} failover-timeout 600000");
    deployment.sentinels[0].query::<()>(&delay);
    chained.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", hidden.port()));
    eventually("the chain is complete", || {
        let info: String = chained.query("INFO replication");
        info.contains("master_link_status:up")
    });
    let client = deployment.client();
    eventually("the hidden replica is missed", || {
        let findings = replica_findings(&client);
        findings
            .iter()
            .any(|f| f.message.contains("only 0 of the 1"))
    });
}

#[test]
#[ignore = "long level"]
fn notes_a_cluster_replica_without_an_endpoint() {
    if skip_before((7, 0), "cluster-preferred-endpoint-type") {
        return;
    }
    let deployment = Deployment::start(Kind::Cluster);
    for node in &deployment.nodes[..2] {
        node.query::<()>("CONFIG SET cluster-announce-hostname localhost");
    }
    let primary = deployment.primary();
    eventually("the primary knows both host names", || {
        let nodes: String = primary.query("CLUSTER NODES");
        nodes.matches(",localhost").count() == 2
    });
    primary.query::<()>("CONFIG SET cluster-preferred-endpoint-type hostname");
    assert_reports(&deployment.client(), Advisory, "no host name");
}

#[rstest]
#[ignore = "long level"]
fn ignores_a_replica_that_is_never_promoted(#[values(Kind::Sentinel, Kind::Cluster)] kind: Kind) {
    let deployment = Deployment::start(kind);
    let client = deployment.client();
    enable_eviction(deployment.replica());
    deployment.set_promotable(false);
    assert_eq!(replica_findings(&client), []);
    // Such a replica is often in another data center.
    wait_for_approval(&deployment.client_mapping_replica(|| CLOSED_PORT));

    // The sentinel or the primary takes a while to hear of this.
    deployment.set_promotable(true);
    assert_reports(&client, Unsafe, "may evict locks");
}

#[rstest]
#[ignore = "long level"]
#[case::sentinel(Kind::Sentinel, "credentials")]
#[ignore = "long level"]
#[case::cluster(Kind::Cluster, "bus port")]
fn notes_a_working_replica_that_is_considered_down(#[case] kind: Kind, #[case] cause: &str) {
    let deployment = Deployment::with_quorum(kind);
    deployment.fail_health_checks();
    deployment.detect_failed_replica();

    let note = wait_for_down_note(&deployment.client(), deployment.replica().port());
    assert_eq!(note.severity, Advisory);
    for text in ["just failed", "backup", cause] {
        assert!(note.remedy.contains(text), "{note:?}");
    }
}

#[test]
#[ignore = "long level"]
fn notes_a_replica_that_announces_an_unreachable_port() {
    let deployment = Deployment::with_quorum(Kind::Sentinel);
    let primary = deployment.primary().port().to_string();
    let port = CLOSED_PORT.to_string();
    let mut args = SERVER_ARGS.to_vec();
    args.extend(["--replicaof", "127.0.0.1", &primary]);
    args.extend(["--replica-announce-port", &port]);
    let _replica = ProxiedServer::with_args(args);
    deployment.shorten_detection_time();

    let note = wait_for_down_note(&deployment.client(), CLOSED_PORT);
    for text in ["address", "restart"] {
        assert!(note.remedy.contains(text), "{note:?}");
    }
}

#[rstest]
#[ignore = "long level"]
#[case::sentinel(Kind::Sentinel)]
#[ignore = "long level"]
#[case::cluster(Kind::Cluster)]
fn ignores_a_working_backup_that_is_considered_down(#[case] kind: Kind) {
    let deployment = Deployment::with_quorum(kind);
    deployment.make_backup(deployment.replica());
    deployment.fail_health_checks();
    deployment.detect_failed_replica();

    // Behind a firewall, each attempt to connect to it would take a timeout.
    let bystander = ProxiedServer::start();
    let port = bystander.proxy.port();
    wait_for_approval(&deployment.client_mapping_replica(move || port));
    assert_eq!(bystander.proxy.commands().len(), 0);
}

#[rstest]
#[ignore = "long level"]
#[case::killed_sentinel(Kind::Sentinel, Server::kill)]
#[ignore = "long level"]
#[case::frozen_sentinel(Kind::Sentinel, Server::pause)]
#[ignore = "long level"]
#[case::killed_cluster(Kind::Cluster, Server::kill)]
#[ignore = "long level"]
#[case::frozen_cluster(Kind::Cluster, Server::pause)]
fn ignores_a_replica_that_is_down_and_no_longer_working(
    #[case] kind: Kind,
    #[case] stop: fn(&Server) -> leasehold::Result<()>,
) -> TestResult {
    let deployment = Deployment::with_quorum(kind);
    let client = deployment.client();
    stop(deployment.replica())?;
    deployment.detect_failed_replica();
    // A frozen replica gets a note for up to ten seconds, while its primary lists it as working.
    wait_for_approval(&client);

    enable_eviction(deployment.other_replica());
    eventually("the other replica is reported", || {
        let findings = replica_findings(&client);
        findings.iter().any(|f| f.severity == Unsafe)
    });
    Ok(())
}

#[test]
#[ignore = "long level"]
fn notes_that_every_replica_has_priority_zero() {
    let deployment = Deployment::start(Kind::Sentinel);
    let client = deployment.client();
    deployment.make_backup(deployment.other_replica());
    assert_eq!(no_failover_note(&client), None);

    deployment.make_backup(deployment.replica());
    assert_eq!(no_failover_note(&client).unwrap().severity, Advisory);

    // It makes no difference if the client or the sentinel cannot reach one of them.
    let unreachable = deployment.client_mapping_replica(|| CLOSED_PORT);
    assert!(no_failover_note(&unreachable).is_some());
    deployment.fail_health_checks();
    deployment.detect_failed_replica();
    assert!(no_failover_note(&client).is_some());
}

#[test]
#[ignore = "long level"]
fn does_not_blame_priorities_while_a_normal_replica_is_down() -> TestResult {
    let deployment = Deployment::start(Kind::Sentinel);
    deployment.make_backup(deployment.other_replica());
    deployment.replica().kill()?;
    deployment.detect_failed_replica();
    assert_eq!(no_failover_note(&deployment.client()), None);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn does_not_blame_priorities_while_a_working_replica_is_not_announced() {
    if skip_before((6, 2), "replica-announced") {
        return;
    }
    let deployment = Deployment::start(Kind::Sentinel);
    let client = deployment.client();
    let hidden = deployment.replica();
    let backup = deployment.other_replica();
    deployment.make_backup(backup);
    hidden.query::<()>("CONFIG SET replica-announced no");
    eventually("the sentinel omits the replica", || {
        deployment.sentinel_field(hidden, "port").is_empty()
    });
    assert_eq!(no_failover_note(&client), None);

    // Now one replica is announced and one is working, but they are not the same.
    deployment.stop_replication(backup);
    assert_eq!(no_failover_note(&client), None);
}

#[test]
fn does_not_blame_priorities_if_there_is_no_replica() {
    let primary = ProxiedServer::with_args(SERVER_ARGS);
    let sentinel = start_sentinel(primary.server.port(), 2, NEVER_DOWN_MS);
    let builder = Client::builder().sentinel(SERVICE_NAME, [sentinel.url()]);
    assert_eq!(no_failover_note(&client_with_long_timeouts(builder)), None);
}

#[test]
#[ignore = "long level"]
fn does_not_blame_priorities_on_a_cluster() {
    let deployment = Deployment::start(Kind::Cluster);
    deployment.make_backup(deployment.replica());
    deployment.make_backup(deployment.other_replica());
    assert_eq!(no_failover_note(&deployment.client()), None);
}

#[test]
fn leaves_the_replicas_of_a_standalone_server_alone() {
    let servers = Replicated::start();
    enable_eviction(&servers.replica);
    let client = client_with_long_timeouts(servers.builder());
    assert_eq!(replica_findings(&client), []);
    assert_eq!(command_calls(&mut servers.replica.connection(), "time"), 0);
}

/// Returns the ACL rules in the first line of the guide that starts with `prefix`.
fn documented_rules(prefix: &str) -> String {
    let line = GUIDE.lines().find(|line| line.starts_with(prefix)).unwrap();
    let quoted = line.split('`').skip(1).step_by(2);
    // The guide gives the rules for releases before Redis 7 in parentheses.
    let is_rule = |text: &&str| text.starts_with('+') && !["+cluster", "+sentinel"].contains(text);
    let rules: Vec<_> = quoted.filter(is_rule).collect();
    rules.join(" ").replace('\\', "")
}

#[rstest]
#[ignore = "long level"]
fn healthy_deployment_has_no_findings_for_the_documented_users(
    #[values(Kind::Sentinel, Kind::Cluster)] kind: Kind,
) -> TestResult {
    if skip_before((7, 0), "the guide's rules for subcommands") {
        return Ok(());
    }
    let (deployment, rules) = match kind {
        Kind::Sentinel => (Deployment::with_sentinels(3), String::new()),
        Kind::Cluster => {
            let rows = ["| Cluster", "| [`doctor`]"];
            let rules = rows.map(documented_rules).join(" ");
            (Deployment::with_shards(3), rules)
        }
    };
    for node in &deployment.nodes {
        for command in GUIDE.lines().filter(|line| line.starts_with("ACL SETUSER")) {
            node.query::<()>(command);
        }
        node.query::<()>(&format!("ACL SETUSER locks {rules}"));
        node.query::<()>("CONFIG SET min-replicas-to-write 1");
    }
    let rules = ["On the sentinels", "and `doctor` also"].map(documented_rules);
    for sentinel in &deployment.sentinels {
        sentinel.query::<()>(&format!(
            "ACL SETUSER locks on >PASSWORD {}",
            rules.join(" ")
        ));
    }
    let builder = deployment.builder_as("locks:PASSWORD@");
    let builder = builder.namespace("billing").min_replicas(1);
    let builder = builder.ttl(3 * ms(NEVER_DOWN_MS)).io_timeout(TIMEOUT);
    let client = builder.build()?;
    eventually_within(secs(90), "nothing is found", || {
        findings(&client).is_empty()
    });
    let denied: Vec<redis::Value> = deployment.replica().query("ACL LOG");
    assert_eq!(denied, []);

    enable_eviction(deployment.replica());
    assert_reports(&client, Unsafe, "may evict locks");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn asks_for_the_permission_to_list_the_replicas() {
    if skip_before((7, 0), "denying a subcommand") {
        return;
    }
    let deployment = Deployment::start(Kind::Sentinel);
    deployment.sentinels[0].query::<()>("ACL SETUSER default -sentinel|replicas");
    let client = deployment.client();
    assert_reports(&client, Advisory, "some replicas were not examined");
    let is_requested = |f: &Finding| f.remedy.contains("+sentinel|replicas");
    assert!(findings(&client).iter().any(is_requested));
}
