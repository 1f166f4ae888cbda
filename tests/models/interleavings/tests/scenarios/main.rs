//! Runs the client against a real server while shuttle randomizes the thread schedule.
//!
//! `LEASEHOLD_INTERLEAVINGS` sets the number of schedules per test.

mod harness;
mod history;
mod turns;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use harness::{CriticalSection, TTL, explore, join_all};
use leasehold::testing::{lose, suspend};
use leasehold::{Client, Lease};
use shuttle::rand::Rng;
use shuttle::thread;

fn yield_randomly() {
    yield_up_to(30);
}

/// Yields for so long that the caller's next action races with the start of the watchdog and with
/// its first renewal, which take dozens of steps.
fn yield_around_a_renewal() {
    yield_up_to(150);
}

fn yield_up_to(steps: usize) {
    for _ in 0..shuttle::rand::thread_rng().gen_range(0..steps) {
        thread::yield_now();
    }
}

fn make_renewal_due(client: &Client) {
    suspend(client, TTL / 3 + Duration::from_millis(10));
}

/// Locks twice on each of three threads. During its first critical section, each thread calls
/// `fault` with its index.
fn contend(client: &Client, name: &str, fault: fn(usize, &Client, &Lease)) {
    let section = CriticalSection::default();
    let threads = [0, 1, 2].map(|index| {
        let (mutex, client, section) = (client.mutex(name), client.clone(), section.clone());
        thread::spawn(move || {
            let guard = mutex.lock().unwrap();
            section.run(guard.lease(), || {
                yield_randomly();
                fault(index, &client, guard.lease());
            });
            drop(guard);
            section.run(mutex.lock().unwrap().lease(), yield_randomly);
        })
    });
    join_all(client, threads);
}

#[test]
fn released_lock_is_not_renewed() {
    let renewals = explore(|client, name| {
        let mutex = client.mutex(name);
        for _ in 0..10 {
            let guard = mutex.lock().unwrap();
            make_renewal_due(&client);
            yield_around_a_renewal();
            drop(guard);
        }
        join_all(&client, []);
    });
    assert!(renewals > 0, "no renewal was recorded");
}

#[test]
fn local_handoff_preserves_mutual_exclusion() {
    explore(|client, name| contend(&client, name, |_, _, _| {}));
}

#[test]
fn loss_during_handoff_preserves_mutual_exclusion() {
    explore(|client, name| {
        contend(&client, name, |index, client, lease| match index {
            0 => lose(lease),
            1 => suspend(client, TTL),
            _ => {}
        });
    });
}

#[test]
fn guard_outlives_its_client() {
    explore(|client, name| {
        let guard = client.mutex(name).lock().unwrap().into_sendable();
        let holder = thread::spawn(move || {
            yield_around_a_renewal();
            guard.check().unwrap();
            guard.unlock().unwrap();
        });
        make_renewal_due(&client);
        drop(client);
        holder.join().unwrap();
    });
}

#[test]
fn panicking_holder_releases_the_lock() {
    explore(|client, name| {
        let section = CriticalSection::default();
        let (mutex, shared) = (client.mutex(name), section.clone());
        let panicking = thread::spawn(move || {
            let result = catch_unwind(AssertUnwindSafe(|| {
                let guard = mutex.lock().unwrap();
                shared.run(guard.lease(), yield_randomly);
                resume_unwind(Box::new(()));
            }));
            assert!(result.unwrap_err().is::<()>(), "unexpected panic");
        });
        for _ in 0..2 {
            section.run(client.mutex(name).lock().unwrap().lease(), || {});
        }
        join_all(&client, [panicking]);
    });
}

#[test]
fn timed_out_waiter_promotes_the_next() {
    explore(|client, name| {
        let mutex = client.mutex(name);
        let guard = mutex.lock().unwrap();
        // A different TTL rules out a local handoff.
        let timed = mutex.clone().with_ttl(2 * TTL);
        let timed = thread::spawn(move || drop(timed.try_lock_for(Duration::from_millis(5))));
        let blocking = thread::spawn(move || drop(mutex.lock().unwrap()));
        yield_randomly();
        drop(guard);
        join_all(&client, [timed, blocking]);
    });
}

/// The harness follows `name`, whose grant the first set has to roll back whenever `first` is busy.
#[test]
fn overlapping_sets_preserve_mutual_exclusion_and_leave_nothing() {
    explore(|client, name| {
        let first = format!("!{name}");
        let last = format!("~{name}");
        let section = CriticalSection::default();
        let sets = [[&*first, name], [name, &*last], [&*first, &*last]];
        let threads = sets.map(|names| {
            let set = client.multi_mutex(names);
            let (name, section) = (name.to_owned(), section.clone());
            thread::spawn(move || {
                let hurried = set.try_lock_for(Duration::from_millis(5));
                drop(hurried);
                let guard = set.lock().unwrap();
                match guard.leases().iter().find(|lease| lease.name() == name) {
                    Some(lease) => section.run(lease, yield_randomly),
                    None => yield_randomly(),
                }
            })
        });
        join_all(&client, threads);
    });
}
