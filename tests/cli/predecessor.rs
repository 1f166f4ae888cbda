//! What a command learns about the previous holder, and what it leaves for the next.

use leasehold::JobRun;
use leasehold::inspect::AttemptOutcome::{self, Failed, Succeeded};

use crate::prelude::*;

const PRINT: &str = "job -c 'echo $LEASEHOLD_PREDECESSOR'";

#[rstest]
#[case::success("true", 0, "clean")]
#[ignore = "long level"]
#[case::failure("exit 3", 3, "abandoned")]
#[ignore = "long level"]
#[case::shell_whose_child_was_killed("exit 137", 137, "abandoned")]
#[ignore = "long level"]
#[case::broken_pipe("kill -PIPE $$", 141, "abandoned")]
#[ignore = "long level"]
#[case::killed("kill -KILL $$", 137, "abandoned")]
#[ignore = "long level"]
#[case::terminated("kill -TERM $$", 143, "abandoned")]
fn run_reports_everything_but_a_success(
    cli: Cli,
    #[case] script: &str,
    #[case] code: i32,
    #[case] expected: &str,
    #[values("run", "run --any")] mode: &str,
) {
    cli.run(&format!("{mode} job -c '{script}'")).code(code);
    assert_eq!(cli.ok(&format!("{mode} {PRINT}")).trim(), expected);
}

/// This asks `show`, because the holder of a permit always sees `clean`.
#[rstest]
#[case::reader("--shared job -- false", 1, false)]
#[ignore = "long level"]
#[case::one_of_two_permits("--permits 2 job -- false", 1, false)]
#[ignore = "long level"]
#[case::only_permit("--permits 1 job -- false", 1, true)]
#[ignore = "long level"]
#[case::missing_command("job -- no-such-program", 127, false)]
fn failure_is_recorded_only_if_the_command_ran_alone(
    cli: Cli,
    #[case] args: &str,
    #[case] code: i32,
    #[case] is_recorded: bool,
) {
    cli.run(&format!("run {args}")).code(code);
    assert_eq!(cli.ok("show job").contains("unfinished work"), is_recorded);
}

/// The mutex has no record of the panic, so its Rust users must learn of the failed run instead.
#[rstest]
fn failed_run_marks_both_locks_and_keeps_an_earlier_panic(cli: Cli) -> TestResult {
    drop_while_panicking(cli.rw_lock().write()?);
    cli.run("run job -- false").code(1);
    assert!(!cli.mutex().inspect()?.predecessor.is_clean());
    assert_eq!(cli.ok(&format!("run {PRINT}")), "panicked\n");
    Ok(())
}

#[rstest]
#[case::succeeded("true", "")]
#[ignore = "long level"]
#[case::failed("exit 3", "repair\n")]
#[ignore = "long level"]
#[case::killed("kill -KILL $$", "repair\n")]
#[ignore = "long level"]
#[case::lost_its_output("yes", "repair\n")]
fn deploy_script_of_the_guide_repairs_an_unfinished_rollout(
    cli: Cli,
    #[case] rollout: &str,
    #[case] expected: &str,
) {
    let mut blocks = include_str!("../../src/guide/cli.md").split("```");
    let block = blocks.find(|block| block.contains("./repair.sh")).unwrap();
    cli.write_executable("deploy.sh", block.strip_prefix("sh\n").unwrap());
    cli.write_executable("repair.sh", "#!/bin/sh\necho repair\n");
    cli.write_executable("rollout.sh", &format!("#!/bin/sh\n{rollout}\n"));
    let deploy = "run deploy -- ./deploy.sh";
    let mut first = cli.sh(&format!("leasehold {deploy} | head -n 1"));
    first.finish().success();

    cli.write_executable("rollout.sh", "#!/bin/sh\n");
    assert_eq!(cli.ok(deploy), expected);
    assert_eq!(cli.ok(deploy), "");
}

