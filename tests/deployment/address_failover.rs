//! Failover behind an address that follows the primary, as with ElastiCache or HAProxy.
//!
//! Existing connections still lead to the demoted primary, which keeps delivering notifications.
//! See <https://github.com/redisson/redisson/issues/1845> and
//! <https://github.com/envoyproxy/ratelimit/issues/1191>.

use leasehold::Result;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

const CLIENTS: usize = 6;

#[rstest]
#[case::mutex(|c: &Client| c.mutex("job").lock())]
#[case::multi_mutex(|c: &Client| c.multi_mutex(["a", "b"]).lock())]
#[case::semaphore(|c: &Client| c.semaphore("job", 1).acquire())]
fn mutual_exclusion_survives_a_failover<G>(#[case] lock: fn(&Client) -> Result<G>) {
    if skip_before((6, 2), "FAILOVER") {
        return;
    }
    let (old, new, address) = primary_with_replica();
    let critical_section = parking_lot::Mutex::new(());
    let (rounds, target) = (AtomicUsize::new(0), AtomicUsize::new(usize::MAX));
    let completed = || rounds.load(Ordering::SeqCst);
    let contend = |_| {
        let client = address.client();
        eventually_within(secs(180), "all rounds complete", || {
            let _guard = lock(&client).unwrap();
            let _inside = critical_section.try_lock().expect("two holders");
            thread::sleep(ms(5));
            rounds.fetch_add(1, Ordering::SeqCst) >= target.load(Ordering::SeqCst)
        });
    };
    thread::scope(|scope| {
        scope.spawn(|| for_each(0..CLIENTS, contend));
        eventually("the clients contend", || completed() > 5 * CLIENTS);
        fail_over(&old, &new, &address);
        target.store(completed() + 10 * CLIENTS, Ordering::SeqCst);
    });
}

#[test]
fn pooled_connections_to_the_old_primary_fail_no_call() -> TestResult {
    if skip_before((6, 2), "FAILOVER") {
        return Ok(());
    }
    let (old, new, address) = primary_with_replica();
    let (client, barrier) = (address.client(), Barrier::new(CLIENTS));
    let lock = |i| {
        barrier.wait();
        Ok(client.mutex(format!("job:{i}")).try_lock()?.unlock()?)
    };
    try_each(0..CLIENTS, lock)?;
    fail_over(&old, &new, &address);
    try_each(0..CLIENTS, lock)
}
