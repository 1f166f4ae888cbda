//! What `inspect` and the metrics of a client report.

use std::thread;
use std::time::{Duration, SystemTime};

use leasehold::LockState;
use test_support::prelude::*;

cases! {
    all: [
        inspect_shows_holder_lease_and_waiters,
        metrics_count_the_locks_of_their_client,
    ],
    marked: [],
}

/// Checks all fields while the lock is free, held, waited for, and free again.
fn inspect_shows_holder_lease_and_waiters<T: Topology>(kind: LockType) {
    let topology = T::start();
    let labelled = || topology.builder().label("settle").build().unwrap();
    let (client, other) = (labelled(), topology.direct_client());
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&other, "job"),
    );
    let free = lock.inspect().unwrap();
    assert_eq!(
        (free.state, free.is_locked(), free.waiter_count),
        (LockState::Free, false, 0)
    );
    assert_eq!(
        (free.holders, free.fencing_token, free.expires_in),
        (vec![], None, None)
    );

    let before = SystemTime::now();
    let held = lock.lock().unwrap();
    for look in [lock.clone(), kind.of(&other, "job")] {
        let info = look.inspect().unwrap();
        assert!(look.is_locked().unwrap() && info.is_locked());
        assert_eq!(info.name, lock.name());
        assert_eq!(info.kind, kind.lock_kind());
        assert_eq!((info.holders.len(), info.holder_count), (1, 1));
        let holder = &info.holders[0];
        assert_eq!(holder.label.as_deref(), Some("settle"));
        assert_eq!(holder.pid, std::process::id());
        assert_eq!(Some(&*holder.thread), thread::current().name());
        assert_eq!(info.fencing_token, Some(held.fencing_token()));
        // The server uses this machine's clock, which Redlock nodes round down to 10 ms.
        let since = holder.since + Duration::from_millis(if T::HAS_QUEUE { 2 } else { 10 });
        assert!(since >= before && since <= SystemTime::now() + Duration::from_secs(1));
        let left = info.expires_in.expect("a ttl");
        assert!(
            left <= Duration::from_secs(30) && left > Duration::from_secs(15),
            "{left:?}"
        );
        assert_eq!(info.waiter_count, 0);
        assert_eq!(
            holder.shared,
            matches!(kind, LockType::Read | LockType::Permit | LockType::Permits)
        );
        assert_eq!(
            holder.permits,
            if kind == LockType::Permits { 2 } else { 1 }
        );
        let permits = match kind {
            LockType::Permit => Some((0, 1)),
            LockType::Permits => Some((1, 3)),
            _ => None,
        };
        assert_eq!(info.permits.map(|p| (p.available, p.total)), permits);
    }
    thread::scope(|scope| {
        let waiters = [0, 1].map(|_| scope.spawn(|| rival.try_lock_for(secs(40)).map(drop)));
        let together = [LockType::Mutex, LockType::Reentrant].contains(&kind);
        // For these kinds, the waiting threads of one client count as one waiter.
        let n = if together { 1 } else { 2 };
        eventually("all threads wait", || !T::HAS_QUEUE || lock.waiters() == n);
        let info = lock.inspect().unwrap();
        assert_eq!(
            info.fencing_token,
            Some(held.fencing_token()),
            "the holder is still the same"
        );
        if T::HAS_QUEUE {
            let pids: Vec<_> = info.waiters.iter().map(|waiter| waiter.pid).collect();
            assert_eq!(pids, vec![std::process::id(); n as usize]);
        }
        let token = held.fencing_token();
        held.unlock().unwrap();
        for waiter in waiters {
            waiter.join().unwrap().unwrap();
        }
        let free = lock.inspect().unwrap();
        assert_eq!(
            (free.state, free.is_locked(), free.waiter_count),
            (LockState::Free, false, 0)
        );
        assert_eq!((free.holders, free.holder_count), (vec![], 0));
        assert!(free.fencing_token.expect("the last fencing token") > token);
        assert!(!rival.is_locked().unwrap());
    });
}

/// The metrics of a client do not count what other clients do.
fn metrics_count_the_locks_of_their_client<T: Topology>(kind: LockType) {
    let topology = T::start();
    let (client, other) = (
        topology.builder().build().unwrap(),
        topology.direct_client(),
    );
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&other, "job"),
    );
    for _ in 0..3 {
        lock.lock().unwrap().unlock().unwrap();
    }
    let metrics = client.metrics();
    assert_eq!((metrics.acquired, metrics.contended), (3, 0));

    let holder = rival.lock().unwrap();
    assert!(on_other_thread(|| error_kind(lock.try_lock())).is_some());
    thread::scope(|scope| {
        let waiter = scope.spawn(|| lock.try_lock_for(secs(20)).map(drop));
        wait_for_waiter::<T>(&client, &lock);
        holder.unlock().unwrap();
        waiter.join().unwrap().unwrap();
    });
    let metrics = client.metrics();
    assert_eq!((metrics.acquired, metrics.contended), (4, 1));
    assert_eq!((metrics.renewals, metrics.lost), (0, 0));
    assert_eq!((metrics.release_errors, metrics.releases_refused), (0, 0));

    let held = lock
        .clone()
        .with_ttl(Duration::from_secs(1))
        .lock()
        .unwrap();
    eventually("the lock is renewed", || client.metrics().renewals >= 1);
    held.stale_write_rejected();
    held.unlock().unwrap();
    let metrics = client.metrics();
    assert_eq!(metrics.stale_writes_rejected, 1);
    let others = other.metrics();
    assert_eq!(
        (others.acquired, others.contended, others.renewals),
        (1, 0, 0)
    );
}
