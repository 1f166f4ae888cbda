//! Holders that panic or are killed. The lock becomes free, and the next holder learns what happened.

use std::panic::{AssertUnwindSafe, catch_unwind, panic_any};
use std::time::{Duration, Instant};

use leasehold::Predecessor;
use test_support::prelude::*;

cases! {
    all: [panic_releases_the_lock, killed_holder_loses_its_lock_after_the_ttl],
    marked: [clean_release_is_reported_to_the_next_holder, killed_waiter_hides_no_panic],
}

/// Invariant 11: a guard that is dropped by unwinding releases its lock. Only the next holder learns of the panic, and only if
/// the kind of lock records it.
fn panic_releases_the_lock<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.builder().build().unwrap();
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&client, "job"),
    );
    let held = lock.lock().unwrap();
    let (lease, token) = (held.lease(), held.fencing_token().get());
    let unwound = catch_unwind(AssertUnwindSafe(move || {
        let _held = held;
        // A panic without a message, to keep the output of the test clean.
        panic_any(());
    }));
    assert!(unwound.is_err());
    assert!(kind.is_free(&topology, "job"));
    assert!(!lease.is_held());
    // Unlocking a `Once` fails its run, which preserves the crash.
    for (lock, told) in [(&rival, !kind.is_shared()), (&lock, kind == LockType::Once)] {
        let next = lock.try_lock().unwrap();
        assert_eq!(panicked_token(&next), told.then_some(token));
        next.unlock().unwrap();
    }
    assert_eq!(client.metrics().lost, 0, "the lock was released, not lost");
}

/// The role of a child process: holds a lock until it is killed or reads a line.
#[test]
#[ignore = "child process entry point"]
pub(crate) fn hold() {
    let [place, kind, name, ttl] = &child_args()[..] else {
        panic!("four arguments")
    };
    let ttl = Duration::from_millis(ttl.parse().unwrap());
    let builder = builder_from_spec(place).ttl(ttl);
    let client = builder.label("victim").build().unwrap();
    let held = LockType::from_name(kind).of(&client, name).lock().unwrap();
    send_line(held.fencing_token().to_string());
    recv_line();
    held.unlock().unwrap();
    send_line("released");
}

/// dv/redis-semaphore#13, redis-py#554: a process is killed while it renews its lock and another thread waits. The waiter
/// acquires the lock soon after the ttl. It learns that the holder died, if the kind of lock records that.
fn killed_holder_loses_its_lock_after_the_ttl<T: Topology>(kind: LockType) {
    let topology = T::start();
    let ttl = Duration::from_secs(1);
    let mut child = Child::builder(hold)
        .arg(topology.spec())
        .arg(format!("{kind:?}"))
        .arg("job")
        .arg(ttl.as_millis())
        .spawn();
    let token: u64 = child.recv_line(TIMEOUT).parse().unwrap();
    let client = topology.direct_client();
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&client, "job"),
    );
    let info = lock.inspect().unwrap();
    assert!(info.is_locked() && info.holders[0].label.as_deref() == Some("victim"));
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            let next = rival.try_lock_for(secs(20)).unwrap();
            let got = Instant::now();
            if kind.is_shared() {
                assert_eq!(*next.predecessor(), Predecessor::Clean);
            } else {
                assert_eq!(abandoned_token(&next), Some(token));
                assert!(format!("{:?}", next.predecessor()).contains("victim@"));
            }
            assert!(next.fencing_token().get() > token);
            next.unlock().unwrap();
            got
        });
        wait_for_waiter::<T>(&client, &lock);
        let killed = Instant::now();
        child.kill();
        let took = waiter.join().unwrap().duration_since(killed);
        // The waiter may ask up to one heartbeat after the ttl. The rest is for a busy machine.
        assert!(took < ttl + Duration::from_secs(2), "{took:?}");
    });
    assert!(kind.is_free(&topology, "job"));
}

/// A waiter never had the lock, so its death says nothing about the protected data.
fn killed_waiter_hides_no_panic<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.direct_client();
    let lock = kind.of(&client, "job");
    let held = lock.lock().unwrap();
    let token = held.fencing_token().get();
    let mut child = Child::builder(hold)
        .arg(topology.spec())
        .arg(format!("{kind:?}"))
        .arg("job")
        .arg(30_000)
        .spawn();
    wait_for_waiter::<T>(&client, &lock);
    child.kill();
    let unwound = catch_unwind(AssertUnwindSafe(move || {
        let _held = held;
        panic_any(());
    }));
    assert!(unwound.is_err());
    // The lock is reserved for the dead waiter for some seconds.
    let next = lock.try_lock_for(secs(20)).unwrap();
    assert_eq!(
        panicked_token(&next),
        Some(token),
        "{:?}",
        next.predecessor()
    );
    next.unlock().unwrap();
}

/// The predecessor is `Clean` after a release, also by another process, and if there was no holder before.
fn clean_release_is_reported_to_the_next_holder<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.direct_client();
    let lock = kind.of(&client, "job");
    let mut child = Child::builder(hold)
        .arg(topology.spec())
        .arg(format!("{kind:?}"))
        .arg("job")
        .arg(30_000)
        .spawn();
    child.recv_line(TIMEOUT);
    child.send_line("release");
    child.wait_for("released", TIMEOUT);
    for _ in 0..2 {
        let next = lock.try_lock().unwrap();
        assert_eq!(*next.predecessor(), Predecessor::Clean);
    }
    let first = kind.of(&client, "new").try_lock().unwrap();
    assert_eq!(*first.predecessor(), Predecessor::Clean);
}
