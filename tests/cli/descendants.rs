//! When a command is ended or a job fails, its descendants are gone before the lock is released,
//! whatever their process group.

use std::fs;
use std::os::unix::process::ExitStatusExt;

use rustix::process::{Pid, getsid};

use crate::prelude::*;

/// Records its PID and runs until it is killed. With an argument, it ignores SIGTERM.
const WORK: &str = r#"#!/bin/sh
[ -z "$1" ] || trap '' TERM
echo $$ >> pids
exec sleep 60
"#;

/// Starts work in the command's group, in another group, and as an orphan in another session.
const ESCAPE: &str = r#"#!/bin/sh
: > pids
./work $1 &
timeout 60 ./work $1 &
(setsid ./work $1 &)
until [ $(wc -l < pids) = 3 ]; do sleep 0.01; done
echo up
read line
exit $line
"#;

/// A command that prints the PIDs of the work that is still running, and its predecessor on stderr.
const SURVIVORS: &str = "-c 'for pid in $(cat pids); do ! kill -0 $pid 2>&- || echo $pid; done
    echo $LEASEHOLD_PREDECESSOR >&2'";

#[rstest::fixture]
fn scripts() -> Cli {
    let cli = cli();
    cli.write_executable("work", WORK);
    cli.write_executable("escape", ESCAPE);
    cli
}

fn pids(cli: &Cli) -> Vec<String> {
    let pids = fs::read_to_string(cli.path("pids")).unwrap();
    pids.lines().map(String::from).collect()
}

/// Asserts that `log` lists all the work as having received `signal`, without its arguments.
#[track_caller]
fn assert_names_the_work(cli: &Cli, log: &str, signal: &str) {
    let prefix = format!("sent {signal} to the command's processes: ");
    let (_, rest) = log.split_once(&prefix).expect(log);
    for pid in pids(cli) {
        assert_contains_all(rest.lines().next().unwrap(), &[&format!("(PID {pid})")]);
    }
    assert_contains_all(rest, &["timeout (PID"]);
    assert!(!log.contains("./work"), "{log}");
}

/// Starts the next holder, which checks for survivors as soon as it holds the lock.
fn enqueue_successor(cli: &Cli, subcommand: &str) -> Process {
    let successor = cli.spawn(&format!("{subcommand} job {SURVIVORS}"));
    if subcommand.starts_with("once") {
        wait_for_queue(1, || cli.client.job("job").inspect());
    } else {
        wait_for_queue(1, || cli.mutex().inspect());
    }
    successor
}

/// Work that honors SIGTERM must not need SIGKILL.
#[rstest]
#[ignore = "long level"]
#[case::graceful("--kill-after 1h", "")]
#[ignore = "long level"]
#[case::stubborn("--kill-after 0.2", "stubborn")]
fn outer_timeout_ends_all_descendants(
    #[from(scripts)] cli: Cli,
    #[case] flags: &str,
    #[case] work: &str,
    #[values("run", "once")] subcommand: &str,
) {
    let run = format!("leasehold {subcommand} {flags} job -- ./escape {work}");
    let mut run = cli.sh(&format!("exec timeout 99 {run}"));
    run.stdout.expect("up");
    let mut successor = enqueue_successor(&cli, subcommand);
    // `timeout` treats this as its deadline.
    run.signal(Signal::ALARM);
    successor.finish().success().stdout("");
    run.finish().code(124);
}

#[rstest]
#[ignore = "long level"]
fn no_descendant_of_a_signaled_command_runs_after_the_release(
    #[from(scripts)] cli: Cli,
    #[values(Signal::TERM, Signal::HUP, Signal::USR1)] signal: Signal,
    #[values(Cli::sh, Cli::terminal)] spawn: fn(&Cli, &str) -> Process,
) {
    let script = "exec leasehold run --kill-after 0.2 job -- ./escape stubborn";
    let mut run = spawn(&cli, script);
    run.stdout.expect("up");
    let mut successor = enqueue_successor(&cli, "run");
    run.signal(signal);
    successor.finish().success().stdout("");
    run.finish().code(128 + signal.as_raw());
}

