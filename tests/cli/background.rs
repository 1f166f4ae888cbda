//! Work that a command leaves in the background keeps the lock, as it does under flock(1).

use crate::prelude::*;

/// Reports that it is up, and works until the test sends a line. A shell replaces the standard
/// input of a background process, so the test passes its own as descriptor 9.
const WORK: &str = "#!/bin/sh\necho up; read line <&9; echo done\n";
/// Closes the descriptors that it does not know, and then works.
const DAEMON: &str = r#"#!/usr/bin/env bash
for fd in {3..8} {10..63}; do eval "exec $fd>&-"; done
exec ./work
"#;

#[rstest::fixture]
fn scripts() -> Cli {
    let cli = cli();
    cli.write_executable("work", WORK);
    cli.write_executable("daemon", DAEMON);
    cli
}

/// Returns whether `program` is installed, and otherwise reports that the test is skipped.
fn require(cli: &Cli, program: &str) -> bool {
    let is_installed = cli.sh(&format!("command -v {program}")).wait().success();
    if !is_installed {
        skip(&format!("requires {program}"));
    }
    is_installed
}

/// In each script, `lock NAME COMMAND` stands for a nested call of the program under test.
#[rstest]
#[case::ampersand("./work &", true, 0)]
#[ignore = "long level"]
#[case::orphan("(./work &)", true, 0)]
#[ignore = "long level"]
#[case::setsid("exec setsid --fork ./work", true, 0)]
#[ignore = "long level"]
#[case::nohup("nohup ./work &", true, 0)]
#[ignore = "long level"]
#[case::process_substitution("echo data | tee >(./work) >/dev/null", true, 0)]
#[ignore = "long level"]
#[case::exit_before_wait("set -e; ./work & (exit 3); wait", true, 3)]
#[ignore = "long level"]
#[case::daemon_that_closes_its_descriptors("./daemon &", false, 0)]
#[ignore = "long level"]
#[case::nested("lock inner ./work &", true, 0)]
#[ignore = "long level"]
#[case::nested_close("lock --close inner sh -c './work &'", true, 0)]
fn lock_is_held_for_as_long_as_under_flock(
    #[from(scripts)] cli: Cli,
    #[case] script: &str,
    #[case] keeps_lock: bool,
    #[case] code: i32,
    #[values("flock", "leasehold")] program: &str,
    #[values("", "--close")] close: &str,
) {
    if (program == "flock" && !require(&cli, "flock"))
        || (script.contains("setsid") && !require(&cli, "setsid"))
    {
        return;
    }
    let (lock, separator) = match program {
        "flock" => ("flock", ""),
        _ => ("leasehold run", "--"),
    };
    let script = script.replace("lock ", &format!("{lock} "));
    let script = script.replace("inner", &format!("inner {separator}"));
    cli.write("script", format!("echo $$; {script}"));
    let is_free = || {
        let mut probe = cli.sh(&format!("{lock} -n job {separator} true"));
        probe.wait().success()
    };

    let mut run = cli.sh(&format!(
        "exec {lock} {close} job {separator} bash script 9<&0"
    ));
    let command = run.stdout.expect("\n");
    run.stdout.expect("up\n");
    eventually("the command exits", || !is_alive(&command));
    if keeps_lock && close.is_empty() {
        // Both have had time to release the lock once one has exited, or says that it is waiting.
        if program == "flock" {
            run.wait();
        } else {
            run.stderr.expect("waiting for its background processes");
        }
        assert!(!is_free());
    } else {
        run.wait();
        assert!(is_free());
    }
    run.send("\n")
        .finish()
        .code(code)
        .stdout(contains("done\n"));
    eventually("the lock is free", is_free);
}

#[rstest]
fn job_completes_only_after_its_background_work(#[from(scripts)] cli: Cli) {
    let mut run = cli.spawn("once job -c './work &' 9<&0");
    run.stderr.expect("the job is not complete");
    let mut standby = cli.spawn("once job -- echo ran");
    wait_for_queue(1, || cli.client.job("job").inspect());
    run.send("\n").finish().success().stdout("up\ndone\n");
    standby.finish().success().stdout("");
}

