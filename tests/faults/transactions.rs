//! A holder's writes survive any outage that its lock survives.

use leasehold::ErrorKind::{Cancelled, Indeterminate, Lost, Unavailable};
use leasehold::testing::age_connections;
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

const LOCK: &str = "{a}lock";
const DATA: &str = "{a}data";

fn increment(guard: &leasehold::MutexGuard) -> leasehold::Result<()> {
    guard.transaction(pipe().incr(DATA, 1).ignore())
}

#[rstest]
#[ignore = "long level"]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::replicated(Replicated::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::start())]
fn batch_writes_exactly_once_through_a_freeze(#[case] servers: impl Topology) -> TestResult {
    const THREADS: usize = 64;
    const ITEMS: usize = 4;
    let client = servers.builder().build()?;
    let node = servers.node();
    // The server freezes between the two round trips of one transaction.
    let server = node.server.clone();
    let freeze = move |r: &Request| r.name() == "INCRBY" && server.pause().is_ok();
    let frozen = node.proxy.once(freeze, Action::DelayRequest(ms(0)));
    thread::scope(|scope| {
        scope.spawn(|| {
            assert!(frozen.wait_hit(TIMEOUT));
            thread::sleep(secs(5));
            node.server.resume().unwrap();
        });
        for_each(0..THREADS, |thread| {
            let value = client.shared_value::<usize>(format!("value:{thread}"));
            for item in 0..ITEMS {
                if thread % 2 == 0 {
                    let name = format!("{LOCK}:{thread}:{item}");
                    increment(&client.mutex(name).lock().unwrap()).unwrap();
                }
                value.update(|count| *count += 1).unwrap();
            }
            assert_eq!(value.get().unwrap(), ITEMS);
        });
    });
    assert_eq!(
        node.query::<usize>(&format!("GET {DATA}")),
        THREADS / 2 * ITEMS
    );
    Ok(())
}

#[rstest]
#[case::before_the_check("WATCH", Lost)]
#[ignore = "long level"]
#[case::before_the_commit("INCRBY", Indeterminate)]
fn write_that_outlasts_its_lease_is_not_applied_under_the_next_holder(
    #[case] stalled: &'static str,
    #[case] kind: ErrorKind,
) -> TestResult {
    let redis = ProxiedServer::start();
    let guard = redis.client_with_ttl(secs(3)).mutex(LOCK).lock()?;
    let proxy = Arc::downgrade(&redis.proxy);
    let stall = move |request: &Request| {
        let is_match = named(stalled)(request);
        if is_match {
            proxy.upgrade().unwrap().black_hole(true);
        }
        is_match
    };
    let delivered = redis.proxy.once(stall, Action::DelayReply(ms(0)));
    assert_err(increment(&guard), kind);

    let _next = redis.direct_client().mutex(LOCK).try_lock_for(TIMEOUT)?;
    redis.proxy.black_hole(false);
    assert!(delivered.wait_hit(TIMEOUT));
    assert!(!redis.exists(DATA));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn retries_end_when_those_of_lock_would() -> TestResult {
    let redis = ProxiedServer::start();
    let guard = redis.client_with_ttl(secs(5)).mutex(LOCK).lock()?;
    let outage = redis.proxy.always(named("WATCH"), loading_error());
    let (elapsed, result) = timed(|| increment(&guard));
    assert_in_time(elapsed, secs(5), "the transaction");
    let error = assert_err(result, Unavailable);
    assert!(!error.is_indeterminate(), "{error:?}");
    outage.remove();
    Ok(increment(&guard)?)
}

#[test]
fn cancelled_client_stops_retrying_but_can_still_write() -> TestResult {
    let redis = ProxiedServer::start();
    let token = CancellationToken::new();
    let client = redis.builder().cancelled_by(&token).build()?;
    let guard = client.mutex(LOCK).lock()?;
    let outage = redis.proxy.always(named("WATCH"), loading_error());
    thread::scope(|scope| {
        scope.spawn(|| {
            outage.wait_hits(2, TIMEOUT);
            token.cancel();
        });
        let error = assert_err(increment(&guard), Cancelled);
        assert!(!error.is_indeterminate(), "{error:?}");
    });
    outage.remove();
    Ok(increment(&guard)?)
}

#[test]
fn commit_waits_for_a_frozen_replica() -> TestResult {
    let servers = Replicated::start();
    let guard = servers.builder().build()?.mutex(LOCK).lock()?;
    servers.replica.pause()?;
    thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(secs(3));
            servers.replica.resume().unwrap();
        });
        increment(&guard)
    })?;
    assert_eq!(servers.replica.query::<u32>(&format!("GET {DATA}")), 1);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn late_commit_by_a_replaced_primary_is_not_reported_as_a_success() -> TestResult {
    let fixture = SentinelFixture::start();
    let [primary, replica] = &fixture.servers;
    let proxy = Proxy::to(primary);
    let direct = primary.port();
    let proxied = proxy.port();
    let builder = fixture
        .builder()
        .ttl(secs(60))
        .address_mapping(move |host, port| {
            (host.to_owned(), if port == direct { proxied } else { port })
        });
    let guard = builder.build()?.mutex(LOCK).lock()?;
    wait_for_sync(primary);
    fixture.stop_replication();
    let committed = proxy.once(named("EXEC"), Action::DelayReply(secs(5)));
    thread::scope(|scope| {
        scope.spawn(|| {
            assert!(committed.wait_hit(TIMEOUT));
            proxy.black_hole(true);
            primary.pause().unwrap();
            fixture.wait_for_failover();
            proxy.black_hole(false);
        });
        assert_err(increment(&guard), Indeterminate);
    });
    assert!(!replica.query::<bool>(&format!("EXISTS {DATA}")));
    Ok(())
}