/// Counts SIGTERMs, and has a child that reports each. After SIGUSR1, it allows time for a
/// duplicate to arrive, prints the count and exits.
const COUNTER: &str = r#"
trap 'n=$((n + 1)); echo signaled' TERM
trap 'is_done=1' USR1
(trap '' USR1; trap 'echo child; is_done=1' TERM; echo up
    until [ $is_done ]; do sleep 0.1; done; sleep 1) &
until [ $is_done ]; do sleep 0.1 & wait $!; done
sleep 0.5
echo count $n.
"#;

#[rstest]
#[ignore = "long level"]
fn command_of_a_nested_run_gets_one_sigterm(
    cli: Cli,
    #[values(Cli::sh, Cli::terminal)] spawn: fn(&Cli, &str) -> Process,
) {
    cli.write("counter", COUNTER);
    let inner = "leasehold run --shared inner -- sh counter";
    let outer = format!("exec leasehold run --ttl 6 --kill-after 1h job -- {inner} 2>&1");
    let mut run = spawn(&cli, &outer);
    run.stdout.expect("up");
    assert!(cli.mutex().force_unlock().unwrap());
    run.stdout.expect("signaled");
    run.signal(Signal::USR1);
    let output = run.finish().code(75);
    let output = String::from_utf8_lossy(&output.get_output().stdout);
    assert!(output.contains("count 1."), "{output}");
    let reports = output.lines().filter(|line| line.ends_with("child"));
    assert_eq!(reports.count(), 1, "{output}");
}

/// In an outage, a nested run loses its own lock and also gets the enclosing run's SIGTERM.
#[rstest]
fn loss_and_sigterm_reach_the_command_as_one(cli: Cli, #[values(false, true)] is_loss_first: bool) {
    cli.write("counter", COUNTER);
    let mut run = cli.start("run --ttl 6 --kill-after 1h", "exec sh counter");
    if is_loss_first {
        assert!(cli.mutex().force_unlock().unwrap());
        run.stdout.expect("signaled");
        run.signal(Signal::TERM);
    } else {
        run.signal(Signal::TERM).stdout.expect("signaled");
        assert!(cli.mutex().force_unlock().unwrap());
        run.stderr.expect("sent SIGTERM");
    }
    let run = run.signal(Signal::USR1).finish().code(75);
    run.stdout(contains("count 1.")).stdout(contains("child"));
}

#[rstest]
#[ignore = "long level"]
fn descendants_of_a_nested_run_are_killed_before_the_release(#[from(scripts)] cli: Cli) {
    let inner = "leasehold run --kill-after 1h inner -- ./escape stubborn";
    let mut run = cli.start("run --kill-after 0.2", &format!("{inner}; true"));
    let mut successor = enqueue_successor(&cli, "run");
    run.signal(Signal::TERM);
    successor.finish().success().stdout("");
    run.finish().code(143);
}

#[rstest]
#[ignore = "long level"]
fn hold_limit_ends_all_descendants(#[from(scripts)] cli: Cli) {
    let mut run = cli.spawn("run --max-hold 6 --kill-after 2 job -- ./escape stubborn");
    run.stdout.expect("up");
    cli.run(&format!("run job {SURVIVORS}"))
        .success()
        .stdout("");
    assert_names_the_work(&cli, &stderr(run.finish().code(124)), "SIGKILL");
}

#[rstest]
fn loss_ends_all_descendants_at_a_terminal(
    #[from(scripts)] cli: Cli,
    #[values("term", "kill")] action: &str,
) {
    let run = format!("leasehold run --ttl 6 --on-lost {action} job -- ./escape");
    let mut shell = cli.terminal(&format!("{run}; echo code $?; read line"));
    shell.stdout.expect("up");
    assert!(cli.mutex().force_unlock().unwrap());
    let signal = format!("SIG{}", action.to_uppercase());
    assert_names_the_work(&cli, &shell.stdout.expect("code 75"), &signal);
    assert!(!pids(&cli).iter().any(|pid| is_alive(pid)));
}

#[rstest]
#[ignore = "long level"]
fn retry_of_a_failed_job_starts_after_its_background_steps(
    #[from(scripts)] cli: Cli,
    #[values("", "stubborn")] work: &str,
) {
    let mut run = cli.spawn(&format!("once --kill-after 0.2 job -- ./escape {work}"));
    run.stdout.expect("up");
    let mut retry = enqueue_successor(&cli, "once");
    run.send("3\n");
    retry.finish().success().stdout("");
    assert_names_the_work(&cli, &stderr(run.finish().code(3)), "SIGTERM");
}

