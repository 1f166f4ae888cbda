//! `Client::doctor` finds settings that can break locks, and nothing else.

use std::thread;
use std::time::{Duration, SystemTime};

use leasehold::testing::Server;
use leasehold::{Client, ErrorKind, Finding, Severity};
use test_support::prelude::*;

/// A server that keeps its locks after a restart.
const LASTING: [&str; 2] = ["--appendonly", "yes"];

/// All findings, except that a busy machine is slow.
fn findings(client: &Client) -> Vec<Finding> {
    let mut findings = client.doctor().unwrap();
    assert!(findings.iter().all(|finding| !finding.remedy.is_empty()));
    findings.retain(|finding| !finding.message.contains("is slow"));
    findings
}

/// Whether there is a finding with these words, and whether it is unsafe.
fn says(client: &Client, what: &str) -> Option<bool> {
    let findings = findings(client);
    let found = findings
        .iter()
        .find(|finding| finding.message.contains(what));
    found.map(|finding| finding.severity == Severity::Unsafe)
}

#[test]
fn well_configured_server_has_no_findings() {
    let scene = ProxiedServer::with_args(LASTING);
    let client = scene.client();
    for _ in 0..3 {
        let findings = findings(&client);
        assert!(findings.is_empty(), "{findings:?}");
    }
    let keys: Vec<String> = scene.query("KEYS *");
    assert!(keys.len() <= 1, "{keys:?}");
}

#[test]
fn slow_server_is_found() {
    let scene = ProxiedServer::with_args(LASTING);
    let slow = Action::DelayReply(Duration::from_millis(15));
    let pings = |command: &Request| command.name() == "PING";
    scene.proxy.rule(pings, slow, Times::Always);
    let findings = scene.client().doctor().unwrap();
    assert!(findings.iter().any(|f| f.message.contains("is slow")));
}

/// redis-py#552: locks worked behind a proxy, which closed the connection after some commands. The network was blamed.
#[test]
fn command_that_a_proxy_refuses_is_named() {
    let scene = ProxiedServer::with_args(LASTING);
    let refused = ["SUBSCRIBE", "TIME", "INFO", "SCAN"];
    let is_refused = move |c: &Request| refused.contains(&c.name());
    let close = Action::DisconnectBeforeRequest;
    scene.proxy.rule(is_refused, close, Times::Always);
    let client = scene.client();
    let held = scene.direct_client().mutex("job").lock().unwrap();
    thread::scope(|scope| {
        let waiter = scope.spawn(|| client.mutex("job").lock().map(drop));
        let is_waiting = || client.mutex("job").inspect().unwrap().waiter_count == 1;
        eventually("a thread waits", is_waiting);
        held.unlock().unwrap();
        waiter.join().unwrap().unwrap();
    });
    assert_eq!(says(&client, "in response to TIME"), Some(true));
    let error = client.list("*").unwrap_err();
    assert!(error.to_string().contains("in response to SCAN"), "{error}");
}

#[test]
fn eviction_policy_and_full_memory_are_found() {
    let scene = ProxiedServer::with_args(LASTING);
    let client = scene.client();
    scene.query::<()>("CONFIG SET maxmemory-policy volatile-ttl");
    assert_eq!(says(&client, "volatile-ttl"), Some(false));
    scene.query::<()>("CONFIG SET maxmemory 1gb");
    assert_eq!(says(&client, "volatile-ttl"), Some(true));
    scene.query::<()>("CONFIG SET maxmemory-policy noeviction");
    assert_eq!(says(&client, "maxmemory"), None);
    let memory: String = scene.query("INFO memory");
    let used = memory.lines().find_map(|l| l.strip_prefix("used_memory:"));
    let used: u64 = used.unwrap().trim().parse().unwrap();
    scene.query::<()>(&format!("CONFIG SET maxmemory {used}"));
    assert_eq!(says(&client, "nearly out of memory"), Some(false));
}

#[test]
fn server_without_persistence_is_found_unless_restart_quarantine_is_on() {
    let server = Server::start().unwrap();
    assert_eq!(says(&server.client(), "append-only file"), Some(true));
    let careful = Client::builder()
        .url(&server.url())
        .restart_quarantine(true);
    let careful = careful.build().unwrap();
    assert_eq!(says(&careful, "append-only file"), None);
    assert_eq!(says(&careful, "no lock can be acquired"), Some(true));
    careful.bootstrap().unwrap();
    assert_eq!(says(&careful, ""), None);
}

#[test]
fn replicas_are_found_unless_min_replicas_is_set() {
    let args = ["--repl-diskless-sync-delay", "0", LASTING[0], LASTING[1]];
    let master = Server::start_with(args).unwrap();
    let client = master.client();
    assert_eq!(says(&client, "replica"), None);
    let port = master.port().to_string();
    let replica = Server::start_with(["--replicaof", "127.0.0.1", &port]).unwrap();
    let mut raw = connect(&master.url());
    eventually_within(secs(30), "the replica follows", || {
        query::<String>(&mut raw, "INFO replication").contains("state=online")
    });
    assert_eq!(says(&replica.client(), "is a replica"), Some(true));
    assert_eq!(says(&client, "has replicas"), Some(true));
    let careful = Client::builder().url(&master.url()).min_replicas(1);
    assert_eq!(says(&careful.build().unwrap(), "has replicas"), None);
}

