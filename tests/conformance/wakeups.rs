//! Waiters wake when the lock becomes available, not at their next poll.
//!
//! Each test checks the fastest of several rounds: load can delay a wakeup, but cannot make a poll
//! come early.

use std::thread;
use std::time::Duration;

use test_support::prelude::*;

/// Asserts that `acquire`, which blocks its next call for `period`, can follow itself promptly.
#[track_caller]
fn assert_wakes_at_expiry(period: Duration, acquire: impl Fn()) {
    let rounds = (0..20).map(|_| timed(|| (0..3).for_each(|_| acquire())).0 / 3);
    let fastest = rounds.skip(1).min().unwrap();
    assert!(fastest < period + ms(20), "{fastest:?} per acquisition");
}

#[test]
fn waiter_wakes_when_a_mutex_cooldown_ends() {
    let scene = ProxiedServer::start();
    let mutex = scene
        .direct_client()
        .mutex("job")
        .with_hold_at_least(ms(20));
    assert_wakes_at_expiry(ms(20), || drop(mutex.lock().unwrap()));
}

#[test]
fn waiter_wakes_when_a_semaphore_cooldown_ends() {
    let scene = ProxiedServer::start();
    let semaphore = scene
        .direct_client()
        .semaphore("job", 1)
        .with_hold_at_least(ms(20));
    assert_wakes_at_expiry(ms(20), || drop(semaphore.acquire().unwrap()));
}

#[test]
fn waiter_wakes_when_a_short_lease_expires() {
    let scene = ProxiedServer::start();
    let mutex = scene.direct_client().mutex("job");
    assert_wakes_at_expiry(ms(30), || {
        scene.query::<()>("SET job crashed PX 30");
        drop(mutex.lock().unwrap());
    });
}

#[test]
fn once_waiters_are_notified_of_a_completion() {
    let waiters = 3;
    let round = |_| {
        let scene = ProxiedServer::start();
        let run = scene.direct_client().once("job").begin().unwrap().unwrap();
        let polls = scene.watch(is_acquire);
        let released = thread::scope(|scope| {
            for _ in 0..waiters {
                scope.spawn(|| assert!(scene.client().once("job").begin().unwrap().is_none()));
            }
            eventually("the waiters subscribe", || {
                scene.query::<Vec<String>>("PUBSUB CHANNELS").len() == waiters
            });
            // Release just after a periodic poll, a full interval before the next one.
            thread::sleep(ms(200));
            assert!(polls.wait_hits(polls.hits() + waiters, TIMEOUT));
            run.complete().unwrap();
            std::time::Instant::now()
        });
        released.elapsed()
    };
    let latency = (0..3).map(round).min().unwrap();
    assert!(latency < ms(300), "{latency:?}");
}

/// The waiter last saw a full lease, which the release replaces with a short cooldown.
#[test]
fn contended_cooldowns_follow_each_other_promptly() {
    let scene = ProxiedServer::start();
    for is_semaphore in [false, true] {
        let starts = || {
            let client = scene.direct_client();
            let mutex = client.mutex("job").with_hold_at_least(ms(40));
            let semaphore = client.semaphore("job", 1).with_hold_at_least(ms(40));
            let work = |lease: &leasehold::Lease| {
                thread::sleep(ms(10));
                lease.fencing_token().get()
            };
            let start = |_| {
                if is_semaphore {
                    work(&semaphore.acquire().unwrap())
                } else {
                    work(&mutex.lock().unwrap())
                }
            };
            (0..12).map(start).collect::<Vec<_>>()
        };
        // Fencing tokens are microseconds of the server's clock.
        let mut starts = thread::scope(|scope| {
            [(); 4]
                .map(|()| scope.spawn(starts))
                .map(|worker| worker.join().unwrap())
                .concat()
        });
        starts.sort_unstable();
        let fastest = starts[..36]
            .windows(9)
            .map(|w| (w[8] - w[0]) / 8)
            .min()
            .unwrap();
        assert!(
            fastest < 70_000,
            "semaphore: {is_semaphore}: {fastest} µs per acquisition"
        );
    }
}
