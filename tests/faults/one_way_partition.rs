//! Cleanup by a client whose requests arrive but which receives no replies.

use std::sync::atomic::{AtomicBool, Ordering};

use test_support::prelude::*;

/// Empties the script cache, and returns a lock whose lease outlasts the test.
fn uncached_lock<T: Topology>(servers: &T, kind: LockType, name: &str) -> AnyLock {
    query::<()>(&mut servers.connection(name), "SCRIPT FLUSH");
    let builder = servers.builder().ttl(secs(60)).io_timeout(secs(1));
    kind.of(&builder.build().unwrap(), name)
}

matrix!(rollback_needs_no_reply);
fn rollback_needs_no_reply<T: Topology>(servers: &T, kind: LockType) {
    let lock = uncached_lock(servers, kind, "job");
    // Caches the acquire script only.
    let _other = kind.of(&servers.direct_client(), "other").lock().unwrap();
    let has_begun = AtomicBool::new(false);
    let from_acquire_on = move |command: &Request| {
        let is_acquire = kind.matches_script("acquire", "job", command);
        has_begun.fetch_or(is_acquire, Ordering::SeqCst) || is_acquire
    };
    servers
        .proxy()
        .rule(from_acquire_on, Action::DropReply, Times::Always);
    lock.try_lock().unwrap_err();
    eventually("the grant is rolled back", || kind.is_free(servers, "job"));
    let info = kind.of(&servers.direct_client(), "job").inspect().unwrap();
    assert!(info.fencing_token.is_some(), "the lock was never granted");
}

matrix!(background_release_needs_no_reply);
fn background_release_needs_no_reply<T: Topology>(servers: &T, kind: LockType) {
    let lock = uncached_lock(servers, kind, "job");
    let guard = lock.lock().unwrap();
    let release = move |command: &Request| kind.matches_script("release", "job", command);
    servers
        .proxy()
        .rule(release, Action::DropRequest, Times::Once);
    servers
        .proxy()
        .rule(|_| true, Action::DropReply, Times::Always);
    guard.unlock().unwrap_err();
    eventually("the lock is released", || kind.is_free(servers, "job"));
}

/// The waiter polls on a separate connection, so its pooled connection is idle when it times out.
#[test]
fn rollback_on_an_idle_connection_sends_no_ping() {
    let scene = ProxiedServer::start();
    let _guard = LockType::Fair
        .of(&scene.direct_client(), "job")
        .hold_in_background();
    let mutex = scene.client().fair_mutex("job");
    mutex.try_lock_for(secs(5) / 2).unwrap_err();
    eventually("the waiter leaves", || scene.proxy.count(is_leave) > 0);
    let commands = scene.proxy.commands();
    let leave = commands.iter().position(|c| is_leave(c)).unwrap();
    assert_eq!(commands[leave].name(), "EVAL");
    assert_ne!(commands[leave - 1].name(), "PING");
}
