//! `ReentrantMutex`: nested guards cost nothing, end in any order, and are lost together.

use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::testing::entries;
use test_support::prelude::*;

use super::actor;

fn kind<T: std::fmt::Debug>(outcome: leasehold::Result<T>) -> ErrorKind {
    outcome.unwrap_err().kind()
}

#[test]
fn nested_guards_send_nothing() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let mutex = client.reentrant_mutex("r");
    let outer = mutex.lock().unwrap();
    let reading = client.rw_lock("r").read().unwrap();
    scene.proxy.reset_counts();
    for _ in 0..20 {
        let other = client.clone().reentrant_mutex("r");
        let guards = [
            other.lock().unwrap(),
            other.try_lock().unwrap(),
            other.try_lock_for(Duration::ZERO).unwrap(),
            mutex.lock().unwrap(),
        ];
        assert_eq!(outer.depth(), 5);
        for guard in &guards {
            assert_eq!(guard.fencing_token(), outer.fencing_token());
        }
        let nested = client.rw_lock("r").read().unwrap();
        assert_eq!(nested.fencing_token(), reading.fencing_token());
    }
    assert_eq!(outer.depth(), 1);
    assert!(scene.proxy.commands().is_empty());
}

#[test]
fn last_of_the_guards_releases_the_lock() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let mutex = client.reentrant_mutex("r");
    for order in [[0, 1, 2], [1, 2, 0], [2, 0, 1]] {
        scene.proxy.reset_counts();
        let mut guards = [(); 3].map(|()| Some(mutex.lock().unwrap()));
        for at in order {
            assert!(mutex.is_locked().unwrap());
            assert_eq!(
                on_other_thread(|| kind(mutex.try_lock())),
                ErrorKind::WouldBlock
            );
            guards[at].take().unwrap().unlock().unwrap();
        }
        assert!(!mutex.is_locked().unwrap());
        assert_eq!(scene.proxy.count(|c| c.runs("release")), 1);
    }
    assert_eq!(entries(&client), 0);
}

/// All exclusive locks of a name are the same lock, but only a `ReentrantMutex` of the same client can be nested.
#[test]
fn thread_can_not_nest_other_lock_types_or_clients() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let outer = client.reentrant_mutex("r").lock().unwrap();
    let locks = [
        kind(client.mutex("r").lock()),
        kind(client.fair_mutex("r").try_lock_for(TIMEOUT)),
        kind(client.multi_mutex(["a", "r"]).lock()),
        kind(scene.client().reentrant_mutex("r").lock()),
    ];
    assert_eq!(locks, [ErrorKind::Deadlock; 4]);
    let tries = [
        kind(client.mutex("r").try_lock()),
        kind(client.fair_mutex("r").try_lock()),
        kind(client.multi_mutex(["a", "r"]).try_lock()),
        kind(scene.client().reentrant_mutex("r").try_lock()),
    ];
    assert_eq!(tries, [ErrorKind::WouldBlock; 4]);
    drop(client.rw_lock("r").write().unwrap());
    drop(outer);
    for held in ["mutex r", "fair r", "several a r"] {
        let _held = actor::acquire(&client, held).unwrap();
        let again = client.reentrant_mutex("r").lock();
        assert_eq!(kind(again), ErrorKind::Deadlock, "{held}");
    }
}

/// redisson#2515, #3712: after a loss the thread believes that it still has the lock.
#[test]
fn lost_lock_can_not_be_nested_until_all_guards_are_gone() {
    let scene = ProxiedServer::start();
    let client = scene.builder().ttl(Duration::from_secs(1)).build().unwrap();
    let mutex = client.reentrant_mutex("r");
    let (outer, inner) = (mutex.lock().unwrap(), mutex.lock().unwrap());
    let token = outer.fencing_token();
    scene.query::<()>("DEL r");
    let lost = inner.lost().recv_timeout(TIMEOUT);
    assert!(lost.is_err_and(|e| e.is_disconnected()));
    assert_eq!((outer.is_held(), inner.is_held()), (false, false));
    assert_eq!(kind(mutex.lock()), ErrorKind::Lost);
    assert_eq!(kind(mutex.with(|_| ())), ErrorKind::Lost);
    assert_eq!(kind(outer.unlock()), ErrorKind::Lost);
    assert_eq!(kind(mutex.try_lock()), ErrorKind::Lost);
    on_other_thread(|| mutex.lock().unwrap().unlock()).unwrap();
    assert_eq!(kind(inner.unlock()), ErrorKind::Lost);
    let again = mutex.lock().unwrap();
    assert!(again.fencing_token() > token);
    let renewals = client.metrics().renewals;
    eventually("the lock is renewed", || {
        client.metrics().renewals > renewals
    });
}

#[test]
fn outermost_guard_decides_on_the_lease() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let short = Duration::from_secs(20);
    let mutex = client.reentrant_mutex("r");
    let outer = mutex.clone().with_fixed_lease(short).lock().unwrap();
    let inner = mutex.with_ttl(Duration::from_secs(600)).lock().unwrap();
    assert!(inner.remaining() <= short);
    inner.extend(Duration::from_secs(60)).unwrap();
    assert!(outer.remaining() > short);
}
