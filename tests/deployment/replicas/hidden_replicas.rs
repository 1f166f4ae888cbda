//! Servers whose `INFO` does not list their replicas, so that the client has to count them.

use leasehold::inspect::Severity;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::shard::{Shard, awaits_replica, is_wait};
use crate::deployment::helpers::assert_contains;

#[rstest]
#[ignore = "long level"]
fn new_client_waits_for_every_replica(
    #[values(Info::Hidden, Info::Placeholder, Info::Denied)] info: Info,
) -> TestResult {
    let shard = Shard::hosted(info, 2);
    let guard = shard.builder().build()?.mutex("job").lock()?;
    assert!(awaits_replica(&shard, 0, &guard) && awaits_replica(&shard, 1, &guard));
    Ok(())
}

#[rstest]
fn server_without_replicas_is_never_asked_to_wait_for_a_write(
    #[values(Info::Hidden, Info::Placeholder, Info::Denied)] info: Info,
) -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.show(info);
    let client = client_with_long_timeouts(redis.builder());
    client.mutex("job").try_lock()?.unlock()?;
    assert_eq!(redis.proxy.count(is_wait), 0);
    Ok(())
}

/// This server would look at the timeout of the count only once a second, if nothing woke it.
#[test]
#[ignore = "needs a quiet machine"]
fn serial_alone_count_costs_a_new_client_less_than_a_tenth_of_a_second() -> TestResult {
    let redis = ProxiedServer::with_args(["--hz", "1"]);
    redis.proxy.show(Info::Hidden);
    let mut times = Vec::new();
    for _ in 0..9 {
        let mutex = redis.client().mutex("job");
        let (elapsed, guard) = timed(|| mutex.try_lock());
        guard?.unlock()?;
        times.push(elapsed);
    }
    times.sort_unstable();
    println!("first calls {times:?}");
    assert!(times[4] < ms(100));
    Ok(())
}

#[test]
fn count_costs_two_round_trips_and_one_connection() -> TestResult {
    let redis = ProxiedServer::start();
    load_scripts(&mut redis.connection(), &["mutex/"]);
    redis.proxy.show(Info::Denied);
    let client = client_with_long_timeouts(redis.builder());
    let _guard = client.mutex("job").lock()?;
    // The `PING` that ends the count is a round trip too, if the server has replied before it.
    assert!(redis.proxy.round_trips() <= 2 + 2 + 1);
    assert_eq!(redis.proxy.count(named("WAIT")), 2);
    assert_eq!(redis.proxy.connections_total(), 2);
    Ok(())
}

#[test]
fn count_does_not_use_up_the_time_of_a_short_lease() {
    let redis = ProxiedServer::start();
    load_scripts(&mut redis.connection(), &["mutex/"]);
    redis.proxy.show(Info::Denied);
    redis.proxy.set_latency(ms(270));
    let result = repeat_if_stalled(ms(100), || {
        redis
            .client_with_ttl(secs(4))
            .mutex("job")
            .try_lock()
            .map(drop)
    });
    result.unwrap();
}

/// Its offset is zero, like that of a replica that is still loading.
#[rstest]
#[ignore = "long level"]
fn replica_that_has_just_attached_to_a_quiet_primary_is_awaited(
    #[values(Info::Listed, Info::Hidden, Info::Placeholder, Info::Denied)] info: Info,
) -> TestResult {
    let redis = ProxiedServer::with_args(["--repl-diskless-sync-delay", "0"]);
    redis.proxy.show(info);
    let _replica = attach_replica(&redis);
    let client = client_with_long_timeouts(redis.builder());
    let _guard = client.mutex("job").lock()?;
    assert!(redis.proxy.count(is_wait) > 0);
    Ok(())
}

