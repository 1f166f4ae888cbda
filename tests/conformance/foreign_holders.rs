//! Waiting for a mutex that another library holds.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::conformance::fixture::*;

#[template]
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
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
fn lock_any_reports_only_a_lasting_lack_of_a_ttl(env: Env) -> TestResult {
    let set = env.client.multi_mutex(["job", "other"]);
    set_foreign_lock(&mut env.connection(), "other", secs(3600));
    hold_with_late_expire(&env)?;
    set.lock_any()?.unlock()?;

    env.query::<()>("SET job data");
    let error = assert_err(set.lock_any(), KeyConflict);
    assert!(!error.hint().unwrap().contains("force-unlock"));
    Ok(())
}

#[test]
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
