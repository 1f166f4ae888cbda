//! `Client::doctor` reports the settings that can break locks, and nothing else.

use std::collections::HashMap;

use leasehold::inspect::Finding;
use leasehold::inspect::Severity::{self, Advisory, Unsafe};
use rstest::rstest;
use test_support::prelude::*;

fn healthy_server() -> (ProxiedServer, Client) {
    let redis = ProxiedServer::with_args(["--appendonly", "yes"]);
    let client = client_with_long_timeouts(redis.builder());
    (redis, client)
}

/// Omits the latency finding, which depends on the machine's load.
pub(super) fn findings(client: &Client) -> Vec<Finding> {
    let mut findings = client.doctor().unwrap();
    assert!(findings.iter().all(|finding| !finding.remedy.is_empty()));
    findings.retain(|finding| !finding.message.contains("is slow"));
    findings
}

/// Returns the severity of the first finding that mentions `text`.
fn severity(client: &Client, text: &str) -> Option<Severity> {
    let mut findings = findings(client).into_iter();
    Some(findings.find(|f| f.message.contains(text))?.severity)
}

#[test]
fn healthy_server_has_no_findings_and_accumulates_no_keys() {
    let (redis, client) = healthy_server();
    for _ in 0..3 {
        let findings = findings(&client);
        assert!(findings.is_empty(), "{findings:?}");
    }
    assert!(redis.query::<usize>("DBSIZE") <= 1);
}

/// A server with another version of Lua could grant and release locks, but not renew them.
#[test]
fn reports_that_renewals_fail() {
    let (redis, client) = healthy_server();
    let error = Action::ReplaceReply("-ERR attempt to compare string with number\r\n".into());
    redis.proxy.always(is_renewal, error);
    let expected = "no lock can be renewed";
    assert_eq!(severity(&client, expected), Some(Unsafe));
    assert!(!redis.exists("leasehold-doctor"));
}

#[test]
fn reports_high_latency() {
    let (redis, client) = healthy_server();
    redis
        .proxy
        .always(named("PING"), Action::DelayReply(ms(15)));
    let findings = client.doctor().unwrap();
    assert!(findings.iter().any(|f| f.message.contains("is slow")));
}

/// With redis-py, a proxy disconnected on unsupported commands, and the network was blamed.
/// See <https://github.com/redis/redis-py/issues/552>.
#[test]
fn names_the_command_that_a_proxy_rejects() -> TestResult {
    let (redis, client) = healthy_server();
    for command in ["SUBSCRIBE", "TIME", "INFO", "SCAN"] {
        redis
            .proxy
            .always(named(command), Action::DisconnectBeforeRequest);
    }
    assert_eq!(severity(&client, "in response to TIME"), Some(Unsafe));
    let error = assert_err(client.list("*"), ErrorKind::Unavailable);
    assert!(error.to_string().contains("in response to SCAN"), "{error}");
    // Locking still works, even under contention.
    set_foreign_lock(&mut redis.connection(), "job", secs(2));
    Ok(client.mutex("job").try_lock_for(TIMEOUT)?.unlock()?)
}

#[test]
fn reports_eviction_and_memory_pressure() {
    let (redis, client) = healthy_server();
    redis.query::<()>("CONFIG SET maxmemory-policy volatile-ttl");
    assert_eq!(severity(&client, "volatile-ttl"), Some(Advisory));
    redis.query::<()>("CONFIG SET maxmemory 1gb");
    assert_eq!(severity(&client, "volatile-ttl"), Some(Unsafe));
    redis.query::<()>("CONFIG SET maxmemory-policy noeviction");
    assert_eq!(severity(&client, "memory"), None);
    let info: redis::InfoDict = redis.query("INFO memory");
    let used: u64 = info.get("used_memory").unwrap();
    redis.query::<()>(&format!("CONFIG SET maxmemory {used}"));
    assert_eq!(severity(&client, "nearly out of memory"), Some(Advisory));
}

