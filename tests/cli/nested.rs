//! Nested runs and exported environment variables.

use leasehold::testing::Server;
use test_support::prelude::*;

use crate::running::{Output, Running, leasehold, output, script};

/// Runs a script inside a `run` with these arguments.
fn inside(server: &Server, outer: &[&str], inner: &str) -> Output {
    let mut command = script(server, "sh", "exec $LEASEHOLD \"$@\"");
    command
        .arg("sh")
        .args(outer)
        .args(["--", "sh", "-c", inner]);
    output(command)
}

#[test]
fn command_finds_the_name_and_the_fencing_token_in_its_environment() {
    let server = Server::start().unwrap();
    let inner = "echo $LEASEHOLD_NAME $LEASEHOLD_FENCING_TOKEN $LEASEHOLD_HELD";
    let mut last = 0;
    for _ in 0..3 {
        let shown = inside(&server, &["run", "job"], inner);
        let words: Vec<&str> = shown.out.split_whitespace().collect();
        assert_eq!((shown.code, words[0], words[2]), (Some(0), "job", "true"));
        let token: u64 = words[1].parse().unwrap();
        assert!(token > last);
        last = token;
    }
}

/// In containers, many processes have PID 1.
#[test]
fn lock_name_distinguishes_runs_with_the_same_pid() {
    let server = Server::start().unwrap();
    let inner = "LEASEHOLD_RUNS=$(echo \"$LEASEHOLD_RUNS\" | sed 's/\"job\"/\"other\"/') $LEASEHOLD run -w 1 job -- true";
    let shown = inside(&server, &["run", "job"], inner);
    assert_eq!(shown.code, Some(1), "{}", shown.err);
}

#[test]
fn inner_run_that_would_wait_for_the_outer_one_fails() {
    let server = Server::start().unwrap();
    for (outer, inner) in [
        ("run", "run"),
        ("once", "once"),
        ("run", "run -w 1m"),
        ("run --fair", "run"),
        ("run", "run -s"),
        ("run -s", "run"),
        ("run -s", "run --fair"),
        ("run", "run -x"),
        ("run -x", "run -x"),
        ("run -x", "run -s"),
        ("run -s", "run -x"),
        ("run --permits 1", "run --permits 1"),
        // With another lock in between.
        ("run", "run other -- $LEASEHOLD run"),
    ] {
        let arguments: Vec<&str> = outer.split(' ').chain(["job"]).collect();
        let inner = format!("$LEASEHOLD {inner} job -- true");
        let shown = inside(&server, &arguments, &inner);
        assert_eq!(shown.code, Some(64), "{outer}, {inner}: {}", shown.err);
        assert!(
            shown.err.contains("\"job\"") && shown.err.contains("waits for this process"),
            "{}",
            shown.err
        );
        assert_eq!(shown.err.lines().count(), 1, "{}", shown.err);
    }
}

#[test]
fn inner_run_that_does_not_wait_finds_the_lock_busy() {
    let server = Server::start().unwrap();
    let shown = inside(&server, &["run", "job"], "$LEASEHOLD run -n job -- true");
    assert_eq!(shown.code, Some(1));
}

#[test]
fn inner_run_may_have_another_lock_or_share_the_outer_one() {
    let server = Server::start().unwrap();
    let other = Server::start().unwrap();
    let at_other = format!("run --url {} job", other.url());
    for (outer, inner) in [
        ("run", "run other"),
        ("run", "run --namespace test job"),
        ("run", &at_other),
        ("run -s", "run -s job"),
        ("run --permits 4", "run --permits 4 job"),
    ] {
        let arguments: Vec<&str> = outer.split(' ').chain(["job"]).collect();
        let shown = inside(&server, &arguments, &format!("$LEASEHOLD {inner} -- true"));
        assert_eq!(shown.code, Some(0), "{outer}, {inner}: {}", shown.err);
    }
}

#[test]
fn inner_reader_behind_a_queued_writer_is_a_deadlock() {
    let server = Server::start().unwrap();
    let line = "exec $LEASEHOLD run -s job -c 'echo up; read go; $LEASEHOLD run -s job -- true'";
    let mut outer = Running::start(script(&server, "sh", line));
    assert_eq!(outer.expect_line(), "up");
    let mut writer = Running::start(leasehold(&server, &["run", "-x", "job", "--", "true"]));
    let lock = server.client().rw_lock("job");
    eventually("the writer is queued", || {
        lock.inspect().unwrap().waiter_count == 1
    });
    outer.write("go\n");
    assert_eq!(outer.wait().code(), Some(64));
    assert_eq!(writer.wait().code(), Some(0));
}

#[test]
fn inner_run_waits_for_a_permit_of_an_unrelated_holder() {
    let server = Server::start().unwrap();
    let semaphore = server.client().semaphore("job", 2);
    let permit = semaphore.acquire().unwrap();
    let line = "exec $LEASEHOLD run --permits 2 job -- $LEASEHOLD run --permits 2 job -- true";
    let mut outer = Running::start(script(&server, "sh", line));
    eventually("the inner run is queued", || {
        semaphore.inspect().unwrap().waiter_count == 1
    });
    permit.unlock().unwrap();
    assert_eq!(outer.wait().code(), Some(0));
}

/// Such a process still has the environment of the command.
#[test]
fn process_that_outlives_its_run_can_wait_for_the_lock() {
    let server = Server::start().unwrap();
    let work = "(while kill -0 $PPID 2>&-; do sleep 0.01; done; $LEASEHOLD run job -- echo ran) &";
    let run = "exec $LEASEHOLD run --hold-at-least 1.5 job -- sh -c \"$0\"";
    let mut command = script(&server, "sh", run);
    command.arg(work);
    let mut running = Running::start(command);
    assert_eq!(running.wait().code(), Some(0));
    assert_eq!(running.expect_line(), "ran");
}
