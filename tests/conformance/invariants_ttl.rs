//! Every key has an expiry at every moment.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::Client;
use leasehold::testing::lose;
use test_support::prelude::*;

const SCRIPTS: [&str; 10] = [
    "acquire",
    "renew",
    "release",
    "leave",
    "force_unlock",
    "permits_acquire",
    "permits_renew",
    "permits_release",
    "permits_downgrade",
    "permits_set_limit",
];

/// Uses locks in one of many ways. Others use them at the same time, so most of these calls may fail.
fn use_locks(client: &Client, raw: &mut redis::Connection, round: u32) {
    let (mutex, rw) = (client.mutex("m"), client.rw_lock("m"));
    let semaphore = client.semaphore("m", 2);
    let hold = |held: leasehold::Result<_>, d| held.map(|_guard| thread::sleep(d)).is_ok();
    match round % 11 {
        0 => drop(mutex.try_lock()),
        // Until it is renewed.
        1 => drop(hold(mutex.try_lock_for(ms(300)), ms(120))),
        2 => drop(mutex.with_hold_at_least(ms(40)).try_lock_for(ms(100))),
        // Until it has expired.
        3 => drop(hold(
            mutex.with_fixed_lease(ms(50)).try_lock_for(ms(100)),
            ms(70),
        )),
        4 => drop(mutex.try_lock_for(ms(100)).map(|guard| lose(&guard))),
        5 => drop(mutex.force_unlock()),
        6 => drop(rw.try_write_for(ms(200)).map(|guard| guard.downgrade())),
        7 => drop(
            rw.try_read_for(ms(200))
                .map(|_guard| thread::sleep(ms(120))),
        ),
        8 => drop(semaphore.try_acquire_many_for(2, ms(50))),
        9 => drop(semaphore.set_permits(1 + round % 3)),
        // Another library locks, or an operator deletes.
        _ if round.is_multiple_of(2) => {
            drop(query::<Option<String>>(raw, "SET m foreign NX PX 50"))
        }
        _ => query(raw, "DEL {m}:lh {m}:lh:queue {m}:lh:rw {m}:lh:sem:record"),
    }
}

/// redis-py#554, #818: a crash leaves a lock for ever.
#[test]
fn every_key_has_an_expiry_at_every_moment() {
    let scene = ProxiedServer::start();
    // Lost replies cause undone acquires and repeated releases.
    for script in SCRIPTS {
        let matches = move |c: &Request| c.runs(script);
        scene.proxy.rule(matches, Action::DropReply, Times::N(3));
    }
    let over = AtomicBool::new(false);
    let without = thread::scope(|scope| {
        for t in 0..6 {
            let builder = scene.builder().io_timeout(ms(200));
            let client = builder.ttl(ms(300)).build().unwrap();
            let (mut raw, over) = (scene.connection(), &over);
            scope.spawn(move || {
                for round in t.. {
                    if over.load(Ordering::Relaxed) {
                        return;
                    }
                    use_locks(&client, &mut raw, round);
                }
            });
        }
        let mut raw = scene.connection();
        let mut without = Vec::new();
        let is_enough = |script| scene.proxy.count(|c| c.runs(script)) >= 10;
        let start = std::time::Instant::now();
        while without.is_empty()
            && start.elapsed() < secs(60)
            && !SCRIPTS.into_iter().all(is_enough)
        {
            for _ in 0..100 {
                without.extend(keys_without_ttl(&mut raw));
            }
        }
        over.store(true, Ordering::Relaxed);
        assert!(!without.is_empty() || SCRIPTS.into_iter().all(is_enough));
        without
    });
    assert_eq!(without, [""; 0]);
}

#[test]
fn record_lives_for_an_hour_after_a_release_and_for_a_week_after_a_crash() {
    const HOUR: Duration = Duration::from_secs(3600);
    const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
    let scene = ProxiedServer::start();
    let mutex = scene.client().mutex("m").with_ttl(ms(600));
    let left = || scene.ttl("{m}:lh");
    let guard = mutex.lock().unwrap();
    assert!(left() > WEEK - HOUR);
    guard.unlock().unwrap();
    assert!(left() <= HOUR && left() > HOUR / 2, "{:?}", left());
    let guard = mutex.lock().unwrap();
    eventually("the lock is renewed", || {
        scene.proxy.count(|c| c.runs("renew")) > 0
    });
    lose(&guard);
    assert!(left() > WEEK - HOUR, "{:?}", left());
}