/// Redis Cloud omits the limit from `INFO`, and can omit the policy too.
#[rstest]
#[case::no_limit(&[("maxmemory:", "x:"), (":noeviction", ":volatile-lru")], "volatile-lru", Unsafe)]
#[case::no_policy(&[("maxmemory", "x")], "cannot tell", Advisory)]
#[case::evicted(&[("maxmemory", "x"), ("evicted_keys:0", "evicted_keys:1")], "evicted", Unsafe)]
fn reports_eviction_on_a_server_that_hides_its_settings(
    #[case] edits: &[(&str, &str)],
    #[case] text: &str,
    #[case] expected: Severity,
) {
    let (redis, client) = healthy_server();
    let mut info: String = redis.query("INFO");
    for (old, new) in edits {
        info = info.replace(old, new);
    }
    let reply = reply_with(&format!("${}\r\n{info}", info.len()));
    redis.proxy.always(named("INFO"), reply);
    assert_eq!(severity(&client, text), Some(expected));
}

#[test]
#[ignore = "long level"]
fn reports_a_connected_replica_that_does_not_acknowledge() {
    let servers = Replicated::start();
    let client = client_with_long_timeouts(servers.node.builder().min_replicas(0));
    assert_eq!(severity(&client, "not acknowledged"), None);
    servers.replica.pause().unwrap();
    let text = format!(":{}, which has not acknowledged", servers.replica.port());
    eventually("doctor reports the replica", || {
        severity(&client, &text) == Some(Advisory)
    });
}

/// Its acknowledgments keep arriving, so `INFO` shows no lag.
#[test]
fn reports_a_replica_that_is_always_late() {
    let servers = Replicated::start();
    let client = client_with_long_timeouts(servers.node.builder());
    let is_probe = |request: &Request| request.name() == "WAIT" && request.args[1] != b"0";
    servers.proxy().once(is_probe, reply_with(":0"));
    assert_eq!(severity(&client, "within a second"), Some(Advisory));
}

#[test]
fn reports_missing_persistence_unless_restarts_are_quarantined() -> TestResult {
    let redis = ProxiedServer::start();
    assert_eq!(severity(&redis.client(), "append-only file"), Some(Unsafe));
    let client = redis.builder().restart_quarantine(true).build()?;
    assert_eq!(severity(&client, "append-only file"), None);
    assert_eq!(severity(&client, "no lock can be acquired"), Some(Unsafe));
    client.end_quarantine()?;
    assert!(findings(&client).is_empty());
    Ok(())
}

#[test]
fn reports_replicas_only_if_a_client_with_one_address_ignores_them() {
    let servers = Replicated::start();
    assert_eq!(
        severity(&servers.replica.client(), "is a replica"),
        Some(Unsafe)
    );
    // Requiring one replica does not keep another from being promoted, so that is no remedy.
    let findings = findings(&client_with_long_timeouts(servers.node.builder()));
    let text = format!("{findings:?}");
    assert!(!text.contains("has replicas"), "{text}");
    assert!(
        !text.contains("min_replicas") && !text.contains("min-replicas"),
        "{text}"
    );
    let careless = client_with_long_timeouts(servers.node.builder().min_replicas(0));
    assert_eq!(severity(&careless, "has replicas"), Some(Unsafe));
}

#[test]
#[ignore = "long level"]
fn accepts_the_replica_of_a_client_that_waits_for_it() {
    let servers = SentinelFixture::start();
    let client = client_with_long_timeouts(servers.builder());
    let findings = findings(&client);
    assert!(!format!("{findings:?}").contains("min_replicas(1)"));
    assert_eq!(severity(&client, "has replicas"), None);
    // A quarantine would stop all acquires after each failover.
    let persistence = findings.iter().find(|f| f.remedy.contains("appendonly"));
    assert!(!persistence.unwrap().remedy.contains("quarantine"));

    let careless = client_with_long_timeouts(servers.builder().min_replicas(0));
    assert_eq!(severity(&careless, "has replicas"), Some(Unsafe));
}

#[test]
#[ignore = "long level"]
fn counts_the_replicas_behind_sentinels() -> TestResult {
    let servers = SentinelFixture::start();
    let plain = client_with_long_timeouts(servers.builder());
    let strict = servers.builder().min_replicas(1).build()?;
    let require = |count: u32| {
        servers.servers[0].query::<()>(&format!("CONFIG SET min-replicas-to-write {count}"));
    };
    assert_eq!(severity(&plain, "no spare replica"), None);
    assert_eq!(severity(&strict, "no spare replica"), Some(Advisory));
    require(1);
    assert_eq!(severity(&plain, "no spare replica"), Some(Advisory));
    require(2);
    assert_eq!(severity(&plain, "too few replicas"), Some(Unsafe));
    require(0);

    servers.servers[1].kill()?;
    eventually("the replica is missed", || {
        severity(&plain, "has no replica") == Some(Advisory)
    });
    assert_eq!(severity(&strict, "too few replicas"), Some(Unsafe));
    Ok(())
}

