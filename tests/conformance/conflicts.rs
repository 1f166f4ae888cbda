//! Keys with data that is no lock: every operation refuses them at once and leaves them as they are.

use leasehold::{ErrorKind, LockState, LossReason};
use redis::Connection;
use test_support::prelude::*;

cases! {
    all: [
        key_with_other_data_is_refused_and_kept,
        data_that_replaces_a_held_lock_is_kept,
    ],
    marked: [],
}

/// Commands that create such data.
fn foreign(kind: LockType, key: &str) -> Vec<String> {
    let mut makes = vec![
        format!("RPUSH {key} 1 2 3"),
        format!("SADD {key} 1 2 3"),
        // Hashes that leasehold did not write.
        format!("HSET {key} field value h1 2"),
        format!("HSET {key} s 1NN x 1,2,3,4,r"),
        format!("XADD {key} 1-1 field value"),
    ];
    // A string without a ttl is no lock. Counted locks are never strings.
    makes.push(format!("SET {key} precious"));
    if kind.is_counted() {
        makes.push(format!("SET {key} precious PX 60000"));
    }
    makes
}

fn dump(raw: &mut Connection, key: &str) -> Vec<u8> {
    query(raw, &format!("DUMP {key}"))
}

/// Invariant 13: for a key of another type, a plain hash, or a string without a ttl, every form of acquire and `force_unlock`
/// return `KeyConflict` at once. `inspect` works. The key keeps its value.
fn key_with_other_data_is_refused_and_kept<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.builder().build().unwrap();
    let lock = kind.of(&client, "job");
    let key = kind.key("job");
    let mut raw = topology.connection(&key);
    for make in foreign(kind, &key) {
        query::<redis::Value>(&mut raw, &make);
        let before = dump(&mut raw, &key);
        let (took, kinds) = timed(|| {
            [
                error_kind(lock.lock()),
                error_kind(lock.try_lock()),
                error_kind(lock.try_lock_for(TIMEOUT)),
                error_kind(lock.force_unlock()),
            ]
        });
        assert_eq!(kinds, [Some(ErrorKind::KeyConflict); 4], "{make}");
        assert!(took < ms(5000), "{make}: {took:?}");
        let error = lock.lock().unwrap_err();
        let text = error.to_string();
        assert!(text.contains(&key) && !error.is_retryable(), "{text}");
        let look = lock.inspect();
        assert!(
            look.is_ok_and(|info| info.is_locked() && info.state == LockState::Foreign),
            "{make}"
        );
        assert_eq!(dump(&mut raw, &key), before, "{make}");
        query::<()>(&mut raw, &format!("DEL {key}"));
    }
    lock.try_lock().unwrap().unlock().unwrap();
}

/// Invariant 13: other data replaces a lock that is held. The lock is lost, and neither its renewals nor its release change the
/// data.
fn data_that_replaces_a_held_lock_is_kept<T: Topology>(kind: LockType) {
    let topology = T::start();
    let client = topology.builder().build().unwrap();
    let key = kind.key("job");
    let mut raw = topology.connection(&key);
    for make in foreign(kind, &key) {
        let lock = kind.of(&client, "job");
        let held = lock.try_lock_for(TIMEOUT).unwrap();
        query::<()>(&mut raw, &format!("DEL {key}"));
        query::<redis::Value>(&mut raw, &make);
        let before = dump(&mut raw, &key);
        assert_eq!(
            held.verify().unwrap_err().loss_reason(),
            Some(LossReason::Revoked),
            "{make}"
        );
        drop(held);
        assert_eq!(dump(&mut raw, &key), before, "{make}");
        query::<()>(&mut raw, &format!("DEL {key}"));

        let held = on_other_thread(|| lock.try_lock_for(TIMEOUT).map(drop));
        assert_eq!(error_kind(held), None, "{make}");
        let held = lock.try_lock_for(TIMEOUT).unwrap();
        query::<()>(&mut raw, &format!("DEL {key}"));
        query::<redis::Value>(&mut raw, &make);
        assert_eq!(
            held.unlock().unwrap_err().loss_reason(),
            Some(LossReason::Revoked),
            "{make}"
        );
        assert_eq!(dump(&mut raw, &key), before, "{make}");
        query::<()>(&mut raw, &format!("DEL {key}"));
    }
    assert_eq!(client.metrics().release_errors, 0);
}
