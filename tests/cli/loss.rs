//! The command is terminated before its lease expires.
//!
//! Related bugs: consul#9788 signals too late, and `etcdctl lock` does not detect a loss.

use leasehold::testing::Server;
use rustix::process::{Pid, Signal, test_kill_process};
use test_support::prelude::*;

use crate::running::{Running, at, leasehold, on_terminal};

/// Exits on SIGTERM.
const EXITS_ON_SIGTERM: &str =
    "trap 'echo signaled; exit 0' TERM; echo up; while :; do sleep 0.02; done";
/// Ignores SIGTERM, and so does its child.
const IGNORES_SIGTERM: &str = "trap '' TERM; sh -c 'echo up; while :; do sleep 0.02; done' & echo up; while :; do sleep 0.02; done";

#[test]
fn command_gets_sigterm_before_its_lease_expires() {
    let server = Server::start().unwrap();
    let proxy = Proxy::to(&server);
    let run = ["run", "--ttl", "3", "job", "-c", EXITS_ON_SIGTERM];
    let mut running = Running::start(at(&proxy.url(), &run));
    assert_eq!(running.expect_line(), "up");
    proxy.black_hole(true);
    assert_eq!(running.expect_line(), "signaled");
    let left: i64 = server.query("PTTL job");
    assert!(left > 0, "{left}");
    assert_eq!(running.wait().code(), Some(75));
    let errors = running.errors();
    assert!(
        errors.contains("could not be renewed") && errors.contains("SIGTERM"),
        "{errors}"
    );
}

#[test]
fn release_without_a_server_is_reported_at_once_and_at_the_end() {
    let server = Server::start().unwrap();
    let run = ["run", "--ttl", "9", "job", "-c", "echo up; read go"];
    let mut running = Running::start(leasehold(&server, &run));
    assert_eq!(running.expect_line(), "up");
    server.kill().unwrap();
    running.write("go\n");
    assert_eq!(running.wait().code(), Some(0));
    let errors = running.errors();
    let lines: Vec<&str> = errors.lines().collect();
    assert!(lines[0].contains("retrying for up to"), "{errors}");
    assert!(lines[1].contains("was not released"), "{errors}");
    assert!(!errors.contains("background"), "{errors}");
}

#[test]
fn command_is_terminated_if_its_lock_is_revoked() {
    let server = Server::start().unwrap();
    // Long enough that a renewal notices the loss before the lease is about to end.
    let run = ["run", "--ttl", "6", "job", "-c", EXITS_ON_SIGTERM];
    let mut running = Running::start(leasehold(&server, &run));
    assert_eq!(running.expect_line(), "up");
    assert!(server.client().mutex("job").force_unlock().unwrap());
    assert_eq!(running.expect_line(), "signaled");
    assert_eq!(running.wait().code(), Some(75));
    let errors = running.errors();
    assert!(
        errors.contains("\"job\"") && errors.contains("no longer has its lease"),
        "{errors}"
    );
}

#[test]
fn command_that_ignores_sigterm_is_killed_with_its_children() {
    dies_with_its_lock(&["--kill-after", "300ms"], IGNORES_SIGTERM);
    dies_with_its_lock(&["--on-lost", "kill"], IGNORES_SIGTERM);
}

#[test]
fn child_that_the_command_leaves_behind_is_killed() {
    let work = "(trap '' TERM; echo up; while :; do sleep 0.02; done) & echo up; wait";
    dies_with_its_lock(&["--kill-after", "300ms"], work);
}

/// `work` prints two lines when it is ready.
#[track_caller]
fn dies_with_its_lock(options: &[&str], work: &str) {
    let server = Server::start().unwrap();
    let run = [&["run", "--ttl", "600ms"], options, &["job", "-c", work]].concat();
    let mut running = Running::start(leasehold(&server, &run));
    assert_eq!([running.expect_line(), running.expect_line()], ["up", "up"]);
    assert!(server.client().mutex("job").force_unlock().unwrap());
    assert_eq!(running.wait().code(), Some(75));
    running.wait_for_descendants();
}