#[rstest]
#[ignore = "long level"]
fn failed_step_of_a_job_ends_its_descendants_before_its_own_release(
    #[from(scripts)] cli: Cli,
    #[values("", "leasehold run middle --")] middle: &str,
) {
    // The job outlives its step, so only the step itself can end the work in time.
    let step = "leasehold run --kill-after 0.2 --shared deploy -- ./escape stubborn";
    let mut job = cli.start("once", &format!("{middle} {step} || read line"));
    let mut deploy = cli.spawn(&format!("run deploy {SURVIVORS}"));
    wait_for_queue(1, || cli.client.rw_lock("deploy").inspect());
    job.send("3\n");
    deploy.finish().success().stdout("");
    job.send("\n").finish().success();
}

#[rstest]
fn run_is_not_a_step_of_a_job_that_has_exited(#[from(scripts)] mut cli: Cli) {
    let runs = cli.ok("once report -- printenv LEASEHOLD_RUNS");
    cli.set("LEASEHOLD_RUNS", runs);
    let mut run = cli.start("run --close", "./escape");
    assert_eq!(run.send("3\n").wait().code(), Some(3));
    assert!(pids(&cli).iter().all(|pid| is_alive(pid)));
    cli.sh("kill $(cat pids)").finish().success();
}

#[rstest]
fn list_of_killed_processes_is_escaped_and_bounded(cli: Cli) {
    cli.write_executable("a\x1b\nb", "#!/bin/sh\necho up; read line");
    let mut run =
        cli.spawn("once job -c 'exec 3<&0; for n in $(seq 12); do ./a??b secret <&3 & done; wait'");
    for _ in 0..12 {
        run.stdout.expect("up");
    }
    let reaper = child_of(run.id());
    let command = child_of(reaper);
    cli.sh(&format!("kill -9 {command}")).finish().success();
    let log = stderr(run.finish().code(137));
    assert_eq!(log.matches(r"a\u{1b}\nb (PID ").count(), 10, "{log}");
    assert!(log.ends_with(" and 2 more\n"), "{log}");
}

#[rstest]
fn killed_cli_leaves_no_descendants(#[from(scripts)] cli: Cli, #[values(false, true)] tty: bool) {
    let script = "echo pid $$; exec leasehold run job -- ./escape stubborn";
    let mut run = if tty {
        cli.terminal(&format!("sh -c '{script}'; sleep 60"))
    } else {
        cli.sh(script)
    };
    run.stdout.expect("pid");
    let pid = run.stdout.expect("up");
    cli.sh(&format!("kill -9 {pid}")).finish().success();
    wait_until_killed(&cli);
    assert!(cli.is_locked());
    let output = if tty {
        &mut run.stdout
    } else {
        &mut run.stderr
    };
    output.expect("leasehold:");
    let log = output.expect("\n");
    assert_names_the_work(&cli, &log, "SIGKILL");
}

#[rstest]
fn killed_reaper_leaves_no_descendants(#[from(scripts)] cli: Cli) {
    let mut run = cli.spawn("run job -c 'echo $PPID; exec ./escape stubborn'");
    let reaper = run.stdout.expect("up");
    let mut successor = enqueue_successor(&cli, "run");
    cli.sh(&format!("kill -9 {reaper}")).finish().success();
    let log = stderr(run.finish().code(137).stderr(contains("lock-reaper")));
    assert_names_the_work(&cli, &log, "SIGKILL");
    successor.finish().success().stdout("");
}

#[rstest]
fn killed_reaper_leaves_only_the_sidecar(#[from(scripts)] cli: Cli) {
    let run = "leasehold run job -c 'echo reaper $PPID; exec ./escape stubborn'";
    cli.write("entry", format!("sleep 60 & echo $!; exec {run}"));
    let mut shell = cli.terminal("sh entry; echo code $?; sleep 60");
    let sidecar = shell.stdout.expect("reaper");
    let reaper = shell.stdout.expect("up");
    cli.sh(&format!("kill -9 {reaper}")).finish().success();
    shell.stdout.expect("code 137");
    assert!(!pids(&cli).iter().any(|pid| is_alive(pid)));
    assert!(is_alive(&sidecar));
}

