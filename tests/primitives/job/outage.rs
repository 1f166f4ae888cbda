use super::*;

/// Longer than `lock()` tolerates with [`SHORT_TTL`].
const LONG_OUTAGE: Duration = secs(7);

#[test]
#[ignore = "long level"]
fn does_not_end_a_wait_that_has_reached_the_server() -> TestResult {
    let (server, job) = setup_job();
    let run = begin(&server.direct_client().job("job"));
    let polls = server.watch(is_acquire);
    let waiter = enqueue(&server, &job.with_ttl(SHORT_TTL), call);
    // A second poll proves that the reply to the first one has arrived.
    assert!(polls.wait_hits(2, TIMEOUT));
    server.proxy.partition();
    run.fail(1)?;
    thread::sleep(LONG_OUTAGE);
    server.proxy.refuse(false);
    assert!(join_thread(waiter)?);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn before_first_contact_is_outlasted_only_with_a_schedule() -> TestResult {
    let (server, job) = setup_job();
    let job = job.with_ttl(SHORT_TTL);
    let scheduled = between(&job, now(), now() + HOUR);
    server.proxy.partition();
    let waiter = thread::spawn(move || call(&scheduled));
    let start = Instant::now();
    assert_err(job.begin(Wait::default()), Unavailable);
    thread::sleep(LONG_OUTAGE.saturating_sub(start.elapsed()));
    server.proxy.refuse(false);
    assert!(join_thread(waiter)?);
    Ok(())
}

#[test]
fn ends_a_wait_at_its_timeout_or_the_next_occurrence() {
    let (server, job) = setup_job();
    server.server.kill().unwrap();
    let waits = thread::spawn(move || {
        let hourly = between(&job, now(), now() + HOUR);
        assert_err(hourly.begin(Wait::immediate()), Unavailable);
        assert_err(hourly.begin(ms(300)), Unavailable);
        let next = now() + ms(300);
        let ending = between(&job, next - HOUR, next);
        assert_err(ending.begin(Wait::default()), Unavailable);
        assert!(now() >= next);
    });
    eventually("the waits end", || waits.is_finished());
    join_thread(waits);
}

#[test]
fn as_the_job_ends_does_not_repeat_it() -> TestResult {
    for fault in [
        Action::DisconnectBeforeRequest,
        Action::DisconnectBeforeReply,
        Action::DropRequest,
    ] {
        let (server, job) = setup_job();
        let faults = if matches!(fault, Action::DropRequest) {
            1
        } else {
            5
        };
        let rule = server.proxy.rule(is_release, fault, Times::N(faults));
        assert!(call(&job)?);
        assert_eq!(rule.hits(), faults);
        assert_eq!(outcomes(&job), [Succeeded]);
    }
    Ok(())
}

#[test]
fn fails_a_completion_after_one_ttl_and_leaves_it_to_the_background() -> TestResult {
    let (server, client) = setup();
    let job = client.job("job").with_ttl(SHORT_TTL);
    let run = begin(&job);
    server.proxy.partition();
    let (elapsed, result) = timed(|| run.complete());
    assert_in_time(elapsed, SHORT_TTL, "the completion");
    let error = assert_err(result, Unavailable);
    assert!(error.is_indeterminate(), "{error:?}");
    server.proxy.refuse(false);
    assert!(client.flush(TIMEOUT) && is_completed(&job));
    Ok(())
}
