use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{SystemTime, UNIX_EPOCH};

use leasehold::inspect::AttemptOutcome::{self, Abandoned, Failed, Panicked, Running, Succeeded};
use leasehold::inspect::JobState;
use leasehold::{CancellationToken, Error, Job, JobRun, Result, TryRun};

use crate::helpers::*;

const YEAR: Duration = secs(365 * 24 * 3600);

fn setup_job() -> (ProxiedServer, Job) {
    let (server, client) = setup();
    (server, client.job("job"))
}

#[track_caller]
fn begin(job: &Job) -> JobRun {
    let run = job.begin(TIMEOUT).unwrap();
    run.expect("the job is not completed")
}

/// Calls the job and returns whether it ran.
fn call(job: &Job) -> Result<bool> {
    job.run(|_| Ok(())).map(|output| output.is_some())
}

fn panic_during(run: JobRun) {
    let panics = move || {
        let _run = run;
        resume_unwind(Box::new(()))
    };
    catch_unwind(AssertUnwindSafe(panics)).unwrap_err();
}

fn is_completed(job: &Job) -> bool {
    job.inspect().unwrap().state == LockState::Completed
}

fn outcomes(job: &Job) -> Vec<AttemptOutcome> {
    let history = job.history().unwrap();
    history.iter().map(|attempt| attempt.outcome).collect()
}

/// Returns the time in whole milliseconds, the resolution of an occurrence.
fn now() -> SystemTime {
    UNIX_EPOCH + ms(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64)
}

fn between(job: &Job, time: SystemTime, next: SystemTime) -> Job {
    job.clone().for_occurrence(time, next)
}

#[test]
fn exactly_one_waiter_takes_over_from_a_killed_runner() -> TestResult {
    let (server, job) = setup_job();
    let mut runner = spawn_process(&server, LockType::Job, 1);
    let token = runner.recv_line(TIMEOUT).parse()?;
    let run = |job: &Job| job.run(|run| Ok::<_, Error>(abandoned_token(run.lease())));
    let callers = [(); 19].map(|()| enqueue(&server, &server.direct_client().job("job"), run));
    runner.kill();
    let outputs = callers.map(|caller| join_thread(caller).unwrap());
    assert_eq!(Vec::from_iter(outputs.into_iter().flatten()), [Some(token)]);
    assert!(job.begin(Wait::default())?.is_none());
    assert_eq!(waiters(&server), 0);
    Ok(())
}

#[test]
fn runs_again_until_completed() -> TestResult {
    let (_server, job) = setup_job();
    drop(begin(&job));
    assert!(!is_completed(&job));
    let run = begin(&job);
    let token = run.fencing_token().get();
    assert_eq!(*run.predecessor(), Predecessor::Clean);
    lose(run.lease());
    assert_err(run.complete(), Lost);
    // A failed run does not hide the crash before it.
    begin(&job).fail(127)?;
    let run = begin(&job);
    assert_eq!(abandoned_token(run.lease()), Some(token));
    run.complete()?;
    assert!(job.begin(Wait::immediate())?.is_none());
    Ok(())
}

#[test]
fn run_that_returns_an_error_does_not_hide_an_earlier_crash() -> TestResult {
    let (_server, job) = setup_job();
    let crashed = begin(&job);
    lose(crashed.lease());
    let called: TestResult<Option<()>> = job.run(|_| Err("job failed".into()));
    assert!(called.is_err());
    drop(begin(&job).into_sendable());

    let run = begin(&job);
    assert_eq!(
        abandoned_token(run.lease()),
        Some(crashed.fencing_token().get())
    );
    run.complete()?;
    assert_eq!(job.inspect()?.predecessor, Predecessor::Clean);
    Ok(())
}

#[test]
fn runs_again_after_forget() -> TestResult {
    let (server, job) = setup_job();
    let is_stored = || server.query::<bool>("EXISTS {job}:lh:job:completion");
    let run = begin(&job);
    assert!(!job.forget()?);
    run.complete()?;
    assert!(is_stored());
    assert!(job.forget()? && !is_stored());
    assert!(call(&job)?);
    Ok(())
}

