//! Lost locks: the loss is reported once, it is final, and the name can be locked again.

use std::time::Duration;

use leasehold::testing::{entries, lose, suspend};
use leasehold::{ErrorKind, LossReason};
use test_support::prelude::*;

cases! {
    all: [
        deleted_key_is_reported_as_a_loss_once,
        verify_and_unlock_find_a_loss,
        forced_release_lets_the_waiter_in,
        lease_that_expired_at_the_client_is_lost,
    ],
    marked: [],
}

fn delete<T: Topology>(topology: &T, kind: LockType, name: &str) {
    let key = kind.key(name);
    assert!(query::<bool>(
        &mut topology.connection(&key),
        &format!("DEL {key}")
    ));
}

/// redisson#3712; redis-semaphore#175; invariant 2: the next renewal finds that the key is gone. The loss is final, and it is
/// signalled and counted once. The key is not written again, and other keys of the same hold are released. A new lock of that
/// name is renewed.
fn deleted_key_is_reported_as_a_loss_once<T: Topology>(kind: LockType) {
    let topology = T::start();
    let ttl = Duration::from_secs(1);
    let client = topology.builder().ttl(ttl).build().unwrap();
    let lock = kind.of(&client, "job");
    let held = lock.lock().unwrap();
    let (clone, token) = (held.lease(), held.fencing_token());
    delete(&topology, kind, "job");
    wait_until_ended(&held);
    for lease in [&*held, &clone] {
        let why = lease.check().unwrap_err().to_string();
        assert!(why.contains("server"), "{why}");
        assert!(!lease.is_held() && has_ended(lease) && lease.remaining().is_zero());
        assert_eq!(error_kind(lease.verify()), Some(ErrorKind::Lost));
    }
    eventually("no entry is left", || entries(&client) == 0);
    let renewals = kind.renewals(&topology, "job");
    assert_eq!(error_kind(held.unlock()), Some(ErrorKind::Lost));
    eventually("the lock is free", || kind.is_free(&topology, "job"));
    let metrics = client.metrics();
    assert_eq!(
        (metrics.lost, metrics.releases_refused),
        (1, 0),
        "{metrics:?}"
    );
    assert_eq!(kind.renewals(&topology, "job"), renewals);
    let again = lock.try_lock_for(TIMEOUT).unwrap();
    assert!(again.fencing_token() > token);
    eventually("the new one is renewed", || {
        again.check().unwrap();
        kind.renewals(&topology, "job") >= renewals + 2
    });
    again.verify().unwrap();
    again.unlock().unwrap();
    assert_eq!(client.metrics().lost, 1);
}

/// `verify` and `unlock` query the server, so they detect a loss between renewals. The release is
/// not retried.
fn verify_and_unlock_find_a_loss<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.builder().build().unwrap();
    let lock = kind.of(&client, "job");

    let held = lock.lock().unwrap();
    held.verify().unwrap();
    delete(&topology, kind, "job");
    held.check().expect("the client does not know yet");
    assert_eq!(
        held.verify().unwrap_err().loss_reason(),
        Some(LossReason::Revoked)
    );
    assert_eq!(error_kind(held.verify()), Some(ErrorKind::Lost));
    assert!(!held.is_held() && has_ended(&held));
    assert_eq!(error_kind(held.unlock()), Some(ErrorKind::Lost));
    assert_eq!(
        (client.metrics().lost, client.metrics().releases_refused),
        (1, 0)
    );

    eventually("the lock is free", || kind.is_free(&topology, "job"));
    let held = lock.lock().unwrap();
    let clone = held.lease();
    delete(&topology, kind, "job");
    assert_eq!(
        held.unlock().unwrap_err().loss_reason(),
        Some(LossReason::Revoked)
    );
    assert!(!clone.is_held() && has_ended(&clone));
    assert_eq!(
        (client.metrics().lost, client.metrics().releases_refused),
        (1, 1)
    );

    // Another client has acquired the lock in the meantime, and keeps it.
    eventually("the lock is free", || kind.is_free(&topology, "job"));
    let held = lock.lock().unwrap();
    delete(&topology, kind, "job");
    let thief = kind
        .conflicting()
        .of(&topology.direct_client(), "job")
        .hold_in_background();
    assert_eq!(
        held.unlock().unwrap_err().loss_reason(),
        Some(LossReason::Revoked)
    );
    thief.lease.verify().unwrap();
    thief.unlock().unwrap();
}

/// `force_unlock` releases the lock, and the waiter acquires it at once. The waiter learns that the holder was cut off, and the
/// holder learns of it at its next renewal. `force_unlock` of a free lock returns `false`.
fn forced_release_lets_the_waiter_in<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology
        .builder()
        .ttl(Duration::from_secs(3))
        .build()
        .unwrap();
    let other = topology.direct_client();
    let (lock, rival) = (
        kind.of(&client, "job"),
        kind.conflicting().of(&other, "job"),
    );
    assert!(!lock.force_unlock().unwrap());
    let held = lock.lock().unwrap();
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            let next = rival.try_lock_for(secs(20)).unwrap();
            next.verify().unwrap();
            let of = abandoned_token(&next);
            next.unlock().unwrap();
            of
        });
        wait_for_waiter::<T>(&other, &lock);
        assert!(rival.force_unlock().unwrap());
        let told = (!kind.is_shared()).then(|| held.fencing_token().get());
        assert_eq!(waiter.join().unwrap(), told);
    });
    wait_until_ended(&held);
    assert_eq!(error_kind(held.unlock()), Some(ErrorKind::Lost));
    assert_eq!(client.metrics().lost, 1);
    assert!(!lock.is_locked().unwrap());
    assert!(!lock.force_unlock().unwrap());
}

/// Invariant 1: the machine slept past the end of the lease, or a test declared the lock lost. The client does not hold the lock
/// any more, although the key may still exist. Other clients acquire it in the end.
fn lease_that_expired_at_the_client_is_lost<T: Topology>(kind: LockType) {
    let topology = T::start();
    let (client, other) = (
        topology.builder().build().unwrap(),
        topology.direct_client(),
    );
    let lock = kind.of(&client, "job");
    let held = lock.lock().unwrap();
    suspend(&client, Duration::from_secs(31));
    assert!(!kind.is_free(&topology, "job"));
    assert!(held.check().is_err() && held.remaining().is_zero());
    assert_eq!(error_kind(held.verify()), Some(ErrorKind::Lost));
    assert_eq!(error_kind(held.unlock()), Some(ErrorKind::Lost));
    let rival = kind.conflicting().of(&other, "job");
    on_other_thread(|| rival.try_lock_for(TIMEOUT).unwrap().unlock().unwrap());
    let held = lock.lock().unwrap();
    lose(&held);
    assert!(held.check().is_err() && has_ended(&held));
    let of = on_other_thread(|| abandoned_token(&rival.try_lock_for(TIMEOUT).unwrap()));
    let told = (!kind.is_shared()).then(|| held.fencing_token().get());
    assert_eq!(of, told);
    assert_eq!(error_kind(held.unlock()), Some(ErrorKind::Lost));
    assert_eq!(client.metrics().lost, 2);
}
