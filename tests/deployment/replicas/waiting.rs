//! Which requests wait for replicas, what that costs, and servers that refuse `WAIT`.

use leasehold::Error;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::proxied_primary::{ProxiedPrimary, commit, is_callers_wait, is_probe};
use super::fixtures::traffic::Traffic;
use crate::deployment::helpers::*;

#[test]
fn only_what_a_caller_relies_on_and_the_last_release_wait() -> TestResult {
    let servers = ProxiedPrimary::start();
    let client = servers.client();
    let mutex = client.mutex("fixed").with_options(fixed_lease(secs(600)));
    let guard = mutex.lock()?;
    assert_eq!(servers.waits(), 1);
    guard.lease().extend(secs(900))?;
    assert_eq!(servers.waits(), 2);
    commit(&guard)?;
    assert_eq!(servers.waits(), 3);
    let reader = client
        .rw_lock("rw")
        .with_ttl(secs(3))
        .write()?
        .downgrade()?;
    assert_eq!(servers.waits(), 5);
    wait_for_renewals(&client, 1);
    drop(reader);
    assert_eq!(servers.waits(), 5);
    client.job("job").run(|_| Ok::<_, Error>(()))?;
    assert_eq!(servers.waits(), 7);
    guard.unlock()?;
    assert_eq!(servers.waits(), 8);
    Ok(())
}

/// Otherwise, each round would need a probe.
#[test]
#[ignore = "long level"]
fn last_release_settles_the_earlier_ones() -> TestResult {
    let servers = ProxiedPrimary::start();
    let client = servers.client();
    repeat_if_missed("both releases precede the worker's review", || {
        let guards = ["a", "b"].map(|name| client.mutex(name).lock().unwrap());
        let probes = servers.proxy.count(is_probe);
        let start = Instant::now();
        drop(guards);
        assert!(client.flush(TIMEOUT));
        (start.elapsed() < ms(400)).then(|| assert_eq!(servers.proxy.count(is_probe), probes))
    });
    Ok(())
}

#[test]
fn wait_shares_the_round_trip_of_its_write() -> TestResult {
    let servers = ProxiedPrimary::start();
    let mutex = servers.client().mutex("job");
    let withheld = servers.proxy.always(is_acquire, Action::WithholdReply);
    let caller = thread::spawn(move || mutex.lock().map(drop));
    eventually("WAIT is sent before the reply arrives", || {
        servers.waits() == 1
    });
    withheld.remove();
    Ok(join_thread(caller)?)
}

#[test]
#[ignore = "long level"]
fn set_shares_one_wait_and_its_round_trip() -> TestResult {
    let servers = ProxiedPrimary::start();
    let set = servers.client().multi_mutex((0..64).map(|i| i.to_string()));
    let withheld = servers.proxy.always(is_acquire, Action::WithholdReply);
    let caller = thread::spawn(move || set.lock().map(drop));
    eventually("everything is sent before a reply arrives", || {
        servers.proxy.count(is_acquire) == 64 && servers.waits() == 1
    });
    withheld.remove();
    join_thread(caller)?;
    assert_eq!(servers.waits(), 2, "the releases share one too");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn poll_that_is_granted_needs_no_further_request() -> TestResult {
    let servers = ProxiedPrimary::start();
    let mutex = servers.client().mutex("job");
    set_foreign_lock(&mut servers.primary().connection(), "job", secs(3600));
    let waiter = thread::spawn(move || mutex.lock().map(|guard| guard.into_sendable()));
    eventually("the waiter polls", || servers.proxy.count(is_acquire) >= 3);
    servers.primary().query::<()>("DEL job");
    let _guard = join_thread(waiter)?;
    assert_eq!(servers.waits(), servers.proxy.count(is_acquire));
    assert_eq!(servers.proxy.count(is_renewal), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn renewals_and_releases_do_not_queue_behind_a_wait() -> TestResult {
    let servers = ProxiedPrimary::start();
    let client = client_with_long_timeouts(servers.builder().pool_size(1));
    let held = client.mutex("held").with_ttl(secs(3)).lock()?;
    let withheld = servers.proxy.always(is_callers_wait, Action::WithholdReply);
    // The first takes the pooled connection, and the second the multiplexer's.
    let callers = [1, 2].map(|number| {
        let mutex = client.mutex(number.to_string());
        let caller = thread::spawn(move || mutex.lock().map(drop));
        assert!(withheld.wait_hits(number, TIMEOUT));
        caller
    });
    wait_for_renewals(&client, 1);
    assert_confirmed(&client, || held.unlock());
    assert!(!callers.iter().any(|caller| caller.is_finished()));
    withheld.remove();
    Ok(callers.into_iter().try_for_each(join_thread)?)
}

#[test]
fn server_without_replicas_costs_no_round_trip() -> TestResult {
    let redis = ProxiedServer::start();
    let client = client_with_long_timeouts(redis.builder());
    client.mutex("job").lock()?.unlock()?;
    assert!(client.flush(TIMEOUT));
    // The check for eviction, the acquire and the release.
    assert_eq!(redis.proxy.round_trips(), 3);
    assert_eq!(redis.proxy.count(named("WAIT")), 0);
    Ok(())
}

fn assert_unharmed(traffic: &Traffic, primary: &Server) {
    traffic.assert_nothing_lost(primary);
    let errors = traffic.errors.lock();
    assert!(errors.is_empty(), "{errors:?}");
}

#[test]
#[ignore = "long level"]
fn primary_without_replicas_is_never_asked_to_wait() {
    let servers = StockSentinels::start(0);
    let waits = || command_calls(&mut servers.primary().connection(), "wait");
    let before = waits();
    let traffic = Traffic::during(servers.builder(), true, |_| {});
    assert_unharmed(&traffic, servers.primary());
    assert_eq!(waits(), before);
}

#[test]
#[ignore = "long level"]
fn doctor_notes_a_distant_replica() -> TestResult {
    let servers = ProxiedPrimary::start();
    servers
        .proxy
        .always(named("WAIT"), Action::DelayReply(ms(300)));
    let findings = format!("{:?}", servers.client().doctor()?);
    assert_contains(&findings, "has a distant replica, which adds a median of");
    assert!(!findings.contains("min_replicas(0)"), "{findings}");
    Ok(())
}

#[rstest]
#[case::forbidden(reply_with("-NOPERM this user has no permissions to run the 'wait' command"))]
#[case::unknown(reply_with("-ERR unsupported command 'WAIT'"))]
#[case::hangup(Action::DisconnectBeforeRequest)]
#[ignore = "long level"]
fn client_continues_without_wait(#[case] action: Action) -> TestResult {
    let servers = ProxiedPrimary::start();
    servers.proxy.always(named("WAIT"), action);
    servers
        .proxy
        .always(named("HELLO"), Action::DisconnectBeforeRequest);
    let client = client_with_long_timeouts(servers.builder());
    commit(&client.mutex("job").try_lock()?)?;
    assert_eq!(servers.waits(), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn client_continues_once_wait_is_forbidden() -> TestResult {
    let servers = ProxiedPrimary::start();
    let client = servers.client();
    servers.primary().query::<()>("ACL SETUSER default -wait");
    commit(&client.mutex("job").try_lock()?)?;
    let findings = format!("{:?}", client.doctor()?);
    assert_contains(findings, "grant +wait");
    Ok(())
}