#[test]
fn forget_clears_the_status_but_spares_later_runs() -> TestResult {
    let (server, job) = setup_job();
    let state = || job.status().unwrap().map(|status| status.state);
    begin(&job).fail(1)?;
    assert!(job.forget()? && !job.forget()?);
    assert_eq!(state(), None);

    begin(&job).fail(1)?;
    server.replay(&server.last_request("discard"));
    assert_eq!(state(), Some(JobState::Failed));

    let run = begin(&job);
    assert!(job.forget()?);
    run.complete()?;
    assert_eq!(state(), Some(JobState::Ok));
    Ok(())
}

#[test]
fn duplicate_completion_does_not_undo_forget() -> TestResult {
    let (server, job) = setup_job();
    let disconnect = server.proxy.once(is_release, Action::DisconnectBeforeReply);
    assert!(call(&job)? && job.forget()?);
    assert_eq!(disconnect.hits(), 1);
    server.replay(&server.last_request("release"));
    assert!(!is_completed(&job));
    assert_eq!(outcomes(&job), [Succeeded]);
    Ok(())
}

#[test]
fn is_completed_skipped_and_forgotten_when_out_of_memory() -> TestResult {
    let server = ProxiedServer::with_args(LOW_MEMORY_ARGS);
    let job = server.client().job("job");
    let run = begin(&job);
    exhaust_memory(&mut server.connection());
    run.complete()?;
    assert!(!call(&job)? && is_completed(&job));
    assert!(job.forget()?);
    assert_err(job.begin(Wait::immediate()), OutOfMemory);
    assert_eq!(outcomes(&job), [Succeeded]);
    Ok(())
}

#[test]
fn try_run_and_run_with_tell_a_busy_job_from_a_completed_one() -> TestResult {
    let (server, job) = setup_job();
    let answer = |_: &JobRun| Result::Ok(42);
    let run = begin(&server.direct_client().job("job")).into_sendable();
    assert_eq!(job.try_run(answer)?, TryRun::Busy);
    assert_times_out(|timeout| job.run_with(timeout, answer));
    run.into_inner().fail(1)?;
    assert_eq!(job.try_run(answer)?, TryRun::Ran(42));
    assert_eq!(job.try_run(answer)?, TryRun::AlreadyDone);
    assert_eq!(job.run_with(TIMEOUT, answer)?, None);
    Ok(())
}

#[test]
fn try_run_does_not_mistake_a_busy_lock_in_the_closure_for_a_busy_job() -> TestResult {
    let (server, client) = setup();
    let _held = server
        .direct_client()
        .mutex("inner")
        .lock()?
        .into_sendable();
    let work = |_: &JobRun| client.mutex("inner").try_lock().map(drop);
    assert_err(client.job("job").try_run(work), WouldBlock);
    Ok(())
}

#[test]
fn is_failed_from_an_unsuccessful_attempt_until_the_next_success() -> TestResult {
    let (_server, job) = setup_job();
    let status = || job.status().unwrap().unwrap();
    let endings: [(fn(JobRun), _); 3] = [
        (|run| run.fail("disk full").unwrap(), Failed),
        (|run| lose(run.lease()), Abandoned),
        (panic_during, Panicked),
    ];
    for (end, outcome) in endings {
        let run = begin(&job);
        assert_eq!(status().state, JobState::Running);
        end(run);
        let retry = begin(&job);
        assert_eq!(status().state, JobState::Failed);
        assert_eq!(status().last_attempt.outcome, Running);
        assert_eq!(status().last_failure.unwrap().outcome, outcome);
        retry.complete()?;
        assert_eq!(
            (status().state, status().last_failure),
            (JobState::Ok, None)
        );
        job.forget()?;
    }
    Ok(())
}

#[test]
fn is_independent_of_a_mutex_with_the_same_name() -> TestResult {
    let (_server, client) = setup();
    let guard = client.mutex("job").lock()?;
    assert!(call(&client.job("job"))?);
    Ok(guard.unlock()?)
}

