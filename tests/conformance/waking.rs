//! Waiters: they are notified, they hold no connection, and each of them gets its turn.

use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::unbounded;
use leasehold::testing::entries;
use test_support::prelude::*;

cases! {
    all: [
        waiter_is_notified_at_once,
        thirty_threads_wait_with_one_connection,
        wait_outlasts_many_leases,
    ],
    marked: [],
}

/// redisson#1763, #763: a release is missed between the failed try and the subscription. A waiter that is not notified polls after
/// 750 ms or later, so thirty of them would take at least 22 s.
fn waiter_is_notified_at_once<T: Topology>(kind: LockType) {
    const TURNS: u64 = 30;
    if !T::HAS_QUEUE {
        return; // No server notifies the waiters of a quorum.
    }
    let topology = T::start();
    let (client, other) = (
        topology.builder().build().unwrap(),
        topology.direct_client(),
    );
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&other, "job"),
    );
    let start = Instant::now();
    for _ in 0..TURNS {
        let holder = rival.lock().unwrap();
        thread::scope(|scope| {
            let waiter = scope.spawn(|| lock.lock().unwrap().unlock().unwrap());
            eventually("a thread waits", || rival.waiters() == 1);
            holder.unlock().unwrap();
            waiter.join().unwrap();
        });
    }
    let took = start.elapsed();
    assert!(took < Duration::from_secs(15), "{took:?}");
    assert_eq!(entries(&client), 0);
    assert!(client.metrics().contended >= TURNS);
}

/// go-redis#1798, invariant 7: a waiter holds no connection of the pool. Thirty threads wait while the client has one connection,
/// and other locks still work. Then all thirty get the lock.
fn thirty_threads_wait_with_one_connection<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.builder().pool_size(1).build().unwrap();
    let other = topology.direct_client();
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&other, "job"),
    );
    let holder = rival.lock().unwrap();
    let (tell, told) = unbounded();
    thread::scope(|scope| {
        for _ in 0..30 {
            let (lock, tell) = (lock.clone(), tell.clone());
            scope.spawn(move || {
                let held = lock.try_lock_for(secs(40)).unwrap();
                tell.send(held.fencing_token().get()).unwrap();
                held.unlock().unwrap();
            });
        }
        // Each thread has at least one entry in the client, and none of them has the lock.
        eventually("all threads wait", || entries(&client) >= 30);
        assert!(told.is_empty());
        let free = kind.of(&client, "another");
        free.try_lock().unwrap().unlock().unwrap();
        assert!(topology.proxy().connections() <= 1 + 3);
        let start = Instant::now();
        holder.unlock().unwrap();
        let mut tokens: Vec<u64> = (0..30)
            .map(|_| told.recv_timeout(secs(40)).expect("a turn"))
            .collect();
        let took = start.elapsed();
        assert!(took < secs(10), "{took:?}");
        tokens.sort_unstable();
        tokens.dedup();
        assert_eq!(tokens.len(), 30, "two threads had the same fencing token");
        assert!(topology.proxy().connections() <= 1 + 3);
    });
    eventually("no entry is left", || entries(&client) == 0);
    assert_eq!(rival.waiters(), 0);
    assert!(kind.is_free(&topology, "job"));
}

/// redislock#21: the ttl does not limit a wait. The waiter stays in the queue while the holder renews its lock for two ttls.
fn wait_outlasts_many_leases<T: Topology>(kind: LockType) {
    let topology = T::start();
    let ttl = Duration::from_millis(1500);
    let client = topology.builder().ttl(ttl).build().unwrap();
    let other = topology.builder().ttl(ttl).build().unwrap();
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&other, "job"),
    );
    let holder = rival.lock().unwrap();
    thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            let held = lock.lock().unwrap();
            held.verify().unwrap();
            held.fencing_token()
        });
        eventually("two leases have passed", || {
            kind.conflicting().renewals(&topology, "job") >= 6
        });
        assert_eq!(rival.waiters(), u64::from(T::HAS_QUEUE));
        assert!(!waiter.is_finished());
        let token = holder.fencing_token();
        holder.unlock().unwrap();
        assert!(waiter.join().unwrap() > token);
    });
    let mut raw = topology.connection("job");
    drop((lock, client, rival, other));
    eventually("no channel is left", || {
        query::<Vec<String>>(&mut raw, "PUBSUB CHANNELS leasehold:*").is_empty()
    });
}
