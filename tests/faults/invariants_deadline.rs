//! Promise: a guard is valid until its deadline. It is counted by the boot clock, from before the request was sent, and with a margin.

use std::thread;
use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::testing::{entries, suspend};
use test_support::prelude::*;

/// The margin for clocks that run at different speeds.
fn margin(ttl: Duration) -> Duration {
    ttl / 100 + ms(2)
}

#[test]
fn lease_counts_from_before_its_request_was_sent() {
    let bench = ProxiedServer::start();
    let (ttl, delay) = (secs(9), ms(500));
    let most = ttl - margin(ttl) - delay;
    let slow = || Action::DelayReply(delay);
    bench.proxy.rule(is_acquire, slow(), Times::Once);
    bench.proxy.rule(is_renewal, slow(), Times::Always);
    let client = bench.client_with_ttl(ttl);
    let guard = client.mutex("m").lock().unwrap();
    assert!(guard.remaining() <= most);
    eventually("the lock is renewed", || client.metrics().renewals == 1);
    assert!(guard.remaining() <= most);
    let fixed = client.mutex("fixed").with_fixed_lease(secs(60));
    let fixed = fixed.lock().unwrap();
    fixed.extend(ttl).unwrap();
    assert!(fixed.remaining() <= most);
}

#[test]
fn server_keeps_a_lock_for_longer_than_the_client_relies_on_it() {
    let bench = ProxiedServer::start();
    let ttl = secs(1000);
    let guard = bench.client_with_ttl(ttl).mutex("m").lock().unwrap();
    let there = Duration::from_millis(pttl(&mut bench.connection(), "m").unsigned_abs());
    assert!(guard.remaining() + ttl / 100 <= there);
}

#[test]
fn grant_that_arrives_after_its_lease_is_undone() {
    let bench = ProxiedServer::start();
    let client = bench.client_with_ttl(secs(30));
    let late = Action::DelayReply(secs(1));
    let rule = bench.proxy.rule(is_acquire, late, Times::N(2));
    let suspend_at = |hits| {
        assert!(rule.wait_hits(hits, TIMEOUT));
        suspend(&client, secs(31));
    };
    thread::scope(|scope| {
        scope.spawn(|| suspend_at(1));
        let error = client.mutex("tried").try_lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::LeaseTooShort, "{error}");
    });
    eventually("the lock is free", || {
        !exists(&mut bench.connection(), "tried")
    });
    // A thread that waits tries again.
    thread::scope(|scope| {
        scope.spawn(|| suspend_at(2));
        client.mutex("waited").lock().unwrap().verify().unwrap();
    });
    assert_eq!(entries(&client), 0);
}

#[test]
fn lost_lock_does_not_stop_its_thread_from_waiting_for_it() {
    let bench = ProxiedServer::start();
    let client = bench.client_with_ttl(secs(30));
    let guard = client.mutex("m").lock().unwrap();
    suspend(&client, secs(30));
    // The server still has the lock, because only the client's clock moved.
    let error = client.mutex("m").try_lock_for(ms(200)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert_eq!(guard.unlock().unwrap_err().kind(), ErrorKind::Lost);
}

#[test]
fn renewal_that_is_confirmed_after_the_deadline_does_not_count() {
    let bench = ProxiedServer::start();
    let client = bench.client_with_ttl(secs(9));
    let late = Action::DelayReply(secs(1));
    let rule = bench.proxy.rule(is_renewal, late, Times::Once);
    let guard = client.mutex("m").lock().unwrap();
    assert!(rule.wait_hit(TIMEOUT));
    // Past the deadline, but not past that of the new lease.
    suspend(&client, secs(7));
    eventually("the loss is noticed", || client.metrics().lost == 1);
    assert!(guard.check().is_err() && has_ended(&guard));
}

#[test]
fn dropping_a_lost_guard_does_not_harm_the_next_holder() {
    let bench = ProxiedServer::start();
    let client = bench.client_with_ttl(secs(30));
    let guard = client.mutex("m").lock().unwrap();
    suspend(&client, secs(30));
    assert!(delete(&mut bench.connection(), "m"));
    let next = bench
        .direct_client_with_ttl(secs(30))
        .mutex("m")
        .lock()
        .unwrap();
    let released = bench.watch(runs_on("release", "m"));
    drop(guard);
    assert!(released.wait_hit(TIMEOUT));
    next.verify().unwrap();
    next.unlock().unwrap();
}

#[test]
fn shortened_lease_ends_in_time() {
    let bench = ProxiedServer::start();
    let mutex = bench.client().mutex("m").with_fixed_lease(secs(300));
    let guard = mutex.lock().unwrap();
    // The renewal thread falls asleep until the first end.
    thread::sleep(ms(200));
    guard.extend(secs(1)).unwrap();
    wait_until_ended(&guard);
}
