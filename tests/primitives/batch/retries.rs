use std::fmt;

use super::*;

#[test]
#[ignore = "long level"]
fn flaky_items_complete_and_the_bad_one_is_named() -> TestResult {
    let server = ProxiedServer::start();
    let attempts = Calls::default();
    let successes = Calls::default();
    for_each(0..3, |_| {
        let result = batch(&host(&server), 120).run(|&item, _| {
            let attempt = attempts.record(item);
            if item == 13 || (item % 5 == 0 && attempt <= 2) {
                return Err("rejected");
            }
            successes.succeed(item)
        });
        assert_eq!(
            assert_err(result, Exhausted).to_string(),
            "1 of 120 jobs did not complete; job \"item:13\": rejected; \
             fix the cause, and run the batch again"
        );
    });
    successes.assert_once_each((0..120).filter(|&item| item != 13));
    let client = host(&server);
    assert_eq!(job(&client, 13).history()?.len(), 3 * 3);
    assert_eq!(items_run_by(batch(&client, 120))?, [13]);
    Ok(())
}

#[test]
fn error_has_the_last_failure_of_each_item_in_order() -> TestResult {
    let server = ProxiedServer::start();
    begin_elsewhere(&server, 0).fail("so it goes last")?;
    let calls = Calls::default();
    let work = |&item: &usize, _: &JobRun| Err(format!("attempt {}", calls.record(item)));
    let error = assert_err(batch(&host(&server), 2).run(work), Exhausted);
    assert_eq!(calls.in_order(), [1, 0, 1, 0, 1, 0]);
    let expected = ["job \"item:0\": attempt 3", "job \"item:1\": attempt 3"];
    assert_eq!(failures(&error), expected);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn default_is_five_retries_in_31_seconds() {
    let server = ProxiedServer::start();
    let client = host(&server);
    let start = Instant::now();
    let batch = thread::spawn(move || {
        let calls = Calls::default();
        Batch::new(0..20, |&item| job(&client, item)).run(|&item, _| Err(calls.record(item)))
    });
    // This gives up after a minute, so the delays of the items must overlap.
    let error = assert_err(join_thread(batch), Exhausted);
    assert!(start.elapsed() >= secs(31));
    let attempts: Vec<_> = error.failed_jobs().iter().map(Error::message).collect();
    assert_eq!(attempts, ["6"; 20]);
}

#[test]
fn caller_gets_the_whole_error_and_redis_gets_none_of_it() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    let failure = "https://bot:s3cret@example.com/v1?key=s3cret";
    let result = batch(&client, 1).run(|_, _| Err(failure));
    let error = assert_err(result, Exhausted);
    assert_eq!(error.failed_jobs()[0].message(), failure);
    let history = job(&client, 0).history()?;
    assert_eq!(
        history[0].reason.as_deref(),
        Some("the work returned an error")
    );
    Ok(())
}

#[test]
fn message_that_a_job_stores_loses_the_secrets_of_a_url() -> TestResult {
    let server = ProxiedServer::start();
    let job = job(&host(&server), 0).with_error_messages();
    let batch = Batch::new([0], |_| job.clone()).with_retry_delays([]);
    let result = batch.run(|_, _| Err("https://bot:s3cret@example.com/v1?key=s3cret"));
    assert_err(result, Exhausted);
    assert_eq!(
        job.history()?[0].reason.as_deref(),
        Some("https://…@example.com/…")
    );
    Ok(())
}

#[test]
#[ignore = "long level"]
fn broken_host_uses_no_retries_of_the_others() {
    let server = ProxiedServer::start();
    let successes = Calls::default();
    let result = batch(&host(&server), 20).run(|_, _| Err("not mounted"));
    assert_eq!(assert_err(result, Exhausted).failed_jobs().len(), 20);
    for_each(["broken", "healthy", "healthy too"], |name| {
        let batch = batch(&host(&server), 20);
        if name == "broken" {
            // Its result depends on whether the others finish first.
            let _ = batch.run(|_, _| Err("not mounted"));
        } else {
            let batch = batch.with_retry_delays([]);
            batch.run(|&item, _| successes.succeed(item)).unwrap();
        }
    });
    successes.assert_once_each(0..20);
}

/// The hosts start one after another, and each fails once, which is all that its retries allow.
#[test]
fn hosts_that_start_during_an_outage_of_the_service_all_succeed() {
    let server = ProxiedServer::start();
    let failed_hosts = AtomicUsize::new(0);
    let successes = Calls::default();
    for_each(0..5, |number| {
        let failed = || failed_hosts.load(Ordering::SeqCst);
        eventually("the previous host has failed", || failed() == number);
        let client = host(&server);
        // An item of its own keeps the host from retrying the shared one during the outage. That
        // item has the latest failure, so it goes second.
        begin_elsewhere(&server, 1 + number).fail("down").unwrap();
        let batch = Batch::new([0, 1 + number], |&item| job(&client, item));
        let result = batch.with_retry_delays([ms(10)]).run(|&item, _| {
            if item == 0 && failed() < 5 {
                return Err("the service is down");
            }
            if item != 0 {
                failed_hosts.fetch_add(1, Ordering::SeqCst);
                eventually("the service is back", || failed() == 5);
            }
            successes.succeed(item)
        });
        result.unwrap();
    });
    successes.assert_once_each(0..6);
    assert_eq!(job(&host(&server), 0).history().unwrap().len(), 5 + 1);
}