mod max_attempts {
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
        assert!(!error.is_retryable());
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
}

mod outage {
    use super::*;

    /// Longer than `lock()` tolerates with [`SHORT_TTL`].
    const LONG_OUTAGE: Duration = secs(7);

    #[test]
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
        let hourly = between(&job, now(), now() + HOUR);
        let start = Instant::now();
        assert_err(hourly.begin(Wait::immediate()), Unavailable);
        assert_err(hourly.begin(ms(300)), Unavailable);
        let next = now() + ms(300);
        assert_err(
            between(&job, next - HOUR, next).begin(Wait::default()),
            Unavailable,
        );
        assert!(now() >= next && start.elapsed() < TIMEOUT);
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
        assert!(assert_err(result, Unavailable).is_indeterminate());
        server.proxy.refuse(false);
        assert!(client.flush(TIMEOUT) && is_completed(&job));
        Ok(())
    }
}

mod late_completion {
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
}

mod retention {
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

    /// ShedLock#1502.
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
}

mod schedule {
    use super::*;

    /// celery-once#110.
    #[test]
    fn late_rerun_does_not_suppress_the_next_occurrence() -> TestResult {
        let ((_server, job), now) = (setup_job(), now());
        let yesterday = between(&job, now - 24 * HOUR, now);
        let today = between(&job, now, now + 24 * HOUR);
        begin(&yesterday).fail(1)?;
        assert!(call(&yesterday)?);
        assert_eq!([call(&today)?, call(&today)?], [true, false]);
        assert!(today.forget()?);
        assert!(call(&today)?);
        Ok(())
    }

    #[test]
    fn occurrences_share_one_lock_and_a_completion_covers_earlier_ones() {
        let ((server, job), now) = (setup_job(), now());
        let at = |time| between(&job, time, now + HOUR);
        let run = begin(&at(now));
        let queue = [now - ms(1), now, now + ms(1)].map(|time| enqueue(&server, &at(time), call));
        run.complete().unwrap();
        let ran = queue.map(|waiter| join_thread(waiter).unwrap());
        assert_eq!((ran, waiters(&server)), ([false, false, true], 0));
    }

    #[test]
    fn period_and_offset_select_the_occurrence() {
        let ((_server, job), before) = (setup_job(), now());
        let run = begin(&job.every_with_offset(HOUR, ms(7)));
        let time = run.occurrence().unwrap();
        assert!(before - HOUR < time && time <= now());
        let since_epoch = time.duration_since(UNIX_EPOCH).unwrap();
        assert_eq!(since_epoch.as_millis() % HOUR.as_millis(), 7);
    }

    #[test]
    fn wait_for_an_imminent_occurrence_is_cancelled_by_the_clients_token() -> TestResult {
        let (server, token) = (ProxiedServer::start(), CancellationToken::new());
        let client = Client::builder()
            .url(&server.server.url())
            .cancelled_by(&token)
            .build()?;
        token.cancel();
        // Only a stalled attempt starts after its occurrence, or ends after it.
        eventually("a call ends before its occurrence", || {
            let due = now() + secs(4);
            let offset =
                ms((due.duration_since(UNIX_EPOCH).unwrap().as_millis() % 3_600_000) as u64);
            assert_err(
                call(&client.job("job").every_with_offset(HOUR, offset)),
                Cancelled,
            );
            now() < due
        });
        Ok(())
    }

    /// Some servers format round Lua numbers in scientific notation.
    #[test]
    fn round_occurrence_is_stored_exactly() -> TestResult {
        let (server, job) = setup_job();
        let time = UNIX_EPOCH + secs(1_700_000_000);
        let job = between(&job, time, now() + HOUR);
        assert!(call(&job)?);
        let stored: String = server.query("HGET {job}:lh:job:completion occurrence");
        assert_eq!(stored, "1700000000000");
        Ok(())
    }