#[rstest]
#[ignore = "long level"]
#[case::expiring("--lease 9", |_: &Cli| ())]
#[ignore = "long level"]
#[case::revoked("--ttl 6 --kill-after 0.2", |cli: &Cli| assert!(cli.mutex().force_unlock().unwrap()))]
fn stopped_reaper_does_not_spare_any_descendant(
    #[from(scripts)] cli: Cli,
    #[case] flags: &str,
    #[case] lose: fn(&Cli),
) {
    let script = "echo $PPID; exec ./escape stubborn";
    let mut run = cli.spawn(&format!("run {flags} job -c '{script}'"));
    let reaper = run.stdout.expect("up");
    cli.sh(&format!("kill -STOP {reaper}")).finish().success();
    lose(&cli);
    run.finish().code(75);
    assert!(!is_alive(&reaper));
    assert!(!pids(&cli).iter().any(|pid| is_alive(pid)));
}

#[rstest]
fn signal_reaches_the_command_although_the_reaper_is_stopped(cli: Cli) {
    let mut run = cli.spawn("run job -c 'trap \"exit 7\" TERM; echo $PPID up; sleep 600 & wait'");
    let reaper = run.stdout.expect("up");
    let kill = format!(
        "kill -STOP {reaper}; kill $(cut -d ' ' -f 4 /proc/{}/stat)",
        reaper.trim()
    );
    cli.sh(&kill).finish().success();
    run.finish().code(7);
}

#[rstest]
fn command_dies_with_both_supervisors(cli: Cli) {
    let mut run = cli.start("run", "echo up; echo $PPID $CLI; exec sleep 60");
    let supervisors = run.stdout.expect("\n");
    // Stopping both first keeps either from reacting to the other's death.
    let kill = format!("kill -STOP {supervisors}; kill -9 {supervisors}");
    cli.sh(&kill).finish().success();
    run.finish().interrupted();
}

#[rstest]
#[case::successful_run("run", 0)]
#[ignore = "long level"]
#[case::failed_run("run", 3)]
#[ignore = "long level"]
#[case::successful_job("once", 0)]
#[ignore = "long level"]
#[case::successful_step_of_a_job("once --close outer -- leasehold run", 0)]
#[ignore = "long level"]
#[case::failed_run_inside_a_run("run --close outer -- leasehold run", 3)]
fn daemons_live_on(#[from(scripts)] cli: Cli, #[case] subcommand: &str, #[case] code: i32) {
    let mut run = cli.spawn(&format!("{subcommand} --close job -- ./escape"));
    run.stdout.expect("up");
    assert_eq!(run.send(&format!("{code}\n")).wait().code(), Some(code));
    assert!(pids(&cli).iter().all(|pid| is_alive(pid)));
    cli.sh("kill $(cat pids)").finish().success();
}

#[rstest]
#[ignore = "long level"]
#[case::failure("3\n", None, 3)]
#[ignore = "long level"]
#[case::signal("", Some(Signal::TERM), 143)]
fn close_spares_only_the_daemon_of_a_failed_job(
    #[from(scripts)] cli: Cli,
    #[case] input: &str,
    #[case] signal: Option<Signal>,
    #[case] code: i32,
    #[values(Cli::sh, Cli::terminal)] spawn: fn(&Cli, &str) -> Process,
) {
    let mut run = spawn(
        &cli,
        "exec leasehold once --close --kill-after 0.2 job -- ./escape stubborn",
    );
    run.stdout.expect("up");
    run.send(input);
    if let Some(signal) = signal {
        run.signal(signal);
    }
    assert_eq!(run.wait().code(), Some(code));
    let mut survivors = pids(&cli);
    survivors.retain(|pid| is_alive(pid));
    let [daemon] = &survivors[..] else {
        panic!("{survivors:?}");
    };
    let pid = Pid::from_raw(daemon.parse().unwrap());
    assert_eq!(getsid(pid).ok(), pid);
    cli.sh(&format!("kill -9 {daemon}")).finish().success();
}

