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

#[test]
fn url_in_a_reason_is_stored_without_its_secrets() -> TestResult {
    let (server, job) = setup_job();
    begin(&job).fail(Chain("https://bot:s3cret@example.com/v1?key=s3cret"))?;
    // Truncating first would cut off the `@` that marks the password as one.
    let password = "s3cret".repeat(50);
    begin(&job).fail(format!("redis://:{password}@cache is down"))?;
    assert_eq!(
        reasons(&job),
        ["redis://…@cache is down", "failed: https://…@example.com/…"]
    );
    let stored: Vec<String> = server.query(&format!("HVALS {KEY}"));
    assert_eq!(stored.len(), 2);
    assert!(!stored.concat().contains("s3cret"), "{stored:?}");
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

/// See <https://github.com/lukas-krecan/ShedLock/issues/4>.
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
    assert_eq!(reasons(&job), ["the work returned an error", "disk full"]);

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

#[test]
fn password_of_a_connection_string_is_not_stored() -> TestResult {
    let (_server, job) = setup_job();
    begin(&job).fail("host=db user=app password=SECRET")?;
    let reason = job.history()?.remove(0).reason;
    assert_eq!(reason.as_deref(), Some("host=db user=app password=…"));
    Ok(())
}
