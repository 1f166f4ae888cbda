//! The scripts of a semaphore. An owner ID begins with its permit count and its limit.

use super::*;

/// Takes its whole limit, so it can leave a crash behind.
const WRITER: &str = "2/2:writer";
const READER: &str = "1/2:reader";

fn expiry(lock: &Lock, owner: &str) -> Option<f64> {
    lock.server.query(&format!("ZSCORE lock {owner}"))
}

#[test]
fn shortening_never_lengthens_a_lease() {
    let lock = Lock::new("permits");
    lock.acquire(READER, MINUTE_MS);
    let before = expiry(&lock, READER);
    assert_eq!(lock.run("shorten", &[READER, HOUR_MS]), "held");
    assert_eq!(expiry(&lock, READER), before);
}

#[test]
fn repeated_acquire_keeps_the_later_expiry() {
    let lock = Lock::new("permits");
    lock.acquire(READER, MINUTE_MS);
    let original = expiry(&lock, READER);
    lock.acquire(READER, HOUR_MS);
    let extended = expiry(&lock, READER);
    assert!(extended > original);
    lock.acquire(READER, MINUTE_MS);
    assert_eq!(expiry(&lock, READER), extended);
}

#[test]
fn claim_replaces_the_expiry_of_its_reservation() {
    let lock = Lock::new("permits");
    let reserved_until = FUTURE_US / 1000;
    let reserve = format!("ZADD lock {reserved_until} {READER} 1 used");
    lock.server.query::<()>(&reserve);
    lock.acquire(READER, MINUTE_MS);
    assert!(expiry(&lock, READER).unwrap() < reserved_until as f64);
}

#[test]
fn late_renewal_does_not_prolong_a_cooldown() {
    let lock = Lock::new("permits");
    lock.acquire(READER, HOUR_MS);
    lock.run("release", &[READER, NONE, MINUTE_MS]);
    let before = expiry(&lock, READER);
    assert_eq!(lock.run("renew", &[READER, HOUR_MS]), "not_held");
    assert_eq!(expiry(&lock, READER), before);
}

#[test]
fn former_holder_neither_repairs_a_crash_nor_starts_a_cooldown() {
    let lock = Lock::new("permits");
    lock.acquire(WRITER, HOUR_MS);
    lock.run("release", &[WRITER, PANIC]);
    let former = "2/2:former";
    assert_eq!(lock.run("release", &[former, NONE, HOUR_MS]), "not_held");
    assert_eq!(lock.record("crashed").as_deref(), Some(PANIC));
    assert_eq!(expiry(&lock, former), None);
}

#[test]
fn expired_or_evicted_lease_is_a_crash_only_if_it_took_the_whole_limit() {
    for_each([(WRITER, true), (READER, false)], |(owner, is_crash)| {
        let expire = format!("ZADD lock 1000000000000 {owner}");
        for command in [&expire, "DEL lock"] {
            let lock = Lock::new("permits");
            lock.acquire(owner, HOUR_MS);
            lock.server.query::<()>(command);
            let [leases, _, _, _, crash, ..] = &lock.reply("inspect", &["all"])[..] else {
                panic!("the snapshot is incomplete");
            };
            assert_eq!(*leases, Value::Array(Vec::new()), "{command}");
            assert_eq!(*crash != Value::Nil, is_crash, "{command}");
            lock.acquire("1/2:next", HOUR_MS);
            assert_eq!(lock.record("crashed").is_some(), is_crash, "{command}");
        }
    });
}

#[test]
fn rollback_removes_a_lease_together_with_its_retention() {
    let lock = Lock::new("permits");
    lock.acquire(READER, MINUTE_MS);
    lock.acquire("1/2:unused", HOUR_MS);
    assert_eq!(lock.run("rollback", &["1/2:unused"]), "held");
    assert!(lock.ttl("lock") < HOUR / 2);
    assert_eq!(lock.run("rollback", &["1/2:unused"]), "not_held");
}
