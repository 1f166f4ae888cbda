//! A server that may evict keys gets no acquire, and one that does not tell works as any other.

use leasehold::inspect::Severity;
use leasehold::testing::age_connections;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

const EVICTING: [&str; 4] = ["--maxmemory", "16mb", "--maxmemory-policy", "volatile-lru"];
/// The age at which a client replaces its connections.
const MAX_AGE: Duration = secs(300);

fn enable_eviction(server: &Server) {
    server.query::<()>("CONFIG SET maxmemory 16mb");
    server.query::<()>("CONFIG SET maxmemory-policy volatile-lru");
}

fn is_question(request: &Request) -> bool {
    request.name() == "INFO" && request.args.len() == 1
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: leasehold::Result<T>) {
    let error = assert_fails(result, ErrorKind::Unsupported);
    assert!(!error.is_retryable(), "{error:?}");
    for part in ["volatile-lru", "noeviction", "allow_eviction"] {
        assert_contains(&error, part);
    }
}

#[rstest]
#[case::standalone(Standalone::with_args(EVICTING))]
#[ignore = "long level"]
#[case::replicated(Replicated::with_args(EVICTING))]
#[ignore = "long level"]
#[case::sentinel(Sentinel::with_args(EVICTING))]
#[ignore = "long level"]
#[case::cluster(Cluster::with_args(EVICTING))]
#[ignore = "long level"]
#[case::redlock(Redlock::with_args(EVICTING))]
fn acquire_is_refused_until_the_policy_is_corrected<T: Topology>(#[case] servers: T) -> TestResult {
    let client = client_with_long_timeouts(servers.builder());
    let kinds = if T::IS_REDLOCK {
        &[LockType::Mutex, LockType::Fair][..]
    } else {
        &LockType::ALL
    };
    for kind in kinds {
        assert_refused(kind.of(&client, "job").try_lock().map(drop));
        assert_refused(kind.of(&client, "job").lock().map(drop));
    }
    assert_eq!(servers.proxy().count(is_acquire), 0);

    servers.proxy().reset_counts();
    // The same question would also list the replicas.
    let permissive = servers.builder().allow_eviction(true).min_replicas(0);
    probe(&permissive.build()?, "job")?;
    assert_eq!(servers.proxy().count(is_question), 0);

    let server = &servers.node().server;
    server.query::<()>("CONFIG SET maxmemory-policy noeviction");
    Ok(client.mutex("job").lock()?.unlock()?)
}

#[rstest]
#[case::no_limit("0", "allkeys-lru")]
#[case::no_policy("16mb", "noeviction")]
fn limit_or_policy_alone_is_accepted(#[case] limit: &str, #[case] policy: &str) -> TestResult {
    let server = Server::start_with(["--maxmemory", limit, "--maxmemory-policy", policy])?;
    Ok(probe(&server.client(), "job")?)
}

#[rstest]
#[case::standalone(Standalone::start())]
#[case::redlock(Redlock::start())]
fn server_is_asked_once_for_the_life_of_a_connection(#[case] servers: impl Topology) -> TestResult {
    let client = client_with_long_timeouts(servers.builder());
    probe(&client, "job")?;
    try_each(0..20, |number| Ok(probe(&client, &format!("job{number}"))?))?;
    assert_eq!(servers.proxy().count(is_question), 1);

    age_connections(&client, MAX_AGE);
    probe(&client, "job")?;
    probe(&client, "job")?;
    assert_eq!(servers.proxy().count(is_question), 2);
    Ok(())
}

/// Without `INFO`, a client that waits for replicas has to count them, which is another question.
#[rstest]
#[case::allowed("+info", |builder| builder)]
#[case::forbidden("-info", |builder: ClientBuilder| builder.min_replicas(0))]
fn question_costs_one_round_trip_and_no_connection(
    #[case] rule: &str,
    #[case] configure: fn(ClientBuilder) -> ClientBuilder,
) -> TestResult {
    let redis = ProxiedServer::start();
    probe(&redis.server.client(), "job")?; // This loads the scripts.
    redis.query::<()>(&format!("ACL SETUSER default {rule}"));
    let client = client_with_long_timeouts(configure(redis.builder()));
    let _guard = client.mutex("job").lock()?;
    assert_eq!(redis.proxy.round_trips(), 2);
    assert_eq!(redis.proxy.connections_total(), 1);
    Ok(())
}

#[test]
fn server_is_asked_again_after_a_reconnect() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client();
    probe(&client, "job")?;
    enable_eviction(&redis.server);
    redis.proxy.disconnect_all();
    assert_refused(client.mutex("job").lock());
    Ok(())
}

#[test]
fn holder_keeps_working_while_acquires_are_refused() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client();
    let mutex = client.mutex("job").with_ttl(secs(6));
    let guard = mutex.lock()?;
    let writer = client.rw_lock("table").write()?;
    let run = client.job("task").begin(TIMEOUT)?.unwrap();
    enable_eviction(&redis.server);
    age_connections(&client, MAX_AGE);
    assert_refused(client.mutex("other").lock());

    redis.wait_for_renewals(guard.lease(), 1);
    guard.transaction::<()>(redis::pipe().set("data", 1))?;
    assert!(mutex.is_locked()?);
    guard.unlock()?;
    assert!(!redis.exists("job"));
    writer.downgrade()?.unlock()?;
    run.complete()?;
    Ok(())
}

