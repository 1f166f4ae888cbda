//! Servers without free memory, and users with few rights.

use std::thread;
use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::testing::entries;
use test_support::prelude::*;

cases! {
    all: [
        full_server_grants_no_lock_and_gives_the_reason,
        full_server_renews_and_releases,
        waiter_without_access_to_channels_polls,
        scripts_are_sent_again_after_a_flush,
    ],
    marked: [],
}

/// A full server grants neither new locks nor known ones. `try_lock` reports that at once, and a bounded wait at its timeout. No
/// key is created.
fn full_server_grants_no_lock_and_gives_the_reason<T: Topology>(kind: LockType) {
    let topology = T::with_args(LOW_MEMORY_ARGS);
    let mut raw = topology.connection("new");
    let client = topology.builder().build().unwrap();
    let (new, known) = (kind.of(&client, "new"), kind.of(&client, "known"));
    known.lock().unwrap().unlock().unwrap();
    exhaust_memory(&mut raw);
    for (name, lock) in [("new", &new), ("known", &known)] {
        let error = lock.try_lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutOfMemory, "{name}: {error}");
        let wait = Duration::from_secs(2);
        let (took, error) = timed(|| lock.try_lock_for(wait).unwrap_err());
        assert_in_time(took, wait, name);
        assert_eq!(error.kind(), ErrorKind::OutOfMemory, "{name}: {error}");
        assert!(kind.is_free(&topology, name));
    }
    let key = kind.key("new");
    assert!(!query::<bool>(&mut raw, &format!("EXISTS {key}")), "{key}");
    assert_eq!(entries(&client), 0);
    lift_memory_limit(&mut raw);
    new.try_lock_for(TIMEOUT).unwrap().unlock().unwrap();
}

/// A full server still renews and releases locks, and reports held locks as held. A waiter acquires the lock when there is room
/// again.
fn full_server_renews_and_releases<T: Topology>(kind: LockType) {
    let topology = T::with_args(LOW_MEMORY_ARGS);
    let mut raw = topology.connection("job");
    let ttl = Duration::from_millis(1500);
    let client = topology.builder().ttl(ttl).build().unwrap();
    let other = topology.builder().ttl(ttl).build().unwrap();
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&other, "job"),
    );
    let held = lock.lock().unwrap();
    let dropped = kind.of(&client, "dropped").lock().unwrap();
    exhaust_memory(&mut raw);
    let before = client.metrics();
    eventually("the locks are renewed for a whole ttl", || {
        held.check().unwrap();
        client.metrics().renewals >= before.renewals + 8
    });
    held.verify().unwrap();
    let busy = on_other_thread(|| error_kind(rival.try_lock()));
    assert_eq!(busy, Some(ErrorKind::WouldBlock));
    let in_tables = entries(&other);
    thread::scope(|scope| {
        let waiter = scope.spawn(|| rival.try_lock_for(secs(60)).map(drop));
        eventually("a thread waits", || entries(&other) > in_tables);
        held.unlock().unwrap();
        assert!(
            !waiter.is_finished() || kind.is_counted(),
            "the full server granted the lock"
        );
        drop(dropped);
        assert!(kind.is_free(&topology, "dropped"));
        lift_memory_limit(&mut raw);
        let (took, result) = timed(|| waiter.join().unwrap());
        result.unwrap();
        assert!(took < Duration::from_secs(5), "{took:?}");
    });
    let metrics = client.metrics();
    assert_eq!((metrics.lost, metrics.releases_refused), (0, 0));
    eventually("the lock is free", || kind.is_free(&topology, "job"));
    lock.try_lock_for(TIMEOUT).unwrap().unlock().unwrap();
}

/// Without rights on channels, a client can neither notify others nor be notified. Its releases still work, and its waiters find
/// the free lock at their next poll.
fn waiter_without_access_to_channels_polls<T: Topology>(kind: LockType) {
    let topology = T::start();
    query::<()>(
        &mut topology.connection("job"),
        "ACL SETUSER deaf reset on >pw ~* resetchannels +@all",
    );
    let deaf = || topology.builder_as("deaf", "pw").build().unwrap();
    let (one, two) = (deaf(), deaf());
    for (holder, waiter) in [(&one, &two), (&one, &topology.direct_client())] {
        let (lock, rival) = (kind.of(waiter, "job"), kind.conflicting().of(holder, "job"));
        let held = rival.lock().unwrap();
        let in_tables = entries(waiter);
        thread::scope(|scope| {
            let waiting = scope.spawn(|| lock.try_lock_for(secs(60)).map(drop));
            eventually("a thread waits", || entries(waiter) > in_tables);
            held.unlock().unwrap();
            let (took, result) = timed(|| waiting.join().unwrap());
            result.unwrap();
            assert!(
                took < Duration::from_secs(4),
                "longer than a poll: {took:?}"
            );
        });
        assert_eq!(entries(waiter), 0);
        assert!(kind.is_free(&topology, "job"));
        assert_eq!(holder.metrics().release_errors, 0);
    }
}

/// redlock-rb#148; symfony#59795: if the server has forgotten a script, the client sends it again. This works at each step of a
/// hold.
fn scripts_are_sent_again_after_a_flush<T: Topology>(kind: LockType) {
    let topology = T::start();
    let mut raw = topology.connection("job");
    let client = topology
        .builder()
        .ttl(Duration::from_secs(1))
        .build()
        .unwrap();
    let lock = kind.of(&client, "job");
    let mut flush = || query::<()>(&mut raw, "SCRIPT FLUSH");
    flush();
    let held = lock.lock().unwrap();
    flush();
    held.verify().unwrap();
    let renewals = client.metrics().renewals;
    flush();
    eventually("the lock is renewed", || {
        client.metrics().renewals > renewals
    });
    flush();
    assert!(lock.inspect().unwrap().is_locked());
    flush();
    held.unlock().unwrap();
    flush();
    assert!(!lock.force_unlock().unwrap());
    assert!(kind.is_free(&topology, "job"));
}
