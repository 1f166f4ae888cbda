//! Waiting for a mutex that another library holds.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::conformance::fixture::*;

#[template]
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::cluster_fair_mutex(Env::start::<Cluster>(LockType::Fair))]
#[case::redlock_mutex(Env::start::<Redlock>(LockType::Mutex))]
fn mutexes(#[case] env: Env) {}

/// Holds `job` without a TTL, and sets one just before the second attempt reaches the server.
fn hold_with_late_expire(env: &Env) -> TestResult {
    // Loading the script takes an extra request.
    env.lock.lock()?.unlock()?;
    assert!(env.query::<bool>("SETNX job foreign"));
    let connection = std::sync::Mutex::new(env.connection());
    let attempts = AtomicUsize::new(0);
    let expire = move |request: &Request| {
        request.runs_on("acquire", "job")
            && attempts.fetch_add(1, Ordering::SeqCst) == 1
            && query(&mut connection.lock().unwrap(), "PEXPIRE job 1500")
    };
    env.proxy().once(expire, Action::DelayReply(ms(0)));
    Ok(())
}

#[apply(mutexes)]
fn head_of_the_queue_notices_an_unannounced_release(env: Env) -> TestResult {
    set_foreign_lock(&mut env.connection(), "job", secs(3600));
    let waiter = Contender::with(&env.lock, AcquireMethod::Blocking);
    // The first attempts also load the script and follow the subscription.
    eventually("the waiter polls", || env.calls("acquire", "job") >= 5);
    env.delete_key();
    waiter.join()?;
    Ok(())
}

#[apply(mutexes)]
fn next_waiter_is_notified_when_the_head_gives_up(env: Env) -> TestResult {
    set_foreign_lock(&mut env.connection(), "job", secs(3600));
    let token = CancellationToken::new();
    let wait = Wait::default().cancelled_by(&token);
    let head = Contender::with(&env.lock, AcquireMethod::With(wait));
    env.wait_until_blocked();
    let next = Contender::spawn(&env.rival);
    eventually("both wait", || env.rival.waiters() == 2);

    let notifications = || command_calls(&mut env.connection(), "publish");
    let before = notifications();
    token.cancel();
    assert_err(head.join(), Cancelled);
    eventually("the new head is notified", || notifications() > before);
    env.delete_key();
    next.join()?;
    Ok(())
}

#[apply(mutexes)]
fn lock_waits_between_setnx_and_expire(env: Env) -> TestResult {
    hold_with_late_expire(&env)?;
    Ok(env.lock.lock()?.unlock()?)
}

#[apply(mutexes)]
#[ignore = "long level"]
fn lock_any_reports_only_a_lasting_lack_of_a_ttl(env: Env) -> TestResult {
    let set = env.client.multi_mutex(["job", "other"]);
    set_foreign_lock(&mut env.connection(), "other", secs(3600));
    hold_with_late_expire(&env)?;
    set.lock_any()?.unlock()?;

    env.query::<()>("SET job data");
    let error = assert_err(set.lock_any(), KeyConflict);
    assert!(!error.hint().unwrap().contains("force-unlock"), "{error:?}");
    Ok(())
}

#[test]
#[ignore = "long level"]
fn redlock_reports_a_missing_ttl_only_on_a_quorum() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let mutex = redlock.client().mutex("job");
    redlock.nodes[0].query::<()>("SET job data");
    let guard = mutex.lock()?;
    let rival = LockType::Mutex.of(&redlock.client(), "job");
    assert_err(contend_for(&rival, secs(2)), TimedOut);
    guard.unlock()?;

    redlock.nodes[1].query::<()>("SET job data");
    let (elapsed, result) = timed(|| mutex.lock());
    assert_err(result, KeyConflict);
    assert!(elapsed >= secs(1), "{elapsed:?}");
    Ok(())
}

/// Shorter than the time for which a wait tolerates a key without a TTL.
const SHORT_WAIT: Duration = ms(300);

/// Returns the error of a short wait. After a stall, it could report an outage instead.
fn error_of<T>(wait: impl Fn() -> Result<T>) -> Option<ErrorKind> {
    repeat_if_stalled(SHORT_WAIT / 2, || error_kind(wait()))
}

#[apply(mutexes)]
fn short_wait_reports_unrelated_data(env: Env) -> TestResult {
    env.lock.lock()?.unlock()?;
    env.query::<()>("SET job 12");
    set_foreign_lock(&mut env.connection(), "other", secs(3600));
    let all = env.client.multi_mutex(["free", "job"]);
    let any = env.client.multi_mutex(["job", "other"]);

    let conflict = Some(KeyConflict);
    assert_eq!(error_of(|| env.lock.try_lock_for(Duration::ZERO)), conflict);
    assert_eq!(error_of(|| env.lock.try_lock_for(SHORT_WAIT)), conflict);
    assert_eq!(error_of(|| all.try_lock_for(SHORT_WAIT)), conflict);
    assert_eq!(error_of(|| any.lock_any_with(SHORT_WAIT)), conflict);
    Ok(())
}

#[apply(mutexes)]
fn short_wait_behind_another_thread_reports_unrelated_data(env: Env) -> TestResult {
    env.lock.lock()?.unlock()?;
    env.query::<()>("SET job 12");
    let error = error_of(|| {
        let before = env.calls("acquire", "job");
        let head = Contender::with(&env.lock, AcquireMethod::Blocking);
        eventually("the head is refused", || {
            env.calls("acquire", "job") >= before + 2
        });
        let result = env.lock.try_lock_for(SHORT_WAIT);
        assert_err(head.join(), KeyConflict);
        result
    });
    assert_eq!(error, Some(KeyConflict));
    Ok(())
}

#[apply(mutexes)]
fn short_wait_times_out_if_the_key_gets_a_ttl(env: Env) {
    let error = error_of(|| {
        delete(&mut env.connection(), "job");
        hold_with_late_expire(&env).unwrap();
        env.lock.try_lock_for(2 * SHORT_WAIT)
    });
    assert_eq!(error, Some(TimedOut));
}

#[apply(mutexes)]
fn timed_lock_any_waits_between_setnx_and_expire(env: Env) -> TestResult {
    let set = env.client.multi_mutex(["job", "other"]);
    set_foreign_lock(&mut env.connection(), "other", secs(3600));
    hold_with_late_expire(&env)?;
    Ok(set.lock_any_with(TIMEOUT)?.unlock()?)
}
