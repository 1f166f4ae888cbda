use super::*;

#[test]
fn starts_at_completion() -> TestResult {
    let (_server, client) = setup();
    let job = client.job("job").with_ttl(WEEK).with_retention(HOUR);
    let run = begin(&job);
    suspend(&client, HOUR / 2);
    run.complete()?;
    assert!((HOUR - TIMEOUT..=HOUR).contains(&job.inspect()?.expires_in.unwrap()));
    Ok(())
}

/// See <https://github.com/lukas-krecan/ShedLock/issues/1502>.
#[test]
fn waiters_accept_an_expired_completion() -> TestResult {
    let (server, job) = setup_job();
    let direct = server.direct_client().job("job").with_retention(ms(50));
    let run = begin(&direct);
    let queue = [(); 2].map(|()| enqueue(&server, &job, call));
    // A second poll proves that the reply to the first one has arrived.
    for owner in server.query::<Vec<Vec<u8>>>("ZRANGE {job}:lh:job:queue 0 -1") {
        let polls = server.watch(move |request| request.args.contains(&owner));
        assert!(polls.wait_hit(TIMEOUT));
    }
    server.proxy.partition();
    run.complete()?;
    eventually("the retention ends", || !is_completed(&direct));
    server.proxy.refuse(false);
    for waiter in queue {
        assert!(!join_thread(waiter)?);
    }
    Ok(())
}

#[test]
fn waiter_ignores_a_completion_that_expired_before_it_queued() -> TestResult {
    let (server, job) = setup_job();
    assert!(call(&job.clone().with_retention(ms(50)))?);
    eventually("the retention ends", || !is_completed(&job));
    let run = begin(&job);
    let waiter = enqueue(&server, &job, call);
    drop(run);
    assert!(join_thread(waiter)?);
    Ok(())
}

#[test]
fn permanent_completion_outlasts_later_writes() -> TestResult {
    let (server, job) = setup_job();
    let ttl = || server.query::<i64>("PTTL {job}:lh:job:completion");
    let now = std::time::SystemTime::now();
    let at = |seconds| job.clone().for_occurrence(now + secs(seconds), now + HOUR);
    assert!(call(&at(0))? && ttl() > 0);
    assert!(call(&at(1).with_retention(Duration::MAX))?);
    assert_eq!(ttl(), -1);
    server.replay(&server.last_request("release"));
    assert!(call(&at(2).with_retention(HOUR))?);
    assert_eq!(ttl(), -1);
    let info = job.inspect()?;
    assert_eq!((info.state, info.expires_in), (LockState::Completed, None));
    assert!(job.forget()? && call(&job)?);
    Ok(())
}

#[test]
fn permanent_job_keeps_the_completion_that_it_finds() -> TestResult {
    let (server, job) = setup_job();
    assert!(call(&job)?);
    assert!(!call(&job.clone().with_retention(Duration::MAX))?);
    assert_eq!(server.query::<i64>("PTTL {job}:lh:job:completion"), -1);
    let info = job.inspect()?;
    assert_eq!((info.state, info.expires_in), (LockState::Completed, None));
    Ok(())
}

/// The clocks were corrected during the run, so only its occurrence is in the future.
#[test]
fn completed_occurrence_in_the_future_is_an_error() -> TestResult {
    let (server, job) = setup_job();
    let now = std::time::SystemTime::now();
    let job = job.for_occurrence(now, now + HOUR);
    assert!(call(&job)?);
    server.query::<()>("HINCRBY {job}:lh:job:completion occurrence 86400000");
    assert!(error_text(call(&job), ClockSkew).contains("forget()"));
    assert!(!job.status()?.unwrap().state.is_healthy());
    Ok(())
}

/// Its runner crashed before the clocks were corrected, so the lease lasts until that date.
#[test]
fn run_of_an_occurrence_in_the_future_is_unhealthy() -> TestResult {
    let (server, job) = setup_job();
    let now = std::time::SystemTime::now();
    let job = job.for_occurrence(now, now + HOUR);
    let _run = begin(&job);
    assert!(job.status()?.unwrap().state.is_healthy());
    let history = "{job}:lh:job:history";
    let (owner, attempt): (String, String) = server.query(&format!("HGETALL {history}"));
    let postdated = attempt.replace(" occurrence=", " occurrence=1");
    let postdated = postdated.replace(" next=", " next=1");
    redis::Cmd::hset(history, owner, postdated).exec(&mut server.connection())?;
    assert!(!job.status()?.unwrap().state.is_healthy());
    Ok(())
}

/// Moves the completion as if the server's clock had been a day ahead when it was stored.
fn postdate_completion(server: &ProxiedServer) {
    server.query::<()>("HINCRBY {job}:lh:job:completion completed 86400000000");
}

#[test]
fn completion_in_the_future_is_an_error() -> TestResult {
    let (server, job) = setup_job();
    assert!(call(&job)?);
    postdate_completion(&server);
    let error = error_text(call(&job), ClockSkew);
    assert!(
        error.starts_with("job ") && error.contains("forget()"),
        "{error}"
    );
    assert!(!job.status()?.unwrap().state.is_healthy());
    Ok(())
}

#[test]
fn clock_that_steps_back_repeats_neither_an_occurrence_nor_a_permanent_job() -> TestResult {
    let now = std::time::SystemTime::now();
    for is_scheduled in [false, true] {
        let (server, mut job) = setup_job();
        job = if is_scheduled {
            job.for_occurrence(now, now + HOUR)
        } else {
            job.with_retention(Duration::MAX)
        };
        assert!(call(&job)?);
        postdate_completion(&server);
        assert!(!call(&job)?);
    }
    Ok(())
}

#[test]
fn zero_offset_means_that_calls_are_due_at_the_start_of_the_period() -> TestResult {
    let (server, job) = setup_job();
    assert!(call(&job.every_with_offset(WEEK, Duration::ZERO))?);
    let attempts: Vec<String> = server.query("HVALS {job}:lh:job:history");
    assert!(!attempts[0].contains("any_time"), "{attempts:?}");
    Ok(())
}
