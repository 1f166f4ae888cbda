//! Labels, and the holders and waiters that `LockInfo` lists.

use std::time::SystemTime;
use std::{process, thread};

use leasehold::{LockInfo, Participant};
use test_support::prelude::*;

fn summary(participants: &[Participant]) -> Vec<(&str, u32)> {
    participants
        .iter()
        .map(|p| (p.label.as_deref().unwrap(), p.permits))
        .collect()
}

#[test]
fn lock_label_overrides_the_client_label() {
    let scene = ProxiedServer::start();
    let client = scene.builder().label("client").build().unwrap();
    let address = "http://admin@10.0.0.7:8080/a b";
    let _leader = client.mutex("leader").with_label(address).lock().unwrap();
    let _other = client.mutex("other").lock().unwrap();

    let holders = |name| scene.direct_client().mutex(name).inspect().unwrap().holders;
    assert_eq!(summary(&holders("leader")), [(address, 1)]);
    assert_eq!(summary(&holders("other")), [("client", 1)]);
    let error = client.mutex("m").with_label("a\nb").lock().unwrap_err();
    assert_eq!(error.option(), Some("label"));
}

#[test]
fn holders_and_waiters_are_listed_in_order() {
    let scene = ProxiedServer::start();
    let semaphore = scene.client().semaphore("s", 3);
    let acquire = |label, n| {
        semaphore
            .clone()
            .with_label(label)
            .try_acquire_many_for(n, TIMEOUT)
            .unwrap()
    };
    let start = SystemTime::now();
    thread::scope(|scope| {
        let _permits = [acquire("a", 2), acquire("b", 1)];
        for (queued, label, n) in [(1, "c", 3), (2, "d", 1)] {
            let waiter = thread::Builder::new().name(format!("waiter {label}"));
            waiter
                .spawn_scoped(scope, move || drop(acquire(label, n)))
                .unwrap();
            eventually("the waiter is queued", || {
                semaphore.inspect().unwrap().waiter_count == queued
            });
        }
        let info = semaphore.inspect().unwrap();
        assert_eq!(summary(&info.holders), [("a", 2), ("b", 1)]);
        assert_eq!(summary(&info.waiters), [("c", 3), ("d", 1)]);
        assert_eq!(info.waiters[0].thread, "waiter c");
        for participant in info.holders.iter().chain(&info.waiters) {
            assert_eq!(participant.pid, process::id());
            assert_eq!(
                participant.host.as_bytes(),
                rustix::system::uname().nodename().to_bytes()
            );
            assert!((start - secs(1)..SystemTime::now()).contains(&participant.since));
        }
    });
}

#[test]
fn holders_are_capped_but_all_counted() {
    let scene = ProxiedServer::start();
    let semaphore = scene.direct_client_with_ttl(secs(600)).semaphore("s", 2000);
    let _permits: Vec<_> = (0..=LockInfo::MAX_LISTED)
        .map(|i| {
            semaphore
                .clone()
                .with_label(i.to_string())
                .acquire()
                .unwrap()
        })
        .collect();
    let info = semaphore.inspect().unwrap();
    assert_capped(&info.holders, info.holder_count);
}

#[test]
fn waiters_are_capped_but_all_counted() {
    let scene = ProxiedServer::start();
    let mutex = scene.client().mutex("m");
    let _guard = mutex.lock().unwrap();
    let mut enqueue = redis::pipe();
    for i in 0..=LockInfo::MAX_LISTED {
        let owner = format!("{i:032x}");
        enqueue.zadd("{m}:lh:queue", &owner, i + 1);
        // A last poll in the distant future keeps the waiter alive.
        enqueue.hset(
            "{m}:lh:waiters",
            &owner,
            format!("1e15 channel {i}@host/1/main"),
        );
    }
    enqueue.exec(&mut scene.connection()).unwrap();
    let info = mutex.inspect().unwrap();
    assert_capped(&info.waiters, info.waiter_count);
}

/// Asserts that only the newest participant is omitted.
fn assert_capped(listed: &[Participant], count: u64) {
    assert_eq!(count, LockInfo::MAX_LISTED as u64 + 1);
    assert_eq!(listed.len(), LockInfo::MAX_LISTED);
    for (i, participant) in listed.iter().enumerate() {
        assert_eq!(participant.label, Some(i.to_string()));
    }
}
