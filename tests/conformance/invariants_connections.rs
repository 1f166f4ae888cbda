//! Promise: waiting threads never delay other locks, and a client has few connections.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use leasehold::testing::entries;
use leasehold::{CancellationToken, ErrorKind, MutexGuard, Wait};
use test_support::prelude::*;

/// As documented for `Client`.
const BESIDE_THE_POOL: usize = 5;

#[test]
fn client_with_many_waiters_and_locks_has_few_connections() {
    const POOL: usize = 4;
    let bench = ProxiedServer::start();
    let mut raw = bench.connection();
    let client = bench.builder().ttl(secs(9)).pool_size(POOL as u32);
    let client = client.build().unwrap();
    let over = CancellationToken::new();
    let names: Vec<String> = (0..100).map(|i| format!("m{i}")).collect();
    for name in &names {
        set_foreign_lock(&mut raw, name, secs(600));
    }
    let lock = |i| client.mutex(format!("held{i}")).lock().unwrap();
    let held: Vec<MutexGuard> = (0..20).map(lock).collect();
    thread::scope(|scope| {
        for name in &names {
            let (mutex, over) = (client.mutex(name), &over);
            scope.spawn(move || {
                let result = mutex.lock_with(Wait::forever().cancelled_by(over));
                assert_eq!(result.unwrap_err().kind(), ErrorKind::Cancelled);
            });
        }
        let observer = bench.direct_client();
        for name in &names {
            eventually("a thread waits", || {
                observer.mutex(name).inspect().unwrap().waiter_count == 1
            });
        }
        eventually("all locks are renewed", || client.metrics().renewals >= 20);
        for guard in held {
            guard.unlock().unwrap();
        }
        let connections = bench.proxy.connections();
        over.cancel();
        assert!(connections <= POOL + BESIDE_THE_POOL, "{connections}");
    });
    eventually("no waiter is left", || entries(&client) == 0);
    drop(client);
    eventually("all connections are closed", || {
        bench.proxy.connections() == 0
    });
}

/// lettuce#2082: a firewall forgot all connections. Eight calls in a row waited for a reply until their timeout.
#[test]
fn only_the_first_call_is_slow_after_all_connections_were_forgotten() {
    const POOL: usize = 8;
    let bench = ProxiedServer::start();
    let timeout = secs(5);
    let builder = bench.builder().pool_size(POOL as u32).io_timeout(timeout);
    let client = builder.build().unwrap();
    // Replies are late, so each thread needs a connection of its own.
    let late = Action::DelayReply(secs(1));

    bench.proxy.rule(is_acquire, late, Times::Always);
    let lock = |i| timed(|| drop(client.mutex(format!("m{i}")).lock().unwrap())).0;
    let slowest_of_all = || {
        thread::scope(|scope| {
            let all: Vec<_> = (0..POOL).map(|i| scope.spawn(move || lock(i))).collect();
            all.into_iter().map(|t| t.join().unwrap()).max().unwrap()
        })
    };
    slowest_of_all();
    assert!(bench.proxy.connections() >= POOL);
    bench.proxy.black_hole_existing();
    lock(0);
    let took = slowest_of_all();
    assert!(took < timeout, "{took:?}");
}

/// In the first edition, 500 threads that waited for one `FairMutex` slowed it down to nine locks a second.
#[test]
fn many_waiting_threads_slow_down_neither_their_lock_nor_others() {
    const WAITERS: usize = 500;
    let bench = ProxiedServer::start();
    let client = bench.client();
    let held = bench.direct_client().fair_mutex("m").lock().unwrap();
    let done = AtomicUsize::new(0);
    thread::scope(|scope| {
        for _ in 0..WAITERS {
            scope.spawn(|| {
                drop(client.fair_mutex("m").lock().unwrap());
                done.fetch_add(1, Ordering::Relaxed);
            });
        }
        let is_queued = || client.fair_mutex("m").waiters().unwrap() == WAITERS as u64;
        eventually("all threads wait", is_queued);
        let lock_another = |i| drop(client.mutex(format!("other{i}")).lock().unwrap());
        let (took, ()) = timed(|| (0..1000).for_each(lock_another));
        assert!(took < secs(20), "1,000 other locks took {took:?}");
        held.unlock().unwrap();
        // At nine a second, this takes 55 s.
        eventually("all threads had the lock", || {
            done.load(Ordering::Relaxed) == WAITERS
        });
    });
}

#[test]
fn hundred_locks_survive_an_outage_of_almost_half_their_ttl() {
    let bench = ProxiedServer::start();
    let client = bench.client_with_ttl(secs(18));
    let lock = |i| client.mutex(format!("m{i}")).lock().unwrap();
    let guards: Vec<MutexGuard> = (0..100).map(lock).collect();
    eventually("all are renewed", || client.metrics().renewals >= 100);
    bench.proxy.refuse(true);
    bench.proxy.disconnect_all();
    thread::sleep(secs(8));
    bench.proxy.refuse(false);
    let is_decided = |guard: &MutexGuard| guard.remaining() > secs(12) || !guard.is_held();
    eventually("all are renewed again, or lost", || {
        guards.iter().all(is_decided)
    });
    assert_eq!(client.metrics().lost, 0);
}
