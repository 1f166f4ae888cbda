//! The cost of locks: round trips, and leftovers after their use.

use std::thread;
use std::time::{Duration, Instant};

use leasehold::testing::entries;
use test_support::prelude::*;

cases! {
    all: [
        uncontended_acquire_and_release_take_one_round_trip_each,
        used_locks_leave_no_threads_or_connections,
    ],
    marked: [],
}

/// Each form of acquire takes one round trip. So does each release, by `unlock` or by drop.
fn uncontended_acquire_and_release_take_one_round_trip_each<T: Topology>(kind: LockType) {
    let topology = T::start();
    // A request that takes too long is sent again.
    let client = client_with_long_timeouts(topology.builder());
    let lock = kind.of(&client, "job");
    // This makes the connection, and starts the thread that renews.
    lock.lock().unwrap().unlock().unwrap();
    let trips = || {
        let proxy = topology.proxy();
        (proxy.round_trips(), proxy.count(|_| true))
    };
    let fixed = lock.clone().with_fixed_lease(secs(10));
    let limited = lock.clone().with_max_hold(TIMEOUT);
    for lock in [&lock, &fixed, &limited] {
        let until = AcquireMethod::Until(Instant::now() + TIMEOUT);
        let with = AcquireMethod::With(TIMEOUT.into());
        let forms = [
            AcquireMethod::Blocking,
            AcquireMethod::Try,
            AcquireMethod::For(TIMEOUT),
            until,
            with,
        ];
        for (i, form) in forms.into_iter().enumerate() {
            topology.proxy().reset_counts();
            let held = lock.acquire(form.clone()).unwrap();
            // The replicas are asked after the server has granted the lock.
            let once = (T::COMMANDS, T::COMMANDS);
            assert_eq!(trips(), once, "{form:?}");
            held.check().unwrap();
            assert!(held.is_held() && !held.remaining().is_zero());
            assert_eq!(trips(), once, "a check sends nothing");
            if i % 2 == 0 {
                held.unlock().unwrap();
            } else {
                drop(held);
            }
            assert_eq!(trips(), (once.0 + 1, once.1 + 1), "{form:?}");
            assert!(kind.is_free(&topology, "job"));
        }
    }
    assert_eq!(topology.proxy().connections(), 1);
}

/// The role of a child process: uses locks in many ways, then drops its clients and waits until their entries and threads are
/// gone.
#[test]
#[ignore = "child process entry point"]
pub(crate) fn use_and_drop() {
    let [place, kind] = &child_args()[..] else {
        panic!("two arguments")
    };
    let kind = LockType::from_name(kind);
    let threads_before = thread_count();
    let build = || {
        let builder = builder_from_spec(place);
        builder.ttl(Duration::from_secs(5)).build().unwrap()
    };
    let clients = [build(), build()];
    for i in 0..10 {
        let name = format!("job{i}");
        let [lock, rival] = [(kind, &clients[0]), (kind.conflicting(), &clients[1])]
            .map(|(kind, client)| kind.of(client, &name));
        let holder = rival.lock().unwrap();
        thread::scope(|scope| {
            let waiters = [0, 1, 2].map(|_| scope.spawn(|| lock.try_lock_for(TIMEOUT).map(drop)));
            let too_short = scope.spawn(|| lock.try_lock_for(Duration::from_millis(20)).map(drop));
            assert!(too_short.join().unwrap().is_err());
            eventually("all threads wait", || entries(&clients[0]) > 0);
            holder.unlock().unwrap();
            for waiter in waiters {
                waiter.join().unwrap().unwrap();
            }
        });
        let fixed = lock.clone().with_fixed_lease(Duration::from_millis(50));
        let lost = fixed.try_lock_for(TIMEOUT);
        if let Ok(lost) = &lost {
            eventually("the lock is lost", || !lost.is_held());
        }
        eventually("no entry is left", || {
            clients.each_ref().map(entries) == [0, 0]
        });
        drop(lost);
    }
    drop(clients);
    eventually("all threads have ended", || {
        thread_count() <= threads_before
    });
    send_line("dropped");
    // The drops must close the connections, not the end of the process.
    recv_line();
}

/// Invariant 10; redisson#2575, #4064, #3577, #7264: waits succeed and fail, locks are released and lost, and the clients are
/// dropped. No entry, thread, channel, connection, lease or waiter is left, and all keys expire.
fn used_locks_leave_no_threads_or_connections<T: Topology>(kind: LockType) {
    let topology = T::start();
    let mut raw = topology.connection("job");
    let mut child = Child::builder(use_and_drop)
        .arg(topology.spec())
        .arg(format!("{kind:?}"))
        .spawn();
    child.wait_for("dropped", secs(60));
    eventually("all connections are closed", || {
        topology.proxy().connections() == 0
    });
    eventually("the server has closed all channels", || {
        query::<Vec<String>>(&mut raw, "PUBSUB CHANNELS leasehold:*").is_empty()
    });
    let other = topology.direct_client();
    for i in 0..10 {
        let name = format!("job{i}");
        let lock = kind.of(&other, &name);
        eventually("the last lease has run out", || !lock.is_locked().unwrap());
        assert_eq!(lock.waiters(), 0);
        on_other_thread(|| lock.try_lock().unwrap().unlock().unwrap());
        assert!(kind.is_free(&topology, &name));
    }
    let mut keys: Vec<String> = query(&mut raw, "KEYS *");
    // The boot marker of a quorum stays. It is no lock.
    keys.retain(|key| key != "leasehold:lh:boot");
    assert!(keys.iter().all(|key| key.contains(":lh")), "{keys:?}");
    // A `Once` keeps its history in addition to the record.
    let per_lock = if kind == LockType::Once { 2 } else { 1 };
    assert_eq!(keys.len(), 10 * per_lock, "{keys:?}");
    for key in keys {
        assert!(query::<i64>(&mut raw, &format!("PTTL {key}")) > 0, "{key}");
    }
    child.send_line("end");
}
