//! The scripts of one Redlock node. A vote is an owner ID and an attempt number, as in `a#1`.

use super::*;

const NO_QUARANTINE: &str = "0";

/// Returns the arguments of `acquire` and `yield`.
pub(super) fn attempt<'a>(owner: &'a str, ttl_ms: &'a str, number: &'a str) -> [&'a str; 6] {
    [owner, ttl_ms, IDENTITY, NONE, NO_QUARANTINE, number]
}

/// Restores `vote` for a minute.
#[track_caller]
fn restore(lock: &Lock, vote: &str) {
    let args = [vote, MINUTE_MS, IDENTITY, TOKEN, NO_QUARANTINE];
    assert_eq!(lock.run("restore", &args), "held");
    assert_eq!(lock.value(), vote);
}

#[test]
fn vote_of_a_failed_attempt_is_replaced_or_yielded_without_a_crash() {
    let lock = Lock::new("redlock");
    lock.acquire("loser", HOUR_MS);
    let second = attempt("loser", HOUR_MS, "2");
    assert_eq!(lock.run("acquire", &second), "granted");
    lock.run("yield", &second);
    lock.acquire("winner", HOUR_MS);
    assert_eq!(lock.record("crashed"), None);
}

#[test]
fn caller_without_the_vote_passes_its_reservation_on() {
    let cases: [(_, &[&str]); 3] = [
        ("release", &["caller", NONE, NONE, TOKEN]),
        ("rollback", &["caller"]),
        ("yield", &attempt("caller", HOUR_MS, "1")),
    ];
    for (script, args) in cases {
        let lock = Lock::new("redlock");
        lock.set_value("reserved caller");
        lock.add_waiter("head", 1);
        lock.run(script, args);
        assert_eq!(lock.notifications(), 1, "{script}");
    }
}

#[test]
fn record_that_a_release_or_a_raised_token_creates_expires() {
    let lock = Lock::new("redlock");
    lock.run("release", &["former", NONE, NONE, TOKEN]);
    assert!(lock.ttl("record") <= HOUR);

    lock.acquire("holder", HOUR_MS);
    lock.server.query::<()>("DEL record");
    lock.run("raise_token", &["holder#1", TOKEN]);
    assert!(lock.ttl("record") > WEEK);
}

/// Returns a node on which the holder with `TOKEN` has failed, and `owner` has the next vote.
fn after_a_failure(owner: &str) -> Lock {
    let lock = Lock::new("redlock");
    lock.acquire("failed", HOUR_MS);
    lock.run("release", &["failed", PANIC, NONE, TOKEN]);
    lock.acquire(owner, HOUR_MS);
    lock
}

#[test]
fn late_release_keeps_the_crash_of_a_later_holder_for_a_week() {
    for (crash, cooldown_ms) in [(NONE, NONE), (NONE, MINUTE_MS), ("cause=expired", NONE)] {
        let lock = after_a_failure("earlier");
        let args = ["earlier", crash, cooldown_ms, "6"];
        assert_eq!(lock.run("release", &args), "held");
        assert_eq!(lock.record("crashed").as_deref(), Some(PANIC), "{args:?}");
        assert!(lock.ttl("record") > WEEK - HOUR, "{args:?}");
    }
}

#[test]
fn release_replaces_the_crash_of_an_earlier_holder() {
    for (crash, stored) in [(NONE, None), ("cause=expired", Some("cause=expired"))] {
        let lock = after_a_failure("later");
        assert_eq!(lock.run("release", &["later", crash, NONE, "8"]), "held");
        assert_eq!(lock.record("crashed").as_deref(), stored);
    }
}

#[test]
fn late_restoration_does_not_shorten_a_vote() {
    let lock = Lock::new("redlock");
    lock.acquire("holder", HOUR_MS);
    restore(&lock, "holder#1");
    assert!(lock.ttl("lock") > MINUTE);
}

#[test]
fn restoration_replaces_a_reservation_or_an_earlier_attempt() {
    let lock = Lock::new("redlock");
    lock.acquire("holder", HOUR_MS);
    restore(&lock, "holder#2");
    lock.set_value("reserved waiter");
    restore(&lock, "holder#2");
    assert_eq!(lock.record("crashed"), None);
}

#[test]
fn restoration_records_and_keeps_the_crash_of_another_owner() {
    let lock = Lock::new("redlock");
    lock.acquire("other", HOUR_MS);
    for _ in 0..2 {
        lock.expire();
        restore(&lock, "holder#1");
        let crash = lock.record("crashed").expect("no crash is recorded");
        assert!(crash.contains("owner=other#1"), "{crash}");
    }
}
