//! `--max-hold` limits the command's run time, as `timeout` does.

use std::assert_matches;

use crate::prelude::*;

/// The command exits with 0 in response to SIGTERM.
#[rstest]
#[case::exclusive("run")]
#[ignore = "long level"]
#[case::shared("run --shared")]
#[ignore = "long level"]
#[case::semaphore("run --permits 2")]
#[ignore = "long level"]
#[case::any("run --any")]
#[ignore = "long level"]
#[case::job("once")]
#[ignore = "long level"]
#[case::on_lost_kill("run --on-lost kill")]
#[ignore = "long level"]
#[case::on_lost_ignore("run --on-lost ignore")]
fn sigterm_comes_after_the_full_time(cli: Cli, #[case] args: &str) {
    let script = format!("trap 'echo signaled; exit 0' TERM; {IDLE}");
    let start = Instant::now();
    let mut run = cli.start(&format!("{args} --max-hold 4 --kill-after 1h"), &script);
    run.stdout.expect("signaled");
    assert!(start.elapsed() >= secs(4));
    let log = stderr(run.finish().code(124));
    assert_contains_all(&log, &["\"job\"", "timed out after 4s"]);
    cli.ok(&format!("{args} --nonblock job -- true"));
}

#[rstest]
#[ignore = "long level"]
fn lock_is_renewed_during_the_grace_period(cli: Cli) {
    let run = "leasehold run --ttl 6 --max-hold 0.1 --kill-after 1h job -c 'read line'";
    let mut run = cli.sh(&format!("trap '' TERM; exec {run}"));
    run.stderr.expect("timed out");
    thread::sleep(secs(7));
    assert!(cli.is_locked() && cli.rw_lock().is_locked().unwrap());
    run.send("\n").finish().code(124);
    assert!(!cli.is_locked());
}

#[rstest]
fn next_holder_learns_that_the_work_was_cut_short(cli: Cli) {
    cli.run("run --max-hold 0.1 job -- sleep 60").code(124);
    let guard = cli.mutex().try_lock().unwrap();
    assert_matches!(guard.predecessor(), Predecessor::Abandoned { .. });
}

#[rstest]
fn command_that_exits_in_time_keeps_its_status(cli: Cli) {
    for limits in ["--max-hold 1h", "--max-hold 365d --kill-after 365d"] {
        let run = format!("run {limits} job -c 'exit 3'");
        cli.run(&run).code(3).stderr("");
    }
}

#[rstest]
fn job_that_times_out_has_failed(cli: Cli) {
    cli.run("once --max-hold 0.1 job -- sleep 60").code(124);
    assert_eq!(cli.json("history job")[0]["outcome"], "failed");
    assert_contains_all(&cli.ok("history job"), &["timed out after 100ms"]);
    cli.run("status")
        .code(2)
        .stdout(contains("timed out after 100ms"));
    assert_eq!(cli.ok("once job -- echo ran"), "ran\n");
}

#[rstest]
#[ignore = "long level"]
fn timeout_releases_the_lock_of_a_nested_run(cli: Cli) {
    let inner = "leasehold run --ttl 1h inner -c 'echo up; exec sleep 60'";
    let mut run = cli.start("run --max-hold 6 --kill-after 1h", inner);
    run.finish().code(124);
    assert!(!cli.client.mutex("inner").is_locked().unwrap());
}

#[rstest]
#[ignore = "long level"]
fn hold_time_is_limited_even_if_the_timeout_is_not_enforced(cli: Cli) {
    let run = "run --ttl 3 --max-hold 4 --kill-after 0 --on-lost ignore";
    let mut run = cli.start(run, "echo up; echo $PPID; read line");
    let reaper = run.stdout.expect("\n");
    cli.sh(&format!("kill -STOP {reaper}")).finish().success();
    eventually("the lease expires", || !cli.is_locked());
    cli.sh(&format!("kill -CONT {reaper}")).finish().success();
    run.finish().code(124);
}
