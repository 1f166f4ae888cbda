//! Features of a `Mutex` and its guard besides locking: a minimum hold, sections, the end of the last holder, and the signal of a
//! loss.

use std::panic::{AssertUnwindSafe, catch_unwind, panic_any};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::crossbeam_channel::{never, select};
use leasehold::testing::{Server, lose, queued, suspend};
use leasehold::{
    CancellationToken, Client, ErrorKind, Lease, LockState, Mutex, MutexGuard, Predecessor,
};
use redis::Connection;
use test_support::prelude::*;

fn left(raw: &mut Connection, key: &str) -> Duration {
    Duration::from_millis(query(raw, &format!("PTTL {key}")))
}

/// Panics while it holds the guard.
fn panic_with(guard: MutexGuard) {
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        let _guard = guard;
        panic_any(());
    }));
    assert!(panicked.is_err());
}

#[test]
fn ttl_is_that_of_the_handle_the_client_or_the_default() {
    let server = Server::start().unwrap();
    let mut raw = connect(&server.url());
    let builder = Client::builder().url(&server.url());
    let ten = builder.ttl(Duration::from_secs(10)).build().unwrap();
    let day = Duration::from_secs(86_400);
    for (mutex, seconds) in [
        (server.client().mutex("job"), 30),
        (ten.mutex("job"), 10),
        (ten.mutex("job").with_ttl(day), 86_400),
        (ten.mutex("job").with_fixed_lease(day), 86_400),
        (ten.mutex("job").with_max_hold(day / 86_400 * 5), 5),
    ] {
        let guard = mutex.lock().unwrap();
        let (there, here) = (left(&mut raw, "job"), guard.remaining());
        let ttl = Duration::from_secs(seconds);
        assert!(there <= ttl && there > ttl / 2, "{there:?} of {ttl:?}");
        assert!(here <= there, "{here:?} here, {there:?} on the server");
    }
}

#[test]
fn hold_at_least_makes_waiters_wait_for_the_rest() {
    let server = Server::start().unwrap();
    let (client, other) = (server.client(), server.client());
    let least = Duration::from_secs(2);
    let mutex = client.mutex("cron").with_hold_at_least(least);
    let (start, guard) = (Instant::now(), mutex.lock().unwrap());
    thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            let guard = other.mutex("cron").try_lock_for(secs(60)).unwrap();
            assert_eq!(*guard.predecessor(), Predecessor::Clean);
            start.elapsed()
        });
        eventually("a thread waits", || {
            mutex.inspect().unwrap().waiter_count == 1
        });
        guard.unlock().unwrap();
        let waited = waiter.join().unwrap();
        assert!(waited >= least, "{waited:?}");
    });
    // A holder that worked for longer does not delay the next one.
    let short = Duration::from_millis(1);
    let mutex = client.mutex("cron").with_hold_at_least(short);
    let guard = mutex.lock().unwrap();
    thread::sleep(2 * short);
    guard.unlock().unwrap();
    drop(other.mutex("cron").try_lock().unwrap());
}

#[test]
fn hold_at_least_counts_after_a_panic_and_beyond_the_ttl() {
    let server = Server::start().unwrap();
    let (client, mut raw) = (server.client(), connect(&server.url()));
    let (ttl, least) = (Duration::from_secs(5), Duration::from_secs(60));
    let mutex = client.mutex("cron").with_ttl(ttl).with_hold_at_least(least);
    panic_with(mutex.lock().unwrap());
    let rest = left(&mut raw, "cron");
    assert!(rest > least / 2 && rest <= least, "{rest:?}");
    assert_eq!(mutex.inspect().unwrap().state, LockState::Cooldown);
    assert!(
        mutex.force_unlock().unwrap(),
        "an operator can end the rest"
    );
    let next = mutex.lock().unwrap();
    assert!(matches!(next.predecessor(), Predecessor::Panicked { .. }));
}

