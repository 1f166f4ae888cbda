//! A failover behind an address that follows the master: ElastiCache, a Kubernetes service, HAProxy, a virtual IP.
//!
//! New connections lead to the promoted replica. Old ones stay open and lead to the old master, which is a replica now and still
//! delivers every notification. Reported as redisson#1845 and envoyproxy/ratelimit#1191.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::Client;
use test_support::prelude::*;

const CLIENTS: usize = 6;
/// Acquisitions after the failover, by all clients together.
const ROUNDS: usize = 60;

/// Clients take the lock in turn while the master changes. Panics if two of them hold it at the same time.
fn has_one_holder_through_a_failover(hold: impl Fn(&Client, &dyn Fn()) + Sync) {
    let (old, new, address) = primary_with_replica();
    let (holders, before, after) = (
        AtomicUsize::new(0),
        AtomicUsize::new(0),
        AtomicUsize::new(0),
    );
    let has_moved = AtomicBool::new(false);
    let limit = Instant::now() + Duration::from_secs(180);
    let work = || {
        assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0, "two holders");
        // Long enough for a second holder to be seen.
        thread::sleep(Duration::from_millis(5));
        holders.fetch_sub(1, Ordering::SeqCst);
        let count = if has_moved.load(Ordering::SeqCst) {
            &after
        } else {
            &before
        };
        count.fetch_add(1, Ordering::SeqCst);
    };
    thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| {
                let client = address.client();
                while after.load(Ordering::SeqCst) < ROUNDS && Instant::now() < limit {
                    hold(&client, &work);
                }
            });
        }
        eventually("all clients wait for the lock in turn", || {
            before.load(Ordering::SeqCst) > 5 * CLIENTS
        });
        fail_over(&old, &new, &address);
        has_moved.store(true, Ordering::SeqCst);
    });
    let after = after.into_inner();
    assert!(
        after >= ROUNDS,
        "only {after} acquisitions after the failover"
    );
}

/// Each pooled connection once failed one call with `READONLY`.
#[test]
fn no_call_fails_after_a_failover_by_address() {
    let (old, new, address) = primary_with_replica();
    let client = address.client();
    let all_lock_at_once = || {
        let start = Barrier::new(CLIENTS);
        thread::scope(|scope| {
            for i in 0..CLIENTS {
                let (client, start) = (&client, &start);
                scope.spawn(move || {
                    start.wait();
                    let guard = client.mutex(format!("job:{i}")).try_lock().unwrap();
                    guard.unlock().unwrap();
                });
            }
        });
    };
    all_lock_at_once();
    fail_over(&old, &new, &address);
    all_lock_at_once();
}

#[test]
fn mutex_has_one_holder_after_a_failover_by_address() {
    has_one_holder_through_a_failover(|client, work| {
        let _guard = client.mutex("job").lock().unwrap();
        work();
    });
}

#[test]
fn fair_mutex_has_one_holder_after_a_failover_by_address() {
    has_one_holder_through_a_failover(|client, work| {
        let _guard = client.fair_mutex("job").lock().unwrap();
        work();
    });
}

#[test]
fn reentrant_mutex_has_one_holder_after_a_failover_by_address() {
    has_one_holder_through_a_failover(|client, work| {
        let _guard = client.reentrant_mutex("job").lock().unwrap();
        work();
    });
}

#[test]
fn multi_mutex_has_one_holder_after_a_failover_by_address() {
    has_one_holder_through_a_failover(|client, work| {
        let _guard = client.multi_mutex(["job:1", "job:2"]).lock().unwrap();
        work();
    });
}

#[test]
fn write_lock_has_one_holder_after_a_failover_by_address() {
    has_one_holder_through_a_failover(|client, work| {
        let _guard = client.rw_lock("job").write().unwrap();
        work();
    });
}

#[test]
fn semaphore_keeps_its_limit_after_a_failover_by_address() {
    has_one_holder_through_a_failover(|client, work| {
        let _permit = client.semaphore("job", 1).acquire().unwrap();
        work();
    });
}
