//! A timed wait ends promptly.
//!
//! Load can delay any one attempt, but cannot make it early. These tests therefore repeat a wait
//! until one attempt is on time, and fail if none is.

use crate::fixture::*;

/// Shorter than any poll interval, so that a waiter that sleeps until its next poll is late.
const WAIT: Duration = ms(40);
/// A request may overrun the deadline by 10 ms, and leaving the queue may take another 10 ms.
const MAX_LATENESS: Duration = ms(25);
/// The kernel rounds a socket's timeout up to its next timer tick, which can be this far away.
const TICK: Duration = ms(10);

/// Asserts that `acquire` never gives up before [`WAIT`], and can fail with `kind` right after it.
#[track_caller]
fn assert_prompt<T>(kind: ErrorKind, acquire: impl Fn() -> Result<T>) {
    let mut limit = WAIT + MAX_LATENESS;
    if kind == Unavailable {
        // Both the request and its rollback run into a socket timeout.
        limit += 2 * TICK;
    }
    let (start, mut fastest) = (Instant::now(), Duration::MAX);
    while fastest > limit {
        let is_in_time = start.elapsed() < TIMEOUT;
        assert!(is_in_time, "the fastest {kind:?} took {fastest:?}");
        let (elapsed, result) = timed(&acquire);
        // A stall can make the first request time out, which looks like an outage.
        let error = assert_err_in(result, &[kind, Unavailable, Quorum]);
        assert!(elapsed >= WAIT, "gave up after {elapsed:?}: {error}");
        if error.kind() == kind {
            fastest = fastest.min(elapsed);
        }
    }
}

#[apply(all_combinations)]
fn every_kind_of_timeout_is_prompt(env: Env) -> TestResult {
    let _holder = env.rival.hold_in_background();
    for index in 0..timed_methods(WAIT).len() {
        assert_prompt(TimedOut, || {
            env.lock.acquire(timed_methods(WAIT)[index].clone())
        });
    }
    let capped = env.kind.of(&env.builder().max_wait(WAIT).build()?, "job");
    assert_prompt(TimedOut, || capped.lock());
    Ok(())
}

#[apply(standalone_locks)]
fn timeout_behind_a_thread_of_the_same_client_is_prompt(env: Env) {
    let rival = env.kind.conflicting().of(&env.client, "job");
    let _holder = rival.hold_in_background();
    assert_prompt(TimedOut, || env.lock.try_lock_for(WAIT));
}

#[apply(standalone_locks)]
fn timeout_on_an_unresponsive_server_is_prompt(env: Env) {
    // The client must not have had a reply: one slowed by load would extend every attempt's grace.
    env.proxy().black_hole(true);
    assert_prompt(Unavailable, || env.lock.try_lock_for(WAIT));
}

#[rstest]
#[case::standalone(Env::start::<Standalone>(LockType::Mutex))]
#[case::sentinel(Env::start::<Sentinel>(LockType::Mutex))]
#[case::cluster(Env::start::<Cluster>(LockType::Mutex))]
#[case::redlock(Env::start::<Redlock>(LockType::Mutex))]
fn multi_mutex_timeout_is_prompt(#[case] env: Env) {
    let _holder = env.rival.hold_in_background();
    let multi = env.client.multi_mutex(["free", "job"]);
    assert_prompt(TimedOut, || multi.try_lock_for(WAIT));
}