/// Early releases of Redis 6 do not apply the setting to scripts, so this compares the findings with
/// what happens.
#[test]
fn describes_what_min_replicas_to_write_stops() -> TestResult {
    let servers = Replicated::start();
    let client = client_with_long_timeouts(servers.node.builder());
    let mentions = |text| format!("{:?}", findings(&client)).contains(text);
    let require = |count: u32| {
        let command = format!("CONFIG SET min-replicas-to-write {count}");
        servers.node.query::<()>(&command);
    };
    require(1);
    assert_eq!(severity(&client, "no spare replica"), Some(Advisory));
    let predicts_expiry = mentions("its locks expire");
    require(2);
    assert_eq!(severity(&client, "too few replicas"), Some(Unsafe));

    let result = client.mutex("job").try_lock();
    let stops_locks = result.is_err();
    assert_eq!(mentions("grants and renews no lock"), stops_locks);
    assert_eq!(predicts_expiry, stops_locks);
    if let Ok(guard) = result {
        assert!(mentions("rejects transactions"));
        guard.unlock()?;
    }
    Ok(())
}

#[test]
#[ignore = "long level"]
fn counts_the_replicas_of_every_shard() -> TestResult {
    let cluster = ClusterFixture::start(2, 1);
    let client = cluster.builder().min_replicas(1).build()?;
    let is_reported = |shard: usize, problem: &str| {
        let port = cluster.nodes[shard].server.port();
        severity(&client, &format!(":{port}/0 has {problem}")).is_some()
    };
    for shard in 0..2 {
        eventually("the shard is reported", || {
            is_reported(shard, "no spare replica")
        });
    }
    cluster.nodes[3].server.kill()?;
    eventually("the replica is missed", || {
        is_reported(1, "too few replicas")
    });
    assert!(!is_reported(0, "too few replicas"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn reports_a_list_of_sentinels_that_is_short_or_has_a_dead_one() -> TestResult {
    let servers = SentinelFixture::start();
    let listing = |count: usize| {
        let urls = servers.sentinels[..count].iter().map(Server::url);
        client_with_long_timeouts(Client::builder().sentinel(SERVICE_NAME, urls))
    };
    let expected = "lists only 1 of the 3 sentinels";
    assert_eq!(severity(&listing(1), expected), Some(Advisory));
    assert_eq!(severity(&listing(3), "sentinels"), None);
    assert_eq!(severity(&listing(3), "cannot be examined"), None);
    servers.sentinels[2].kill()?;
    assert_eq!(severity(&listing(3), "cannot be examined"), Some(Advisory));
    Ok(())
}

const WRONG_SERVER: &str = "is not the server that the sentinels monitor";
const DISAGREEMENT: &str = "the sentinels disagree";

/// Returns one field of what `sentinel` knows about its primary.
fn monitored(sentinel: &Server, field: &str) -> String {
    let state: HashMap<String, String> = sentinel.query(&format!("SENTINEL MASTER {SERVICE_NAME}"));
    state[field].clone()
}

/// Starts a sentinel that never begins a failover, and waits until it has reached `primary`.
fn sentinel_of(primary: &Server) -> Server {
    let sentinel = start_sentinel(primary.port(), 2, NEVER_DOWN_MS);
    eventually("the sentinel knows the run ID", || {
        !monitored(&sentinel, "runid").is_empty()
    });
    sentinel
}

/// Returns a client of `sentinels` for which every address that they name leads to `server`.
fn client_reaching(server: &Server, sentinels: &[Server]) -> Client {
    let port = server.port();
    let builder = Client::builder()
        .sentinel(SERVICE_NAME, sentinels.iter().map(Server::url))
        .address_mapping(move |_, _| ("localhost".to_owned(), port));
    client_with_long_timeouts(builder)
}

/// This happens if the sentinels name 127.0.0.1, and the client's host has a server of its own.
#[test]
fn reports_once_that_the_sentinels_monitor_another_server() -> TestResult {
    let primary = Server::start()?;
    let sentinels = [&primary; 3].map(sentinel_of);
    let healthy = client_reaching(&primary, &sentinels);
    assert_eq!(severity(&healthy, WRONG_SERVER), None);
    assert_eq!(severity(&healthy, DISAGREEMENT), None);

    let local = Server::start()?;
    let misled = client_reaching(&local, &sentinels);
    let mut reports = findings(&misled);
    reports.retain(|finding| finding.message.contains(WRONG_SERVER));
    assert_eq!(reports.len(), 1, "{reports:?}");
    sentinels[0].kill()?;
    assert_eq!(severity(&misled, WRONG_SERVER), Some(Unsafe));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn reports_each_answer_if_one_sentinel_disagrees() -> TestResult {
    let [old, new] = [Server::start()?, Server::start()?];
    let primaries = [&old, &new, &new];
    let sentinels = primaries.map(sentinel_of);
    let client = client_reaching(&new, &sentinels);
    assert_eq!(severity(&client, WRONG_SERVER), None);
    assert_eq!(severity(&client, DISAGREEMENT), Some(Advisory));
    for (sentinel, primary) in sentinels.iter().zip(primaries) {
        let answer = format!("{}/0 names 127.0.0.1:{}", sentinel.port(), primary.port());
        assert_eq!(severity(&client, &answer), Some(Advisory));
    }
    Ok(())
}

/// After Sentinel's failover, both servers are primaries for ten seconds, and a proxy may pick
/// either.
#[test]
fn reports_sentinels_that_the_client_does_not_ask() -> TestResult {
    const WATCHED: &str = "is watched by sentinels";
    let server = Server::start()?;
    let sentinels = [sentinel_of(&server)];
    let client = client_with_long_timeouts(Client::builder().url(server.url()));
    eventually("the sentinel has subscribed", || {
        severity(&client, WATCHED) == Some(Unsafe)
    });
    assert_eq!(
        severity(&client_reaching(&server, &sentinels), WATCHED),
        None
    );

    server.query::<()>("ACL SETUSER default -pubsub");
    assert_eq!(severity(&client, "PUBSUB"), None);
    Ok(())
}

#[test]
fn unknown_run_id_does_not_indicate_another_server() -> TestResult {
    let server = Server::start()?;
    let cut_off = [start_sentinel(1, 2, NEVER_DOWN_MS)];
    let client = client_reaching(&server, &cut_off);
    assert_eq!(severity(&client, WRONG_SERVER), None);

    let sentinels = [sentinel_of(&server)];
    server.query::<()>("ACL SETUSER default -info");
    let client = client_reaching(&server, &sentinels);
    assert_eq!(severity(&client, WRONG_SERVER), None);
    Ok(())
}

/// The leader of a failover describes the old primary until every replica follows the new one.
#[test]
#[ignore = "long level"]
fn sentinel_that_is_finishing_a_failover_is_not_reported() {
    let servers = SentinelFixture::start();
    let spare = servers.add_spare_replica();
    spare.query::<()>("ACL SETUSER default -slaveof -replicaof");
    let leader = &servers.sentinels[0];
    leader.query::<()>(&format!(
        "SENTINEL SET {SERVICE_NAME} failover-timeout 600000"
    ));
    leader.query::<()>(&format!("SENTINEL FAILOVER {SERVICE_NAME}"));
    let new = &servers.servers[1];
    for sentinel in servers.sentinels.chunks(1) {
        wait_for_agreement(sentinel, new);
    }

    let with_all = client_reaching(new, &servers.sentinels);
    assert_eq!(severity(&with_all, DISAGREEMENT), None);
    let with_leader = client_reaching(new, &servers.sentinels[..1]);
    assert_eq!(severity(&with_leader, WRONG_SERVER), None);
    assert_ne!(monitored(leader, "port"), new.port().to_string());
}

#[test]
#[ignore = "long level"]
fn reports_a_majority_that_cannot_spare_a_member() {
    let (redlock, cluster) = (RedlockFixture::start(2), ClusterFixture::start(2, 0));
    let primary = Server::start().unwrap();
    let sentinel = start_sentinel(primary.port(), 1, 60_000);
    let sentinel_builder = Client::builder().sentinel(SERVICE_NAME, [sentinel.url()]);
    for builder in [redlock.builder(), cluster.builder(), sentinel_builder] {
        let client = client_with_long_timeouts(builder);
        assert_eq!(severity(&client, "fewer than three"), Some(Advisory));
    }
}

#[test]
#[ignore = "long level"]
fn reports_a_failover_that_is_too_slow_for_the_ttl() -> TestResult {
    let cluster = ClusterFixture::start(1, 0);
    cluster.nodes[0].query::<()>("CONFIG SET cluster-node-timeout 30000");
    let primary = Server::start()?;
    let sentinel = start_sentinel(primary.port(), 1, 30_000);
    let sentinel_builder = Client::builder().sentinel(SERVICE_NAME, [sentinel.url()]);
    for (builder, enough) in [(cluster.builder(), 72), (sentinel_builder, 50)] {
        for (ttl, expected) in [(enough - 1, Some(Advisory)), (enough, None)] {
            let client = builder.clone().io_timeout(TIMEOUT).ttl(secs(ttl)).build()?;
            assert_eq!(severity(&client, "before a failover"), expected);
        }
    }
    Ok(())
}

#[test]
fn reports_a_proxy_that_a_sentinel_announces() {
    let servers = Sentinel::start();
    let client = || client_with_long_timeouts(servers.builder());
    assert_eq!(severity(&client(), "ignores WATCH"), None);
    servers.proxy().ignore_watch();
    assert_eq!(severity(&client(), "ignores WATCH"), Some(Unsafe));
}

#[test]
fn reports_a_proxy_in_front_of_any_one_shard() {
    let cluster = ClusterFixture::start(2, 0);
    for node in &cluster.nodes {
        let rule = node.proxy.ignore_watch();
        let client = client_with_long_timeouts(cluster.builder().namespace("app"));
        let mut found = findings(&client);
        found.retain(|f| f.message.contains("WATCH") || f.message.contains("transactions"));
        let [proxy] = &found[..] else {
            panic!("expected one finding: {found:?}");
        };
        assert_eq!(proxy.severity, Unsafe);
        assert!(proxy.message.contains(&node.proxy.port().to_string()));
        rule.remove();
    }
}

#[test]
#[ignore = "long level"]
fn reports_a_migrating_slot() {
    let cluster = ClusterFixture::start(2, 0);
    let client = client_with_long_timeouts(cluster.builder());
    assert_eq!(severity(&client, "being migrated"), None);
    cluster.begin_migration(7, 0, 1);
    assert_eq!(severity(&client, "being migrated (7)"), Some(Unsafe));
    cluster.finish_migration(7, 1);
    assert_eq!(severity(&client, "being migrated"), None);
}

#[test]
fn reports_a_standalone_client_on_a_cluster_node() {
    let cluster = ClusterFixture::start(1, 0);
    let standalone = client_with_long_timeouts(cluster.nodes[0].builder());
    assert_eq!(severity(&standalone, "is a cluster node"), Some(Unsafe));
    let client = client_with_long_timeouts(cluster.builder());
    assert_eq!(severity(&client, "is a cluster node"), None);
}

#[test]
fn reports_clock_skew_and_an_old_version() {
    let (redis, client) = healthy_server();
    let (now, _): (u64, u64) = redis.query("TIME");
    let time = format!("*2\r\n$10\r\n{}\r\n$1\r\n0\r\n", now - 300);
    redis
        .proxy
        .always(named("TIME"), Action::ReplaceReply(time.into()));
    assert_eq!(severity(&client, "clock that differs"), Some(Advisory));

    let info: String = redis.query("INFO");
    let info = info.replace("redis_version:", "redis_version:5.0.14\r\nactual:");
    let info = format!("${}\r\n{info}\r\n", info.len());
    redis
        .proxy
        .always(named("INFO"), Action::ReplaceReply(info.into()));
    assert_eq!(severity(&client, "version 5.0.14"), Some(Unsafe));
}

#[test]
fn reports_missing_acl_permissions_without_the_password() {
    let (redis, _) = healthy_server();
    let client = client_with_long_timeouts(redis.builder_as("app", "s3cret"));
    for (denied, text, expected) in [
        ("pexpire", "no lock can be acquired", Unsafe),
        ("info", "INFO", Unsafe),
    ] {
        redis.query::<()>(&portable_acl(&format!(
            "ACL SETUSER app reset on >s3cret ~* &* +@all -{denied}"
        )));
        assert_eq!(severity(&client, text), Some(expected));
        let findings = findings(&client);
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert!(!format!("{findings:?}").contains("s3cret"), "{findings:?}");
    }
    redis.query::<()>("ACL SETUSER app >other <s3cret");
    redis.query::<()>("CLIENT KILL USER app");
    let error = client.doctor().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AccessDenied, "{error}");
    assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
}

/// Returns the findings about the notifications that waiters need.
fn channel_findings(client: &Client) -> Vec<Finding> {
    let mut findings = findings(client);
    findings.retain(|finding| finding.remedy.contains("&leasehold:*"));
    findings
}

#[rstest]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
#[ignore = "long level"]
#[case::redlock(Redlock::start())]
fn reports_a_user_without_channels(#[case] servers: impl Topology) {
    if skip_before((6, 2), "channel ACLs") {
        return;
    }
    let grant = |rules: &str| {
        let command = format!("ACL SETUSER app {rules}");
        servers.node().query::<()>(&command);
    };
    // A namespace does not apply to channels.
    grant("on >s3cret ~* +@all resetchannels &app:*");
    let client = client_with_long_timeouts(servers.builder_as("app", "s3cret").namespace("app"));
    let found = channel_findings(&client);
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(found[0].severity, Advisory);
    grant("&leasehold:*");
    assert_eq!(channel_findings(&client), []);
}

#[test]
fn reports_a_user_who_cannot_publish_or_subscribe() {
    let (redis, _) = healthy_server();
    for command in ["publish", "subscribe"] {
        redis.query::<()>(&portable_acl(&format!(
            "ACL SETUSER {command} on >s3cret ~* &* +@all -{command}"
        )));
        let client = client_with_long_timeouts(redis.builder_as(command, "s3cret"));
        let found = findings(&client);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].severity, Advisory);
        assert!(found[0].remedy.contains(&format!("+{command}")));
    }
}

#[rstest]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
#[ignore = "long level"]
#[case::redlock(Redlock::start())]
fn proxy_without_pub_sub_changes_no_finding(#[case] servers: impl Topology) {
    let client = client_with_long_timeouts(servers.builder());
    let expected = findings(&client);
    for command in ["SUBSCRIBE", "PUBLISH"] {
        for action in [
            Action::DisconnectBeforeRequest,
            reply_with("-ERR unknown command"),
            reply_with("-ERR command is not allowed"),
        ] {
            let rule = servers.proxy().always(named(command), action);
            assert_eq!(findings(&client), expected);
            assert!(rule.hits() > 0);
            rule.remove();
        }
    }
}

#[test]
fn tests_permissions_while_another_doctor_holds_the_lock() {
    let (redis, healthy) = healthy_server();
    set_foreign_lock(&mut redis.connection(), "leasehold-doctor", secs(600));
    assert_eq!(findings(&healthy), []);
    redis.query::<()>(&portable_acl(
        "ACL SETUSER app on >s3cret ~* &* +@all -pexpire",
    ));
    let client = client_with_long_timeouts(redis.builder_as("app", "s3cret"));
    assert_eq!(severity(&client, "no lock can be acquired"), Some(Unsafe));
}

#[test]
#[ignore = "long level"]
fn reports_an_unassigned_cluster_slot() {
    let cluster = ClusterFixture::start(2, 0);
    let client = client_with_long_timeouts(cluster.builder());
    let finding = || severity(&client, "cluster is down");
    assert_eq!(finding(), None);
    cluster.nodes[1].query::<()>("CLUSTER DELSLOTS 16383");
    eventually("the slot is reported", || finding() == Some(Unsafe));
}

#[test]
#[ignore = "long level"]
fn reports_quarantined_and_unreachable_redlock_nodes() {
    let redlock = RedlockFixture::quarantined(3);
    let client = redlock.client();
    assert_eq!(severity(&client, "no lock can be acquired"), Some(Unsafe));
    client.end_quarantine().unwrap();
    assert!(findings(&client).is_empty());
    redlock.nodes[2].query::<()>("FLUSHALL");
    assert_eq!(severity(&client, "restart quarantine"), Some(Advisory));
    assert_eq!(findings(&client).len(), 1);
    redlock.set_partitioned(1, true);
    assert_eq!(severity(&client, "cannot be examined"), Some(Unsafe));
    redlock.set_partitioned(0, true);
    redlock.set_partitioned(2, true);
    assert_eq!(error_kind(client.doctor()), Some(ErrorKind::Unavailable));
}