#[test]
fn section_does_not_run_without_the_lock() {
    let server = Server::start().unwrap();
    let _guard = server.client().mutex("job").lock().unwrap();
    let never_runs = |_: &Lease| panic!("the section runs");
    let again = server.client().mutex("job").with(never_runs);
    assert_eq!(again.unwrap_err().kind(), ErrorKind::Deadlock);
    let builder = Client::builder().url(&server.url());
    let bounded = builder
        .max_wait(Duration::from_millis(100))
        .build()
        .unwrap();
    let busy = on_other_thread(|| bounded.mutex("job").with(never_runs));
    assert_eq!(busy.unwrap_err().kind(), ErrorKind::TimedOut);
}

/// Reported as redisson#4698: a loss remained unseen.
#[test]
fn section_fails_if_the_lock_was_lost_before_its_end() {
    let server = Server::start().unwrap();
    let client = server.client();
    let force = |lease: &Lease| assert!(client.mutex(lease.name()).force_unlock().unwrap());
    type Loss<'a> = &'a dyn Fn(&Lease);
    let losses: [(&str, Loss<'_>); 3] = [
        ("lost", &lose),
        ("suspended", &|_| suspend(&client, Duration::from_secs(60))),
        ("forced", &force),
    ];
    for (name, lose_it) in losses {
        let error = client.mutex(name).with(lose_it).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Lost, "{name}: {error}");
        assert_eq!(error.name(), Some(name));
    }
}

#[test]
fn section_succeeds_if_only_the_release_is_not_answered() {
    let server = Server::start().unwrap();
    let builder = Client::builder().url(&server.url());
    let client = builder
        .io_timeout(Duration::from_millis(200))
        .build()
        .unwrap();
    let result = client.mutex("job").with(|_| server.pause().unwrap());
    result.unwrap();
    server.resume().unwrap();
    // The release is repeated in the background, long before the lease ends.
    drop(server.client().mutex("job").try_lock_for(TIMEOUT).unwrap());
}

/// Locks while it is dropped.
struct LocksAtDrop<'a>(&'a Mutex);

impl Drop for LocksAtDrop<'_> {
    fn drop(&mut self) {
        assert!(thread::panicking());
        drop(self.0.lock().unwrap());
    }
}

#[test]
fn panic_outside_the_section_is_not_reported() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let guard = mutex.lock().unwrap();
    assert!(catch_unwind(|| panic_any(())).is_err());
    drop(guard);
    assert_eq!(*mutex.lock().unwrap().predecessor(), Predecessor::Clean);
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        let _locks = LocksAtDrop(&mutex);
        panic_any(());
    }));
    assert!(panicked.is_err());
    assert_eq!(*mutex.lock().unwrap().predecessor(), Predecessor::Clean);
}

#[test]
fn attempts_in_between_do_not_hide_a_panic_from_the_next_holder() {
    let server = Server::start().unwrap();
    let (mutex, other) = (server.client().mutex("job"), server.client().mutex("job"));
    panic_with(mutex.lock().unwrap());
    let holder = mutex.lock().unwrap();
    on_other_thread(|| {
        assert!(other.try_lock().is_err());
        assert!(other.try_lock_for(Duration::from_millis(50)).is_err());
    });
    let token = holder.fencing_token();
    panic_with(holder);
    let next = other.lock().unwrap();
    match next.predecessor() {
        Predecessor::Panicked {
            fencing_token: of, ..
        } => assert_eq!(*of, token),
        other => panic!("{other:?}"),
    }
}

#[test]
fn record_is_kept_for_an_hour_and_for_a_week_after_a_crash() {
    let server = Server::start().unwrap();
    let (mutex, mut raw) = (server.client().mutex("job"), connect(&server.url()));
    let (hour, week) = (Duration::from_secs(3600), Duration::from_secs(7 * 86_400));
    mutex.lock().unwrap().unlock().unwrap();
    let clean = left(&mut raw, "{job}:lh");
    assert!(clean <= hour && clean > hour / 2, "{clean:?}");
    let guard = mutex.lock().unwrap();
    let held = left(&mut raw, "{job}:lh");
    assert!(held >= week, "{held:?}");
    panic_with(guard);
    let crashed = left(&mut raw, "{job}:lh");
    assert!(crashed <= week && crashed > week / 2, "{crashed:?}");
}

