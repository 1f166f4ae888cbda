//! Threads of one process: their order, deadlocks, and what a loss changes.

use std::sync::Barrier;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use crossbeam_channel::unbounded;
use leasehold::testing::{entries, lose, queued, suspend};
use leasehold::{ErrorKind, Lease};
use test_support::prelude::*;

use super::waiting;

#[test]
fn threads_get_the_lock_in_order_of_arrival() {
    const THREADS: usize = 12;
    let scene = ProxiedServer::start();
    let client = scene.client();
    let first = client.mutex("m").lock().unwrap();
    let (got, order) = unbounded();
    let mut waits = Vec::new();
    for n in 0..THREADS {
        let (mutex, got) = (client.mutex("m"), got.clone());
        waits.push(thread::spawn(move || {
            let _guard = mutex.lock().unwrap();
            got.send(n).unwrap();
        }));
        eventually("a thread waits", || queued(&client) == n + 1);
    }
    first.unlock().unwrap();
    waits.into_iter().for_each(join_thread);
    assert!(order.try_iter().eq(0..THREADS));
    assert_eq!(entries(&client), 0);
}

/// A thread's turn may come at the very moment when it gives up.
#[test]
fn threads_that_give_up_leave_nothing_behind() {
    const ENOUGH: u32 = 300;
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let (inside, had, gave_up) = (AtomicU32::new(0), AtomicU32::new(0), AtomicU32::new(0));
    let is_enough = |count: &AtomicU32| count.load(Ordering::Relaxed) >= ENOUGH;
    thread::scope(|scope| {
        for t in 0..8_u64 {
            let (client, inside, had, gave_up) = (&client, &inside, &had, &gave_up);
            scope.spawn(move || {
                let mutex = client.mutex("m");
                for round in 0.. {
                    if is_enough(had) && is_enough(gave_up) {
                        break;
                    }
                    // From much less than a turn to several turns.
                    let patience = Duration::from_micros(20 + (t * 211 + round * 37) % 3000);
                    match mutex.try_lock_for(patience) {
                        Ok(_guard) => {
                            assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                            had.fetch_add(1, Ordering::Relaxed);
                            assert_eq!(inside.fetch_sub(1, Ordering::SeqCst), 1);
                        }
                        Err(e) => {
                            // The time may be over before the server has answered.
                            assert!(e.is_busy() || e.kind() == ErrorKind::Unavailable, "{e}");
                            gave_up.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                }
            });
        }
    });
    assert_eq!(entries(&client), 0);
    drop(client.mutex("m").try_lock_for(TIMEOUT).unwrap());
}

/// Each thread has a lock and wants that of the next one.
#[test]
fn all_but_one_of_the_threads_in_a_deadlock_go_on() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    for threads in [2, 3] {
        let barrier = Barrier::new(threads);
        let play = |n: usize| {
            let mutex = |n: usize| client.mutex(format!("m{}", n % threads));
            let _own = mutex(n).lock().unwrap();
            barrier.wait();
            mutex(n + 1).lock().map(drop).map_err(|e| e.kind())
        };
        let play = &play;
        let outcomes: Vec<_> = thread::scope(|scope| {
            let all: Vec<_> = (0..threads).map(|n| scope.spawn(move || play(n))).collect();
            all.into_iter().map(|t| t.join().unwrap()).collect()
        });
        let refused = outcomes.iter().filter(|o| **o == Err(ErrorKind::Deadlock));
        assert_eq!(refused.count(), 1, "{outcomes:?}");
        let went_on = outcomes.iter().filter(|o| o.is_ok());
        assert_eq!(went_on.count(), threads - 1, "{outcomes:?}");
    }
    assert_eq!(entries(&client), 0);
}

/// This works even while the guard of the lost lock exists.
#[test]
fn threads_can_lock_again_after_a_loss() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let mutex = client.mutex("m");
    // The loss is found by the test, by the server, and by the clock.
    let losses: [&dyn Fn(&Lease); 3] = [
        &lose,
        &|lease| {
            scene.query::<()>("DEL m");
            lease.verify().unwrap_err();
        },
        &|_| {
            suspend(&client, Duration::from_secs(31));
            scene.query::<()>("DEL m");
        },
    ];
    for lose in losses {
        let guard = mutex.lock().unwrap();
        let other = waiting(&client, "m");
        eventually("a thread waits", || queued(&client) == 1);
        lose(&guard);
        let again = mutex.lock().unwrap();
        assert!(again.fencing_token() > guard.fencing_token());
        assert_eq!(guard.unlock().unwrap_err().kind(), ErrorKind::Lost);
        again.verify().unwrap();
        assert_eq!(mutex.lock().unwrap_err().kind(), ErrorKind::Deadlock);
        again.unlock().unwrap();
        join_thread(other);
        assert_eq!(entries(&client), 0);
    }
}

/// Another thread waits for a lock of the caller. But there is only a deadlock if the caller has to wait for it, too.
#[test]
fn failed_request_is_no_deadlock() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let held = client.mutex("m").lock().unwrap();
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let _reading = client.rw_lock("rw").read().unwrap();
            client.mutex("m").lock().map(drop)
        });
        eventually("the reader waits", || queued(&client) == 1);
        let loading = Action::ReplaceReply(b"-LOADING soon\r\n".to_vec());
        let failed = scene
            .proxy
            .rule(|c| c.runs("permits_acquire"), loading, Times::Once);
        drop(client.rw_lock("rw").read().unwrap());
        assert_eq!(failed.hits(), 1);
        held.unlock().unwrap();
        reader.join().unwrap().unwrap();
    });
}