#[test]
fn min_replicas_to_write_is_recommended_until_it_is_set() {
    let watched = SentinelFixture::start();
    let client = watched.builder().build().unwrap();
    let is_recommended = || {
        let findings = findings(&client);
        findings
            .iter()
            .any(|f| f.remedy.contains("min-replicas-to-write 1"))
    };
    assert!(is_recommended());
    query::<()>(
        &mut watched.connection(),
        "CONFIG SET min-replicas-to-write 1",
    );
    assert!(!is_recommended());
    // Replication is still asynchronous.
    assert_eq!(says(&client, "has replicas"), Some(true));
}

#[test]
fn old_version_and_wrong_clock_are_found() {
    let scene = ProxiedServer::with_args(LASTING);
    let client = scene.client();
    let replace = |command: &'static str, reply: String| {
        let reply = Action::ReplaceReply(reply.into_bytes());
        let is_it = move |c: &Request| c.name() == command;
        scene.proxy.rule(is_it, reply, Times::Once);
    };
    let info: String = scene.query("INFO");
    let line = info.lines().find(|l| l.starts_with("redis_version:"));
    let old = info.replace(line.unwrap(), "redis_version:5.0.14");
    replace("INFO", format!("${}\r\n{old}\r\n", old.len()));
    assert_eq!(says(&client, "version 5.0.14"), Some(true));
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let early = (now.unwrap().as_secs() - 300).to_string();
    replace(
        "TIME",
        format!("*2\r\n${}\r\n{early}\r\n$1\r\n0\r\n", early.len()),
    );
    assert_eq!(says(&client, "clock that differs"), Some(false));
}

#[test]
fn missing_rights_are_found_and_no_password_is_shown() {
    let server = Server::start_with(LASTING).unwrap();
    let mut raw = connect(&server.url());
    let url = format!("redis://locks:s3cret@127.0.0.1:{}/", server.port());
    let client = Client::open(&url).unwrap();
    for (missing, says, is_unsafe) in [
        ("pexpire", "no lock can be acquired", true),
        ("info", "INFO", false),
    ] {
        query::<()>(
            &mut raw,
            &format!("ACL SETUSER locks reset on >s3cret ~* &* +@all -{missing}"),
        );
        let findings = findings(&client);
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert!(findings[0].message.contains(says), "{findings:?}");
        assert_eq!(
            findings[0].severity == Severity::Unsafe,
            is_unsafe,
            "{findings:?}"
        );
        assert!(!format!("{findings:?}").contains("s3cret"), "{findings:?}");
    }
    query::<()>(&mut raw, "ACL SETUSER locks >0ther <s3cret");
    query::<u64>(&mut raw, "CLIENT KILL USER locks");
    let error = client.doctor().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AccessDenied, "{error}");
    assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
}

#[test]
fn incomplete_cluster_is_found() {
    let cluster = ClusterFixture::start(2, 0);
    let client = cluster.builder().build().unwrap();
    assert_eq!(says(&client, "cluster is down"), None);
    query::<()>(&mut cluster.nodes[1].connection(), "CLUSTER DELSLOTS 16383");
    eventually("the missing slot is found", || {
        says(&client, "cluster is down") == Some(true)
    });
}

#[test]
fn quorum_server_that_is_down_is_found() {
    let quorum = RedlockFixture::without_bootstrap(3);
    let client = quorum.client();
    assert_eq!(says(&client, "no lock can be acquired"), Some(true));
    client.bootstrap().unwrap();
    assert_eq!(says(&client, ""), None);
    quorum.set_partitioned(1, true);
    assert_eq!(says(&client, "cannot be examined"), Some(true));
    quorum.set_partitioned(0, true);
    quorum.set_partitioned(2, true);
    assert!(client.doctor().is_err());
}

/// Durations are numbers of seconds, and tokens are numbers.
#[test]
fn lock_info_metrics_and_findings_can_be_serialized() {
    let server = Server::start().unwrap();
    let builder = Client::builder().url(&server.url()).label("desk");
    let client = builder.build().unwrap();
    let guard = client.semaphore("pool", 3).acquire().unwrap();
    let locks = serde_json::to_value(client.list("*").unwrap()).unwrap();
    let lock = &locks[0];
    assert_eq!(
        (&lock["name"], &lock["state"]),
        (&"pool".into(), &"held".into())
    );
    assert_eq!(lock["fencing_token"], guard.fencing_token().get());
    assert_eq!(lock["predecessor"]["outcome"], "clean");
    assert!(
        lock["holders"][0]["since"].as_f64().unwrap() > 1.7e9,
        "{lock}"
    );
    assert!(lock["expires_in"].as_f64().unwrap() > 15.0, "{lock}");
    let metrics = serde_json::to_value(client.metrics()).unwrap();
    assert_eq!(metrics["acquired"], 1);
    let findings = serde_json::to_value(client.doctor().unwrap()).unwrap();
    assert_eq!(findings[0]["severity"], "unsafe");
    let token = serde_json::to_string(&guard.fencing_token()).unwrap();
    let back: leasehold::FencingToken = serde_json::from_str(&token).unwrap();
    assert_eq!(back, guard.fencing_token());
}
