//! A run inside another run's command.

use std::mem;

use crate::prelude::*;

#[rstest]
fn waiting_for_an_enclosing_run_is_a_deadlock(cli: Cli) {
    for (outer, inner) in [
        ("run", "run"),
        ("run", "run -w 1m"),
        ("run", "run -s"),
        ("run -s", "run"),
        ("run", "run -x"),
        ("run -x", "run -x"),
        ("run -x", "run -s"),
        ("run -s", "run -x"),
        ("run --permits 1", "run --permits 1"),
        ("run --permits 4", "run --permits 1"),
        ("run", "run other -- leasehold run"),
        // Last, because a later `run` would also warn about the job.
        ("once", "once"),
    ] {
        let run = format!("{outer} job -- leasehold {inner} job -- true");
        assert_contains_all(&cli.fails(&run, 64, "deadlock"), &["\"job\""]);
    }
}

#[rstest]
fn enclosing_reader_is_found_among_many(cli: Cli) {
    // Their leases outlast that of the enclosing run, so a summary of the lock omits it.
    let lock = cli.rw_lock().with_ttl(secs(3600));
    let read = || thread::scope(|scope| scope.spawn(|| mem::forget(lock.read().unwrap())).join());
    for _ in 0..20 {
        read().unwrap();
    }
    assert_eq!(lock.inspect().unwrap().holder_count, 20);
    let run = "run -s job -- leasehold run -w 20 job -- true";
    cli.fails(run, 64, "deadlock");
}

#[rstest]
fn nonblocking_inner_run_finds_the_lock_busy(cli: Cli) {
    cli.run("run job -- leasehold run -n job -- true").code(1);
}

#[rstest]
#[ignore = "long level"]
fn inner_run_may_acquire_a_different_or_shared_lock(cli: Cli) {
    let other = Server::start().unwrap();
    for (outer, inner) in [
        ("", "other"),
        ("", "--namespace test job"),
        ("", &format!("--url {} job", other.url())),
        ("-s", "-s job"),
        ("--permits 4", "--permits 4 job"),
        ("--permits 1", "--permits 2 job"),
    ] {
        cli.ok(&format!("run {outer} job -- leasehold run {inner} -- true"));
    }
}

/// In containers, many processes have PID 1.
#[rstest]
fn lock_name_distinguishes_runs_with_the_same_pid(cli: Cli) {
    let rename = r#"LEASEHOLD_RUNS=$(echo "$LEASEHOLD_RUNS" | sed 's/"job"/"other"/')"#;
    let script = format!("echo up; {rename} leasehold run -w 1 job -- true");
    cli.start("run", &script).finish().code(1);
}

#[rstest]
fn inner_reader_behind_a_queued_writer_is_a_deadlock(cli: Cli) {
    let mut outer = cli.start("run -s", "echo up; read line; leasehold run -s job -- true");
    let mut writer = cli.spawn("run job -- true");
    wait_for_queue(1, || cli.rw_lock().inspect());
    outer.send("\n").finish().code(64);
    writer.finish().success();
}

#[rstest]
fn inner_run_waits_for_the_permit_of_an_unrelated_holder(cli: Cli) {
    let semaphore = cli.client.semaphore("job", 2);
    let permit = semaphore.acquire().unwrap();
    let mut outer = cli.spawn("run --permits 2 job -- leasehold run --permits 2 job -- true");
    wait_for_queue(1, || semaphore.inspect());
    drop(permit);
    outer.finish().success();
}

/// The background process still has the command's environment.
#[rstest]
fn process_that_outlives_its_run_waits_for_the_cooldown(cli: Cli) {
    let script = "exec 3<&0; (read line <&3; leasehold run job -- echo ran) & echo up";
    let mut outer = cli.start("run --close --hold-at-least 2", script);
    assert!(outer.wait().success());
    outer.send("\n").finish().stdout("up\nran\n");
}

/// A shell defers its trap until its child has exited, so the child needs a SIGTERM too.
#[rstest]
#[ignore = "long level, and requires /proc"]
fn enclosing_run_terminates_the_children_of_the_inner_command(
    cli: Cli,
    #[values("", "leasehold run middle --")] middle: &str,
) {
    let script = "trap 'echo cleanup' TERM; sh -c 'echo up; exec sleep 600'; sleep 0.3";
    cli.write("script", script);
    let inner = format!("{middle} leasehold run inner -- sh script");
    let mut outer = cli.start("run --kill-after 1h", &format!("{inner} & wait"));
    outer.signal(Signal::TERM).finish().stdout("up\ncleanup\n");
    cli.ok("run -n inner -- true");
}

