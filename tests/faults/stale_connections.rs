//! Connections that were closed while idle, or that break during a request.

use std::thread;

use leasehold::{Client, ErrorKind};
use test_support::prelude::*;

matrix!(unlock_on_a_stale_connection_reports_the_loss);
fn unlock_on_a_stale_connection_reports_the_loss<T: Topology>(servers: &T, kind: LockType) {
    let client = servers.builder().build().unwrap();
    let guard = kind.of(&client, "job").lock().unwrap();
    servers.proxy().disconnect_all();
    let rival = kind.conflicting().of(&servers.direct_client(), "job");
    assert!(rival.force_unlock().unwrap());
    let next = rival.hold_in_background();
    // Connections are validated after one second of idle time.
    thread::sleep(ms(1100));
    let error = guard.unlock().unwrap_err();
    assert!(error.is_lost(), "{error:?}");
    next.unlock().unwrap();
}

matrix!(interrupted_unlock_of_a_lost_lock_is_indeterminate);
fn interrupted_unlock_of_a_lost_lock_is_indeterminate<T: Topology>(servers: &T, kind: LockType) {
    let client = servers.builder().build().unwrap();
    let guard = kind.of(&client, "job").lock().unwrap();
    assert!(
        kind.of(&servers.direct_client(), "job")
            .force_unlock()
            .unwrap()
    );
    let release = move |command: &Request| kind.matches_script("release", "job", command);
    servers
        .proxy()
        .rule(release, Action::DisconnectBeforeReply, Times::Once);
    assert_eq!(error_kind(guard.unlock()), Some(ErrorKind::Indeterminate));
}

matrix!(interrupted_force_unlock_is_indeterminate);
fn interrupted_force_unlock_is_indeterminate<T: Topology>(servers: &T, kind: LockType) {
    let _guard = kind.of(&servers.direct_client(), "job").lock().unwrap();
    let force = move |command: &Request| kind.matches_script("force", "job", command);
    servers
        .proxy()
        .rule(force, Action::DisconnectBeforeReply, Times::Once);
    let lock = kind.of(&servers.builder().build().unwrap(), "job");
    assert_eq!(
        error_kind(lock.force_unlock()),
        Some(ErrorKind::Indeterminate)
    );
}

#[test]
fn interrupted_release_after_a_closure_is_indeterminate() {
    let scene = ProxiedServer::start();
    scene
        .proxy
        .rule(is_release, Action::DisconnectBeforeReply, Times::Once);
    let result = scene
        .client()
        .mutex("job")
        .with(|_| scene.query::<()>("DEL job"));
    assert_eq!(error_kind(result), Some(ErrorKind::Indeterminate));
}

#[test]
fn interrupted_multi_mutex_unlock_is_indeterminate() {
    let scene = ProxiedServer::start();
    let guard = scene.client().multi_mutex(["a", "b"]).lock().unwrap();
    scene.query::<()>("DEL a");
    scene.proxy.rule(
        |c| c.runs_on("release", "a"),
        Action::DisconnectBeforeReply,
        Times::Once,
    );
    assert_eq!(error_kind(guard.unlock()), Some(ErrorKind::Indeterminate));
    assert!(!scene.exists("b"));
}

#[test]
fn interrupted_forget_is_indeterminate() {
    let scene = ProxiedServer::start();
    let once = scene.client().once("job");
    once.begin().unwrap().unwrap().complete().unwrap();
    scene.proxy.rule(
        |c| c.runs("once_discard"),
        Action::DisconnectBeforeReply,
        Times::Once,
    );
    assert_eq!(error_kind(once.forget()), Some(ErrorKind::Indeterminate));
}

matrix!(fifo_survives_a_server_idle_timeout, standalone: Standalone, sentinel: Sentinel, cluster: Cluster);
fn fifo_survives_a_server_idle_timeout<T: Topology>(servers: &T, kind: LockType) {
    let mut raw = servers.connection("job");
    query::<()>(&mut raw, "CONFIG SET timeout 2");
    let lock = kind.conflicting().of(&servers.direct_client(), "job");
    let guard = lock.lock().unwrap();
    let wait = |kind: LockType| {
        let lock = kind.of(&servers.builder().build().unwrap(), "job");
        lock.try_lock_for(secs(30)).unwrap().fencing_token()
    };
    thread::scope(|scope| {
        let first = scope.spawn(|| wait(kind));
        eventually("the first waiter is queued", || lock.waiters() == 1);
        // This connection times out no earlier than the waiter's pooled connection.
        let mut canary = servers.connection("job");
        query::<()>(&mut canary, "CLIENT SETNAME canary");
        eventually("idle connections are closed", || {
            thread::sleep(ms(100));
            !query::<String>(&mut raw, "CLIENT LIST").contains("canary")
        });
        let second = scope.spawn(|| wait(kind.conflicting()));
        eventually("the second waiter is queued", || lock.waiters() == 2);
        guard.unlock().unwrap();
        assert!(first.join().unwrap() < second.join().unwrap());
    });
}

#[test]
fn stale_sentinel_connection_does_not_fail_try_lock() {
    let scene = ProxiedServer::start();
    let sentinel = start_sentinel(scene.server.port(), 1, 60_000);
    let proxy = Proxy::start(format!("127.0.0.1:{}", sentinel.port()));
    let client = Client::builder()
        .sentinel(SERVICE_NAME, [proxy.url()])
        .build()
        .unwrap();
    client.ping().unwrap();
    // Both outlast the cached discovery. Only the first triggers idle validation.
    for idle in [ms(1100), ms(600)] {
        proxy.disconnect_all();
        thread::sleep(idle);
        client.mutex("job").try_lock().unwrap().unlock().unwrap();
    }
}
