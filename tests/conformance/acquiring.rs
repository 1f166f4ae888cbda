//! Exclusion, timeouts, cancellation and fencing tokens, for each form of acquire.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::testing::entries;
use leasehold::{BusyAsNone, CancellationToken, ErrorKind, Wait};
use test_support::prelude::*;

cases! {
    all: [
        two_clients_exclude_each_other,
        each_form_acquires_a_free_lock,
        each_form_reports_a_busy_lock_in_time,
        cancelled_wait_ends_at_once,
        tokens_rise_with_every_acquisition_by_any_client,
    ],
    marked: [],
}

/// Invariant 1; redis-py#621: each client excludes the other one. In a race of many rounds, they never hold the lock at the same
/// time.
fn two_clients_exclude_each_other<T: Topology>(kind: LockType) {
    let topology = T::start();
    let (mine, theirs) = (topology.direct_client(), topology.direct_client());
    for (first, second) in [(kind, kind.conflicting()), (kind.conflicting(), kind)] {
        let (first, second) = (first.of(&mine, "job"), second.of(&theirs, "job"));
        let held = first.lock().unwrap();
        assert!(second.is_locked().unwrap());
        let refused = on_other_thread(|| error_kind(second.try_lock()));
        assert_eq!(refused, Some(ErrorKind::WouldBlock));
        held.verify().unwrap();
        held.unlock().unwrap();
        assert!(!second.is_locked().unwrap() && kind.is_free(&topology, "job"));
        on_other_thread(|| second.try_lock().unwrap().unlock().unwrap());
    }
    let is_inside = AtomicBool::new(false);
    thread::scope(|scope| {
        for lock in [
            kind.of(&mine, "race"),
            kind.conflicting().of(&theirs, "race"),
        ] {
            let is_inside = &is_inside;
            scope.spawn(move || {
                for _ in 0..20 {
                    let held = lock.try_lock_for(TIMEOUT).unwrap();
                    assert!(!is_inside.swap(true, Ordering::SeqCst), "{lock:?}");
                    thread::yield_now();
                    assert!(is_inside.swap(false, Ordering::SeqCst), "{lock:?}");
                    held.unlock().unwrap();
                }
            });
        }
    });
}

/// The forms of an acquire that wait for at most `wait`.
fn forms(wait: Duration) -> [AcquireMethod; 3] {
    let until = AcquireMethod::Until(Instant::now() + wait);
    [
        AcquireMethod::For(wait),
        until,
        AcquireMethod::With(wait.into()),
    ]
}

/// Each form returns a guard that the server confirms. Dropping the guard releases the lock.
fn each_form_acquires_a_free_lock<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.direct_client();
    let lock = kind.of(&client, "job");
    let all = [AcquireMethod::Blocking, AcquireMethod::Try];
    for form in all.into_iter().chain(forms(TIMEOUT)) {
        let held = lock.acquire(form.clone()).unwrap();
        assert!(
            held.is_held() && !kind.is_free(&topology, "job"),
            "{form:?}"
        );
        held.verify().unwrap_or_else(|e| panic!("{form:?}: {e}"));
        assert_eq!(lock.name(), held.name());
        drop(held);
        assert!(kind.is_free(&topology, "job"), "{form:?}");
    }
}

/// On a busy lock, `try_lock` returns `WouldBlock`. A bounded wait returns `TimedOut` at its timeout. (In python-redis-lock, each
/// poll restarted the timeout.) Afterwards no waiter is left.
fn each_form_reports_a_busy_lock_in_time<T: Topology>(kind: LockType) {
    let topology = T::start();
    let (client, other) = (
        client_with_long_timeouts(topology.builder()),
        topology.direct_client(),
    );
    let lock = kind.of(&client, "job");
    let holder = kind.conflicting().of(&other, "job").lock().unwrap();
    let busy = on_other_thread(|| lock.try_lock().map(drop)).unwrap_err();
    assert_eq!(busy.kind(), ErrorKind::WouldBlock, "{busy}");
    assert_eq!(busy.name(), Some(lock.name()));
    // On a busy machine a reply may take a second.
    let (start, wait) = (Instant::now(), Duration::from_secs(3));
    thread::scope(|scope| {
        for form in forms(wait) {
            let lock = &lock;
            scope.spawn(move || {
                let result = lock.acquire(form.clone()).map(drop);
                assert_in_time(start.elapsed(), wait, &format!("{form:?}"));
                let error = result.as_ref().expect_err("the lock is held");
                assert_eq!(error.kind(), ErrorKind::TimedOut, "{form:?}: {error}");
                assert!(result.busy_as_none().unwrap().is_none());
            });
        }
    });
    assert_eq!(entries(&client), 0);
    // A waiter that could not leave the queue before its timeout leaves it in the background.
    eventually("no waiter is left", || lock.waiters() == 0);
    holder.verify().unwrap();
    holder.unlock().unwrap();
}

/// A canceller of the wait or of the client ends a wait of any length at once. After that, further acquires send nothing.
fn cancelled_wait_ends_at_once<T: Topology>(kind: LockType) {
    let topology = T::start();
    let other = topology.direct_client();
    let watch = kind.of(&other, "job");
    let holder = kind.conflicting().of(&other, "job").lock().unwrap();
    for of_client in [true, false] {
        let canceller = CancellationToken::new();
        let builder = topology.builder();
        let client = if of_client {
            builder.cancelled_by(&canceller).build().unwrap()
        } else {
            builder.build().unwrap()
        };
        let lock = kind.of(&client, "job");
        let form = || match of_client {
            true => AcquireMethod::Blocking,
            false => AcquireMethod::With(Wait::forever().cancelled_by(&canceller)),
        };
        thread::scope(|scope| {
            let waiter = scope.spawn(|| error_kind(lock.acquire(form())));
            wait_for_waiter::<T>(&client, &watch);
            let (took, end) = timed(|| {
                canceller.cancel();
                waiter.join().unwrap()
            });
            assert_eq!(end, Some(ErrorKind::Cancelled));
            assert!(took < secs(10), "{took:?}");
        });
        eventually("the waiter has left the queue", || watch.waiters() == 0);
        topology.proxy().reset_counts();
        let again = on_other_thread(|| error_kind(lock.acquire(form())));
        assert_eq!(again, Some(ErrorKind::Cancelled));
        assert_eq!(
            topology
                .proxy()
                .count(|c| kind.matches_script("acquire", "job", c)),
            0
        );
        assert_eq!(entries(&client), 0);
    }
    holder.unlock().unwrap();
}

/// Invariant 9: each acquisition has a higher fencing token than the one before it, across clients and threads.
fn tokens_rise_with_every_acquisition_by_any_client<T: Topology>(kind: LockType) {
    let topology = T::start();
    let clients = [topology.direct_client(), topology.direct_client()];
    let mut last = 0;
    for round in 0..8 {
        for client in &clients {
            for kind in [kind, kind.conflicting()] {
                let acquire = || {
                    let held = kind.of(client, "job").lock().unwrap();
                    let token = held.fencing_token().get();
                    held.unlock().unwrap();
                    token
                };
                let token = if round % 2 == 0 {
                    acquire()
                } else {
                    on_other_thread(acquire)
                };
                assert!(token > last, "{token} after {last}");
                last = token;
            }
        }
    }
    let info = kind.of(&clients[0], "job").inspect().unwrap();
    assert_eq!(info.fencing_token.map(|token| token.get()), Some(last));
}
