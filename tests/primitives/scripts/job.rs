//! The scripts of a job.

use super::*;

/// Returns the arguments of `acquire`, for a job without a schedule and a history of one minute.
pub(super) fn attempt<'a>(owner: &'a str, ttl_ms: &'a str, max_attempts: &'a str) -> [&'a str; 10] {
    [
        owner,
        ttl_ms,
        IDENTITY,
        NONE,
        NONE,
        NONE,
        NONE,
        NONE,
        MINUTE_MS,
        max_attempts,
    ]
}

fn fail(lock: &Lock, owner: &str) -> String {
    lock.run("release", &[owner, NONE, NONE, "outcome=failed"])
}

/// Reports that `owner` has completed an occurrence, which is the same in every call.
fn complete(lock: &Lock, script: &str, owner: &str, token: u64, retention_ms: &str) -> String {
    let holder = format!("token={token} owner={owner}");
    let release = [owner, NONE, NONE, "outcome=succeeded"];
    let completion = [&holder, "1000", retention_ms, NONE, "2000"];
    lock.run(script, &[&release[..], &completion].concat())
}

/// Returns who completed the job, and when.
fn completion(lock: &Lock) -> (String, u64) {
    lock.server.query("HMGET completion holder completed")
}

#[test]
fn failure_is_confirmed_again_but_not_accepted_after_the_lease() {
    let lock = Lock::new("job");
    lock.acquire("first", HOUR_MS);
    assert_eq!(fail(&lock, "first"), "held");
    assert_eq!(fail(&lock, "first"), "held");
    lock.acquire("second", HOUR_MS);
    lock.expire();
    assert_eq!(fail(&lock, "second"), "not_held");
}

#[test]
fn completion_confirms_only_its_own_run_once_the_history_is_gone() {
    let lock = Lock::new("job");
    lock.acquire("runner", HOUR_MS);
    complete(&lock, "release", "runner", 2, HOUR_MS);
    let before = completion(&lock);
    lock.server.query::<()>("DEL history");
    assert_eq!(complete(&lock, "release", "runner", 2, HOUR_MS), "held");
    assert_eq!(complete(&lock, "release", "former", 1, HOUR_MS), "not_held");
    assert_eq!(completion(&lock), before);
}

#[test]
fn only_a_later_run_replaces_a_completion_during_a_slot_migration() {
    let lock = Lock::new("job");
    for (token, stored) in [(2, 2), (1, 2), (3, 3)] {
        complete(&lock, "release_completion", "runner", token, HOUR_MS);
        assert_eq!(completion(&lock).0, format!("token={stored} owner=runner"));
    }
}

#[test]
fn later_run_does_not_shorten_the_retention_of_an_occurrence() {
    let lock = Lock::new("job");
    complete(&lock, "release_completion", "first", 1, HOUR_MS);
    complete(&lock, "release_completion", "second", 2, MINUTE_MS);
    assert!(lock.ttl("completion") > HOUR / 2);
}

#[test]
fn new_attempt_does_not_shorten_the_retention_of_a_failure() {
    let lock = Lock::new("job");
    lock.acquire("first", HOUR_MS);
    fail(&lock, "first");
    lock.acquire("second", HOUR_MS);
    assert!(lock.ttl("history") > WEEK - HOUR);
}

/// That waiter may have a higher limit, and its attempt may succeed.
#[test]
fn attempts_are_not_exhausted_while_the_job_is_reserved_for_another_waiter() {
    let lock = Lock::new("job");
    lock.acquire("first", HOUR_MS);
    fail(&lock, "first");
    let second = attempt("second", HOUR_MS, "1");
    assert_eq!(lock.run("acquire", &second), "exhausted");
    lock.set_value("reserved other");
    assert_eq!(lock.run("acquire", &second), "busy");
}

#[test]
fn failures_count_from_the_latest_success_whatever_the_order_of_the_history() -> TestResult {
    let lock = Lock::new("job");
    // A small hash keeps its fields in the order of their insertion.
    let mut store = redis::pipe();
    store.hset("history", "third", "token=3 outcome=succeeded");
    store.hset("history", "second", "token=2 outcome=failed");
    store.hset("history", "first", "token=1 outcome=succeeded");
    store.exec(&mut lock.server.connection())?;
    let fourth = attempt("fourth", HOUR_MS, "1");
    assert_eq!(lock.run("acquire", &fourth), "granted");
    Ok(())
}

#[test]
fn completion_notifies_one_step_of_waiters_and_the_others_find_it_by_polling() -> TestResult {
    let lock = Lock::new("job");
    lock.acquire("runner", HOUR_MS);
    let entry = format!("polled={} channel=c", FUTURE_US / 1000);
    let mut add = redis::pipe();
    for waiter in 1..=600 {
        add.zadd("queue", waiter, waiter);
        add.hset("waiters", waiter, &entry);
    }
    add.exec(&mut lock.server.connection())?;
    let release = ["runner", NONE, NONE, "outcome=succeeded"];
    let completion = ["token=1 owner=runner", NONE, HOUR_MS];
    lock.run("release", &[&release[..], &completion].concat());
    // The head is notified of its reservation, and has left the queue with it.
    assert_eq!(lock.notifications(), 1 + 500);
    let last = attempt("600", HOUR_MS, NONE);
    assert_eq!(lock.run("acquire", &last), "completed");
    Ok(())
}
