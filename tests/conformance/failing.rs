//! Acquires that fail. They return a valid guard, or an error that leaves nothing behind, and they return in time.

use std::thread;
use std::time::Duration;

use leasehold::testing::entries;
use leasehold::{CancellationToken, ErrorKind, Permits, Predecessor, Wait};
use test_support::prelude::*;

cases! {
    all: [
        acquire_without_a_reply_leaves_no_lock_behind,
        failed_wait_leaves_no_waiter_behind,
        bounded_wait_ends_in_time_at_a_silent_server,
        repeated_release_does_not_release_the_next_holder,
    ],
    marked: [],
}

/// No lease expires during the test, so an expiry can't hide a mistake.
const LONG: Duration = Duration::from_secs(60);
/// The lock must be free after this time, although its ttl is much longer.
const SOON: Duration = Duration::from_secs(5);
const IO: Duration = Duration::from_millis(300);

/// redisson#5358, #1966, #4109, #4822; invariant 4: the reply to an acquire is lost or late, or the server executes the acquire
/// twice. The result is a guard that the server confirms, or an error after which the lock is free and not renewed.
fn acquire_without_a_reply_leaves_no_lock_behind<T: Topology>(kind: LockType) {
    let topology = T::start();
    let late = IO * 2;
    thread::scope(|scope| {
        for (name, action) in [
            ("reply-lost", Action::DropReply),
            ("cut", Action::DisconnectBeforeReply),
            ("late-reply", Action::DelayReply(late)),
            ("late-request", Action::DelayRequest(late)),
            ("twice", Action::DuplicateRequest),
            ("lost", Action::DropRequest),
        ] {
            let topology = &topology;
            scope.spawn(move || {
                let acquires = move |c: &_| kind.matches_script("acquire", name, c);
                let met = topology.proxy().rule(acquires, action, Times::Once);
                let client = topology.builder().ttl(LONG).io_timeout(IO).build().unwrap();
                let lock = kind.of(&client, name);
                let outcome = lock.try_lock();
                assert!(met.wait_hits(1, TIMEOUT), "{name}");
                match outcome {
                    Ok(held) => {
                        held.verify().unwrap_or_else(|e| panic!("{name}: {e}"));
                        // The lock is counted once, so one release frees it.
                        held.unlock().unwrap();
                        assert!(kind.is_free(topology, name), "{name}");
                    }
                    Err(error) => {
                        // The replica may have been too slow to confirm the lease.
                        let known = [T::OUTAGE_ERROR, ErrorKind::Replication];
                        assert!(known.contains(&error.kind()), "{name}: {error}");
                    }
                }
                let other = topology.direct_client();
                let next = kind
                    .conflicting()
                    .of(&other, name)
                    .try_lock_for(SOON)
                    .unwrap();
                assert_eq!(next.predecessor(), &Predecessor::Clean, "{name}");
                next.unlock().unwrap();
                assert_eq!(kind.renewals(topology, name), 0, "{name}");
                // The late request arrives now, and must not lock anything.
                thread::sleep(late);
                eventually("the lock is free", || kind.is_free(topology, name));
            });
        }
    });
    assert_eq!(entries(&topology.builder().build().unwrap()), 0);
}

/// A wait may time out or be cancelled, by its own options or by those of its client. No waiter is left then, and the lock is not
/// granted to it later.
fn failed_wait_leaves_no_waiter_behind<T: Topology>(kind: LockType) {
    let topology = T::start();
    let bounded = topology.builder().max_wait(Duration::from_millis(200));
    let canceller = CancellationToken::new();
    let cancelled = topology.builder().cancelled_by(&canceller);
    let (bounded, cancelled) = (bounded.build().unwrap(), cancelled.build().unwrap());
    let (client, other) = (
        topology.builder().build().unwrap(),
        topology.direct_client(),
    );
    let rival = kind.conflicting().of(&other, "job");
    let holder = rival.lock().unwrap();
    thread::scope(|scope| {
        let in_time = AcquireMethod::For(Duration::from_millis(200));
        let waits = [
            (&client, in_time, ErrorKind::TimedOut),
            (&bounded, AcquireMethod::Blocking, ErrorKind::TimedOut),
            (&cancelled, AcquireMethod::Blocking, ErrorKind::Cancelled),
        ];
        let waits = waits.map(|(client, form, kind_of_end)| {
            let lock = kind.of(client, "job");
            scope.spawn(move || {
                let error = lock.acquire(form).unwrap_err();
                // On a busy machine, the server may not have answered in time.
                let known = [kind_of_end, T::OUTAGE_ERROR];
                assert!(known.contains(&error.kind()), "{error}");
            })
        });
        let [one, two, three] = waits;
        one.join().unwrap();
        two.join().unwrap();
        wait_for_waiter::<T>(&cancelled, &rival);
        canceller.cancel();
        three.join().unwrap();
    });
    for client in [&client, &bounded, &cancelled] {
        assert_eq!(entries(client), 0);
    }
    eventually("no waiter is left", || rival.waiters() == 0);
    holder.verify().unwrap();
    holder.unlock().unwrap();
    assert!(
        kind.is_free(&topology, "job"),
        "the lock was granted to a waiter that had left"
    );
    on_other_thread(|| {
        kind.of(&client, "job")
            .try_lock()
            .unwrap()
            .unlock()
            .unwrap()
    });
    assert_eq!(client.metrics().acquired, 1);
}

