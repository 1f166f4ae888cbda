//! Which connections transactions share, and how long they keep the extra ones.

use leasehold::MutexGuard;
use redis::pipe;
use test_support::prelude::*;

/// Returns a server with room for many clients, whatever its version and descriptor limit.
fn large_server() -> ProxiedServer {
    let redis = ProxiedServer::start();
    let info = reply_with("+maxclients:10000");
    redis.proxy.always(named("INFO"), info);
    redis
}

/// Runs `transaction` on `count` threads, and `observe` once `stuck` withholds all their replies.
fn while_stuck(
    client: &Client,
    count: usize,
    stuck: &RuleHandle,
    transaction: fn(&MutexGuard),
    observe: impl FnOnce(),
) {
    let mut callers = Vec::new();
    for number in 1..=count {
        let mutex = client.mutex(format!("item{number}"));
        callers.push(thread::spawn(move || transaction(&mutex.lock().unwrap())));
        let has_arrived = stuck.wait_hits(number, TIMEOUT);
        assert!(has_arrived, "transaction {number} waits for another");
    }
    observe();
    stuck.remove();
    callers.into_iter().for_each(join_thread);
}

#[test]
fn slow_reads_delay_no_other_read_while_a_connection_is_free() {
    let redis = large_server();
    let client = client_with_long_timeouts(redis.builder());
    let is_large = |request: &Request| request.contains("large");
    let slow = redis.proxy.always(is_large, Action::WithholdReply);
    let read_large = |guard: &MutexGuard| guard.transaction(pipe().get("large")).unwrap();
    while_stuck(&client, 12, &slow, read_large, || {
        let mutex = client.mutex("other");
        let read_small = move || mutex.lock()?.transaction::<()>(pipe().get("small"));
        join_thread(thread::spawn(read_small)).unwrap();
    });
}

#[test]
#[ignore = "long level"]
fn idle_client_closes_the_extra_connections_of_a_burst() {
    let redis = large_server();
    let client = client_with_long_timeouts(redis.builder());
    let commits = redis.proxy.always(named("INCRBY"), Action::WithholdReply);
    let sell = |guard: &MutexGuard| guard.transaction(pipe().incr("sold", 1)).unwrap();
    while_stuck(&client, 30, &commits, sell, || {
        assert!(redis.proxy.connections() >= 30);
    });
    eventually_within(secs(90), "the extra connections are closed", || {
        redis.proxy.connections() <= max_connections(DEFAULT_POOL_SIZE)
    });
    sell(&client.mutex("item").lock().unwrap());
}