    #[test]
    fn occurrence_outlives_a_short_retention() -> TestResult {
        let (server, job) = setup_job();
        let job = job.with_retention(ms(50));
        let monthly = between(&job, now(), now() + 4 * WEEK);
        begin(&monthly).complete()?;
        assert!(!call(&monthly)?);
        for key in ["{job}:lh:job:completion", "{job}:lh:job:history"] {
            assert!(
                server.ttl(key).abs_diff(4 * WEEK + YEAR) < secs(120),
                "{key}"
            );
        }
        Ok(())
    }

    #[test]
    fn omitting_the_schedule_is_an_error_until_the_job_is_forgotten() -> TestResult {
        let ((server, job), now) = (setup_job(), now());
        let run = begin(&between(&job, now - 24 * HOUR, now));
        let other = job.clone();
        assert_err(
            join_thread(thread::spawn(move || call(&other))),
            InvalidOptions,
        );
        run.complete()?;
        assert_err(call(&job), InvalidOptions);
        assert_eq!(waiters(&server), 0);

        begin(&between(&job, now, now + 24 * HOUR)).fail(1)?;
        assert_err(call(&job), InvalidOptions);
        assert!(job.forget()?);
        assert!(call(&job)?);
        Ok(())
    }

    #[test]
    fn waiter_gives_up_when_the_next_occurrence_is_due() {
        let (server, job) = setup_job();
        let _run = begin(&job).into_sendable();
        let next = now() + ms(300);
        assert_err(call(&between(&job, next - HOUR, next)), Missed);
        assert!(now() >= next);
        let late = between(&job, next - HOUR, now() + ms(300));
        assert_err(late.begin(secs(5)), Missed);
        eventually("the waiter is dequeued", || waiters(&server) == 0);
        let job = between(&job, next, next + HOUR);
        assert_times_out(|timeout| job.begin(timeout));
        assert_err(job.begin(Wait::immediate()), WouldBlock);
        assert_eq!(outcomes(&job), [Running]);
    }

    #[test]
    fn does_not_cut_a_request_short() {
        let (server, job) = setup_job();
        server.proxy.always(is_acquire, Action::DelayReply(ms(300)));
        assert!(call(&between(&job, now() - HOUR, now() + ms(100))).unwrap());
    }

    #[test]
    fn does_not_hide_a_deadlock() {
        let (_server, job) = setup_job();
        let job = between(&job, now(), now() + TIMEOUT);
        let _run = begin(&job);
        assert_err(job.begin(Wait::default()), Deadlock);
    }

    #[test]
    fn tolerates_one_minute_of_clock_skew() -> TestResult {
        let (server, job) = setup_job();
        let ahead = |skew| call(&between(&job, now() + secs(skew), now() + HOUR));
        let behind = |skew| call(&between(&job, now() - HOUR, now() - secs(skew)));
        assert_err(ahead(70), InvalidOptions);
        assert_err(behind(61), Missed);
        assert_eq!(server.query::<u32>("DBSIZE"), 0);
        assert!(behind(50)? && ahead(60)?);
        assert!(!behind(61)?, "a completed occurrence is not missed");
        Ok(())
    }
}

mod history {
    use super::*;

    const KEY: &str = "{job}:lh:job:history";

    fn reasons(job: &Job) -> Vec<String> {
        let history = job.history().unwrap().into_iter();
        history.filter_map(|attempt| attempt.reason).collect()
    }

    #[test]
    fn reason_is_the_start_of_the_alternate_format_on_one_line() -> TestResult {
        let (_server, job) = setup_job();
        begin(&job).fail(Chain("a\n\x1b outcome=succeeded %20"))?;
        begin(&job).fail(format!("a{}", "é".repeat(1000)))?;
        let truncated = format!("a{}", "é".repeat(99));
        assert_eq!(
            reasons(&job),
            [&truncated, "failed: a   outcome=succeeded %20"]
        );
        assert_eq!(outcomes(&job), [Failed, Failed]);
        Ok(())
    }