#[rstest]
#[case::near(Duration::ZERO)]
#[case::far_enough_for_blocked_claims(ms(2))]
fn waiter_is_refused_and_leaves_the_queue(#[case] latency: Duration) -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.set_latency(latency);
    let held = redis.server.client().fair_mutex("job");
    let _guard = held.lock()?;
    let client = redis.client();
    let wanted = client.fair_mutex("job");
    let waiter = thread::spawn(move || wanted.lock().map(drop));
    let waiters = || held.inspect().unwrap().waiter_count;
    eventually("it is queued", || waiters() == 1);
    enable_eviction(&redis.server);
    age_connections(&client, MAX_AGE);
    assert_refused(join_thread(waiter));
    eventually("it has left the queue", || waiters() == 0);
    Ok(())
}

/// The acquire reaches a multiplexer that is already streaming, and so has no need to connect.
#[test]
fn acquire_behind_another_request_is_refused() -> TestResult {
    let servers = Redlock::with_args(EVICTING);
    let client = client_with_long_timeouts(servers.builder());
    let is_script = |request: &Request| request.name().starts_with("EVAL");
    let withheld = servers.proxy().once(is_script, Action::WithholdReply);
    let mutex = client.mutex("other");
    let inspection = thread::spawn(move || mutex.is_locked());
    assert!(withheld.wait_hit(TIMEOUT));
    assert!(client.mutex("job").try_lock_for(ms(100)).is_err());
    withheld.remove();
    assert!(!join_thread(inspection)?);
    assert_refused(client.mutex("job").lock());
    assert_eq!(servers.proxy().count(is_acquire), 0);
    Ok(())
}

#[test]
fn redlock_needs_a_quorum_of_nodes_that_do_not_evict() -> TestResult {
    let redlock = RedlockFixture::start(3);
    enable_eviction(&redlock.nodes[0].server);
    let guard = redlock.client().mutex("job").lock()?;
    guard.unlock()?;
    assert_eq!(redlock.nodes[0].proxy.count(is_acquire), 0);

    enable_eviction(&redlock.nodes[1].server);
    assert_refused(redlock.client().mutex("job").lock());
    eventually("the only vote is rolled back", || {
        !redlock.nodes[2].exists("job")
    });
    Ok(())
}

#[rstest]
fn server_that_does_not_tell_is_accepted(
    #[values(
        reply_with("-ERR unsupported command 'INFO'"),
        reply_with("-NOPERM this user has no permissions to run the 'info' command"),
        reply_with("$13\r\nused_memory:1"),
        reply_with(":1"),
        Action::DisconnectBeforeRequest
    )]
    action: Action,
) -> TestResult {
    let redis = ProxiedServer::with_args(EVICTING);
    let client = client_with_long_timeouts(redis.builder());
    client.ping()?;
    let rule = redis.proxy.always(is_question, action);
    client.mutex("job").try_lock()?.unlock()?;
    let asked = rule.hits();
    assert!(asked > 0);
    try_each(0..20, |number| Ok(probe(&client, &format!("job{number}"))?))?;
    assert_eq!(rule.hits(), asked);
    Ok(())
}

#[test]
fn redlock_node_behind_a_proxy_that_hangs_up_is_accepted() -> TestResult {
    let servers = Redlock::start();
    let action = Action::DisconnectBeforeRequest;
    let rule = servers.proxy().always(is_question, action);
    let client = client_with_long_timeouts(servers.builder());
    client.mutex("job").try_lock()?.unlock()?;
    assert_eq!(rule.hits(), 2);
    Ok(())
}

#[rstest]
#[case::hangup(Action::DisconnectBeforeReply)]
#[case::transient_error(loading_error())]
#[case::silence(Action::DropRequest)]
fn passing_fault_does_not_excuse_the_server(#[case] action: Action) {
    let redis = ProxiedServer::with_args(EVICTING);
    let fault = redis.proxy.once(is_question, action);
    assert_refused(redis.client().mutex("job").lock());
    assert_eq!(fault.hits(), 1);
}

#[rstest]
#[case::standalone(Standalone::start())]
#[case::redlock(Redlock::start())]
fn unanswered_question_does_not_prolong_a_timed_call(#[case] servers: impl Topology) {
    let rule = servers.proxy().always(is_question, Action::WithholdReply);
    let client = client_with_long_timeouts(servers.builder());
    let (elapsed, result) = timed(|| client.mutex("job").try_lock_for(ms(200)));
    assert!(result.is_err());
    assert_in_time(elapsed, ms(200), "the call");
    assert!(rule.wait_hit(TIMEOUT));
    assert_eq!(servers.proxy().count(is_acquire), 0);
}

#[rstest]
#[case::standalone(Standalone::with_args(EVICTING))]
#[case::redlock(Redlock::with_args(EVICTING))]
fn doctor_reports_the_refusal_and_still_tries_a_lock(#[case] servers: impl Topology) -> TestResult {
    for is_allowed in [false, true] {
        servers.proxy().reset_counts();
        let client = servers.builder().allow_eviction(is_allowed).build()?;
        let mut findings = client.doctor()?;
        findings.retain(|finding| finding.message.contains("evict"));
        let [finding] = &findings[..] else {
            panic!("{findings:?}");
        };
        assert_eq!(finding.severity, Severity::Unsafe);
        assert_eq!(finding.message.contains("acquires none"), !is_allowed);
        assert_eq!(finding.remedy.contains("allow_eviction"), !is_allowed);
        assert!(servers.proxy().count(is_acquire) > 0);
    }
    Ok(())
}