/// The history shows that the lock was released, and did not merely expire.
#[rstest]
#[case::success("-- true", "clean", Succeeded, None)]
#[ignore = "long level"]
#[case::failure("-c 'exit 3'", "abandoned", Failed, Some("exit code 3"))]
#[ignore = "long level"]
#[case::shell_whose_child_was_killed("-c 'exit 137'", "abandoned", Failed, Some("exit code 137"))]
#[ignore = "long level"]
#[case::broken_pipe("-c 'kill -PIPE $$'", "abandoned", Failed, Some("killed by signal 13"))]
#[ignore = "long level"]
#[case::killed("-c 'kill -KILL $$'", "abandoned", Failed, Some("killed by signal 9"))]
#[ignore = "long level"]
#[case::terminated("-c 'kill -TERM $$'", "abandoned", Failed, Some("killed by signal 15"))]
fn once_reports_everything_but_a_success(
    cli: Cli,
    #[case] command: &str,
    #[case] expected: &str,
    #[case] outcome: AttemptOutcome,
    #[case] reason: Option<&str>,
) -> TestResult {
    let job = cli.client.job("job");
    let _ = cli.run(&format!("once job {command}"));
    job.forget()?;
    assert_eq!(cli.ok(&format!("once {PRINT}")).trim(), expected);
    let attempt = &job.history()?[1];
    assert_eq!(attempt.outcome, outcome);
    assert_eq!(attempt.reason.as_deref(), reason);
    Ok(())
}

/// Returns a `once` that is waiting for the job, and then prints its predecessor.
fn enqueue_standby(cli: &Cli) -> Process {
    let standby = cli.spawn(&format!("once {PRINT}"));
    wait_for_queue(1, || cli.client.job("job").inspect());
    standby
}

#[rstest]
fn standby_learns_that_a_command_has_failed(cli: Cli) {
    let mut first = cli.start("once", "echo up; read line; exit 3");
    let mut standby = enqueue_standby(&cli);
    first.send("\n").finish().code(3);
    standby.finish().success().stdout("abandoned\n");
}

#[rstest]
#[case::failed(|run: JobRun| run.fail("disk full").unwrap(), "abandoned\n")]
#[case::dropped(drop, "abandoned\n")]
#[case::unused(|run: JobRun| run.release_unused().unwrap(), "clean\n")]
fn standby_learns_how_a_rust_run_has_ended(
    cli: Cli,
    #[case] end: fn(JobRun),
    #[case] expected: &'static str,
) -> TestResult {
    let run = cli.client.job("job").begin(TIMEOUT)?.unwrap();
    let mut standby = enqueue_standby(&cli);
    end(run);
    standby.finish().success().stdout(expected);
    Ok(())
}

#[rstest]
fn failed_or_unused_runs_pass_on_the_first_failure(cli: Cli) -> TestResult {
    let job = cli.client.job("job");
    let result: TestResult<Option<()>> = job.run(|_| Err("disk full".into()));
    assert!(result.is_err());
    let first = job.inspect()?.predecessor;

    job.begin(TIMEOUT)?.unwrap().release_unused()?;
    let repair = "once job -c 'echo $LEASEHOLD_PREDECESSOR; exit 1'";
    cli.run(repair).code(1).stdout("abandoned\n");
    assert_eq!(job.inspect()?.predecessor, first);
    Ok(())
}

#[rstest]
fn failed_repair_is_tried_again(cli: Cli, #[values("run", "run --any", "once")] mode: &str) {
    cli.run(&format!("{mode} job -c 'kill -KILL $$'")).code(137);
    let repair = format!("{mode} job -c 'echo $LEASEHOLD_PREDECESSOR; exit 1'");
    cli.run(&repair).code(1).stdout("abandoned\n");
    assert_eq!(cli.ok(&format!("{mode} {PRINT}")), "abandoned\n");
    cli.client.job("job").forget().unwrap();
    assert_eq!(cli.ok(&format!("{mode} {PRINT}")), "clean\n");
}

#[rstest]
fn failed_job_keeps_an_earlier_crash_but_a_killed_one_replaces_it(cli: Cli) -> TestResult {
    drop_while_panicking(cli.client.job("job").begin(TIMEOUT)?);
    cli.run("once job -- false").code(1);
    let killed = "once job -c 'echo $LEASEHOLD_PREDECESSOR; kill -KILL $$'";
    cli.run(killed).code(137).stdout("panicked\n");
    assert_eq!(cli.ok(&format!("once {PRINT}")), "abandoned\n");
    Ok(())
}

