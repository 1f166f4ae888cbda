//! Invalid input is refused at once, before anything is sent.

use std::time::Duration;

use leasehold::testing::entries;
use leasehold::{Client, ErrorKind, Permits};
use test_support::prelude::*;

cases! {
    all: [invalid_names_and_options_are_refused_without_io],
    marked: [],
}

/// phpredis#640, redis#6800, python-redis-lock#73: names that can't be keys or look like internal keys, and leases that are zero,
/// too short or too long. The handle can be made, but every form of acquire and every look is refused.
fn invalid_names_and_options_are_refused_without_io<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.builder().build().unwrap();
    let forms = || {
        let until = AcquireMethod::Until(std::time::Instant::now() + TIMEOUT);
        let with = AcquireMethod::With(TIMEOUT.into());
        [
            AcquireMethod::Blocking,
            AcquireMethod::Try,
            AcquireMethod::For(TIMEOUT),
            until,
            with,
        ]
    };
    for bad in ["", "a}b", "{}x", "x:lh:y", &"x".repeat(1025)] {
        let lock = kind.of(&client, bad);
        for form in forms() {
            let error = lock.acquire(form.clone()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidName, "{bad:?} {form:?}");
            assert!(!error.is_retryable());
        }
        assert_eq!(error_kind(lock.inspect()), Some(ErrorKind::InvalidName));
        assert_eq!(error_kind(lock.is_locked()), Some(ErrorKind::InvalidName));
        assert_eq!(
            error_kind(lock.force_unlock()),
            Some(ErrorKind::InvalidName)
        );
    }
    let good = || kind.of(&client, "job");
    let (day, second) = (Duration::from_secs(86_400), Duration::from_secs(1));
    let mut refused = vec![
        good().with_fixed_lease(second).with_max_hold(second),
        good().with_max_hold(second).with_fixed_lease(second),
    ];
    for bad in [
        Duration::ZERO,
        Duration::from_millis(49),
        366 * day,
        Duration::MAX,
    ] {
        refused.push(good().with_ttl(bad));
        refused.push(good().with_fixed_lease(bad));
        refused.push(good().with_max_hold(bad));
    }
    for lock in refused {
        for form in forms() {
            let error = lock.acquire(form.clone()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidOptions, "{lock:?} {form:?}");
            assert_eq!(error.name(), Some(lock.name()));
        }
    }
    assert_eq!(topology.proxy().connections_total(), 0);
    assert_eq!(entries(&client), 0);
    assert_eq!(client.metrics().acquired, 0);
}

fn scene() -> (ProxiedServer, Client) {
    let scene = Standalone::start();
    let client = scene.client();
    (scene, client)
}

/// The handles can be made, but each acquire returns `InvalidOptions` at once and sends nothing.
#[test]
fn impossible_numbers_of_permits_are_refused_at_once() {
    let (_scene, client) = scene();
    let none = client.semaphore("s", 0);
    let three = client.semaphore("s", 3);
    let (took, kinds) = timed(|| {
        [
            error_kind(none.acquire()),
            error_kind(none.try_acquire()),
            error_kind(none.acquire_many(0)),
            error_kind(three.acquire_many(0)),
            error_kind(three.try_acquire_many(0)),
            error_kind(three.acquire_many(4)),
            error_kind(three.acquire_many_with(4, TIMEOUT)),
            error_kind(three.try_acquire_many_for(u32::MAX, TIMEOUT)),
            error_kind(three.set_permits(0)),
        ]
    });
    assert_eq!(kinds, [Some(ErrorKind::InvalidOptions); 9]);
    assert!(took < Duration::from_secs(5), "{took:?}");
    // All three permits are not too many.
    let all = three.acquire_many(3).unwrap();
    assert_eq!(all.permits(), 3);
    assert_eq!(three.available_permits().unwrap(), 0);
    assert_eq!(error_kind(three.try_acquire()), Some(ErrorKind::WouldBlock));
    all.unlock().unwrap();
    assert_eq!(three.available_permits().unwrap(), 3);
    // The next user decides how many there are.
    let eight = client.semaphore("s", 8);
    assert_eq!(eight.available_permits().unwrap(), 8);
}

/// A waiter gets an error when the limit falls below its number of permits. The waiters behind it still get theirs.
#[test]
fn waiter_above_the_lowered_limit_gets_an_error() {
    let (scene, client) = scene();
    let other = scene.direct_client();
    let (three, watch) = (client.semaphore("s", 3), other.semaphore("s", 3));
    let held = watch.acquire_many(2).unwrap();
    std::thread::scope(|scope| {
        let wants_three = scope.spawn(|| error_kind(three.acquire_many(3)));
        eventually("a thread waits", || {
            watch.inspect().unwrap().waiter_count == 1
        });
        let wants_one = scope.spawn(|| error_kind(three.acquire()));
        eventually("both wait", || watch.inspect().unwrap().waiter_count == 2);
        watch.set_permits(2).unwrap();
        let (took, told) = timed(|| wants_three.join().unwrap());
        assert_eq!(told, Some(ErrorKind::InvalidOptions));
        assert!(took < Duration::from_secs(3), "{took:?}");
        held.unlock().unwrap();
        assert_eq!(wants_one.join().unwrap(), None);
    });
}

/// DistributedLock#78: new instances with another limit were refused until the old ones had ended.
#[test]
fn handle_with_another_limit_uses_the_stored_one() {
    let (_scene, client) = scene();
    let (two, three) = (client.semaphore("s", 2), client.semaphore("s", 3));
    let permit = two.acquire().unwrap();
    let second = three.acquire().unwrap();
    assert_eq!(error_kind(three.try_acquire()), Some(ErrorKind::WouldBlock));
    assert_eq!(
        two.inspect().unwrap().permits,
        Some(Permits {
            available: 0,
            total: 2
        })
    );
    two.set_permits(3).unwrap();
    let third = two.try_acquire().unwrap();
    // Fewer than are taken: no holder loses its permit, and no other client gets one before enough are free.
    three.set_permits(1).unwrap();
    permit.verify().unwrap();
    drop((second, third));
    assert_eq!(error_kind(three.try_acquire()), Some(ErrorKind::WouldBlock));
    permit.unlock().unwrap();
    drop(three.try_acquire().unwrap());
    // After a reset, the next user's limit counts.
    three.reset_permits().unwrap();
    drop(client.semaphore("s", 4).try_acquire_many(4).unwrap());
}
