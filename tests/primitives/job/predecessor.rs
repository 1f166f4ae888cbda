//! What a run learns about the previous one. Only a completion or `release_unused` reports no
//! failure.

use std::assert_matches;

use super::*;

/// A way to leave the job unfinished without a crash.
#[derive(Clone, Copy, Debug)]
enum Failure {
    Error,
    Fail,
    Drop,
}

const FAILURES: [Failure; 3] = [Failure::Error, Failure::Fail, Failure::Drop];

impl Failure {
    /// Begins a run, calls `work`, and fails. Returns the run's fencing token.
    fn run(self, job: &Job, work: impl FnOnce()) -> u64 {
        let mut token = 0;
        let work = |run: &JobRun| {
            token = run.fencing_token().get();
            work();
        };
        match self {
            Self::Error => {
                let result: TestResult<Option<()>> = job.run(|run| {
                    work(run);
                    Err("disk full".into())
                });
                assert_eq!(result.unwrap_err().to_string(), "disk full");
            }
            Self::Fail => {
                let run = begin(job);
                work(&run);
                run.fail("disk full").unwrap();
            }
            Self::Drop => work(&begin(job)),
        }
        token
    }

    fn reason(self) -> Option<&'static str> {
        match self {
            Self::Error | Self::Fail => Some("disk full"),
            Self::Drop => None,
        }
    }
}

/// Returns what the next run sees, and ends that run with `release_unused`.
fn peek(job: &Job) -> Predecessor {
    let run = begin(job);
    let predecessor = run.predecessor().clone();
    run.release_unused().unwrap();
    predecessor
}

#[test]
fn failure_is_reported_to_a_waiting_standby() -> TestResult {
    for failure in FAILURES {
        let (server, client) = setup();
        let job = client.job("job").with_error_messages();
        let repair = |job: &Job| job.run(|run| Ok::<_, Error>(abandoned_token(run.lease())));
        let mut standby = None;
        let token = failure.run(&job, || {
            standby = Some(enqueue(&server, &server.direct_client().job("job"), repair));
        });
        let reported = join_thread(standby.unwrap())?;
        assert_eq!(reported, Some(Some(token)), "{failure:?}");

        // The lock was released rather than lost.
        assert_eq!(outcomes(&job), [Succeeded, Failed]);
        assert_eq!(job.history()?[1].reason.as_deref(), failure.reason());
        assert_eq!(client.metrics().lost, 0);
    }
    Ok(())
}

#[test]
fn first_failure_is_reported_until_a_completion() -> TestResult {
    for failure in FAILURES {
        let (_server, job) = setup_job();
        let first = failure.run(&job, || {});
        failure.run(&job, || {});
        let run = begin(&job);
        assert_eq!(abandoned_token(run.lease()), Some(first), "{failure:?}");
        run.complete()?;
        job.forget()?;
        assert_eq!(peek(&job), Predecessor::Clean);
        assert_eq!(outcomes(&job), [Succeeded, Failed, Failed]);
    }
    Ok(())
}

#[test]
fn failure_of_a_scheduled_run_is_reported() {
    let (_server, job) = setup_job();
    let job = job.for_occurrence(now(), now() + secs(3600));
    let token = Failure::Error.run(&job, || {});
    assert_eq!(abandoned_token(begin(&job).lease()), Some(token));
}

#[test]
fn failure_does_not_hide_an_earlier_panic() {
    let (_server, job) = setup_job();
    panic_during(begin(&job));
    let panicked = peek(&job);
    assert_matches!(panicked, Predecessor::Panicked { .. });
    for failure in FAILURES {
        failure.run(&job, || {});
        assert_eq!(peek(&job), panicked, "{failure:?}");
    }
}

/// The next run's predecessor is `Abandoned` in both cases, so only the history tells them apart.
#[test]
fn abandoned_run_is_a_crash_rather_than_a_failure() {
    let (_server, job) = setup_job();
    let endings: [fn(JobRun); 2] = [drop, |run| _ = assert_err(run.fail("disk full"), Lost)];
    for end in endings {
        let run = begin(&job);
        run.lease().abandon();
        end(run);
    }
    assert_eq!(outcomes(&job), [Abandoned, Abandoned]);
}

#[test]
fn unused_run_passes_on_what_it_saw() -> TestResult {
    let (server, job) = setup_job();
    let seen_after_an_unused_run = || {
        let run = begin(&job);
        let standby = enqueue(&server, &server.direct_client().job("job"), peek);
        run.release_unused().unwrap();
        join_thread(standby)
    };
    assert_eq!(seen_after_an_unused_run(), Predecessor::Clean);
    assert_eq!(outcomes(&job), []);

    begin(&job).fail("disk full")?;
    let failure = job.inspect()?.predecessor;
    assert!(!failure.is_clean());
    assert_eq!(seen_after_an_unused_run(), failure);
    assert_eq!(outcomes(&job), [Failed]);
    Ok(())
}

#[test]
fn forget_does_not_clear_a_failure() -> TestResult {
    let (_server, job) = setup_job();
    let token = Failure::Error.run(&job, || {});
    assert!(job.forget()?);
    assert_eq!(abandoned_token(begin(&job).lease()), Some(token));
    Ok(())
}