#[cfg(target_os = "linux")]
#[rstest]
fn notice_names_only_the_processes_that_keep_the_lock(#[from(scripts)] cli: Cli) {
    let daemon = "./daemon >log & until [ -s log ]; do sleep 0.01; done";
    let mut run = cli.spawn(&format!("run job -c '{daemon}; sleep 60 & echo $!' 9<&0"));
    let pid = run.stdout.expect("\n");
    let notice = run.stderr.expect("\n");
    let holders = format!("background processes: sleep (PID {pid}); to leave a daemon");
    assert_contains_all(&notice, &["\"job\"", &holders, "--close"]);

    cli.sh(&format!("kill {pid}")).finish().success();
    assert!(run.wait().success());
    run.send("\n").finish().stderr(format!("{notice}\n"));
    assert_eq!(std::fs::read(cli.path("log")).unwrap(), b"up\ndone\n");
}

#[rstest]
fn script_can_redirect_every_low_descriptor(
    #[from(scripts)] cli: Cli,
    #[values("sh", "bash")] shell: &str,
) {
    let redirect = "exec 9<&0 0<&- 3>log 4>log 5>log 6>&- 7>&- 8>&- 2>&1 1>log";
    let mut run = cli.spawn(&format!("run job -- {shell} -c '{redirect}; ./work &'"));
    run.stderr.expect("waiting for its background processes");
    assert!(cli.is_locked());
    run.send("\n").finish().success();
}

