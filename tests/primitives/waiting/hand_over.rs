//! Threads of one process hand a lock over without asking the server.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::testing::{entries, queued};
use leasehold::{Client, Mutex, MutexGuard, Predecessor};
use test_support::prelude::*;

/// Builds a client that hands a lock over for 10 s, which is long enough on a busy machine.
fn client(scene: &ProxiedServer) -> Client {
    let builder = scene.builder().local_handoff(Duration::from_secs(10));
    builder.label("me").build().unwrap()
}

/// A thread has the lock, and ends its turn by `end`. The next thread gets the lock, and this returns the result of `find`.
fn handed<T: Send>(
    client: &Client,
    [first, next]: [&Mutex; 2],
    end: impl FnOnce(MutexGuard) + Send,
    find: impl FnOnce(MutexGuard) -> T + Send,
) -> T {
    let guard = first.lock().unwrap();
    thread::scope(|scope| {
        let next = scope.spawn(|| find(next.lock().unwrap()));
        eventually("a thread waits", || queued(client) == 1);
        end(guard);
        next.join().unwrap()
    })
}

/// The server's clock was set back, so its next token is only a little higher than the last one.
#[test]
fn fencing_tokens_rise_over_hand_overs_in_two_processes() {
    const ROUNDS: usize = 400;
    let scene = ProxiedServer::start();
    let guard = scene.direct_client().mutex("m").lock().unwrap();
    let ahead = guard.fencing_token().get() + 3_600_000_000;
    guard.unlock().unwrap();
    scene.query::<()>(&format!("HSET {{m}}:lh fencing {ahead}"));
    let clients = [client(&scene), client(&scene)];
    let tokens = parking_lot::Mutex::new(vec![ahead]);
    thread::scope(|scope| {
        for t in 0..8 {
            let (mutex, tokens) = (clients[t % 2].mutex("m"), &tokens);
            scope.spawn(move || {
                for _ in 0..ROUNDS {
                    let guard = mutex.lock().unwrap();
                    // Only the holder uses these.
                    let mut tokens = tokens.try_lock().expect("one holder at a time");
                    tokens.push(guard.fencing_token().get());
                }
            });
        }
    });
    let tokens = tokens.into_inner();
    assert!(tokens.is_sorted_by(|a, b| a < b), "tokens rise");
    let acquires = scene.proxy.count(|c| c.runs("acquire"));
    assert!(acquires < 8 * ROUNDS / 2, "{acquires} acquires");
    assert_eq!(clients.each_ref().map(entries), [0, 0]);
}

#[test]
fn other_clients_get_a_lock_that_busy_threads_hand_over() {
    let scene = ProxiedServer::start();
    let (busy, other) = (scene.client(), scene.direct_client());
    let (over, turns) = (AtomicBool::new(false), AtomicU32::new(0));
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    let _guard = busy.mutex("m").lock().unwrap();
                    turns.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let waited = (0..5).try_for_each(|_| {
            let before = turns.load(Ordering::Relaxed);
            eventually("the threads are busy", || {
                turns.load(Ordering::Relaxed) > before + 12
            });
            other.mutex("m").try_lock_for(TIMEOUT).map(drop)
        });
        over.store(true, Ordering::Relaxed);
        waited.unwrap();
    });
}

#[test]
fn local_handoff_can_be_turned_off() {
    let scene = ProxiedServer::start();
    let builder = scene.builder().local_handoff(Duration::ZERO);
    let client = builder.build().unwrap();
    let threads = [(); 4].map(|()| {
        let mutex = client.mutex("m");
        thread::spawn(move || (0..50).for_each(|_| drop(mutex.lock().unwrap())))
    });
    threads.into_iter().for_each(join_thread);
    assert_eq!(scene.proxy.count(|c| c.runs("release")), 200);
}

#[test]
fn next_thread_and_next_process_learn_of_a_panic() {
    let scene = ProxiedServer::start();
    let client = client(&scene);
    let mutex = client.mutex("m");
    let panic = |guard: MutexGuard| {
        let panics = AssertUnwindSafe(move || {
            let _guard = guard;
            resume_unwind(Box::new("on purpose"));
        });
        assert!(catch_unwind(panics).is_err());
    };
    let panicked = |predecessor: &Predecessor| match predecessor {
        Predecessor::Panicked {
            fencing_token: token,
            holder,
            ..
        } => {
            assert!(holder.starts_with("me@"), "{holder}");
            *token
        }
        other => panic!("{other:?}"),
    };
    let token = handed(&client, [&mutex; 2], panic, |guard| {
        assert!(guard.fencing_token() > panicked(guard.predecessor()));
        let token = guard.fencing_token();
        panic(guard);
        token
    });
    assert_eq!(scene.proxy.count(|c| c.runs("acquire")), 1);
    let next = scene.direct_client().mutex("m").lock().unwrap();
    assert_eq!(panicked(next.predecessor()), token);
}

#[test]
fn lock_is_handed_over_only_to_threads_that_want_the_same() {
    let scene = ProxiedServer::start();
    let client = client(&scene);
    let mutex = client.mutex("m");
    let acquires = || scene.proxy.count(|c| c.runs("acquire"));
    handed(&client, [&mutex; 2], drop, drop);
    assert_eq!(acquires(), 1);
    let long = Duration::from_secs(600);
    let others = [
        mutex.clone().with_ttl(long),
        mutex.clone().with_fixed_lease(long),
        mutex.clone().with_max_hold(long),
    ];
    for other in &others {
        let before = acquires();
        let lasts = |guard: MutexGuard| guard.remaining() > long / 2;
        let has_max = std::ptr::eq(other, &others[2]);
        assert_eq!(handed(&client, [&mutex, other], drop, lasts), !has_max);
        assert!(!handed(&client, [other, &mutex], drop, lasts));
        assert_eq!(acquires(), before + 4, "{other:?}");
    }
}
