//! `MultiMutex`: several locks at once.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use leasehold::testing::entries;
use leasehold::{Client, ErrorKind, LossReason};
use test_support::prelude::*;

use super::actor::Actor;
use super::{TTL, within};

fn kind<T: std::fmt::Debug>(outcome: leasehold::Result<T>) -> ErrorKind {
    outcome.unwrap_err().kind()
}

#[track_caller]
fn waiting(client: &Client, name: &str, n: u64) {
    let mutex = client.mutex(name);
    eventually("the number of waiters", || {
        mutex.inspect().unwrap().waiter_count == n
    });
}

#[test]
fn processes_that_name_locks_in_other_orders_never_block_each_other() {
    let scene = ProxiedServer::start();
    let mut actors = [(); 4].map(|()| Actor::new(&scene.server.url(), TTL));
    let orders = ["a b c", "c b a", "b a b", "c a"];
    let start = Instant::now();
    for (actor, names) in actors.iter_mut().zip(orders) {
        actor.tell(&format!("rounds 25 several {names}"));
    }
    for actor in &actors {
        assert_eq!(actor.says(), "done");
    }
    within(TIMEOUT, start, "a hundred rounds");
    // All of them want `a`, so there was never more than one holder.
    assert_eq!(scene.query::<Vec<u64>>("SMEMBERS seen"), [1]);
    for name in ["a", "b", "c"] {
        assert!(!scene.exists(name));
        waiting(&scene.direct_client(), name, 0);
    }
}

#[test]
fn loss_of_one_lock_is_a_loss_of_the_guard() {
    let scene = ProxiedServer::start();
    let client = scene.builder().ttl(Duration::from_secs(3)).build().unwrap();
    for lost in ["a", "b", "c"] {
        let guard = client.multi_mutex(["c", "a", "b"]).lock().unwrap();
        let _: String = scene.query(&format!("SET {lost} foreign PX 60000"));
        let signal = guard.lost().recv_timeout(TIMEOUT);
        assert!(signal.is_err_and(|e| e.is_disconnected()));
        let error = guard.check().unwrap_err().to_string();
        assert!(error.contains(&format!("{lost:?}")), "{error}");
        assert_eq!(kind(guard.unlock()), ErrorKind::Lost);
        for other in ["a", "b", "c"].into_iter().filter(|n| *n != lost) {
            assert!(!scene.exists(other), "{other}");
        }
        // The lock of another client stays.
        assert_eq!(scene.query::<String>(&format!("GET {lost}")), "foreign");
        let _: u64 = scene.query(&format!("DEL {lost}"));
    }
}

#[test]
fn unlock_releases_the_other_locks_after_an_error() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let guard = client.multi_mutex(["a", "b", "c"]).lock().unwrap();
    let _: u64 = scene.query("DEL b");
    assert_eq!(
        guard.unlock().unwrap_err().loss_reason(),
        Some(LossReason::Revoked)
    );
    assert!(!scene.exists("a") && !scene.exists("c"));
    drop(client.multi_mutex(["a", "b", "c"]).try_lock().unwrap());
}

#[test]
fn taken_lock_keeps_the_others_free() {
    let scene = ProxiedServer::start();
    let (client, other) = (scene.client(), scene.direct_client());
    let all = client.multi_mutex(["a", "b", "c"]);
    for busy in ["a", "b", "c"] {
        let holder = other.mutex(busy).lock().unwrap();
        let wait = Duration::from_millis(100);
        let errors = on_other_thread(|| [kind(all.try_lock()), kind(all.try_lock_for(wait))]);
        assert_eq!(errors, [ErrorKind::WouldBlock, ErrorKind::TimedOut]);
        for name in ["a", "b", "c"] {
            assert_eq!(scene.exists(name), name == busy, "{name}");
        }
        holder.unlock().unwrap();
    }
}

#[test]
fn each_lock_has_a_lease_and_a_rising_fencing_token() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let mut last = [0; 3];
    for _ in 0..3 {
        let guard = client.multi_mutex(["c", "a", "b", "a"]).lock().unwrap();
        let names: Vec<&str> = guard.leases().map(|lease| lease.name()).collect();
        assert_eq!(names, ["a", "b", "c"]);
        for (lease, last) in guard.leases().zip(&mut last) {
            let token = lease.fencing_token().get();
            assert!(token > *last);
            *last = token;
            lease.verify().unwrap();
        }
    }
}

#[test]
fn sixty_four_names_are_allowed() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let names = |n: usize| (0..n).map(|i| format!("n{i}"));
    for n in [0, 65] {
        let lock = client.multi_mutex(names(n));
        assert_eq!(kind(lock.lock()), ErrorKind::InvalidOptions);
    }
    assert_eq!(
        kind(client.multi_mutex(["a", "x}y"]).lock()),
        ErrorKind::InvalidName
    );
    assert!(!scene.exists("a"));
    client
        .multi_mutex(names(64))
        .lock()
        .unwrap()
        .unlock()
        .unwrap();
    assert_eq!(entries(&client), 0);
}