/// Only bash can name a descriptor above 9, so it redirects those before it starts the `shell`.
#[rstest]
fn script_can_use_every_customary_descriptor(
    #[from(scripts)] cli: Cli,
    #[values("sh", "dash", "bash")] shell: &str,
) {
    if !require(&cli, shell) {
        return;
    }
    let redirect = r#"for fd in {3..8} {10..20} 100 200 255; do eval "exec $fd>log"; done"#;
    cli.write("redirect", redirect);
    let script = format!(r#". ./redirect; exec {shell} -c "./work &""#);
    let mut run = cli.spawn(&format!("run job -- bash -c '{script}' 9<&0"));
    run.stderr.expect("waiting for its background processes");
    assert!(cli.is_locked());
    run.send("\n").finish().success();
}

#[rstest]
fn pipe_fits_a_low_limit_on_open_files(#[from(scripts)] cli: Cli) {
    let mut run = cli.sh("exec 9<&0; ulimit -n 40; exec leasehold run job -c './work &'");
    run.stderr.expect("waiting for its background processes");
    run.send("\n").finish().success();
}

#[rstest]
fn setsid_has_the_status_of_its_command(
    cli: Cli,
    #[values("-- setsid false", "-c 'setsid false'", "-c 'exec setsid false'")] command: &str,
) {
    if require(&cli, "setsid") {
        cli.run(&format!("once job {command}")).code(1);
        assert_eq!(cli.ok("once job -- echo ran"), "ran\n");
    }
}

#[rstest]
fn signal_reaches_the_command_of_setsid(
    cli: Cli,
    #[values(Signal::INT, Signal::TERM)] signal: Signal,
) {
    if require(&cli, "setsid") {
        let mut run = cli.spawn(&format!("run job -- setsid sh -c '{IDLE}'"));
        run.stdout.expect("up");
        run.signal(signal).finish().code(128 + signal.as_raw());
    }
}

const CREDENTIAL_CACHE: &str = r"printf 'url=https://example.com\nusername=a\npassword=b\n' |
    git credential-cache --timeout 60 --socket $PWD/cache/socket store";

#[rstest]
#[case::watchdog("sleep", "sleep 60 &")]
#[case::ssh_agent("ssh-agent", "ssh-agent -a agent >/dev/null")]
#[case::credential_cache("git", CREDENTIAL_CACHE)]
#[ignore = "long level, and requires /proc"]
fn successful_command_is_not_repeated_because_of_its_leftovers(
    cli: Cli,
    #[case] program: &str,
    #[case] leftover: &str,
) {
    if !require(&cli, program) {
        return;
    }
    cli.write("script", format!("echo work >>log; {leftover}"));
    let once = "once --max-hold 4 job -- sh script";
    let hosts = [(); 3].map(|()| cli.spawn(once));
    let explanation = ["the command succeeded", "--close", &format!(" {program}")];
    let mut codes = hosts.map(|mut host| {
        let run = host.finish();
        let code = run.get_output().status.code().unwrap();
        assert_contains_all(&stderr(run), &explanation);
        code
    });
    codes.sort_unstable();
    assert_eq!(codes, [70, 70, 124]);
    cli.fails(once, 70, "--force");
    assert_eq!(std::fs::read(cli.path("log")).unwrap(), b"work\n");
    let status = cli.run("status").code(2);
    let table = String::from_utf8_lossy(&status.get_output().stdout);
    assert_contains_all(&table, &explanation);
}

#[rstest]
#[ignore = "long level"]
fn stopped_leftovers_end_the_retries_of_one_attempt_and_one_occurrence(mut cli: Cli) {
    let stop_leftovers = |cli: &Cli, once: &str| {
        let mut run = cli.spawn(&format!("{once} job -c 'sleep 60 &'"));
        run.stderr.expect("waiting for its background processes");
        run.signal(Signal::TERM).finish().code(143);
    };
    let once = "once --schedule '0 3,4 * * *'";
    cli.set("TZ", crate::once::zone_at_hour(9));
    stop_leftovers(&cli, once);
    cli.fails(&format!("{once} job -- true"), 70, "signal 15");
    cli.run(&format!("{once} --force job -- false")).code(1);
    stop_leftovers(&cli, once);
    assert_eq!(
        cli.ok("once --schedule '0 5 * * *' job -- echo ran"),
        "ran\n"
    );
}

/// A call that was waiting does not repeat the work, as it would not after a success.
#[rstest]
#[ignore = "long level"]
fn stopped_leftovers_end_the_retries_for_as_long_as_a_success_is_kept(cli: Cli) {
    let once = "once --keep 50ms job";
    let mut run = cli.spawn(&format!("{once} -c 'sleep 60 &'"));
    run.stderr.expect("waiting for its background processes");
    let mut standby = cli.spawn(&format!("{once} -- true"));
    wait_for_queue(1, || cli.client.job("job").inspect());
    run.signal(Signal::TERM).finish().code(143);
    standby.finish().code(70);
    cli.fails("once --keep 1h job -- true", 70, "--force");
    eventually("the job runs again", || {
        cli.run(&format!("{once} -- echo ran")).get_output().stdout == b"ran\n"
    });
}

#[rstest]
fn command_that_exits_with_0_at_its_timeout_is_retried(cli: Cli) {
    let script = "trap \"exit 0\" TERM; sleep 60 & wait";
    cli.run(&format!("once --max-hold 1 job -c '{script}'"))
        .code(124);
    assert_eq!(cli.ok("once job -- echo ran"), "ran\n");
}

#[rstest]
fn lost_lock_allows_a_takeover_from_background_work(cli: Cli) {
    let mut run = cli.spawn("once --ttl 6 job -c 'sleep 60 &'");
    run.stderr.expect("waiting for its background processes");
    assert!(cli.client.job("job").force_unlock().unwrap());
    run.finish().code(75);
    assert_eq!(cli.ok("once job -- echo ran"), "ran\n");
}

#[rstest]
fn command_inherits_no_low_descriptor(cli: Cli) {
    let list = "for fd in 3 4 5 6 7 8 9; do if (: >&$fd) 2>/dev/null; then echo $fd; fi; done";
    cli.write("list", list);
    let without_lock = cli.sh("sh list").finish().get_output().stdout.clone();
    cli.run("run job -- sh list").success().stdout(without_lock);
}

#[rstest]
fn writing_to_the_pipe_does_not_block(cli: Cli) {
    cli.write(
        "fill",
        "for fd in {10..63}; do [ -p /dev/fd/$fd ] && break; done; printf %200000s >&$fd",
    );
    cli.run("run job -- bash fill").success().stderr("");
}

/// Under flock, this would wait forever.
#[rstest]
fn background_call_for_the_same_lock_is_reported_as_a_deadlock(cli: Cli) {
    let run = cli.run("run job -c 'leasehold run job -- echo ran &'");
    run.success().stdout("").stderr(contains("deadlock"));
}