#[rstest]
fn close_spares_nothing_if_the_lock_is_lost_under_the_command(#[from(scripts)] cli: Cli) {
    let mut run = cli.start("run --close --ttl 6 --kill-after 0.2", "./escape stubborn");
    assert!(cli.mutex().force_unlock().unwrap());
    run.finish().code(75);
    assert!(!pids(&cli).iter().any(|pid| is_alive(pid)));
}

/// A shell's background processes ignore SIGINT, and would continue the work without the lock.
#[rstest]
#[ignore = "long level"]
fn handled_ctrl_c_spares_no_daemons_as_the_man_page_says(#[from(scripts)] cli: Cli) {
    let work = "./escape < /dev/null > /dev/null";
    cli.write("script", format!("trap 'exit 0' INT; {work}; {IDLE}"));
    let mut run = cli.terminal("exec leasehold run job -- sh script");
    run.stdout.expect("up");
    run.send("\x03").finish().success();
    wait_until_killed(&cli);

    cli.ok("install-docs .");
    let page = std::fs::read_to_string(cli.path("man/man1/leasehold.1")).unwrap();
    assert_contains_all(&page, &["even if the command handles it and exits with 0"]);
}

#[track_caller]
fn wait_until_killed(cli: &Cli) {
    let is_gone = || !pids(cli).iter().any(|pid| is_alive(pid));
    eventually("the work is killed", is_gone);
}

#[rstest]
#[case::renewed("run --ttl 6", "was not renewed")]
#[ignore = "long level"]
#[case::fixed("run --lease 9 --kill-after 1", "--lease")]
#[ignore = "long level"]
#[case::job("once --ttl 6", "was not renewed")]
fn suspended_cli_leaves_no_descendants(
    #[from(scripts)] cli: Cli,
    #[case] args: &str,
    #[case] reason: &str,
) {
    let mut run = cli.spawn(&format!("{args} job -- ./escape stubborn"));
    run.stdout.expect("up");
    run.suspend();
    wait_until_killed(&cli);
    run.signal(Signal::CONT).stderr.expect(reason);
    let log = stderr(run.finish().code(75));
    assert_contains_all(&log, &["\"job\" expired", "suspended", "SIGKILL"]);
    assert_names_the_work(&cli, &log, "SIGKILL");
    assert_eq!(log.lines().count(), 2, "{log}");
    assert_eq!(cli.ok("once job -- echo ran"), "ran\n");
}

#[rstest]
#[ignore = "long level"]
fn ctrl_z_past_the_lease_ends_all_descendants(#[from(scripts)] cli: Cli) {
    let run = "leasehold run --ttl 6 job -c 'echo pid $PPID; exec ./escape stubborn'";
    let mut shell = cli.terminal(&format!("set -m; {run}; echo paused; read line; fg"));
    shell.stdout.expect("pid");
    let reaper = Pid::from_raw(shell.stdout.expect("up").parse().unwrap());
    eventually("the reaper leaves the session", || {
        getsid(reaper).ok() == reaper
    });
    shell.send("\x1a").stdout.expect("paused");
    wait_until_killed(&cli);
    shell.send("\n").finish().code(75);
}

#[rstest]
#[ignore = "long level"]
#[case::at_the_expiry("--ttl 6 --kill-after 1h", 75)]
#[case::after_the_grace_period("--ttl 10m --kill-after 0.2", 3)]
fn suspension_does_not_spare_the_steps_of_a_failed_job(
    #[from(scripts)] cli: Cli,
    #[case] flags: &str,
    #[case] code: i32,
) {
    let mut run = cli.spawn(&format!("once {flags} job -- ./escape stubborn"));
    run.stdout.expect("up");
    run.suspend();
    run.send("3\n");
    wait_until_killed(&cli);
    run.signal(Signal::CONT).finish().code(code);
}

/// The command exits with 0 in response to SIGTERM, which must not turn its work into a daemon.
#[rstest]
#[case::signal("--kill-after 1h", |_: &Cli, run: &mut Process| _ = run.signal(Signal::TERM))]
#[case::loss("--kill-after 8", |cli: &Cli, _: &mut Process| assert!(cli.mutex().force_unlock().unwrap()))]
#[ignore = "long level"]
fn suspension_does_not_interrupt_a_termination(
    #[from(scripts)] cli: Cli,
    #[case] flags: &str,
    #[case] terminate: fn(&Cli, &mut Process),
) {
    let work = "./escape stubborn < /dev/null > /dev/null";
    let script = format!("trap 'echo signaled; exit 0' TERM; {work}; {IDLE}");
    let mut run = cli.start(&format!("run --ttl 6 {flags}"), &script);
    terminate(&cli, &mut run);
    run.stdout.expect("signaled");
    run.suspend();
    wait_until_killed(&cli);
    run.signal(Signal::CONT).finish().code(75);
}

