//! A rollback frees a lock, preserves its predecessor and starts no cooldown.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;

use leasehold::testing::queued;
use leasehold::{LockInfo, LockState, LossReason, Predecessor, Result};
use test_support::prelude::*;

fn panic_with<G>(guard: G) {
    let _ = catch_unwind(AssertUnwindSafe(move || {
        let _guard = guard;
        resume_unwind(Box::new(()));
    }));
}

#[track_caller]
fn assert_free_after_panic(info: Result<LockInfo>) {
    let info = info.unwrap();
    assert_eq!(info.state, LockState::Free);
    assert!(
        matches!(info.predecessor, Predecessor::Panicked { .. }),
        "{info:?}"
    );
}

#[test]
fn rollback_preserves_the_predecessor() -> Result<()> {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let mutex = client.mutex("m");
    panic_with(mutex.lock()?);
    mutex.try_lock()?.rollback()?;
    client.fair_mutex("m").try_lock()?.rollback()?;
    client.reentrant_mutex("m").try_lock()?.rollback()?;
    client.multi_mutex(["m", "n"]).try_lock()?.rollback()?;
    assert_free_after_panic(mutex.inspect());

    let rwlock = client.rw_lock("rw");
    panic_with(rwlock.write()?);
    rwlock.try_write()?.rollback()?;
    rwlock.try_read()?.rollback()?;
    assert_free_after_panic(rwlock.inspect());

    let once = client.once("job");
    panic_with(once.begin()?);
    once.try_begin()?.unwrap().rollback()?;
    assert_free_after_panic(once.inspect());
    Ok(())
}

#[test]
fn rollback_starts_no_cooldown() -> Result<()> {
    let scene = ProxiedServer::start();
    let mutex = scene.client().mutex("m").with_hold_at_least(secs(600));
    mutex.lock()?.rollback()?;
    mutex.try_lock()?.unlock()?;
    assert_eq!(mutex.inspect()?.state, LockState::Cooldown);

    let semaphore = scene
        .client()
        .semaphore("s", 1)
        .with_hold_at_least(secs(600));
    semaphore.acquire()?.rollback()?;
    semaphore.try_acquire()?.unlock()?;
    assert_eq!(semaphore.available_permits()?, 0);
    Ok(())
}

#[test]
fn rollback_after_a_local_handoff_records_the_previous_threads_outcome() {
    let scene = ProxiedServer::start();
    let client = scene.builder().local_handoff(secs(60)).build().unwrap();
    let mutex = client.mutex("m");
    let hand_off_and_roll_back = |release: fn(_)| {
        thread::scope(|scope| {
            let guard = mutex.lock().unwrap();
            scene.proxy.reset_counts();
            scope.spawn(|| mutex.lock().unwrap().rollback().unwrap());
            eventually("the thread is queued", || queued(&client) == 1);
            release(guard);
        });
        assert_eq!(scene.proxy.count(is_acquire), 0);
    };
    hand_off_and_roll_back(panic_with);
    assert_free_after_panic(mutex.inspect());
    hand_off_and_roll_back(drop);
    assert_eq!(*mutex.try_lock().unwrap().predecessor(), Predecessor::Clean);
}

#[test]
fn multi_mutex_stops_waiting_when_an_earlier_lock_is_lost() {
    let scene = ProxiedServer::start();
    let other = scene.direct_client();
    let waiters = || other.mutex("c").inspect().unwrap().waiter_count;
    let _blocker = other.mutex("c").lock().unwrap();
    let all = scene.client_with_ttl(secs(3)).multi_mutex(["a", "b", "c"]);
    let waiter = thread::spawn(move || all.lock().map(drop));
    eventually("it waits for the last lock", || waiters() == 1);

    assert!(other.mutex("a").force_unlock().unwrap());
    eventually("it stops waiting", || waiter.is_finished());
    let error = waiter.join().unwrap().unwrap_err();
    assert_eq!(error.loss_reason(), Some(LossReason::Revoked));
    assert_eq!(error.name(), Some("a"));
    let next = other.mutex("b").try_lock_for(TIMEOUT).unwrap();
    assert_eq!(*next.predecessor(), Predecessor::Clean);
    eventually("it leaves the queue", || waiters() == 0);
}
