//! `Mutex`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use leasehold::testing::{Server, queued};
use leasehold::{BusyAsNone, Client, ErrorKind, Predecessor};
use test_support::prelude::*;

#[test]
fn a_dropped_guard_releases_it() {
    let server = Server::start().unwrap();
    let (ours, theirs) = (server.client().mutex("job"), server.client().mutex("job"));
    let guard = ours.lock().unwrap();
    assert_eq!(theirs.try_lock().unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(theirs.try_lock().busy_as_none().unwrap().is_none());
    drop(guard);
    theirs.try_lock().unwrap().unlock().unwrap();
}

#[test]
fn a_panic_releases_it_and_the_next_holder_is_told() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        let _guard = mutex.lock().unwrap();
        panic!("on purpose");
    }));
    assert!(panicked.is_err());
    let guard = mutex.try_lock_for(TIMEOUT).unwrap();
    let predecessor = guard.predecessor();
    assert!(
        matches!(predecessor, Predecessor::Panicked { .. }),
        "{predecessor:?}"
    );
}

#[test]
fn a_thread_that_would_wait_for_itself_gets_an_error() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let _guard = mutex.lock().unwrap();
    assert_eq!(mutex.lock().unwrap_err().kind(), ErrorKind::Deadlock);
    let error = mutex.try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
    // Nobody has the lock, and waiting would do the job again.
    assert!(!format!("{error:?}").contains("wait"), "{error}");
}

#[test]
fn an_owned_guard_can_be_dropped_by_another_thread() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let guard = mutex.lock().unwrap().into_owned();
    thread::spawn(move || guard.unlock().unwrap())
        .join()
        .unwrap();
    drop(mutex.try_lock().unwrap());
}

#[test]
fn a_name_stays_taken_for_as_long_as_hold_at_least_says() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let day = Duration::from_secs(24 * 3600);
    let nightly = mutex.clone().with_hold_at_least(day);
    nightly.try_lock().unwrap().unlock().unwrap();
    assert_eq!(mutex.try_lock().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn a_fixed_lease_ends_unless_it_is_extended() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let guard = mutex.clone().with_fixed_lease(secs(60)).lock().unwrap();
    guard.extend(secs(120)).unwrap();
    assert!(guard.remaining() > secs(60));
    guard.unlock().unwrap();

    let second = Duration::from_secs(1);
    let guard = mutex.with_fixed_lease(second).lock().unwrap();
    let told = guard.lost().recv_timeout(TIMEOUT).unwrap_err();
    assert!(told.is_disconnected());
    assert!(guard.unlock().unwrap_err().is_lost());
}

#[test]
fn an_operator_can_see_and_take_away_a_lock() {
    let server = Server::start().unwrap();
    let guard = server.client().mutex("job").lock().unwrap();
    let mutex = server.client().mutex("job");
    let info = mutex.inspect().unwrap();
    assert!(info.is_locked());
    assert_eq!(info.fencing_token, Some(guard.fencing_token()));
    assert!(mutex.force_unlock().unwrap());
    assert!(!mutex.is_locked().unwrap());
    assert!(guard.verify().is_err());
}

#[test]
fn thread_with_other_options_gets_a_lock_of_its_own() {
    let server = Server::start().unwrap();
    let client = server.client();
    let held = client.mutex("job").lock().unwrap();
    thread::scope(|scope| {
        let fixed = client.mutex("job").with_fixed_lease(secs(60));
        let waits = scope.spawn(move || fixed.lock().unwrap().extend(TIMEOUT));
        eventually("it waits", || queued(&client) == 1);
        drop(held);
        waits.join().unwrap().unwrap();
    });
}

#[test]
fn lock_is_handed_over_at_most_31_times() {
    let server = Server::start().unwrap();
    let client = Client::builder().url(&server.url()).local_handoff(TIMEOUT);
    let client = client.build().unwrap();
    let tokens = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..50 {
                    let guard = client.mutex("job").lock().unwrap();
                    tokens.lock().unwrap().push(guard.fencing_token().get());
                }
            });
        }
    });
    let tokens = tokens.into_inner().unwrap();
    // A thread that gets the lock from another one has the next fencing token.
    let chains = tokens.chunk_by(|token, next| token + 1 == *next);
    let longest = chains.map(<[u64]>::len).max();
    assert!(longest <= Some(32), "{longest:?}");
}
