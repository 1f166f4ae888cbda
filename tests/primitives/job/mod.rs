mod history;
mod late_completion;
mod max_attempts;
mod outage;
mod predecessor;
mod retention;
mod schedule;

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
    let dropped = begin(&job).fencing_token().get();
    assert!(!is_completed(&job));
    let run = begin(&job);
    let token = run.fencing_token().get();
    assert_eq!(abandoned_token(run.lease()), Some(dropped));
    // A lease that had merely expired would be `Abandoned` here too.
    assert_eq!(outcomes(&job), [Running, Failed]);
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
fn duplicate_forget_spares_a_later_completion() -> TestResult {
    let (server, job) = setup_job();
    assert!(call(&job)? && job.forget()?);
    assert!(call(&job)?);
    server.replay(&server.last_request("discard"));
    assert!(is_completed(&job));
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

#[test]
fn run_can_fail_or_complete_on_another_thread() -> TestResult {
    let (_server, job) = setup_job();
    let run = begin(&job).into_sendable();
    on_other_thread(move || run.fail("disk full"))?;
    let run = begin(&job).into_sendable();
    on_other_thread(move || run.complete())?;
    assert_eq!(outcomes(&job), [Succeeded, Failed]);
    assert!(is_completed(&job));
    Ok(())
}
