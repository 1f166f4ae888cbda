use super::*;

#[test]
fn counts_failures_panics_and_crashes_but_not_unused_runs() -> TestResult {
    let (server, unlimited) = setup_job();
    let job = unlimited.clone().with_max_attempts(3);
    lose(begin(&job).lease());
    panic_during(begin(&job));
    begin(&job).release_unused()?;
    let last = begin(&job);
    // A repeated request does not count the caller's own attempt.
    server.replay(&server.last_request("acquire"));
    last.fail("disk full")?;

    let error = assert_err(call(&job), Exhausted);
    assert!(
        error
            .message()
            .ends_with("(3 failed); last error: disk full")
    );
    assert!(!error.is_retryable(), "{error:?}");
    // Reporters such as anyhow print only `Display`.
    assert!(error.to_string().contains("forget the job"), "{error}");
    assert_err(job.try_run(|_| Result::Ok(())), Exhausted);
    assert_eq!(outcomes(&job), [Failed, Panicked, Abandoned]);
    // A manual rerun has no limit, and its success satisfies those that do.
    assert!(call(&unlimited)? && !call(&job)?);
    Ok(())
}

#[test]
fn count_starts_over_after_forget_and_after_a_success() -> TestResult {
    let (_server, job) = setup_job();
    let job = job.with_retention(ms(50)).with_max_attempts(2);
    (0..2).try_for_each(|_| begin(&job).fail("early"))?;
    assert_err(call(&job), Exhausted);
    job.forget()?;
    begin(&job).fail("before the success")?;
    assert!(call(&job)?);
    eventually("the retention ends", || !is_completed(&job));
    (0..2).try_for_each(|_| begin(&job).fail("late"))?;
    assert_err(call(&job), Exhausted);
    Ok(())
}

#[test]
fn count_starts_over_at_each_occurrence() -> TestResult {
    let ((_server, job), now) = (setup_job(), now());
    let at = |time| between(&job, time, now + HOUR).with_max_attempts(1);
    begin(&at(now - HOUR)).fail("yesterday")?;
    assert_err(call(&at(now - HOUR)), Exhausted);
    assert!(call(&at(now))?);
    Ok(())
}

#[test]
fn waiters_await_the_last_attempt_and_then_pass_the_lock_on() -> TestResult {
    let (server, unlimited) = setup_job();
    let job = unlimited.clone().with_max_attempts(1);
    let run = begin(&job);
    let limited = [(); 3].map(|()| enqueue(&server, &job, call));
    let manual = enqueue(&server, &unlimited, call);
    run.fail("disk full")?;
    for waiter in limited {
        assert_err(join_thread(waiter), Exhausted);
    }
    assert!(join_thread(manual)?);
    assert_eq!(outcomes(&job), [Succeeded, Failed]);
    Ok(())
}

#[test]
fn exhausted_waiter_leaves_no_reservation_behind() -> TestResult {
    let (server, job) = setup_job();
    let job = job.with_max_attempts(1);
    let run = begin(&job);
    let waiter = enqueue(&server, &job, call);
    // The script itself must pass the lock on, without the client's rollback.
    server
        .proxy
        .always(is_rollback, Action::DisconnectBeforeRequest);
    run.fail("disk full")?;
    assert_err(join_thread(waiter), Exhausted);
    assert!(!server.query::<bool>("EXISTS {job}:lh:job"));
    Ok(())
}

#[test]
fn exhausted_caller_does_not_invalidate_a_late_completion() -> TestResult {
    let (server, job) = setup_job();
    let job = job.with_max_attempts(1);
    let stalled = begin(&job).into_sendable();
    server.query::<()>("PEXPIRE {job}:lh:job 0");
    assert_err(call(&job), Exhausted);
    stalled.into_inner().complete()?;
    assert!(!call(&job)?);
    Ok(())
}

#[test]
fn is_between_one_and_the_length_of_the_history() -> TestResult {
    let (server, job) = setup_job();
    let requests = server.watch(|_| true);
    for invalid in [0, 21] {
        assert_err(
            call(&job.clone().with_max_attempts(invalid)),
            InvalidOptions,
        );
    }
    assert_eq!(requests.hits(), 0);
    let job = job.with_max_attempts(20);
    (0..20).try_for_each(|attempt| begin(&job).fail(attempt))?;
    assert_err(call(&job), Exhausted);
    Ok(())
}

#[test]
fn grant_whose_reply_was_lost_is_not_an_attempt() -> TestResult {
    let (server, job) = setup_job();
    server.proxy.once(is_acquire, Action::DisconnectBeforeReply);
    server
        .proxy
        .always(is_rollback, Action::DisconnectBeforeRequest);
    let job = job.with_ttl(SHORT_TTL).with_max_attempts(1);
    let run = job.begin(TIMEOUT)?.unwrap();
    assert_eq!(*run.predecessor(), Predecessor::Clean);
    run.complete()?;
    assert_eq!(outcomes(&job), [Succeeded]);
    Ok(())
}

#[test]
fn only_an_attempt_that_was_stored_without_the_field_is_judged_by_its_reason() -> TestResult {
    let (server, job) = setup_job();
    let reason = "the command succeeded, but leasehold stopped its background work";
    begin(&job).fail(reason)?;
    begin(&job).fail(reason)?;

    let mut redis = server.connection();
    let (history,): (String,) = server.query("KEYS *:history");
    let attempts: Vec<(String, String)> = server.query(&format!("HGETALL {history}"));
    for (owner, attempt) in attempts {
        redis::Cmd::hset(&history, owner, attempt.replace(" work_done=0", "")).exec(&mut redis)?;
    }
    assert_err(call(&job), Exhausted);
    Ok(())
}
