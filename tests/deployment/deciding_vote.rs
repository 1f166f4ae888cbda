//! Redlock operations whose outcome depends on a node that replies late.

use leasehold::{Mutex, MutexGuard};
use test_support::prelude::*;

/// Acquires `mutex` on nodes 0 and 1 only. Node 1 replies late to `script`.
fn lock_with_slow_voter(nodes: &RedlockFixture, mutex: &Mutex, script: &'static str) -> MutexGuard {
    nodes.nodes[2]
        .proxy
        .rule(is_acquire, Action::DisconnectBeforeRequest, Times::Always);
    let delay = Action::DelayReply(ms(300));
    nodes.nodes[1]
        .proxy
        .rule(move |c| c.runs(script), delay, Times::Always);
    mutex.try_lock().unwrap()
}

#[test]
fn renewal_waits_for_the_deciding_vote() {
    let nodes = RedlockFixture::start(3);
    let client = nodes.builder().ttl(secs(6)).build().unwrap();
    let guard = lock_with_slow_voter(&nodes, &client.mutex("job"), "renew");
    eventually("the lease is renewed", || {
        guard.check().unwrap();
        client.metrics().renewals >= 1
    });
    assert_eq!(client.metrics().renewal_failures, 0);
}

#[test]
fn extend_waits_for_the_deciding_vote() {
    let nodes = RedlockFixture::start(3);
    let mutex = nodes.client().mutex("job").with_fixed_lease(secs(20));
    lock_with_slow_voter(&nodes, &mutex, "renew")
        .extend(secs(30))
        .unwrap();
}

#[test]
fn release_waits_for_the_deciding_vote() {
    let nodes = RedlockFixture::start(3);
    let mutex = nodes.client().mutex("job");
    lock_with_slow_voter(&nodes, &mutex, "release")
        .unlock()
        .unwrap();
}

#[test]
fn force_unlock_waits_for_the_deciding_vote() {
    let nodes = RedlockFixture::start(3);
    let mutex = nodes.client().mutex("job");
    let _guard = lock_with_slow_voter(&nodes, &mutex, "force_unlock");
    assert!(mutex.force_unlock().unwrap());
}

#[test]
fn second_round_of_acquire_waits_for_the_deciding_vote() {
    let nodes = RedlockFixture::start(3);
    let mutex = nodes.client().mutex("job");
    // Node 0 issues the higher fencing token, so the slow node has to be raised.
    nodes.nodes[0].query::<()>("HSET {job}:lh fencing 8000000000000000");
    lock_with_slow_voter(&nodes, &mutex, "raise")
        .verify()
        .unwrap();
}

#[test]
fn release_waits_for_the_vote_that_proves_a_loss() {
    let nodes = RedlockFixture::start(5);
    nodes.set_partitioned(4, true);
    nodes.nodes[0]
        .proxy
        .rule(is_release, Action::DelayReply(ms(300)), Times::Always);
    let result = nodes.client().mutex("job").with(|_| {
        eventually("four nodes hold the lock", || {
            nodes.count_with_key(0..4, "job") == 4
        });
        for node in &nodes.nodes[..3] {
            node.query::<()>("DEL job");
        }
    });
    assert!(result.unwrap_err().is_lost());
}
