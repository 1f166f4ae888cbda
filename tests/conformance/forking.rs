//! A forked child has copies of its parent's locks, which must have no effect.
#![cfg(unix)]

use std::time::{Duration, Instant};

use leasehold::ErrorKind;
use test_support::prelude::*;

cases! {
    all: [forked_child_does_not_touch_its_parents_lock],
    marked: [],
}

/// The role of a child process: holds a lock, and forks.
#[test]
#[ignore = "child process entry point"]
pub(crate) fn fork_and_use() {
    let [place, kind] = &child_args()[..] else {
        panic!("two arguments")
    };
    let kind = LockType::from_name(kind);
    let builder = builder_from_spec(place).ttl(Duration::from_secs(2));
    let client = builder.build().unwrap();
    let lock = kind.of(&client, "job");
    let held = lock.lock().unwrap();
    send_line("held");
    recv_line();
    // The fork uses up its copies of these. The parent keeps the originals.
    let (mut held, mut lock, mut client) = (Some(held), Some(lock), Some(client));
    in_fork(|| {
        let start = Instant::now();
        let (held, lock) = (held.take().unwrap(), lock.take().unwrap());
        for lock in [&lock, &kind.of(client.as_ref().unwrap(), "free")] {
            for form in [
                AcquireMethod::Blocking,
                AcquireMethod::Try,
                AcquireMethod::For(TIMEOUT),
            ] {
                assert_eq!(error_kind(lock.acquire(form)), Some(ErrorKind::Unsupported));
            }
            assert_eq!(error_kind(lock.inspect()), Some(ErrorKind::Unsupported));
            assert_eq!(
                error_kind(lock.force_unlock()),
                Some(ErrorKind::Unsupported)
            );
        }
        let lease = held.lease();
        assert!(!lease.is_held() && lease.remaining().is_zero());
        assert_eq!(error_kind(lease.verify()), Some(ErrorKind::Lost));
        assert_eq!(error_kind(held.unlock()), Some(ErrorKind::Lost));
        drop((lease, lock, client.take()));
        // None of these calls waited.
        assert!(start.elapsed() < ms(5000));
    });
    // The fork only drops this guard.
    let mut second = Some(kind.of(client.as_ref().unwrap(), "second").lock().unwrap());
    in_fork(|| drop(second.take()));
    send_line("forked");
    recv_line();
    for held in [held, second] {
        let held = held.unwrap();
        held.verify().unwrap();
        held.unlock().unwrap();
    }
    lock.unwrap().try_lock().unwrap().unlock().unwrap();
    send_line("released");
}

/// Invariant 11: in a forked child, every operation fails at once, every drop does nothing, and nothing is sent. The parent's
/// lock is still held, renewed and released.
fn forked_child_does_not_touch_its_parents_lock<T: Topology>(kind: LockType) {
    let topology = T::start();
    let mut child = Child::builder(fork_and_use)
        .arg(topology.spec())
        .arg(format!("{kind:?}"))
        .spawn();
    child.wait_for("held", TIMEOUT);
    let released = || {
        topology
            .proxy()
            .count(|c| kind.matches_script("release", "job", c))
    };
    child.send_line("fork");
    child.wait_for("forked", TIMEOUT);
    assert_eq!(released(), 0);
    let renewals = kind.renewals(&topology, "job");
    eventually("the lock is renewed", || {
        kind.renewals(&topology, "job") > renewals
    });
    assert!(!kind.is_free(&topology, "job") && !kind.is_free(&topology, "second"));
    child.send_line("go on");
    child.wait_for("released", TIMEOUT);
    assert_eq!(released(), 2);
    for name in ["job", "second"] {
        assert!(kind.is_free(&topology, name));
    }
}
