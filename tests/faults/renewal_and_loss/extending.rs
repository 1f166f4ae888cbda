//! A holder never relies on a longer lease than the server has, even if calls of `extend` fail or overtake each other.

use std::thread;
use std::time::Duration;

use leasehold::MutexGuard;
use test_support::prelude::*;

const LONG: Duration = Duration::from_secs(600);
const SHORT: Duration = Duration::from_secs(60);

fn is_renewal(command: &Request) -> bool {
    command.runs("renew")
}

#[track_caller]
fn assert_lease_is_true(scene: &ProxiedServer, guard: &MutexGuard) {
    let left = scene.ttl("m");
    let believed = guard.remaining();
    assert!(believed <= left, "{believed:?}, and {left:?} on the server");
    guard.verify().unwrap();
}

#[test]
fn extension_may_arrive_after_a_later_one() {
    let scene = ProxiedServer::start();
    let client = scene.builder().io_timeout(SHORT / 60).build().unwrap();
    let guard = client.mutex("m").with_fixed_lease(LONG).lock().unwrap();
    let lost = Action::DropRequest;
    scene.proxy.rule(is_renewal, lost, Times::Once);
    guard.extend(SHORT).unwrap_err();
    guard.extend(LONG).unwrap();
    scene.replay(&scene.first_request("renew", "m"));
    assert_lease_is_true(&scene, &guard);
}

#[test]
fn two_threads_may_extend_a_lease_at_the_same_time() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let guard = client.mutex("m").with_fixed_lease(LONG).lock().unwrap();
    // The server executes the longer extension first, but its reply arrives last.
    let late = Action::DelayReply(Duration::from_millis(500));
    let late = scene.proxy.rule(is_renewal, late, Times::Once);
    thread::scope(|scope| {
        let lease = guard.lease();
        let longer = scope.spawn(move || lease.extend(LONG));
        assert!(late.wait_hit(TIMEOUT));
        guard.extend(SHORT).unwrap();
        longer.join().unwrap().unwrap();
    });
    assert_lease_is_true(&scene, &guard);
}

/// A copy of the first extension that arrives late can't cut the second one.
#[test]
fn extension_after_a_lost_one_has_its_full_length() {
    let scene = ProxiedServer::start();
    let client = scene.builder().io_timeout(SHORT / 60).build().unwrap();
    let guard = client.mutex("m").with_fixed_lease(SHORT).lock().unwrap();
    scene
        .proxy
        .rule(is_renewal, Action::DropRequest, Times::Once);
    guard.extend(2 * SHORT).unwrap_err();
    guard.extend(LONG).unwrap();
    assert!(guard.remaining() > LONG / 2);
    scene.replay(&scene.first_request("renew", "m"));
    assert_lease_is_true(&scene, &guard);
}