#[rstest]
#[ignore = "long level"]
fn inner_call_does_not_guess_what_an_enclosing_flag_chose(cli: Cli) {
    let other = Server::start_with(["--requirepass", "secret"]).unwrap();
    let url = format!("--url redis://:secret@127.0.0.1:{}/", other.port());
    for (flag, advice) in [("--namespace prod", "--namespace prod"), (&url, "--url")] {
        for inner in [
            "run -s",
            "once",
            &format!("run {flag} middle -- leasehold run"),
        ] {
            let call = format!("once {flag} report -- leasehold {inner} deploy -- echo ran");
            cli.fails(&call, 64, advice);
        }
        let environment = cli.ok(&format!("run {flag} job -- env"));
        assert!(!environment.contains("secret") && !environment.contains("LEASEHOLD_NAMESPACE"));
    }
}

#[rstest]
#[ignore = "long level"]
fn inner_call_may_agree_or_differ_on_purpose(cli: Cli) {
    let other = Server::start().unwrap();
    for (outer, inner) in [
        ("--namespace prod", "leasehold --namespace prod"),
        ("--namespace prod", "env LEASEHOLD_NAMESPACE=prod leasehold"),
        ("--namespace prod", "leasehold --namespace test"),
        ("--namespace prod", "leasehold --namespace ''"),
        ("--namespace ''", "leasehold"),
        ("", "env LEASEHOLD_NAMESPACE=test leasehold"),
        ("--url ${LEASEHOLD_URL}0", "leasehold"),
        (
            &format!("--url {}", other.url()),
            "leasehold --url $LEASEHOLD_URL",
        ),
    ] {
        cli.ok(&format!("run {outer} outer -- {inner} run inner -- true"));
    }
}

#[rstest]
fn occurrence_is_that_of_the_innermost_job(cli: Cli) {
    let occurrence = |inner| {
        let print = "-c 'echo ${LEASEHOLD_OCCURRENCE-unset}'";
        cli.ok(&format!(
            "once --force --every 1d outer -- leasehold {inner} {print}"
        ))
    };
    assert_eq!(occurrence("once job"), "unset\n");
    assert!(occurrence("run --shared deploy").ends_with("T00:00:00Z\n"));
}

#[rstest]
#[ignore = "long level"]
fn no_subcommand_guesses_the_server_of_an_enclosing_run(cli: Cli) {
    let other = Server::start().unwrap();
    let outer = format!("run --url {} outer -- leasehold", other.url());
    cli.ok("once migrate -- true");
    for inner in [
        "forget migrate",
        "history migrate",
        "show migrate",
        "show --quiet migrate",
        "list",
        "unlock --force --yes migrate",
        "doctor",
        "end-quarantine --yes",
    ] {
        cli.fails(&format!("{outer} {inner}"), 64, "--url");
    }
    let status = cli.run(&format!("{outer} status"));
    status.code(3).stdout(contains("--url"));

    cli.ok(&format!("{outer} install-docs ."));
    // This would fail if the completion were already gone.
    cli.ok(&format!("{outer} forget --url $LEASEHOLD_URL migrate"));
}

#[rstest]
#[case::reaped(true)]
#[cfg_attr(not(target_os = "linux"), ignore = "requires /proc")]
#[case::zombie(false)]
fn daemon_ignores_the_flags_of_a_run_that_has_exited(cli: Cli, #[case] is_reaped: bool) {
    let script = "exec 3<&0; (read line <&3; leasehold run job -- echo ran) & echo up";
    let mut outer = cli.start("run --close --namespace ops", script);
    eventually("the run exits", || !is_alive(&outer.id().to_string()));
    if is_reaped {
        assert!(outer.wait().success());
    }
    outer.send("\n").finish().stdout("up\nran\n");
}

#[cfg(target_os = "linux")]
#[rstest]
fn daemon_is_not_misled_by_a_reused_pid(mut cli: Cli) {
    let runs = cli.ok("run --namespace ops job -- printenv LEASEHOLD_RUNS");
    let mut runs: serde_json::Value = serde_json::from_str(&runs).unwrap();
    runs[0]["pid"] = std::os::unix::process::parent_id().into();
    cli.set("LEASEHOLD_RUNS", runs.to_string());
    cli.ok("run job -- true");
}

#[rstest]
#[ignore = "requires root"]
fn serial_enclosing_run_counts_inside_another_pid_namespace(cli: Cli) {
    let sandbox = "unshare --pid --fork --mount-proc";
    let run = format!("run --namespace ops job -- {sandbox} leasehold list");
    cli.fails(&run, 64, "--namespace ops");
}