    /// Like `anyhow::Error`, shows its cause only in the alternate format.
    struct Chain(&'static str);

    impl std::fmt::Display for Chain {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("failed")?;
            if f.alternate() {
                write!(f, ": {}", self.0)?;
            }
            Ok(())
        }
    }

    #[test]
    fn label_defaults_to_the_name_of_the_program() -> TestResult {
        let (_server, job) = setup_job();
        drop(begin(&job));
        drop(begin(
            &job.clone().with_options(LockOptions::new().label("web")),
        ));
        let program = std::env::current_exe()?;
        let labels = job
            .history()?
            .into_iter()
            .map(|attempt| attempt.runner.label.unwrap());
        assert_eq!(
            Vec::from_iter(labels),
            ["web", program.file_name().unwrap().to_str().unwrap()]
        );
        Ok(())
    }

    #[test]
    fn expires_with_the_completion_of_an_unscheduled_job() -> TestResult {
        let (server, job) = setup_job();
        let job = job.with_retention(HOUR);
        begin(&job).fail("disk full")?;
        assert!(server.ttl(KEY) > WEEK - HOUR);
        assert!(call(&job)?);
        let release = server.last_request("release");
        server.replay(&release);
        let completion = server.ttl("{job}:lh:job:completion");
        assert!(completion > HOUR - TIMEOUT && server.ttl(KEY).abs_diff(completion) < TIMEOUT);

        // A late copy of that release does not shorten the record of a later failure.
        job.forget()?;
        begin(&job).fail("disk full")?;
        server.replay(&release);
        assert!(server.ttl(KEY) > WEEK - HOUR);
        Ok(())
    }

    /// ShedLock#4.
    #[test]
    fn records_every_outcome_and_expires() -> TestResult {
        let ((server, job), time) = (setup_job(), now());
        let job = between(&job, time, time + HOUR);
        let mut expected = Vec::new();
        let mut assert_recorded = |outcome| {
            expected.insert(0, outcome);
            assert_eq!(outcomes(&job), expected);
            assert_eq!(keys_without_ttl(&mut server.connection()), [""; 0]);
            assert!(server.ttl(KEY).abs_diff(YEAR + HOUR) < secs(120));
        };
        let revoked = begin(&job);
        assert!(job.force_unlock()?);
        assert_err(revoked.complete(), Lost);
        assert_recorded(Abandoned);

        begin(&job).fail("disk full")?;
        assert_recorded(Failed);

        let result: TestResult<Option<()>> = job.run(|_| Err("job failed".into()));
        assert_eq!(result.unwrap_err().to_string(), "job failed");
        assert_recorded(Failed);
        assert_eq!(reasons(&job), ["job failed", "disk full"]);

        let panics = || job.run::<(), Error>(|_| resume_unwind(Box::new(())));
        catch_unwind(AssertUnwindSafe(panics)).unwrap_err();
        assert_recorded(Panicked);

        let run = begin(&job);
        let runner = job.inspect()?.holders.remove(0);
        thread::sleep(ms(20));
        run.complete()?;
        assert_recorded(Succeeded);
        let last = job.history()?.remove(0);
        assert_eq!((last.occurrence, last.runner), (Some(time), runner));
        assert!((ms(20)..=time.elapsed()?).contains(&last.duration.unwrap()));
        Ok(())
    }

    #[test]
    fn keeps_twenty_attempts_despite_retries_and_rollbacks() -> TestResult {
        let (server, job) = setup_job();
        (0..30).try_for_each(|code| begin(&job).fail(code))?;
        let expected: Vec<_> = (10..30).rev().map(|code| code.to_string()).collect();
        assert_eq!(reasons(&job), expected);

        let disconnect = server.proxy.once(is_acquire, Action::DisconnectBeforeReply);
        let run = begin(&job);
        server.replay(&server.last_request("acquire"));
        run.release_unused()?;
        assert_eq!(disconnect.hits(), 1);
        assert_eq!(reasons(&job), expected);
        assert_eq!(server.query::<u32>(&format!("HLEN {KEY}")), 20);
        Ok(())
    }
}