/// The waits of two threads form a circle, and one of them waits for several locks.
#[test]
fn deadlock_through_a_multi_mutex_is_found() {
    let scene = ProxiedServer::start();
    let client = scene.direct_client();
    let a = client.mutex("a").lock().unwrap();
    let (tell, told) = mpsc::channel();
    let other = thread::spawn({
        let client = client.clone();
        move || {
            let _c = client.mutex("c").lock().unwrap();
            tell.send(()).unwrap();
            client.multi_mutex(["a", "b"]).lock().map(drop)
        }
    });
    told.recv_timeout(TIMEOUT).unwrap();
    // The thread that waits first goes on when the other one has got its error.
    let mine = client.mutex("c").lock().map(drop);
    drop(a);
    let outcomes = [mine, join_thread(other)].map(|outcome| outcome.map_err(|e| e.kind()));
    assert!(outcomes.contains(&Ok(())), "{outcomes:?}");
    assert!(outcomes.contains(&Err(ErrorKind::Deadlock)), "{outcomes:?}");
    assert_eq!(entries(&client), 0);
}

/// The lease of the first lock ends while the thread waits for the second one.
#[test]
fn multi_mutex_is_never_returned_with_a_lock_that_is_lost() {
    let scene = ProxiedServer::start();
    let (client, other) = (scene.client(), scene.direct_client());
    let short = Duration::from_millis(400);
    let b = other.mutex("b").lock().unwrap();
    thread::scope(|scope| {
        let both = client.multi_mutex(["a", "b"]).with_fixed_lease(short);
        let waiter = scope.spawn(move || both.lock().map(drop));
        eventually("the thread has the first lock", || scene.exists("a"));
        eventually("its lease is over", || !scene.exists("a"));
        b.unlock().unwrap();
        assert!(!waiter.join().unwrap().unwrap_err().is_busy());
        assert!(!scene.exists("b"));
    });
}

#[test]
fn multi_mutex_gets_a_lock_with_a_long_queue() {
    let scene = ProxiedServer::start();
    let (client, other) = (scene.client(), scene.direct_client());
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while !is_over.load(Ordering::SeqCst) {
                    let _guard = other.fair_mutex("b").lock().unwrap();
                    thread::sleep(Duration::from_millis(200));
                }
            });
        }
        eventually("threads wait", || {
            other.mutex("b").inspect().unwrap().waiter_count > 5
        });
        let both = client.multi_mutex(["a", "b"]).try_lock_for(secs(360));
        is_over.store(true, Ordering::SeqCst);
        both.unwrap().check().unwrap();
    });
}

/// Keeping both the earlier locks and the queue position is what prevents starvation.
#[test]
fn multi_mutex_holds_earlier_locks_and_its_queue_position_while_waiting() {
    let scene = ProxiedServer::start();
    let (client, other) = (scene.client(), scene.direct_client());
    thread::scope(|scope| {
        let b = other.mutex("b").lock().unwrap();
        let all = scope.spawn(|| {
            let all = client.multi_mutex(["c", "b", "a"]).lock().unwrap();
            all.leases()
                .map(|lease| lease.fencing_token())
                .collect::<Vec<_>>()
        });
        waiting(&other, "b", 1);
        let first = other.mutex("a").inspect().unwrap().fencing_token;
        let later = scope.spawn(|| {
            scene
                .direct_client()
                .mutex("b")
                .lock()
                .unwrap()
                .fencing_token()
        });
        waiting(&other, "b", 2);
        let wait = Duration::from_secs(3);
        assert_eq!(
            on_other_thread(|| kind(other.mutex("a").try_lock_for(wait))),
            ErrorKind::TimedOut
        );
        assert!(!scene.exists("c"));
        b.unlock().unwrap();
        let tokens = all.join().unwrap();
        assert_eq!(Some(tokens[0]), first);
        assert!(tokens[1] < later.join().unwrap());
    });
}

/// When the last lock is acquired, the lease of the first one is always over.
#[test]
fn multi_mutex_gives_up_if_its_leases_are_too_short() {
    let scene = ProxiedServer::start();
    let late = Action::DelayReply(Duration::from_millis(100));
    scene.proxy.rule(is_acquire, late, Times::Always);
    let names = (0..8).map(|i| format!("n{i}"));
    let all = scene.client().multi_mutex(names);
    let short = all.with_fixed_lease(Duration::from_millis(500));
    let error = short.lock().unwrap_err();
    assert!(!error.is_busy(), "{error}");
}

/// The process may exit right after the error, before any background cleanup runs.
#[test]
fn multi_mutex_rolls_back_before_it_reports_a_timeout() {
    let scene = ProxiedServer::start();
    let _busy = scene.direct_client().mutex("c").lock().unwrap();
    let latency = Action::DelayRequest(Duration::from_millis(40));
    scene
        .proxy
        .rule(|c| c.runs("leave"), latency, Times::Always);
    let all = scene.client().multi_mutex(["a", "b", "c"]);
    let error = on_other_thread(|| kind(all.try_lock_for(Duration::from_secs(1))));
    assert_eq!(error, ErrorKind::TimedOut);
    assert_eq!(scene.query::<u64>("EXISTS a b"), 0);
}
