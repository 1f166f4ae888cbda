//! `predecessor()` and `last_end` neither hide a crash nor invent one.

use std::thread;

use leasehold::testing::lose;
use leasehold::{ErrorKind, MutexGuard, Predecessor};
use test_support::prelude::*;

#[track_caller]
fn assert_abandoned(predecessor: &Predecessor, by: leasehold::FencingToken) {
    assert!(
        matches!(predecessor, Predecessor::Abandoned { fencing_token: token, .. } if *token == by),
        "{predecessor:?}"
    );
}

#[test]
fn multi_mutex_rollback_preserves_the_predecessor() {
    let scene = ProxiedServer::start();
    let crashed = scene.client().mutex("a").lock().unwrap();
    let token = crashed.fencing_token();
    lose(&crashed);
    drop(crashed);
    let _busy = scene.client().mutex("c").lock().unwrap();
    let client = scene.client();
    let all = client.multi_mutex(["a", "b", "c"]);
    on_other_thread(|| {
        assert_eq!(all.try_lock().unwrap_err().kind(), ErrorKind::WouldBlock);
        assert_eq!(
            all.try_lock_for(ms(300)).unwrap_err().kind(),
            ErrorKind::TimedOut
        );
    });
    assert_abandoned(client.mutex("a").lock().unwrap().predecessor(), token);
    assert_eq!(
        client.mutex("b").lock().unwrap().predecessor(),
        &Predecessor::Clean
    );
}

/// Acquires `job` while one node is unreachable, so that both of the others must grant it.
fn lock_without(nodes: &RedlockFixture, excluded: usize) -> MutexGuard {
    let urls = nodes.nodes.iter().enumerate().map(|(i, node)| {
        if i == excluded {
            node.proxy.url()
        } else {
            node.server.url()
        }
    });
    nodes.set_partitioned(excluded, true);
    let client = leasehold::Client::builder().redlock(urls).build().unwrap();
    client.mutex("job").try_lock_for(TIMEOUT).unwrap()
}

#[test]
fn redlock_node_that_missed_a_release_does_not_invent_a_crash() {
    let nodes = RedlockFixture::start(3);
    let guard = nodes.client().mutex("job").lock().unwrap();
    eventually("all nodes grant", || nodes.count_with_key(0..3, "job") == 3);
    nodes.set_partitioned(0, true);
    guard.unlock().unwrap();
    nodes.nodes[0].query::<()>("DEL job");
    // The stale node replies first. Its proxy stays closed, so the release never reaches it.
    let mut urls = vec![nodes.nodes[0].server.url()];
    for node in &nodes.nodes[1..] {
        node.proxy.rule(
            |c| c.runs("inspect"),
            Action::DelayReply(ms(200)),
            Times::Always,
        );
        urls.push(node.proxy.url());
    }
    let client = leasehold::Client::builder().redlock(urls).build().unwrap();
    assert_eq!(
        client.mutex("job").inspect().unwrap().predecessor,
        Predecessor::Clean
    );
    assert_eq!(lock_without(&nodes, 2).predecessor(), &Predecessor::Clean);
}

#[test]
fn redlock_reports_a_crash_to_the_next_holder_only() {
    let nodes = RedlockFixture::start(3);
    let crashed = on_other_thread(|| {
        let guard = lock_without(&nodes, 2);
        let token = guard.fencing_token();
        std::mem::forget(guard);
        token
    });
    for node in &nodes.nodes {
        node.query::<()>("DEL job");
    }
    let next = lock_without(&nodes, 0);
    assert_abandoned(next.predecessor(), crashed);
    next.unlock().unwrap();
    assert_eq!(lock_without(&nodes, 1).predecessor(), &Predecessor::Clean);
}

#[test]
fn inspect_shows_an_expired_mutex_holder() {
    let scene = ProxiedServer::start();
    let mutex = scene.client().mutex("job").with_fixed_lease(ms(600));
    let guard = mutex.lock().unwrap();
    eventually("the lease expires", || !mutex.is_locked().unwrap());
    assert_abandoned(&mutex.inspect().unwrap().predecessor, guard.fencing_token());
}

#[test]
fn inspect_shows_an_expired_writer() {
    let scene = ProxiedServer::start();
    let lock = scene.client().rw_lock("job").with_fixed_lease(ms(600));
    let guard = lock.write().unwrap();
    eventually("the lease expires", || !lock.is_locked().unwrap());
    assert_abandoned(&lock.inspect().unwrap().predecessor, guard.fencing_token());
}

#[test]
fn unlock_while_unwinding_counts_as_a_panic() {
    struct UnlockOnDrop(Option<MutexGuard>);
    impl Drop for UnlockOnDrop {
        fn drop(&mut self) {
            let _ = self.0.take().map(MutexGuard::unlock);
        }
    }
    let scene = ProxiedServer::start();
    let mutex = scene.client().mutex("job");
    let holder = thread::spawn(move || {
        let _guard = UnlockOnDrop(Some(mutex.lock().unwrap()));
        panic!("in the critical section");
    });
    holder.join().unwrap_err();
    let next = scene
        .client()
        .mutex("job")
        .lock()
        .unwrap()
        .predecessor()
        .clone();
    assert!(matches!(next, Predecessor::Panicked { .. }), "{next:?}");
}