/// A provider replaces a replica first, and promotes the new one soon afterward.
#[rstest]
#[ignore = "long level"]
fn running_client_notices_each_new_replica(
    #[values(Info::Listed, Info::Hidden, Info::Placeholder, Info::Denied)] info: Info,
) -> TestResult {
    let redis = ProxiedServer::with_args(["--repl-diskless-sync-delay", "0"]);
    redis.proxy.show(info);
    let mutex = client_with_long_timeouts(redis.builder()).mutex("job");
    mutex.lock()?.unlock()?;
    let mut replicas = Vec::new();
    for count in [b"1", b"2"] {
        replicas.push(attach_replica(&redis));
        eventually("the client waits for the new replica", || {
            drop(mutex.lock().unwrap());
            redis.proxy.count(|it| is_wait(it) && it.args[1] == count) > 0
        });
    }
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn doctor_reports_what_it_has_counted(
    #[values(Info::Hidden, Info::Placeholder)] info: Info,
    #[values(0, 2)] count: usize,
) -> TestResult {
    let shard = Shard::hosted(info, count);
    let mut findings = shard.builder().build()?.doctor()?;
    findings.retain(|it| it.message.contains("replica") && !it.message.contains("distant"));
    let [finding] = &findings[..] else {
        panic!("{findings:?}");
    };
    assert_eq!(finding.severity, Severity::Advisory);
    assert_contains(&finding.message, &format!("WAIT counts {count}"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn doctor_judges_min_replicas_by_the_count() -> TestResult {
    let shard = Shard::hosted(Info::Hidden, 2);
    for (required, is_unsafe) in [(0, true), (1, false), (3, true)] {
        let builder = shard.builder().min_replicas(required).io_timeout(secs(2));
        let findings = builder.build()?.doctor()?;
        let mut unsafe_ones = findings.iter().filter(|it| it.severity == Severity::Unsafe);
        let is_reported = unsafe_ones.any(|it| it.message.contains("replicas"));
        assert_eq!(is_reported, is_unsafe, "{findings:?}");
    }
    Ok(())
}

/// Returns as soon as the primary lists the replica, without writing anything.
fn attach_replica(primary: &ProxiedServer) -> Server {
    let port = primary.server.port().to_string();
    let replica = Server::start_with(["--replicaof", "127.0.0.1", &port]).unwrap();
    eventually("the replica is online", || {
        let info: String = primary.query("INFO replication");
        info.contains(&format!("port={},state=online", replica.port()))
    });
    replica
}

/// The client reconnects only when the old primary has become a replica. Its successor then misses
/// no replica, and seems to confirm a write that it has never seen.
#[rstest]
#[case::counted_after_the_reply(false)]
#[case::counted_before_the_reply(true)]
#[ignore = "long level"]
fn new_connection_vouches_for_no_earlier_write(#[case] counts_first: bool) -> TestResult {
    let shard = Shard::hosted(Info::Hidden, 1);
    let client = shard.client();
    let proxy = &shard.primary.proxy;
    let is_store = |request: &Request| request.runs("value/store");
    let value = client.shared_value::<u32>("stock");
    value.set(&1)?;
    let store = proxy.once(is_store, Action::WithholdReply);
    let result = thread::scope(|scope| {
        let update = scope.spawn(|| {
            value.update(|stock| {
                *stock = 2;
                shard.links[0].cut();
            })
        });
        assert!(store.wait_hit(TIMEOUT));
        // The demotion would fail the brief `WAIT` behind the write. The server has read both at
        // once, so that `WAIT` has begun by now.
        eventually("the WAIT times out", || {
            let info: redis::InfoDict = shard.primary.query("INFO clients");
            info.get::<u32>("blocked_clients") == Some(0)
        });
        // A connection that has worked, and then breaks, makes the client replace all of them.
        client.ping().unwrap();
        shard.fail_over();
        shard.demote();
        wait_for_replicas(&shard.successor().server, 1);
        let broken = proxy.once(named("PING"), Action::DisconnectBeforeRequest);
        client.ping().unwrap();
        assert_eq!(broken.hits(), 1);
        if counts_first {
            client.mutex("other").lock().unwrap().unlock().unwrap();
        }
        store.remove();
        update.join().unwrap()
    });
    let stored: u32 = shard.successor().query("GET stock");
    assert_eq!(result.is_ok(), stored == 2, "{result:?}");
    Ok(())
}
