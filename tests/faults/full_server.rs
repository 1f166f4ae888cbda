//! A server without free memory. The tests of `compat` show how all locks behave there.

use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use leasehold::{CancellationToken, ErrorKind, LockState, Predecessor, Wait};
use test_support::prelude::*;

#[test]
fn full_server_keeps_names_and_remembers_panics() {
    let server = Server::start_with(LOW_MEMORY_ARGS).unwrap();
    let mut raw = connect(&server.url());
    let client = server.client();
    let minute = Duration::from_secs(60);
    let cooldown = client.mutex("cooldown").with_hold_at_least(minute);
    let cooldown = cooldown.lock().unwrap();
    let limited = client.semaphore("limited", 1).with_hold_at_least(minute);
    let permit = limited.acquire().unwrap();
    let panics = client.mutex("panics");
    let panicking = panics.lock().unwrap().into_owned();
    exhaust_memory(&mut raw);
    cooldown.unlock().unwrap();
    permit.unlock().unwrap();
    assert_eq!(
        client.mutex("cooldown").inspect().unwrap().state,
        LockState::Cooldown
    );
    let panic = move || {
        let _guard = panicking;
        std::panic::resume_unwind(Box::new("on purpose"));
    };
    thread::spawn(panic).join().unwrap_err();
    let error = panics.try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutOfMemory, "{error}");
    lift_memory_limit(&mut raw);
    let next = panics.lock().unwrap();
    assert!(matches!(next.predecessor(), Predecessor::Panicked { .. }));
}

/// Otherwise a writer that has given up would keep readers out for seconds.
#[test]
fn waiters_leave_the_queue_of_a_full_server() {
    let server = Server::start_with(LOW_MEMORY_ARGS).unwrap();
    let mut raw = connect(&server.url());
    let (client, other) = (server.client(), server.client());
    let _held = client.mutex("m").lock().unwrap();
    let _reading = client.rw_lock("m").read().unwrap();
    let waiters = || {
        let exclusive = client.mutex("m").inspect().unwrap().waiter_count;
        exclusive + client.rw_lock("m").inspect().unwrap().waiter_count
    };
    let canceller = CancellationToken::new();
    let wait = || Wait::for_duration(secs(60)).cancelled_by(&canceller);
    thread::scope(|scope| {
        let waits = [
            scope.spawn(|| other.mutex("m").lock_with(wait()).map(drop)),
            scope.spawn(|| other.rw_lock("m").write_with(wait()).map(drop)),
        ];
        eventually_within(secs(60), "all threads wait", || waiters() == 2);
        exhaust_memory(&mut raw);
        canceller.cancel();
        for wait in waits {
            let error = wait.join().unwrap().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Cancelled, "{error}");
        }
    });
    // Sooner than the server forgets silent waiters.
    eventually_within(Duration::from_millis(2500), "the waiters have left", || {
        waiters() == 0
    });
}
