//! Quorums: several independent servers, of which a majority decides.

mod contention;
mod extending;
mod input;
mod memory;
mod review;

use std::thread;
use std::time::Duration;

use leasehold::testing::entries;
use leasehold::{ErrorKind, FencingToken};
use test_support::prelude::*;

const SECOND: Duration = Duration::from_secs(1);

/// The kinds of locks that work with a quorum.
const KINDS: [LockType; 2] = [LockType::Mutex, LockType::Reentrant];

#[test]
fn lock_is_on_all_nodes_and_excludes_others() {
    let quorum = RedlockFixture::start(3);
    let (one, other) = (quorum.client(), quorum.client());
    for kind in KINDS {
        let name = format!("{kind:?}");
        let (lock, rival) = (kind.of(&one, &name), kind.conflicting().of(&other, &name));
        let held = lock.lock().unwrap();
        eventually("all nodes have the lock", || {
            quorum.count_with_key(0..3, &kind.key(&name)) == 3
        });
        held.verify().unwrap();
        assert!(rival.inspect().unwrap().is_locked(), "{kind:?}");
        let busy = on_other_thread(|| rival.try_lock().map(drop)).unwrap_err();
        assert_eq!(busy.kind(), ErrorKind::WouldBlock, "{kind:?}: {busy}");
        let token = held.fencing_token();
        thread::scope(|scope| {
            let waiter = scope.spawn(|| rival.try_lock_for(TIMEOUT).map(|g| g.fencing_token()));
            eventually("a thread waits", || entries(&other) > 0);
            held.unlock().unwrap();
            assert!(waiter.join().unwrap().unwrap() > token, "{kind:?}");
        });
        eventually("the lock is free", || !lock.is_locked().unwrap());
    }
    eventually("no entry is left", || entries(&one) + entries(&other) == 0);
    for name in ["Mutex", "Reentrant"] {
        eventually("no key is left", || quorum.count_with_key(0..3, name) == 0);
    }
}

#[test]
fn minority_of_the_nodes_may_be_down() {
    let quorum = RedlockFixture::start(5);
    let client = quorum.builder().ttl(SECOND).build().unwrap();
    quorum.nodes[0].server.kill().unwrap();
    quorum.nodes[3].proxy.black_hole(true);
    for kind in KINDS {
        let lock = kind.of(&client, &format!("{kind:?}"));
        let held = lock.lock().unwrap();
        let before = client.metrics().renewals;
        eventually("the lock is renewed", || {
            client.metrics().renewals > before + 3
        });
        held.verify().unwrap();
        held.unlock().unwrap();
    }
    assert_eq!(client.metrics().lost, 0);
}

#[test]
fn too_few_nodes_are_reported_within_the_timeout() {
    let quorum = RedlockFixture::start(5);
    let io = SECOND / 2;
    let client = quorum.builder().io_timeout(io).build().unwrap();
    let mutex = client.mutex("job");
    mutex.lock().unwrap().unlock().unwrap();
    for node in 2..5 {
        quorum.nodes[node].proxy.black_hole(true);
    }
    let (took, refused) = timed(|| mutex.try_lock().map(drop));
    let refused = refused.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Quorum, "{refused}");
    assert!(refused.nodes().len() >= 3, "{refused:?}");
    assert!(took < secs(10), "{took:?}");
    eventually("no key is left", || quorum.count_with_key(0..2, "job") == 0);
}

/// One node of five does not answer, and another one needs two seconds for each reply.
#[test]
fn silent_and_slow_nodes_do_not_delay_locks() {
    const LOCKS: u32 = 20;
    let quorum = RedlockFixture::start(5);
    let builder = quorum.builder().io_timeout(10 * SECOND);
    let mutex = builder.build().unwrap().mutex("job");
    mutex.lock().unwrap().unlock().unwrap();
    quorum.nodes[1].proxy.black_hole(true);
    let late = Action::DelayReply(2 * SECOND);
    let slow = quorum.nodes[3].proxy.rule(|_| true, late, Times::Always);
    let (took, ()) = timed(|| {
        for _ in 0..LOCKS {
            mutex.lock().unwrap().unlock().unwrap();
        }
    });
    assert!(took < LOCKS * SECOND, "{took:?}");
    quorum.nodes[1].proxy.black_hole(false);
    slow.remove();
    // The two nodes still get the releases that they missed.
    eventually("no key is left", || quorum.count_with_key(0..5, "job") == 0);
}

/// redsync#37, #71, #80, node-redlock#296, and the redlock crate: the holder relies on its lease for longer than the nodes keep
/// it. Here the lease ends for the holder before it ends at any node.
#[test]
fn lease_ends_at_the_client_before_any_node() {
    let quorum = RedlockFixture::start(3);
    let late = SECOND / 4;
    for node in &quorum.nodes {
        node.proxy
            .rule(|_| true, Action::DelayReply(late), Times::Always);
    }
    let mutex = quorum.client().mutex("job").with_fixed_lease(4 * SECOND);
    let held = mutex.lock().unwrap();
    for lease in [4, 8, 2].map(|seconds| seconds * SECOND) {
        held.extend(lease).unwrap();
        for node in 0..3 {
            let there: u64 = query(&mut quorum.connection(node), "PTTL job");
            let here = held.remaining();
            assert!(!here.is_zero() && here <= lease - late, "{here:?}");
            assert!(here <= Duration::from_millis(there), "{here:?}, {there} ms");
        }
    }
}

/// Each lock is granted by another majority than the one before.
#[test]
fn tokens_rise_over_all_majorities() {
    let quorum = RedlockFixture::start(3);
    let clients = [quorum.client(), quorum.client()];
    let mut last = FencingToken::from(0);
    for round in 0..12 {
        quorum.set_partitioned(round % 3, true);
        let held = clients[round % 2]
            .mutex("job")
            .try_lock_for(TIMEOUT)
            .unwrap();
        assert!(held.fencing_token() > last, "round {round}");
        last = held.fencing_token();
        held.unlock().unwrap();
        quorum.set_partitioned(round % 3, false);
    }
}