#[test]
fn loss_wakes_all_threads_that_select_on_the_lease() {
    let server = Server::start().unwrap();
    let guard = server.client().mutex("feed").lock().unwrap();
    let work = |lease: &Lease| {
        select! {
            recv(never::<()>()) -> _ => unreachable!(),
            recv(lease.lost()) -> message => assert!(message.is_err()),
            recv(leasehold::crossbeam_channel::after(TIMEOUT)) -> _ => panic!("not signalled"),
        }
        lease.check().unwrap_err()
    };
    thread::scope(|scope| {
        let lease = guard.lease();
        let workers = [
            scope.spawn(|| work(&guard)),
            scope.spawn(move || work(&lease)),
        ];
        lose(&guard);
        for worker in workers {
            assert!(worker.join().unwrap().to_string().contains("feed"));
        }
    });
}

#[test]
fn cancelled_client_keeps_its_locks() {
    let server = Server::start().unwrap();
    let stop = CancellationToken::new();
    let builder = Client::builder().url(&server.url()).cancelled_by(&stop);
    let guard = builder.build().unwrap().mutex("job").lock().unwrap();
    stop.cancel();
    guard.verify().unwrap();
    guard.unlock().unwrap();
}

#[test]
fn operator_can_release_the_lock_of_another_library() {
    let server = Server::start().unwrap();
    let (client, mut raw) = (server.client(), connect(&server.url()));
    query::<()>(&mut raw, "SET job 7f3e NX PX 600000");
    let mutex = client.mutex("job");
    thread::scope(|scope| {
        let waiter = scope.spawn(|| mutex.try_lock_for(secs(60)).map(drop));
        eventually("a thread waits", || {
            mutex.inspect().unwrap().waiter_count == 1
        });
        let foreign = mutex.inspect().unwrap();
        assert_eq!(
            (foreign.state, foreign.holders),
            (LockState::Foreign, vec![])
        );
        let (took, result) = timed(|| {
            assert!(mutex.force_unlock().unwrap());
            waiter.join().unwrap()
        });
        result.unwrap();
        assert!(took < secs(10), "{took:?}");
    });
}

#[test]
fn waits_behind_other_clients_and_threads_are_counted() {
    let server = Server::start().unwrap();
    let (client, other) = (server.client(), server.client());
    for (contended, holder) in [(1, &other), (2, &client)] {
        let guard = holder.mutex("job").lock().unwrap();
        thread::scope(|scope| {
            let waiter = scope.spawn(|| client.mutex("job").try_lock_for(secs(60)).map(drop));
            let on_server = || other.mutex("job").inspect().unwrap().waiter_count;
            eventually("a thread waits", || {
                on_server() == 1 || queued(&client) == 1
            });
            guard.unlock().unwrap();
            waiter.join().unwrap().unwrap();
        });
        assert_eq!(client.metrics().contended, contended);
    }
}

#[test]
fn multi_mutex_keeps_its_first_lock_during_an_outage_at_the_second() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let acquires = |name| move |c: &Request| c.runs_on("acquire", name);
    let loading = Action::ReplaceReply(b"-LOADING soon\r\n".to_vec());
    let outage = scene.proxy.rule(acquires("b"), loading, Times::Always);
    thread::scope(|scope| {
        let waiter = scope.spawn(|| client.multi_mutex(["a", "b"]).lock().map(drop));
        eventually("the second lock is retried", || {
            scene.proxy.count(acquires("b")) >= 3
        });
        assert!(scene.exists("a") && !waiter.is_finished());
        outage.remove();
        waiter.join().unwrap().unwrap();
    });
    assert_eq!(scene.proxy.count(acquires("a")), 1);
    assert!(!scene.exists("a") && !scene.exists("b"));
}
