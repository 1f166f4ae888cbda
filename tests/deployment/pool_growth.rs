//! Transactions get more than eight connections only on a server that has room for them.

use std::sync::Barrier;

use leasehold::{ClientBuilder, ErrorKind, MutexGuard};
use rstest::rstest;
use test_support::prelude::*;

const THREADS: usize = 48;
/// Of the 32 connections for transactions, the reads share one.
const MAX_WRITES: usize = 31;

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
    during_writes(redis, client, THREADS, |commits| {
        commits.wait_hits(expected, TIMEOUT);
        commits.wait_hits(expected + 1, ms(200));
        commits.hits()
    })
}

/// Starts `count` transactions, and calls `observe` with the rule that withholds their replies.
fn during_writes<T>(
    redis: &ProxiedServer,
    client: &Client,
    count: usize,
    observe: impl FnOnce(&RuleHandle) -> T,
) -> T {
    redis.query::<()>("DEL sold");
    let lock = |number| client.mutex(format!("item{number}")).lock().unwrap();
    let guards: Vec<_> = (0..count).map(|n| lock(n).into_sendable()).collect();
    let started = Barrier::new(count + 1);
    let commits = redis.proxy.always(named("INCRBY"), Action::WithholdReply);
    let observed = thread::scope(|scope| {
        for guard in guards {
            let started = &started;
            scope.spawn(move || {
                started.wait();
                let increment = redis::pipe().incr("sold", 1).clone();
                guard.transaction::<()>(&increment).unwrap();
            });
        }
        started.wait();
        let observed = observe(&commits);
        commits.remove();
        observed
    });
    assert_eq!(redis.query::<usize>("GET sold"), count);
    observed
}

#[rstest]
#[case::large(5000, unchanged, MAX_WRITES)]
#[case::almost_large(4999, unchanged, 8)]
#[case::explicit_size(10_000, |builder: ClientBuilder| builder.pool_size(8), 8)]
fn transactions_use_the_connections_that_the_server_has_room_for(
    #[case] limit: u32,
    #[case] configure: fn(ClientBuilder) -> ClientBuilder,
    #[case] expected: usize,
) {
    let redis = server_with_limit(limit);
    let client = client_with_long_timeouts(configure(redis.builder()));
    assert_eq!(concurrent_transactions(&redis, &client, expected), expected);
    assert_eq!(redis.proxy.count(named("INFO")), 1);
}

#[rstest]
#[case::small("CONFIG SET maxclients 100")]
#[case::unknown("ACL SETUSER default -info")]
fn small_or_unknown_limit_keeps_eight_connections(#[case] setup: &str) {
    let redis = ProxiedServer::start();
    redis.query::<()>(setup);
    let client = client_with_long_timeouts(redis.builder());
    assert_eq!(concurrent_transactions(&redis, &client, 8), 8);
    assert!(redis.proxy.connections_total() <= max_connections(DEFAULT_POOL_SIZE));
}

#[test]
fn limit_is_asked_for_once_the_pool_is_busy_if_eviction_is_allowed() {
    let redis = server_with_limit(10_000);
    let client = client_with_long_timeouts(redis.builder().allow_eviction(true));
    assert!(concurrent_transactions(&redis, &client, 8) >= 8);
    assert_eq!(
        concurrent_transactions(&redis, &client, MAX_WRITES),
        MAX_WRITES
    );
}

#[test]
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

fn read(guard: &MutexGuard, key: &str) -> leasehold::Result<i64> {
    let (value,) = guard.transaction(redis::pipe().get(key))?;
    Ok(value)
}

#[test]
fn reads_share_one_connection_while_writes_have_all_others() {
    let redis = server_with_limit(10_000);
    let client = client_with_long_timeouts(redis.builder());
    during_writes(&redis, &client, THREADS, |commits| {
        assert!(commits.wait_hits(MAX_WRITES, TIMEOUT));
        for_each(0..THREADS as i64, |number| {
            let (key, value) = (format!("count{number}"), i64::MAX - number);
            redis.query::<()>(&format!("SET {key} {value}"));
            let guard = client.mutex(format!("reader{number}")).lock().unwrap();
            for _ in 0..5 {
                assert_eq!(read(&guard, &key).unwrap(), value);
            }
        });
    });
    assert!(redis.proxy.connections_total() <= max_connections(32));
}

/// Calls `test` with a guard whose reads begin on the shared connection. `count` is 7.
fn with_busy_pool(test: impl FnOnce(&ProxiedServer, &MutexGuard)) {
    let redis = server_with_limit(10_000);
    redis.query::<()>("SET count 7");
    let client = client_with_long_timeouts(redis.builder());
    let guard = client.mutex("reader").lock().unwrap();
    during_writes(&redis, &client, DEFAULT_POOL_SIZE, |commits| {
        assert!(commits.wait_hits(DEFAULT_POOL_SIZE, TIMEOUT));
        test(&redis, &guard);
    });
}

#[test]
fn shared_read_is_fenced() {
    with_busy_pool(|redis, guard| {
        assert_eq!(read(guard, "count").unwrap(), 7);
        redis
            .direct_client()
            .mutex("reader")
            .force_unlock()
            .unwrap();
        assert_err(read(guard, "count"), ErrorKind::Lost);
    });
}

#[test]
fn error_of_a_shared_read_does_not_affect_the_next() {
    with_busy_pool(|redis, guard| {
        redis.query::<()>("RPUSH list 1");
        assert_err(read(guard, "list"), ErrorKind::Command);
        let without_a_key = redis::pipe().cmd("GET").clone();
        assert_err(guard.transaction::<()>(&without_a_key), ErrorKind::Command);
        assert_eq!(read(guard, "count").unwrap(), 7);
    });
}

#[rstest]
fn shared_read_survives_a_fault(
    #[values("WATCH", "MULTI", "EXEC")] command: &'static str,
    #[values(Action::Reject, Action::DisconnectBeforeReply)] fault: Action,
) {
    with_busy_pool(|redis, guard| {
        let fault = redis.proxy.once(named(command), fault);
        assert_eq!(read(guard, "count").unwrap(), 7);
        assert_eq!(fault.hits(), 1);
        redis.query::<()>("SET count 8");
        assert_eq!(read(guard, "count").unwrap(), 8);
    });
}