/// Each attempt takes another lock, so only the job has a failure on record.
#[rstest]
#[ignore = "long level"]
fn run_inside_a_job_passes_on_the_failure_of_the_job(
    cli: Cli,
    #[values("", "--shared", "--any", "--permits 2")] flags: &str,
) {
    let script = "echo $LEASEHOLD_PREDECESSOR; exit 3";
    for (lock, expected) in [("first", "clean\n"), ("second", "abandoned\n")] {
        let attempt = format!("once outer -- leasehold run {flags} {lock} -c '{script}'");
        cli.run(&attempt).code(3).stdout(expected);
    }
}

#[rstest]
fn run_inside_a_job_prefers_the_failure_of_its_own_lock(cli: Cli) {
    cli.run("once outer -- false").code(1);
    drop_while_panicking(cli.mutex().lock().unwrap());
    let nested = format!("once outer -- leasehold run {PRINT}");
    assert_eq!(cli.ok(&nested), "panicked\n");
}

#[rstest]
fn other_nested_calls_inherit_no_failure(cli: Cli, #[values("run", "once")] mode: &str) {
    cli.run(&format!("{mode} outer -- false")).code(1);
    let nested = format!("{mode} outer -- leasehold {mode} {PRINT}");
    assert_eq!(cli.ok(&nested), "clean\n");
}

#[rstest]
fn missing_command_fails_its_job_like_any_other(cli: Cli) {
    cli.run("once job -- no-such-program").code(127);
    assert_eq!(cli.ok(&format!("once {PRINT}")), "abandoned\n");
}

#[rstest]
fn panic_under_either_lock_is_reported(cli: Cli) {
    drop_while_panicking(cli.mutex().lock().unwrap());
    assert_eq!(cli.ok(&format!("run {PRINT}")), "panicked\n");
    drop_while_panicking(cli.rw_lock().write().unwrap());
    assert_eq!(cli.ok(&format!("run --shared {PRINT}")), "panicked\n");
    assert_eq!(cli.ok(&format!("run {PRINT}")), "panicked\n");
    assert_eq!(cli.ok(&format!("run {PRINT}")), "clean\n");
}

#[rstest]
fn killed_command_keeps_its_cooldown_and_its_reason(cli: Cli) {
    cli.run("run --hold-at-least 1h job -c 'kill -KILL $$'")
        .code(137);
    assert_eq!(cli.mutex().inspect().unwrap().state, LockState::Cooldown);
    cli.run("once job -c 'kill -KILL $$'").code(137);
    assert_contains_all(&cli.ok("history job"), &["killed by signal 9"]);
}

#[rstest]
#[ignore = "long level"]
fn show_reports_a_crash_under_every_kind_of_lock(cli: Cli) -> TestResult {
    let client = &cli.client;
    drop_while_panicking(client.mutex("mutex").lock()?);
    drop_while_panicking(client.rw_lock("rw_lock").write()?);
    drop_while_panicking(client.semaphore("semaphore", 1).acquire()?);
    let value = client.shared_value::<u32>("shared_value");
    thread::spawn(move || value.update(|_| panic!("crash")))
        .join()
        .unwrap_err();
    cli.run("once job -c 'kill -KILL $$'").code(137);
    for kind in ["mutex", "job", "rw_lock", "semaphore", "shared_value"] {
        let lock = &cli.json(&format!("show {kind}"))[0];
        assert_eq!(lock["kind"], kind);
        assert_ne!(lock["predecessor"]["outcome"], "clean", "{lock}");
        assert_contains_all(&cli.ok(&format!("show {kind}")), &["unfinished work"]);
    }
    Ok(())
}

/// An exclusive run holds two locks, which are shown as one.
#[rstest]
fn show_reports_the_crash_of_an_exclusive_run_once(cli: Cli) {
    let crashes = || cli.ok("show job").matches("unfinished work").count();
    drop_while_panicking(cli.rw_lock().write().unwrap());
    let mut repair = cli.hold("run");
    assert_eq!(crashes(), 1);
    repair.signal(Signal::TERM).finish().code(143);
    assert_eq!(crashes(), 1);
}