/// At a terminal the command shares the shell job's process group, so only it can be signaled.
#[test]
fn at_a_terminal_run_says_that_children_may_continue() {
    let server = Server::start().unwrap();
    let run = [
        "run",
        "--ttl",
        "600ms",
        "job",
        "--",
        "sh",
        "-c",
        EXITS_ON_SIGTERM,
    ];
    let running = on_terminal(&leasehold(&server, &run));
    running.wait_for("up");
    assert!(server.client().mutex("job").force_unlock().unwrap());
    running.wait_for("may keep running");
    running.wait_for("ended with 75");
}

#[test]
fn command_can_continue_without_its_lock() {
    let server = Server::start().unwrap();
    let work = "echo up; read go; exit 3";
    let run = ["run", "--ttl", "300ms", "--on-lost", "ignore", "job", "-c"];
    let mut running = Running::start(leasehold(&server, &[&run[..], &[work]].concat()));
    assert_eq!(running.expect_line(), "up");
    let mutex = server.client().mutex("job");
    assert!(mutex.force_unlock().unwrap());
    let _guard = mutex.lock().unwrap();
    running.wait_for_error("continues without the lock");
    running.write("go\n");
    assert_eq!(running.wait().code(), Some(3));
}

#[test]
fn command_that_hangs_is_terminated_in_time() {
    let server = Server::start().unwrap();
    let work = "trap 'echo signaled; read go; exit 0' TERM; echo up; while :; do sleep 0.02; done";
    for limit in ["--lease", "--max-hold"] {
        let run = ["run", limit, "3", "job", "-c", work];
        let mut running = Running::start(leasehold(&server, &run));
        assert_eq!(running.expect_line(), "up");
        assert_eq!(running.expect_line(), "signaled");
        assert_eq!(server.query::<u64>("EXISTS job"), 1);
        running.write("go\n");
        assert_eq!(running.wait().code(), Some(75));
        let errors = running.errors();
        assert!(
            errors.contains(&format!("{limit} is running out")),
            "{errors}"
        );
    }
}

#[test]
fn run_that_was_stopped_for_too_long_terminates_its_command() {
    let server = Server::start().unwrap();
    let run = ["run", "--ttl", "300ms", "job", "-c", EXITS_ON_SIGTERM];
    let mut running = Running::start(leasehold(&server, &run));
    assert_eq!(running.expect_line(), "up");
    running.signal(Signal::STOP);
    let guard = server.client().mutex("job").lock().unwrap();
    running.signal(Signal::CONT);
    assert_eq!(running.expect_line(), "signaled");
    assert_eq!(running.wait().code(), Some(75));
    guard.unlock().unwrap();
}

/// `--kill-after` is longer than the rest of the lease here.
#[test]
fn command_that_ignores_sigterm_does_not_outlive_its_lease() {
    let server = Server::start().unwrap();
    let proxy = Proxy::to(&server);
    let work = "trap '' TERM; echo $$; while :; do sleep 0.02; done";
    let run = ["run", "--ttl", "3", "job", "-c", work];
    let mut running = Running::start(at(&proxy.url(), &run));
    let shell = Pid::from_raw(running.expect_line().parse().unwrap()).unwrap();
    proxy.black_hole(true);
    eventually("it is killed", || test_kill_process(shell).is_err());
    let left: i64 = server.query("PTTL job");
    assert!(left > 0, "{left}");
    assert_eq!(running.wait().code(), Some(75));
}

#[test]
fn lock_is_released_when_the_server_recovers() {
    let server = Server::start().unwrap();
    let proxy = Proxy::to(&server);
    let work = "echo up; read go; exit 3";
    let run = ["run", "--verbose", "--ttl", "60", "job", "-c", work];
    let mut running = Running::start(at(&proxy.url(), &run));
    assert_eq!(running.expect_line(), "up");
    proxy.black_hole(true);
    running.write("go\n");
    running.wait_for_error("retrying for up to");
    proxy.black_hole(false);
    assert_eq!(running.wait().code(), Some(3));
    assert_eq!(server.query::<u64>("EXISTS job"), 0);
}