/// redisson#2790, #2801, #543; invariant 4: the server accepts connections but does not answer. This begins before the first
/// contact, with open connections, or during a wait. A bounded wait ends in time, with the reason. The lock is free again soon
/// after the server answers.
fn bounded_wait_ends_in_time_at_a_silent_server<T: Topology>(kind: LockType) {
    let topology = T::start();
    let wait = Duration::from_millis(600);
    for is_warm in [false, true] {
        let client = client_with_long_timeouts(topology.builder());
        let lock = kind.of(&client, "job");
        if is_warm {
            lock.lock().unwrap().unlock().unwrap();
        }
        topology.proxy().black_hole(true);
        let (took, result) = timed(|| lock.try_lock_for(wait));
        topology.proxy().black_hole(false);
        assert_eq!(error_kind(result), Some(T::OUTAGE_ERROR));
        assert_in_time(took, wait, &format!("warm: {is_warm}"));
        let free = topology.direct_client();
        let free = kind.conflicting().of(&free, "job");
        free.try_lock_for(TIMEOUT).unwrap().unlock().unwrap();
        eventually("no entry is left", || entries(&client) == 0);
    }
    // During a wait.
    let other = topology.direct_client();
    let holder = kind.conflicting().of(&other, "job").hold_in_background();
    let client = client_with_long_timeouts(topology.builder());
    let lock = kind.of(&client, "job");
    thread::scope(|scope| {
        let waiter = scope.spawn(|| timed(|| lock.try_lock_for(4 * wait).map(drop)));
        wait_for_waiter::<T>(&client, &kind.of(&other, "job"));
        topology.proxy().black_hole(true);
        let (took, ended) = waiter.join().unwrap();
        topology.proxy().black_hole(false);
        let known = [T::OUTAGE_ERROR, ErrorKind::TimedOut];
        assert!(known.contains(&ended.unwrap_err().kind()));
        assert_in_time(took, 4 * wait, "during a wait");
    });
    eventually("the waiter has left the queue", || lock.waiters() == 0);
    holder.lease.verify().unwrap();
    holder.unlock().unwrap();
    let lock = kind.of(&other, "job");
    assert_eq!(
        error_kind(lock.acquire(AcquireMethod::With(Wait::for_duration(TIMEOUT)))),
        None
    );
}

/// redisson#5066; DistributedLock#191: the reply to a release is lost, so the client sends it again. This must not release the
/// lock of the next holder. The drop does not hang.
fn repeated_release_does_not_release_the_next_holder<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.builder().io_timeout(IO).build().unwrap();
    let lock = kind.of(&client, "job");
    for action in [
        Action::DisconnectBeforeReply,
        Action::DuplicateRequest,
        Action::DropReply,
    ] {
        let releases = move |c: &_| kind.matches_script("release", "job", c);
        let held = lock.try_lock_for(TIMEOUT).unwrap();
        let met = topology.proxy().rule(releases, action.clone(), Times::Once);
        let (took, result) = timed(|| held.unlock());
        assert!(took < Duration::from_secs(5), "{took:?}");
        let known = [None, Some(T::OUTAGE_ERROR), Some(ErrorKind::Indeterminate)];
        assert!(known.contains(&error_kind(result)), "{action:?}");
        assert!(met.wait_hits(1, TIMEOUT));
        // The next holder keeps the lock, although old requests may still arrive.
        let other = topology.direct_client();
        let next = kind
            .conflicting()
            .of(&other, "job")
            .try_lock_for(TIMEOUT)
            .unwrap();
        if !kind.is_shared() {
            assert_eq!(*next.predecessor(), Predecessor::Clean);
        }
        thread::sleep(IO);
        next.verify().unwrap();
        if let Some(Permits {
            available: free,
            total: all,
        }) = kind.of(&other, "job").inspect().unwrap().permits
        {
            assert_eq!(free, all - if kind == LockType::Permits { 2 } else { 1 });
        }
        next.unlock().unwrap();
    }
    assert!(kind.is_free(&topology, "job"));
    assert_eq!(client.metrics().releases_refused, 0);
}
