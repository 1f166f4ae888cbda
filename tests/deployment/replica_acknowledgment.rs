//! With `min_replicas`, an operation succeeds only after a replica has acknowledged it.

use std::thread;

use leasehold::{Client, ErrorKind, Wait};
use test_support::prelude::*;

fn start() -> (Replicated, Client) {
    let servers = Replicated::start();
    let client = servers.builder().build().unwrap();
    (servers, client)
}

/// Freezes the replica and loses the next reply to `script`. The retry then runs on a new
/// connection, where `WAIT` does not cover the first attempt's writes.
fn force_retry(servers: &Replicated, script: &'static str) {
    servers.replica.pause().unwrap();
    servers.proxy().rule(
        move |c| c.runs(script),
        Action::DisconnectBeforeReply,
        Times::Once,
    );
}

#[test]
fn wait_continues_after_a_demotion() {
    for_each([LockType::Mutex, LockType::Write], |kind| {
        let servers = Replicated::start();
        let lock = kind.of(&client_with_long_timeouts(servers.builder()), "job");
        let mut raw = servers.node.connection();
        servers.replica.pause().unwrap();
        thread::scope(|scope| {
            let wait = Wait::for_duration(secs(30)).through_outages();
            let waiter = scope.spawn(|| lock.acquire(AcquireMethod::With(wait)).map(drop));
            eventually("the client blocks in WAIT", || {
                query::<String>(&mut raw, "INFO clients").contains("blocked_clients:1")
            });
            query::<()>(&mut raw, "REPLICAOF 127.0.0.1 1");
            query::<()>(&mut raw, "REPLICAOF NO ONE");
            servers.replica.resume().unwrap();
            waiter.join().unwrap().unwrap();
        });
    });
}

#[test]
fn retried_completion_needs_the_replica() {
    let (servers, client) = start();
    let run = client.once("job").begin().unwrap().unwrap();
    force_retry(&servers, "release");
    assert_eq!(error_kind(run.complete()), Some(ErrorKind::Replication));
}

#[test]
fn invalidation_needs_the_replica() {
    let (servers, client) = start();
    let once = client.once("job");
    let seen = once
        .get_or_try_init(|_| Ok::<_, leasehold::Error>("42"))
        .unwrap();
    servers.replica.pause().unwrap();
    assert_eq!(
        error_kind(once.invalidate(&seen)),
        Some(ErrorKind::Replication)
    );
}

#[test]
fn retried_downgrade_needs_the_replica() {
    let (servers, client) = start();
    let guard = client.rw_lock("job").write().unwrap();
    force_retry(&servers, "permits_downgrade");
    assert_eq!(error_kind(guard.downgrade()), Some(ErrorKind::Replication));
}

#[test]
fn no_op_extend_needs_the_replica() {
    for_each(
        [LockType::Mutex, LockType::Write, LockType::Permit],
        |kind| {
            let (servers, client) = start();
            let guard = kind
                .of(&client, "job")
                .with_fixed_lease(secs(30))
                .lock()
                .unwrap();
            // Without the record, a mutex has no other key to refresh.
            servers.node.query::<()>("DEL {job}:lh");
            servers.replica.pause().unwrap();
            assert_eq!(
                error_kind(guard.extend(secs(300))),
                Some(ErrorKind::Replication)
            );
            servers.proxy().disconnect_all();
            assert_eq!(
                error_kind(guard.extend(secs(200))),
                Some(ErrorKind::Replication)
            );
        },
    );
}

#[test]
fn set_permits_needs_the_replica() {
    let (servers, client) = start();
    force_retry(&servers, "permits_set_limit");
    let result = client.semaphore("job", 10).set_permits(2);
    assert_eq!(error_kind(result), Some(ErrorKind::Replication));
}
