//! Promise: dropping a guard never panics, and takes no longer than the I/O timeout and that of a renewal in progress.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use leasehold::testing::entries;
use leasehold::{ErrorKind, MutexGuard};
use test_support::prelude::*;

#[test]
fn drop_during_a_panic_without_a_server_does_not_panic() {
    let bench = ProxiedServer::start();
    let client = bench.client();
    let lock = |i| client.mutex(format!("m{i}")).lock().unwrap();
    let guards: Vec<MutexGuard> = (0..3).map(lock).collect();
    bench.server.kill().unwrap();
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        let _guards = guards;
        resume_unwind(Box::new(()));
    }));
    assert!(panicked.is_err());
    assert_eq!(entries(&client), 0);
    assert_eq!(client.metrics().release_errors, 3);
}

#[test]
fn dropping_many_guards_takes_one_timeout_while_the_server_is_silent() {
    let bench = ProxiedServer::start();
    let builder = bench.builder().ttl(secs(3600)).io_timeout(secs(1));
    let client = builder.build().unwrap();
    let lock = |i| client.mutex(format!("m{i}")).lock().unwrap();
    let mut guards: Vec<MutexGuard> = (0..100).map(lock).collect();
    bench.proxy.black_hole(true);
    let error = guards.pop().unwrap().unlock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    let (took, ()) = timed(|| drop(guards));
    assert!(took < secs(20), "{took:?}");
    bench.proxy.black_hole(false);
    let mut raw = bench.connection();
    eventually("all are released in the background", || {
        (0..100).all(|i| !exists(&mut raw, &format!("m{i}")))
    });
}

/// Each of them would wait for its own renewal.
#[test]
fn dropping_many_guards_takes_one_timeout_while_they_are_renewed() {
    let bench = ProxiedServer::start();
    let builder = bench.builder().ttl(secs(60)).io_timeout(secs(5));
    let client = builder.build().unwrap();
    let lock = |i| client.mutex(format!("m{i}")).lock().unwrap();
    let guards: Vec<MutexGuard> = (0..50).map(lock).collect();
    bench.proxy.black_hole(true);
    // They begin after 20 s, and fail after 5 s.
    eventually_within(secs(80), "renewals fail", || {
        client.metrics().renewal_failures > 2
    });
    let (took, ()) = timed(|| drop(guards));
    assert!(took < secs(25), "{took:?}");
    assert_eq!(client.metrics().lost, 0);
}

#[test]
fn drop_does_not_wait_for_a_renewal_without_a_reply() {
    let bench = ProxiedServer::start();
    let client = bench.builder().io_timeout(ms(500)).build().unwrap();
    let lost = Action::DropReply;
    let rule = bench.proxy.rule(is_renewal, lost, Times::Always);
    let guard = client.mutex("m").with_ttl(secs(6)).lock().unwrap();
    assert!(rule.wait_hit(TIMEOUT));
    let (took, ()) = timed(|| drop(guard));
    assert!(took < secs(5), "{took:?}");
    eventually("it is released in the background", || {
        !exists(&mut bench.connection(), "m")
    });
    assert_eq!(client.metrics().lost, 0);
}