/// An old connection is replaced before its next use, so no request fails on it.
#[rstest]
#[case::busy_client(secs(0))]
#[case::idle_client(secs(300))]
fn proxy_that_takes_over_an_address_is_refused(#[case] idle_for: Duration) -> TestResult {
    let redis = ProxiedServer::start();
    let client = client_with_long_timeouts(redis.builder());
    increment(&client.mutex(LOCK).lock()?)?;

    redis.proxy.disconnect_all();
    redis.proxy.ignore_watch();
    age_connections(&client, idle_for);
    let guard = client.mutex(LOCK).lock()?;
    assert_err(increment(&guard), ErrorKind::Unsupported);
    assert_eq!(redis.query::<u32>(&format!("GET {DATA}")), 1);
    Ok(())
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn proxy_that_takes_over_a_host_name_is_refused() {
    with_fake_dns(|| -> TestResult {
        let redis = ProxiedServer::start();
        redis.proxy.ignore_watch();
        let port = redis.server.port();
        let direct = Host::start(port);
        let proxied = Host::forwarding(port, redis.proxy.port());
        point_alias_at(&name_of([&direct]));
        let builder = Client::builder().url(format!("redis://{ALIAS}:{port}"));
        let client = client_with_long_timeouts(builder);
        increment(&client.mutex(LOCK).lock()?)?;

        point_alias_at(&name_of([&proxied]));
        eventually("the client follows the name", || {
            age_connections(&client, secs(300));
            client.ping().unwrap();
            redis.proxy.count(named("PING")) > 0
        });
        let guard = client.mutex(LOCK).lock()?;
        assert_err(increment(&guard), ErrorKind::Unsupported);
        Ok(())
    });
}

/// r2d2 looks for idle connections every 30 seconds.
#[test]
#[ignore = "long level"]
fn proxy_is_refused_after_a_custom_pool_has_closed_the_old_connection() -> TestResult {
    let redis = ProxiedServer::start();
    let manager = leasehold::connection::ConnectionManager::open(redis.proxy.url())?;
    let pool = r2d2::Pool::builder()
        .min_idle(Some(0))
        .idle_timeout(Some(secs(1)))
        .build(manager)?;
    let client = client_with_long_timeouts(Client::builder().pool(pool.clone()));
    increment(&client.mutex(LOCK).lock()?)?;

    redis.proxy.disconnect_all();
    redis.proxy.ignore_watch();
    eventually_within(secs(90), "the pool is empty", || {
        pool.state().connections == 0
    });
    let guard = client.mutex(LOCK).lock()?;
    assert_err(increment(&guard), ErrorKind::Unsupported);
    Ok(())
}

#[test]
fn healthy_client_probes_once() -> TestResult {
    let redis = ProxiedServer::start();
    let client = client_with_long_timeouts(redis.builder());
    for _ in 0..3 {
        increment(&client.mutex(LOCK).lock()?)?;
        age_connections(&client, secs(300));
    }
    assert!(redis.proxy.connections_total() >= 3);
    let is_probe = |request: &Request| request.is_probe && request.name() == "EXEC";
    assert_eq!(redis.proxy.count(is_probe), 1);
    Ok(())
}
