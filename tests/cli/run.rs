//! `leasehold run`: choosing a lock, waiting for it, and spawning the command.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;

use crate::prelude::*;

#[rstest]
#[case("exit 0", 0)]
#[ignore = "long level"]
#[case("exit 3", 3)]
#[ignore = "long level"]
#[case("exit 255", 255)]
#[ignore = "long level"]
#[case("kill -KILL $$", 137)]
#[ignore = "long level"]
#[case("kill -TERM $$", 143)]
fn exit_status_is_propagated(cli: Cli, #[case] script: &str, #[case] code: i32) {
    let run = cli.run(&format!("run job -c '{script}'"));
    run.code(code).stderr("");
    assert!(!cli.is_locked());
}

#[rstest]
fn command_receives_the_name_and_an_increasing_fencing_token(cli: Cli) {
    let run = "run job -c 'echo $LEASEHOLD_NAME $LEASEHOLD_FENCING_TOKEN'";
    let tokens: [u64; 3] = [run; 3].map(|run| {
        let line = cli.ok(run);
        let token = line.strip_prefix("job ").expect(&line);
        token.trim().parse().unwrap()
    });
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

/// Shells and flock(1) do the same.
#[rstest]
fn script_without_a_shebang_runs_in_the_shell(mut cli: Cli, #[values("task", "-x")] name: &str) {
    let path = format!("bin/{name}");
    std::fs::create_dir(cli.path("bin")).unwrap();
    cli.write_executable(&path, "echo $1 $LEASEHOLD_NAME");
    cli.write(name, "echo not on the PATH");
    let search_path = format!("{}:{}", cli.path("bin").display(), cli.env["PATH"]);
    cli.set("PATH", search_path);
    for program in [name, &path] {
        assert_eq!(cli.ok(&format!("run job -- {program} arg")), "arg job\n");
    }
}

#[rstest]
#[case::default("", &["", "-x", "-s"], 1)]
#[ignore = "long level"]
#[case::exclusive("-x", &["", "-s"], 1)]
#[ignore = "long level"]
#[case::reader_and_writer("-s", &["", "-x"], 1)]
#[ignore = "long level"]
#[case::readers("-s", &["-s"], 0)]
#[ignore = "long level"]
#[case::last_flag_is_shared("-s", &["-x -s", "-s -s", "-sxs"], 0)]
#[ignore = "long level"]
#[case::last_flag_is_exclusive("-s", &["-s -x", "-x -e", "-s -x --any", "-sx --hold-at-least 1"], 1)]
#[ignore = "long level"]
#[case::one_permit("--permits 1", &["--permits 1"], 1)]
#[ignore = "long level"]
#[case::two_permits("--permits 2", &["--permits 2"], 0)]
fn flags_select_the_lock(cli: Cli, #[case] held: &str, #[case] others: &[&str], #[case] code: i32) {
    let _holder = cli.hold(&format!("run {held}"));
    for flags in others {
        cli.run(&format!("run -n {flags} job -- true")).code(code);
    }
}

/// cron would mail any output.
#[rstest]
#[ignore = "long level"]
fn flock_flags_exit_silently_if_a_rust_mutex_is_held(cli: Cli) {
    let _guard = cli.mutex().lock().unwrap();
    for (flags, code, wait) in [
        ("-n", 1, 0),
        ("--nonblock -E 9", 9, 0),
        ("--nonblocking", 1, 0),
        ("--nb --close", 1, 0),
        ("-xno", 1, 0),
        ("-e -w0", 1, 0),
        ("-n -w 1h", 1, 0),
        ("-w 1h -n", 1, 0),
        ("-n -n -o -o -E 7 -E 9", 9, 0),
        ("-w 1h -w 0", 1, 0),
        ("--exclusive --timeout .8 -E0", 0, 800),
        ("--wait 800ms --conflict-exit-code 0", 0, 800),
    ] {
        let (elapsed, run) = timed(|| cli.run(&format!("run {flags} job --command 'echo ran'")));
        run.code(code).stdout("").stderr("");
        assert!(elapsed >= ms(wait), "{flags}: {elapsed:?}");
    }
    let verbose = cli.run("run --verbose -n job -- true");
    assert_contains_all(&stderr(verbose.code(1)), &["\"job\"", &own_pid()]);
}

/// Otherwise, it would look like a command that has failed.
#[rstest]
#[case::exclusive("run", "run", 1)]
#[ignore = "long level"]
#[case::shared("run", "run --shared", 1)]
#[ignore = "long level"]
#[case::any("run", "run --any", 1)]
#[ignore = "long level"]
#[case::semaphore("run --permits 1", "run --permits 1", 1)]
#[ignore = "long level"]
#[case::cooldown("run --hold-at-least 1h", "run -E 9", 9)]
#[ignore = "long level"]
#[case::job("once", "once", 1)]
fn expired_wait_is_reported_without_a_terminal(
    cli: Cli,
    #[case] held: &str,
    #[case] args: &str,
    #[case] code: i32,
) {
    let mut holder = cli.hold(held);
    if held.contains("--hold-at-least") {
        holder.send("\n").finish().success();
    }
    let error = cli.fails(&format!("{args} --wait 2 job -- echo ran"), code, "\"job\"");
    assert_contains_all(&error, &["--wait"]);
}

#[rstest]
fn waiter_runs_after_the_release_and_inherits_standard_input(cli: Cli) {
    let guard = cli.mutex().lock().unwrap();
    let mut run = cli.spawn("run -w 1m job -- head -n 1");
    wait_for_queue(1, || cli.mutex().inspect());
    drop(guard);
    run.send("input\n").finish().success().stdout("input\n");
}

#[rstest]
fn zero_wait_makes_one_full_attempt(cli: Cli) {
    cli.redis("CLIENT PAUSE 500");
    cli.ok("run -w 0 job -- true");
}

#[rstest]
#[case::mutex("")]
#[case::namespaced("-x --namespace x")]
#[case::semaphore("--permits 1")]
fn cooldown_starts_only_if_the_command_was_spawned(cli: Cli, #[case] flags: &str) {
    let run = format!("run -n --hold-at-least 1h {flags} job");
    cli.run(&format!("{run} -- no-such-program")).code(127);
    cli.run(&format!("{run} -- echo")).success().stdout("\n");
    cli.run(&format!("{run} -- echo")).code(1).stdout("");
}

#[rstest]
fn verbose_conflict_reports_the_cooldown(cli: Cli) {
    cli.ok("run --hold-at-least 1h job -- true");
    let run = cli.run("run --verbose -n job -- true");
    run.code(1).stderr(contains("cooldown"));
}

#[rstest]
fn failed_spawn_preserves_an_abandoned_predecessor(cli: Cli) -> TestResult {
    let crashed = cli.server.client().mutex("job").lock()?.into_sendable();
    cli.redis("DEL job");
    cli.run("run job -- no-such-program").code(127);
    let guard = cli.mutex().try_lock()?;
    assert_eq!(
        abandoned_token(guard.lease()),
        Some(crashed.fencing_token().get())
    );
    Ok(())
}

/// Standard error is a pipe that nobody reads, and it fills up while the command runs.
#[rstest]
fn blocked_log_does_not_keep_the_lock(cli: Cli, #[values("run", "once")] mode: &str) {
    cli.sh("mkfifo log").finish().success();
    let mut options = File::options();
    options
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK);
    let mut log = options.open(cli.path("log")).unwrap();
    let mut run = cli.hold(&format!("{mode} --verbose 2>log"));
    // A larger write could fail while there is still room for a line.
    let full = loop {
        if let Err(error) = log.write_all(b".") {
            break error;
        }
    };
    assert_eq!(full.kind(), io::ErrorKind::WouldBlock, "{full}");
    assert!(!cli.client.list("job").unwrap().is_empty());

    run.send("\n");
    eventually("the locks are released", || {
        cli.client.list("job").unwrap().is_empty()
    });
}

#[rstest]
fn stray_character_in_the_shell_variable_is_shown(
    cli: Cli,
    #[values("/bin/sh\r\n", "\u{feff}/bin/sh", " /bin/sh", "/bin/sh ", "\n/bin/sh")] shell: &str,
) {
    let mut run = cli.sh(&format!("SHELL='{shell}' leasehold run job -c true"));
    let error = stderr(run.finish().code(127));
    assert_contains_all(&error, &[&format!("{shell:?}"), "$SHELL"]);
}
