//! `run --any` acquires whichever of several locks is available.

use std::net::TcpListener;

use crate::prelude::*;

#[rstest]
#[ignore = "long level"]
fn ten_commands_share_three_gpus_and_each_runs_once(cli: Cli) {
    // `mkdir` fails if another command is using the GPU.
    let script = "mkdir $LEASEHOLD_NAME || exit 9; echo $LEASEHOLD_NAME; sleep 0.2; \
                  rmdir $LEASEHOLD_NAME; exit 3";
    let args = format!("run --any gpu:0,gpu:1,gpu:2 -c '{script}'");
    let runs: Vec<_> = (0..10).map(|_| cli.spawn(&args)).collect();
    for mut run in runs {
        let output = run.finish().code(3).get_output().stdout.clone();
        let output = String::from_utf8(output).unwrap();
        assert!(
            ["gpu:0\n", "gpu:1\n", "gpu:2\n"].contains(&&*output),
            "{output}"
        );
    }
}

#[rstest]
#[ignore = "long level"]
fn busy_locks_are_skipped_and_the_usual_waiting_rules_apply(cli: Cli) -> TestResult {
    let _a = cli.client.mutex("a").lock()?;
    assert_eq!(
        cli.ok("run -n --any 'b, a,b' -c 'echo $LEASEHOLD_NAME'"),
        "b\n"
    );
    let b = cli.client.mutex("b").lock()?;
    cli.run("run -n -E 7 --any a,b -- echo ran")
        .code(7)
        .stdout("");
    let timed_out = cli.run("run --verbose -w 3 --any a,b -- echo ran").code(1);
    timed_out.stdout("").stderr(contains("\"a,b\""));

    let gate = || {
        cli.server
            .query::<Vec<String>>("KEYS *:lh:any:????????????????")
    };
    eventually("the gate is free", || gate().is_empty());
    let mut run = cli.spawn("run --any a,b -c 'echo got $LEASEHOLD_NAME'");
    eventually("the run is waiting", || !gate().is_empty());
    b.unlock()?;
    run.finish().success().stdout("got b\n");
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn chosen_lock_excludes_readers_and_its_loss_stops_the_command(cli: Cli) -> TestResult {
    let _a = cli.client.mutex("a").lock()?;
    let mut run = cli.spawn("run --ttl 15 --any a,job -c 'echo up; read line'");
    run.stdout.expect("up\n");
    cli.run("run -n -s job -- true").code(1);
    assert!(cli.mutex().force_unlock()?);
    run.finish().code(75).stderr(contains("\"job\""));
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn name_with_readers_counts_as_busy(cli: Cli) -> TestResult {
    let print = "-c 'echo $LEASEHOLD_NAME'";
    assert_eq!(
        cli.ok(&format!("run -s a -- leasehold run --any a,b {print}")),
        "b\n"
    );

    let _reader = cli.client.rw_lock("a").read()?;
    assert_eq!(cli.ok(&format!("run -n --any a,b {print}")), "b\n");
    let b = cli.client.mutex("b").lock()?;
    cli.run(&format!("run -n --any a,b {print}"))
        .code(1)
        .stdout("");

    let token = || cli.server.query::<String>("HGET {a}:lh fencing");
    let before = token();
    let mut run = cli.spawn(&format!("run --any a,b {print}"));
    eventually("the run has tried the first name", || token() != before);
    b.unlock()?;
    run.finish().success().stdout("b\n");
    Ok(())
}

#[rstest]
fn nested_run_takes_another_lock_or_reports_a_deadlock(cli: Cli) {
    let nested = "run --any a,b -- leasehold run --any a,b";
    let print = "echo $LEASEHOLD_NAME";
    let names = cli.ok(&format!(
        "run --any a,b -c '{print}; leasehold run --any a,b -- printenv LEASEHOLD_NAME'"
    ));
    assert!(["a\nb\n", "b\na\n"].contains(&&*names), "{names}");
    cli.fails(
        &format!("{nested} -- leasehold run --any a,b -- true"),
        64,
        "deadlock",
    );
}

/// The chance that 30 uniform choices are all the same is about 1 in 10^9.
#[rstest]
fn first_name_is_not_preferred(cli: Cli) {
    let choose = || cli.ok("run --any a,b -- printenv LEASEHOLD_NAME");
    let first = choose();
    assert!((0..30).any(|_| choose() != first));
}

#[rstest]
#[ignore = "long level"]
fn list_and_show_name_the_runs_that_wait_for_a_set(cli: Cli) -> TestResult {
    let guard = cli.client.multi_mutex(["a", "b"]).lock()?;
    let run = |label| cli.spawn(&format!("--label {label} run --any b,a -- true"));
    let waiters = || cli.json("list")[1]["waiter_count"].clone();
    let mut first = run("first");
    eventually("one run is listed", || waiters() == 1);
    let mut second = run("second");
    eventually("both runs are listed", || waiters() == 2);

    // A stalled run disappears until its next poll.
    eventually("the table names a run", || {
        let table = cli.ok("list");
        let set = table.lines().last().unwrap();
        set.starts_with("a ") && set.contains(" mutex-set ") && set.contains("(first: ")
    });
    eventually("show names both runs", || {
        let text = cli.ok("show b,a");
        text.contains(" first@") && text.contains(" second@")
    });
    guard.unlock()?;
    first.finish().success();
    second.finish().success();
    eventually("nothing is listed", || cli.json("list")[0].is_null());
    Ok(())
}

#[rstest]
fn list_of_names_without_any_is_one_lock_and_causes_a_warning(cli: Cli) {
    let run = |args| cli.run(&format!("run {args} -- printenv LEASEHOLD_NAME"));
    run("a,b")
        .success()
        .stdout("a,b\n")
        .stderr(contains("--any"));
    run("--any a,b").success().stderr("");
    run("a").success().stderr("");
}

#[rstest]
fn invalid_sets_and_flags_are_rejected_before_connecting(mut cli: Cli) -> TestResult {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    listener.set_nonblocking(true)?;
    cli.set(
        "LEASEHOLD_URL",
        format!("redis://{}/", listener.local_addr()?),
    );
    for (flags, text) in [
        ("--any", "<NAME>"),
        ("--any ''", "empty"),
        ("--any a,,b", "empty"),
        ("--any $(seq 65 | paste -s -d , -)", "64"),
        ("--any a,b --shared", "--shared"),
        ("--any a,b --permits 2", "--permits"),
    ] {
        cli.rejects(&format!("run {flags} -- echo ran"), 64, text);
    }
    assert!(listener.accept().is_err());
    Ok(())
}
