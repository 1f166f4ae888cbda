//! Errors name the real cause of a conflict.

use test_support::prelude::*;

#[test]
fn conflict_with_an_own_write_lock_names_the_current_thread() {
    let scene = ProxiedServer::start();
    let lock = scene.client().rw_lock("job");
    let _writer = lock.write().unwrap();
    for error in [lock.try_read().unwrap_err(), lock.try_write().unwrap_err()] {
        assert!(error.to_string().contains("current thread"), "{error}");
    }
}

#[test]
fn conflict_within_one_client_does_not_blame_another() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let (semaphore, lock, fair) = (
        client.semaphore("a", 1),
        client.rw_lock("b"),
        client.fair_mutex("c"),
    );
    let _guards = (
        semaphore.acquire().unwrap(),
        lock.read().unwrap(),
        fair.lock().unwrap(),
    );
    let errors = on_other_thread(|| {
        [
            semaphore.try_acquire().unwrap_err(),
            lock.try_write().unwrap_err(),
            fair.try_lock().unwrap_err(),
        ]
    });
    for error in errors {
        assert!(
            error.is_busy() && !error.to_string().contains("another client"),
            "{error}"
        );
    }
}
