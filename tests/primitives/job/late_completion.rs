use super::*;

/// Begins a run, and lets its lease expire on the client and on the server.
fn begin_and_expire(server: &ProxiedServer, client: &Client, job: &Job) -> JobRun {
    let run = begin(job);
    suspend(client, HOUR);
    assert!(!run.lease().is_held());
    server.query::<()>("PEXPIRE {job}:lh:job 0");
    run
}

#[test]
fn is_accepted_if_nobody_has_acquired_since() -> TestResult {
    for limit in [
        LockOptions::ttl,
        LockOptions::fixed_lease,
        LockOptions::max_hold,
    ] {
        let (server, client) = setup();
        let job = client
            .job("job")
            .with_options(limit(LockOptions::new(), secs(60)));
        begin_and_expire(&server, &client, &job).complete()?;
        assert!(!call(&job)?);
        assert_eq!(outcomes(&job), [Succeeded]);
        assert_eq!(job.inspect()?.predecessor, Predecessor::Clean);
    }
    Ok(())
}

#[test]
fn is_rejected_after_the_run_was_abandoned() -> TestResult {
    let (_server, job) = setup_job();
    let run = begin(&job);
    run.lease().abandon();
    assert_lost(run.complete(), LossReason::Abandoned);
    assert!(call(&job)?);
    Ok(())
}

#[test]
fn is_accepted_after_an_eviction() -> TestResult {
    let (server, job) = setup_job();
    let run = begin(&job);
    server.query::<()>("DEL {job}:lh:job");
    assert_err(run.lease().verify(), Lost);
    run.complete()?;
    assert!(!call(&job)?);
    Ok(())
}

#[test]
fn is_rejected_once_another_run_has_begun() -> TestResult {
    let (server, client) = setup();
    let late = begin_and_expire(&server, &client, &client.job("job"));
    let job = server.direct_client().job("job");
    let next = on_other_thread(|| begin(&job).into_sendable());
    assert_lost(late.complete(), LossReason::Expired);
    assert_eq!(outcomes(&job), [Running, Abandoned]);
    assert!(!is_completed(&job));
    Ok(next.lease().verify()?)
}