#[test]
fn item_that_was_given_up_counts_if_another_host_has_completed_it() -> TestResult {
    let server = ProxiedServer::start();
    let mut progress = 0;
    batch(&host(&server), 2)
        .with_retry_delays([])
        .on_progress(|completed| progress = completed)
        .run(|&item, _| -> TestResult {
            if item == 0 {
                return Err("not mounted".into());
            }
            Ok(begin_elsewhere(&server, 0).complete()?)
        })?;
    assert_eq!(progress, 2);
    Ok(())
}

#[test]
fn lost_lock_uses_a_retry() {
    let server = ProxiedServer::start();
    let operator = host(&server);
    let calls = Calls::default();
    let result = batch(&host(&server), 1).run(|&item, _| {
        job(&operator, item).force_unlock().unwrap();
        calls.succeed(item)
    });
    assert!(error_text(result, Exhausted).contains("lost because"));
    assert_eq!(calls.in_order(), [0, 0, 0]);
}

#[test]
fn item_that_outlasts_its_time_limit_is_not_retried() {
    let limits = [
        (LockOptions::new().max_hold(secs(1)), "maximum hold time"),
        (LockOptions::new().fixed_lease(secs(1)), "fixed lease"),
    ];
    for_each(limits, |(options, reason)| {
        let server = ProxiedServer::start();
        let job = job(&host(&server), 0).with_options(options);
        let calls = Calls::default();
        let batch = Batch::new([0], |_| job.clone());
        let result = batch.with_retry_delays([ms(10)]).run(|&item, run| {
            calls.record(item);
            eventually("the time is up", || run.check().is_err());
            run.check()
        });
        assert!(error_text(result, Exhausted).contains(reason));
        assert_eq!(calls.in_order(), [0]);
    });
}

#[test]
fn first_panic_resumes_after_the_other_items() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    let calls = Calls::default();
    let work = |&item: &usize, _: &JobRun| match (item, calls.record(item)) {
        (3 | 5, _) => resume_unwind(Box::new(item)),
        (6, 1) => Err("flaky"),
        _ => Ok(()),
    };
    let panic = catch_unwind(AssertUnwindSafe(|| batch(&client, 8).run(work))).unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&3_usize));
    assert_eq!(calls.in_order(), [0, 1, 2, 3, 4, 5, 6, 7, 6]);
    assert_eq!(items_run_by(batch(&client, 8))?, [3, 5]);
    Ok(())
}

#[test]
fn item_whose_lease_has_expired_is_retried() -> TestResult {
    let server = ProxiedServer::start();
    let client = host(&server);
    let calls = Calls::default();
    batch(&client, 1).run(|&item, run| {
        if calls.record(item) == 1 {
            suspend(&client, HOUR);
            let loss = assert_err(run.check(), Lost).loss_reason();
            assert_eq!(loss, Some(LossReason::Expired));
        }
        run.check()
    })?;
    assert_eq!(calls.in_order(), [0, 0]);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn completion_that_no_replica_confirms_does_not_end_the_call() -> TestResult {
    let servers = Replicated::start();
    let client = servers.builder().ttl(secs(5)).build()?;
    // The replica lags from the work on the first item until the attempt at the second.
    let is_lagging = Arc::new(AtomicBool::new(false));
    let is_unconfirmed = {
        let is_lagging = is_lagging.clone();
        move |request: &Request| {
            if is_acquire(request) {
                is_lagging.store(false, Ordering::SeqCst);
            }
            request.name() == "WAIT" && is_lagging.load(Ordering::SeqCst)
        }
    };
    let lag = servers.proxy().always(is_unconfirmed, reply_with(":0"));
    let calls = Calls::default();
    batch(&client, 2).run(|&item, _| {
        is_lagging.store(item == 0, Ordering::SeqCst);
        calls.succeed(item)
    })?;
    assert!(lag.hits() > 0);
    assert_eq!(calls.in_order(), [0, 1]);
    Ok(())
}

#[test]
fn error_keeps_its_causes() {
    // Like `anyhow::Error`, this shows its cause only in the alternate format.
    let error = fmt::from_fn(|f| {
        f.write_str("cannot upload")?;
        if f.alternate() {
            f.write_str(": disk full")?;
        }
        Ok(())
    });
    let server = ProxiedServer::start();
    let result = batch(&host(&server), 1).run(|_, _| Err(&error));
    let expected = ["job \"item:0\": cannot upload: disk full"];
    assert_eq!(failures(&assert_err(result, Exhausted)), expected);
}
