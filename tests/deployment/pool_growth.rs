//! Transactions get more than eight connections only on a server that has room for them.

use std::sync::Barrier;

use leasehold::ClientBuilder;
use rstest::rstest;
use test_support::prelude::*;

const THREADS: usize = 48;

fn unchanged(builder: ClientBuilder) -> ClientBuilder {
    builder
}

/// Returns a server whose `INFO` reports `limit`, whatever its version and descriptor limit.
fn server_with_limit(limit: u32) -> ProxiedServer {
    let redis = ProxiedServer::start();
    let info = reply_with(&format!("+maxclients:{limit}"));
    redis.proxy.always(named("INFO"), info);
    redis
}

/// Starts many transactions, and returns how many run at once, which is at least `expected`.
fn concurrent_transactions(redis: &ProxiedServer, client: &Client, expected: usize) -> usize {
    redis.query::<()>("DEL sold");
    let lock = |number| client.mutex(format!("item{number}")).lock().unwrap();
    let guards: Vec<_> = (0..THREADS).map(|n| lock(n).into_sendable()).collect();
    let started = Barrier::new(THREADS + 1);
    let commits = redis.proxy.always(named("EXEC"), Action::WithholdReply);
    let concurrent = thread::scope(|scope| {
        for guard in guards {
            let started = &started;
            scope.spawn(move || {
                started.wait();
                let increment = redis::pipe().incr("sold", 1).clone();
                guard.transaction::<()>(&increment).unwrap();
            });
        }
        started.wait();
        commits.wait_hits(expected, TIMEOUT);
        commits.wait_hits(expected + 1, ms(200));
        let concurrent = commits.hits();
        commits.remove();
        concurrent
    });
    assert_eq!(redis.query::<usize>("GET sold"), THREADS);
    concurrent
}

#[rstest]
#[case::large(5000, unchanged, 32)]
#[case::almost_large(4999, unchanged, 8)]
#[case::explicit_size(10_000, |builder: ClientBuilder| builder.pool_size(8), 8)]
#[ignore = "long level"]
fn transactions_use_the_connections_that_the_server_has_room_for(
    #[case] limit: u32,
    #[case] configure: fn(ClientBuilder) -> ClientBuilder,
    #[case] expected: usize,
) {
    let redis = server_with_limit(limit);
    let client = client_with_long_timeouts(configure(redis.builder()));
    assert_eq!(concurrent_transactions(&redis, &client, expected), expected);
    let asks_for_settings = |request: &Request| request.name() == "INFO" && !is_survey(request);
    assert_eq!(redis.proxy.count(asks_for_settings), 1);
}

#[rstest]
#[case::small("CONFIG SET maxclients 100")]
#[ignore = "long level"]
#[case::unknown("ACL SETUSER default -info")]
fn small_or_unknown_limit_keeps_eight_connections(#[case] setup: &str) {
    let redis = ProxiedServer::start();
    redis.query::<()>(setup);
    let client = client_with_long_timeouts(redis.builder());
    assert_eq!(concurrent_transactions(&redis, &client, 8), 8);
    assert!(redis.proxy.connections_total() <= max_connections(DEFAULT_POOL_SIZE));
}

#[test]
#[ignore = "long level"]
fn limit_is_asked_for_once_the_pool_is_busy_if_eviction_is_allowed() {
    let redis = server_with_limit(10_000);
    let client = client_with_long_timeouts(redis.builder().allow_eviction(true));
    assert!(concurrent_transactions(&redis, &client, 8) >= 8);
    assert_eq!(concurrent_transactions(&redis, &client, 32), 32);
}

#[test]
#[ignore = "long level"]
fn locking_alone_keeps_eight_connections() {
    let redis = server_with_limit(10_000);
    redis.proxy.set_latency(ms(5));
    let client = client_with_long_timeouts(redis.builder());
    for_each(0..THREADS, |number| {
        for _ in 0..10 {
            drop(client.mutex(format!("item{number}")).lock().unwrap());
        }
    });
    assert!(redis.proxy.connections_total() <= max_connections(DEFAULT_POOL_SIZE));
}
