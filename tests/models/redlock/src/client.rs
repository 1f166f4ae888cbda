//! Observes how the real client cleans up, so that the searches check its rules and not ours.
//!
//! Each function runs the client against three servers, and returns the safeguard that it lacks.

use test_support::prelude::*;

use crate::model::{NODES, Safeguard};

const LOCK: &str = "lock";

/// Acquires the lock while one node's grant is lost, and looks for a rollback on that node.
pub(crate) fn observe_lost_grant() -> Option<Safeguard> {
    let redlock = RedlockFixture::start(NODES);
    let proxy = &redlock.nodes[NODES - 1].proxy;
    let lost = proxy.always(is_acquire, Action::DisconnectBeforeReply);
    let client = client_with_long_timeouts(redlock.builder());
    let _guard = client.mutex(LOCK).lock().unwrap();
    assert!(lost.wait_hit(TIMEOUT));
    assert!(client.flush(TIMEOUT), "the client's cleanup did not finish");
    (proxy.count(is_rollback) > 0).then_some(Safeguard::DeferredRollback)
}

/// Lets only one node grant the lock, and looks for an owner ID that returns after its rollback.
pub(crate) fn observe_retries() -> Option<Safeguard> {
    let redlock = RedlockFixture::start(NODES);
    for node in &redlock.nodes[1..] {
        node.query::<()>(&format!("SET {LOCK} rival EX 600"));
    }
    let proxy = &redlock.nodes[0].proxy;
    let mutex = client_with_long_timeouts(redlock.builder()).mutex(LOCK);
    let token = CancellationToken::new();
    let wait = Wait::for_duration(TIMEOUT).cancelled_by(&token);
    thread::scope(|scope| {
        scope.spawn(|| assert!(mutex.lock_with(wait).is_err()));
        eventually("the client retries after a rollback", || {
            let requests = proxy.commands();
            let mut after_rollback = requests.iter().skip_while(|request| !is_rollback(request));
            after_rollback.any(|request| is_acquire(request))
        });
        token.cancel();
    });

    let requests = proxy.commands();
    let mut rolled_back = Vec::new();
    for request in &requests {
        if is_rollback(request) {
            rolled_back.push(request.owner());
        } else if is_acquire(request) && rolled_back.contains(&request.owner()) {
            return Some(Safeguard::FreshOwnerId);
        }
    }
    None
}