#[rstest]
#[case::daemon("run --close", "3\n", "", 75)]
#[case::daemon_of_a_job("once --close", "0\n", "", 0)]
#[case::on_lost_ignore("run --close --on-lost ignore", "", "3\n", 3)]
#[ignore = "long level"]
fn suspension_spares_work_that_needs_no_lock(
    #[from(scripts)] cli: Cli,
    #[case] args: &str,
    #[case] input_before_expiry: &str,
    #[case] input_after_expiry: &str,
    #[case] code: i32,
) {
    let mut run = cli.spawn(&format!("{args} --ttl 9 job -- ./escape"));
    run.stdout.expect("up");
    run.suspend();
    run.send(input_before_expiry);
    let is_held = || cli.is_locked() || cli.client.job("job").inspect().unwrap().is_locked();
    eventually("the lease expires", || !is_held());
    run.signal(Signal::CONT).send(input_after_expiry);
    assert_eq!(run.wait().code(), Some(code));
    assert!(pids(&cli).iter().all(|pid| is_alive(pid)));
    cli.sh("kill $(cat pids)").finish().success();
}

/// A job whose command has succeeded runs again only by force.
fn forced(subcommand: &str) -> &str {
    if subcommand == "once" {
        "once --force"
    } else {
        subcommand
    }
}

/// Starts a run whose command leaves stubborn work behind, and waits until leasehold says so.
fn await_background(cli: &Cli, spawn: fn(&Cli, &str) -> Process, args: &str) -> Process {
    let run = format!("leasehold {args} --kill-after 0.2 job -c 'echo 0 | ./escape stubborn'");
    let mut run = spawn(cli, &format!("exec {run} 2>&1"));
    run.stdout.expect("pass --close");
    run
}

#[rstest]
#[ignore = "long level"]
#[case("run", Signal::TERM)]
#[ignore = "long level"]
#[case("run", Signal::INT)]
#[ignore = "long level"]
#[case("run", Signal::USR1)]
#[ignore = "long level"]
#[case("once", Signal::TERM)]
#[ignore = "long level"]
#[case("once", Signal::HUP)]
fn signal_ends_background_work_before_the_release(
    #[from(scripts)] cli: Cli,
    #[case] subcommand: &str,
    #[case] signal: Signal,
) {
    let mut run = await_background(&cli, Cli::sh, subcommand);
    let mut successor = enqueue_successor(&cli, forced(subcommand));
    run.signal(signal);
    successor
        .finish()
        .success()
        .stdout("")
        .stderr("abandoned\n");
    run.finish().code(128 + signal.as_raw());
}

#[rstest]
#[ignore = "long level"]
fn ctrl_c_ends_background_work_before_the_release(
    #[from(scripts)] cli: Cli,
    #[values("run", "once")] subcommand: &str,
) {
    let mut run = await_background(&cli, Cli::terminal, subcommand);
    let mut successor = enqueue_successor(&cli, forced(subcommand));
    run.send("\x03");
    successor
        .finish()
        .success()
        .stdout("")
        .stderr("abandoned\n");
    assert_eq!(run.wait().signal(), Some(Signal::INT.as_raw()));
}

/// The work dies at once, so the pipe closes as it does after a success.
#[rstest]
fn ctrl_c_that_reaches_the_background_work_is_no_success(cli: Cli) {
    let mut run = cli.terminal("exec leasehold run job -- bash -c 'true > >(exec sleep 60)'");
    run.stdout.expect("pass --close");
    assert_eq!(run.send("\x03").wait().signal(), Some(Signal::INT.as_raw()));
    assert!(!cli.mutex().lock().unwrap().predecessor().is_clean());
}

