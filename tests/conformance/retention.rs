//! How long the record of a lock outlives it.

use crate::conformance::fixture::*;

const MINUTE: Duration = secs(60);
const HOUR: Duration = secs(3600);
const WEEK: Duration = secs(7 * 24 * 3600);

fn record(env: &Env) -> String {
    match env.kind.lock_kind() {
        LockKind::Mutex => "{job}:lh".to_owned(),
        _ => format!("{}:record", env.kind.key("job")),
    }
}

fn clean_retention(env: &Env) -> Duration {
    if env.is_redlock { HOUR } else { MINUTE }
}

#[track_caller]
fn assert_record_expires_in(env: &Env, expected: Duration) {
    let ttl = ms(env.query(&format!("PTTL {}", record(env))));
    // Expiry times are rounded up.
    let range = expected - TIMEOUT..=expected + ms(1);
    assert!(range.contains(&ttl), "{ttl:?} instead of {expected:?}");
}

/// Acquires the lock, and releases it without reporting a failure.
fn release_cleanly(env: &Env) -> TestResult {
    if env.kind == LockType::Job {
        let job = env.client.job("job");
        job.begin(TIMEOUT)?.unwrap().complete()?;
        assert!(job.forget()?);
    } else {
        env.lock.lock()?.unlock()?;
    }
    Ok(())
}

fn roll_back(env: &Env) -> TestResult {
    Ok(env.lock.lock()?.release_unused()?)
}

#[apply(all_scripts)]
fn record_expires_soon_after_a_release_or_a_rollback(env: Env) -> TestResult {
    for use_lock in [release_cleanly, roll_back] {
        use_lock(&env)?;
        assert_record_expires_in(&env, clean_retention(&env));
    }
    Ok(())
}

#[apply(all_scripts)]
fn record_outlives_a_token_that_is_ahead_of_the_clock(env: Env) -> TestResult {
    for use_lock in [release_cleanly, roll_back] {
        release_cleanly(&env)?;
        // Equivalent to setting the server's clock back by a week.
        let (now, _): (u64, u64) = env.query("TIME");
        let token = (secs(now) + WEEK).as_micros();
        env.query::<()>(&format!("HSET {} fencing {token}", record(&env)));
        use_lock(&env)?;
        assert_record_expires_in(&env, WEEK + clean_retention(&env));
        env.query::<()>(&format!("DEL {}", record(&env)));
    }
    Ok(())
}

#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[case::standalone_semaphore(Env::start::<Standalone>(LockType::Permit))]
#[case::redlock_mutex(Env::start::<Redlock>(LockType::Mutex))]
fn record_outlives_a_cooldown_until_it_is_revoked(#[case] env: Env) -> TestResult {
    // The release repairs this crash, although it starts a cooldown.
    drop_while_panicking(env.lock.lock()?);
    let lock = env.named("job").with_options(hold_at_least(secs(50)));
    lock.lock()?.unlock()?;
    assert_record_expires_in(&env, secs(50) + clean_retention(&env));
    assert!(lock.force_unlock()?);
    assert_record_expires_in(&env, clean_retention(&env));
    Ok(())
}

#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::standalone_rw_lock_write(Env::start::<Standalone>(LockType::Write))]
#[ignore = "long level"]
#[case::standalone_job(Env::start::<Standalone>(LockType::Job))]
#[ignore = "long level"]
#[case::redlock_mutex(Env::start::<Redlock>(LockType::Mutex))]
fn crash_is_retained_for_a_week(#[case] env: Env) -> TestResult {
    let guard = env.lock.lock()?;
    // The holder may die without another request.
    assert_record_expires_in(&env, WEEK + secs(30));
    drop_while_panicking(guard);
    assert_record_expires_in(&env, WEEK);
    env.lock.lock()?.release_unused()?;
    assert_record_expires_in(&env, WEEK);
    env.lock.lock()?.unlock()?;
    // Unlocking a job fails its run, which does not repair a crash.
    let is_job = env.kind == LockType::Job;
    assert_record_expires_in(&env, if is_job { WEEK } else { clean_retention(&env) });

    let guard = env.named("job").with_ttl(secs(3)).lock()?;
    wait_for_renewals(&env.client, 1);
    assert_record_expires_in(&env, WEEK + secs(3));
    assert!(env.lock.force_unlock()?);
    drop(guard);
    assert_record_expires_in(&env, WEEK);
    Ok(())
}

#[test]
fn standalone_job_retains_a_failure_for_a_week_or_until_a_completion() -> TestResult {
    let env = Env::start::<Standalone>(LockType::Job);
    env.lock.lock()?.unlock()?;
    assert_record_expires_in(&env, WEEK);
    release_cleanly(&env)?;
    assert_record_expires_in(&env, MINUTE);
    Ok(())
}

#[test]
fn standalone_permits_keep_nothing_for_a_week_without_a_crash() -> TestResult {
    let env = Env::start::<Standalone>(LockType::Permits);
    // Only a holder of its whole limit leaves a crash.
    drop_while_panicking(env.lock.lock()?);
    assert_record_expires_in(&env, MINUTE);
    Ok(())
}

#[test]
fn standalone_writer_that_releases_late_leaves_a_clean_record() -> TestResult {
    let env = Env::start::<Standalone>(LockType::Write);
    let guard = env.lock.lock()?;
    // Expires the lease on the server only.
    let key = env.kind.key("job");
    let [owner]: [String; 1] = env.query(&format!("ZRANGE {key} -1 -1"));
    env.query::<()>(&format!("ZADD {key} 1000000000000 {owner}"));
    assert_err(guard.unlock(), Lost);
    assert_record_expires_in(&env, MINUTE);
    Ok(())
}
