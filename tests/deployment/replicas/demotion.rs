//! A client whose server is a replica, or becomes one during a call.

use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::proxied_primary::ProxiedPrimary;
use super::min_replicas::start;
use crate::deployment::helpers::*;

/// See <https://github.com/alturkovic/distributed-lock/issues/37>.
#[test]
fn replica_is_read_only_until_promoted() -> TestResult {
    let (servers, primary) = start();
    let replica = servers.replica.client();
    assert_fails(probe(&replica, "job"), ErrorKind::Unavailable);
    let guard = primary.mutex("held").lock()?;
    let info = replica.mutex("held").inspect()?;
    assert_eq!(info.fencing_token, Some(guard.fencing_token()));
    let waiter = thread::spawn(move || replica.mutex("job").lock()?.unlock());
    servers.replica.query::<()>("REPLICAOF NO ONE");
    Ok(join_thread(waiter)?)
}

/// A proxy that has no server yet hangs up on the question for the role too.
#[rstest]
#[ignore = "long level"]
fn writable_replica_grants_no_lock(#[values(0, 1)] hangups: usize) -> TestResult {
    let servers = ProxiedPrimary::start();
    servers
        .replica()
        .query::<()>("CONFIG SET replica-read-only no");
    let proxy = Proxy::to(servers.replica());
    let hangup = Action::DisconnectBeforeRequest;
    proxy.rule(named("HELLO"), hangup, Times::N(hangups));
    let port = proxy.port();
    let builder = servers.fixture.builder().min_replicas(0);
    let client = builder
        .address_mapping(move |host, _| (host.to_owned(), port))
        .build()?;
    let error = assert_fails(probe(&client, "job"), ErrorKind::Unavailable);
    assert_contains(error, "its role is replica");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn locks_survive_a_temporary_demotion() -> TestResult {
    try_each(["yes", "no"], |stale_reads| {
        let node = ProxiedServer::with_args(["--replica-serve-stale-data", stale_reads]);
        let client = node.client_with_ttl(secs(15));
        let renewed = client.mutex("renewed").lock()?;
        let released = client.mutex("released").lock()?;
        // The server keeps its data, because its new primary is unreachable.
        node.query::<()>("REPLICAOF 127.0.0.1 1");
        assert_unconfirmed(&client, || released.unlock());
        eventually("a renewal fails", || client.metrics().renewal_failures > 0);
        node.query::<()>("REPLICAOF NO ONE");
        wait_for_renewals(&client, 1);
        let next = client.mutex("released").try_lock_for(TIMEOUT)?;
        assert_eq!(*next.predecessor(), Predecessor::Clean);
        Ok(renewed.unlock()?)
    })
}

#[test]
fn demotion_between_an_acquire_and_its_wait_is_retryable() -> TestResult {
    let (servers, client) = start();
    let error = try_query::<()>(&mut connect(&servers.replica.url()), "WAIT 1 1").unwrap_err();
    let rejection = reply_with(&format!("-ERR {}", error.detail().unwrap()));
    let demoted = servers.proxy().always(named("WAIT"), rejection);
    let error = client.mutex("job").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    demoted.remove();
    Ok(client.mutex("job").try_lock_for(TIMEOUT)?.unlock()?)
}

#[test]
fn acquire_continues_after_a_demotion_during_wait() -> TestResult {
    try_each([LockType::Mutex, LockType::Write], |kind| {
        let servers = Replicated::start();
        let lock = kind.of(&client_with_long_timeouts(servers.builder()), "job");
        servers.replica.pause()?;
        let wait = AcquireMethod::With(Wait::for_duration(secs(30)));
        let waiter = thread::spawn(move || lock.acquire(wait).map(drop));
        let clients = || servers.node.query::<String>("INFO clients");
        eventually("WAIT blocks", || clients().contains("blocked_clients:1"));
        servers.node.query::<()>("REPLICAOF 127.0.0.1 1");
        servers.node.query::<()>("REPLICAOF NO ONE");
        servers.replica.resume()?;
        Ok(join_thread(waiter)?)
    })
}