#[rstest]
#[ignore = "long level"]
fn hold_limit_ends_background_work(
    #[from(scripts)] cli: Cli,
    #[values("run", "once")] subcommand: &str,
) {
    let mut run = await_background(&cli, Cli::sh, &format!("{subcommand} --max-hold 6"));
    cli.run(&format!("{} job {SURVIVORS}", forced(subcommand)))
        .success()
        .stdout("")
        .stderr("abandoned\n");
    run.finish().code(124);
}

#[rstest]
fn loss_ends_background_work(#[from(scripts)] cli: Cli) {
    let mut run = await_background(&cli, Cli::sh, "run --ttl 6");
    assert!(cli.mutex().force_unlock().unwrap());
    run.finish().code(75);
    assert!(!pids(&cli).iter().any(|pid| is_alive(pid)));
}

#[rstest]
#[ignore = "long level"]
fn background_work_does_not_outlive_a_killed_or_suspended_cli(
    #[from(scripts)] cli: Cli,
    #[values(Signal::KILL, Signal::STOP)] signal: Signal,
) {
    let ttl = if signal == Signal::KILL { "1h" } else { "6" };
    let mut run = await_background(&cli, Cli::sh, &format!("run --ttl {ttl}"));
    run.signal(signal);
    wait_until_killed(&cli);
}

#[rstest]
#[ignore = "long level"]
fn background_work_does_not_outlive_a_killed_reaper(#[from(scripts)] cli: Cli) {
    let mut run = await_background(&cli, Cli::sh, "run");
    let mut successor = enqueue_successor(&cli, "run");
    let reaper = child_of(run.id());
    cli.sh(&format!("kill -9 {reaper}")).finish().success();
    successor
        .finish()
        .success()
        .stdout("")
        .stderr("abandoned\n");
    run.finish().code(137);
}

/// A container's entry point often starts a sidecar before it runs `exec`.
#[rstest]
fn inherited_children_are_spared(cli: Cli, #[values("exit 3", "kill -9 $PPID")] script: &str) {
    let sidecar = "exec 3<&0; head -n 1 <&3 &";
    let mut run = cli.sh(&format!("{sidecar} exec leasehold once job -c '{script}'"));
    run.wait();
    run.send("input\n").finish().stdout("input\n");
}

/// The sidecar orphans a process on request, and waits until that has been reaped.
#[rstest]
#[case::waiting("run job -- true", "")]
#[case::running("run other -c 'echo up; exec sleep 60'", "up")]
#[case::watching("list --watch", "NAME")]
#[ignore = "requires root"]
fn serial_orphans_are_reaped_as_pid_1(cli: Cli, #[case] args: &str, #[case] output: &str) {
    let container = "unshare --pid --fork --mount-proc --kill-child";
    let sidecar = "until [ -e go ]; do sleep 0.1; done
        orphan=$(setsid -f sh -c 'echo $$')
        while [ -e /proc/$orphan ]; do sleep 0.1; done
        touch reaped";
    cli.write("entry", format!("({sidecar}) & exec leasehold {args}"));
    let _guard = cli.mutex().lock().unwrap();
    let mut run = cli.terminal(&format!("exec {container} sh entry"));
    if output.is_empty() {
        wait_for_queue(1, || cli.mutex().inspect());
    } else {
        run.stdout.expect(output);
    }
    cli.write("go", "");
    eventually("the orphan is reaped", || cli.path("reaped").exists());
    assert!(!run.has_exited());
}

/// The CLI cannot signal a process that was started through `sudo`.
#[rstest]
#[ignore = "requires root"]
fn serial_unkillable_process_is_reported_and_the_lease_left_to_expire(cli: Cli) {
    let mut run = cli.sh(r#"
        chgrp 65534 . && chmod 750 .
        install "$(command -v leasehold)" .
        install -m 4755 "$(command -v setpriv)" sudo
        exec setpriv --reuid=65534 --regid=65534 --clear-groups \
            ./leasehold run --ttl 10m --kill-after 300ms job -c \
            'exec 3<&0; ./sudo --reuid=0 --clear-groups sh -c "echo \$\$; read line" <&3 & wait'
    "#);
    let pid = run.stdout.expect("\n");
    run.signal(Signal::TERM);
    run.stderr.expect(&format!("sh (PID {pid})"));
    assert_eq!(run.wait().code(), Some(75));
    assert!(is_alive(&pid) && cli.is_locked());
    run.send("\n").finish();
}
