//! The scripts of a mutex, and the rules that a Redlock node shares with them.

use super::*;

const KINDS: [&str; 2] = ["mutex", "redlock"];

#[test]
fn request_for_a_former_holder_does_not_affect_the_next_one() {
    let release: &[&str] = &["former", PANIC, MINUTE_MS, TOKEN];
    let cases = [
        ("mutex", "renew", &["former", HOUR_MS][..], "not_held"),
        ("mutex", "release", release, "not_held"),
        // This script cannot see the lock, so it always replies the same.
        ("mutex", "release_record", release, "held"),
        ("redlock", "release", release, "not_held"),
        ("redlock", "rollback", &["former"], "not_held"),
        ("redlock", "force_unlock", &["former#1", TOKEN], "not_held"),
    ];
    for (kind, script, args, status) in cases {
        let lock = Lock::new(kind);
        lock.acquire("next", HOUR_MS);
        let state = || (lock.value(), lock.record("holder"), lock.record("crashed"));
        let before = state();
        assert_eq!(lock.run(script, args), status, "{kind}/{script}");
        assert_eq!(state(), before, "{kind}/{script}");
        assert!(lock.ttl("lock") > MINUTE, "{kind}/{script}");
        assert!(lock.ttl("record") > WEEK, "{kind}/{script}");
    }
}

#[test]
fn cooldown_confirms_only_the_release_that_started_it() {
    let scripts = [
        ("mutex", "release"),
        ("mutex", "release_key"),
        ("redlock", "release"),
    ];
    for_each(scripts, |(kind, script)| {
        let lock = Lock::new(kind);
        let release = |owner| lock.run(script, &[owner, NONE, HOUR_MS, TOKEN]);
        lock.acquire("holder", HOUR_MS);
        assert_eq!(release("holder"), "held");
        assert_eq!(release("holder"), "held");
        assert_eq!(release("former"), "not_held");
    });
}

#[test]
fn release_records_a_panic_although_the_record_was_evicted() {
    for_each(KINDS, |kind| {
        let lock = Lock::new(kind);
        lock.acquire("holder", HOUR_MS);
        lock.server.query::<()>("DEL record");
        lock.run("release", &["holder", PANIC, NONE, TOKEN]);
        assert_eq!(lock.record("crashed").as_deref(), Some(PANIC));
    });
}

#[test]
fn expired_lease_is_a_crash_unless_its_cleanup_arrives_before_the_next_holder() {
    for_each(KINDS, |kind| {
        for cleanup in [None, Some("release"), Some("rollback")] {
            let lock = Lock::new(kind);
            lock.acquire("late", HOUR_MS);
            lock.expire();
            if let Some(script) = cleanup {
                lock.run(script, &["late", NONE, NONE, TOKEN]);
            }
            lock.acquire("next", HOUR_MS);
            let has_crashed = lock.record("crashed").is_some();
            assert_eq!(has_crashed, cleanup.is_none(), "{cleanup:?}");
        }
    });
}

#[test]
fn rollback_leaves_the_reservation_of_another_waiter_alone() {
    for_each(KINDS, |kind| {
        let lock = Lock::new(kind);
        lock.add_waiter("head", 1);
        lock.set_value("reserved head");
        assert_eq!(lock.run("rollback", &["other"]), "not_held");
        assert_eq!(lock.value(), "reserved head");
        assert_eq!(lock.notifications(), 0);
    });
}

#[test]
fn waiter_that_leaves_notifies_the_next_only_if_no_holder_will() {
    for_each(KINDS, |kind| {
        let lock = Lock::new(kind);
        lock.acquire("holder", HOUR_MS);
        lock.add_waiter("first", 1);
        lock.add_waiter("second", 2);
        lock.add_waiter("third", 3);
        lock.run("rollback", &["first"]);
        assert_eq!(lock.notifications(), 0);
        lock.set_value("foreign");
        lock.run("rollback", &["second"]);
        assert_eq!(lock.notifications(), 1);
    });
}

#[test]
fn lease_does_not_inherit_the_ttl_of_its_reservation() {
    let lock = Lock::new("mutex");
    lock.set_value("reserved waiter");
    lock.acquire("waiter", MINUTE_MS);
    assert!(lock.ttl("lock") <= MINUTE);
}

#[test]
fn shortening_never_lengthens_a_lease() {
    let lock = Lock::new("mutex");
    lock.acquire("holder", MINUTE_MS);
    assert_eq!(lock.run("shorten", &["holder", HOUR_MS]), "held");
    assert!(lock.ttl("lock") <= MINUTE);
}
