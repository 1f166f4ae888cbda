//! How long `run` waits, and its exit status.

use std::time::{Duration, Instant};

use leasehold::testing::{Port, Server};
use rustix::process::Signal;
use test_support::prelude::*;

use crate::running::{Running, at, leasehold, output};

#[test]
fn exit_status_is_that_of_the_command() {
    let server = Server::start().unwrap();
    for (script, code) in [
        ("exit 0", 0),
        ("exit 3", 3),
        ("exit 255", 255),
        ("kill -9 $$", 137),
        ("kill -TERM $$", 143),
    ] {
        let shown = output(leasehold(&server, &["run", "job", "-c", script]));
        assert_eq!((shown.code, &*shown.err), (Some(code), ""), "{script}");
    }
    assert!(!server.client().mutex("job").is_locked().unwrap());
}

#[test]
fn run_exits_silently_if_the_lock_is_busy() {
    let server = Server::start().unwrap();
    let _guard = server.client().mutex("job").lock().unwrap();
    for (options, code, wait) in [
        (&["-n"][..], 1, 0),
        (&["--nonblock", "-E", "9"], 9, 0),
        (&["-w", "0"], 1, 0),
        (&["-w", "0.3"], 1, 300),
        (&["--wait", "300ms", "--conflict-exit-code", "0"], 0, 300),
    ] {
        let run = [&["run"], options, &["job", "--", "echo", "ran"]].concat();
        let start = Instant::now();
        let shown = output(leasehold(&server, &run));
        let waited = start.elapsed();
        assert_eq!(shown.code, Some(code), "{options:?}");
        // cron would send any output by mail.
        assert_eq!((&*shown.out, &*shown.err), ("", ""), "{options:?}");
        let wait = Duration::from_millis(wait);
        assert!(waited >= wait, "{options:?}: {waited:?}");
    }
    let verbose = ["run", "--verbose", "-n", "job", "--", "true"];
    let shown = output(leasehold(&server, &verbose));
    assert!(shown.err.contains("\"job\" is held by"), "{}", shown.err);
}

#[test]
fn waiting_run_starts_its_command_after_the_release() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let guard = mutex.lock().unwrap();
    let run = ["run", "-w", "1m", "job", "--", "echo", "ran"];
    let mut running = Running::start(leasehold(&server, &run));
    eventually("it waits", || mutex.inspect().unwrap().waiter_count == 1);
    guard.unlock().unwrap();
    assert_eq!(running.expect_line(), "ran");
    assert_eq!(running.wait().code(), Some(0));
}

#[test]
fn waiting_run_says_once_that_the_server_is_unavailable() {
    let port = Port::reserve().unwrap();
    let url = format!("redis://:secret@127.0.0.1:{}/", port.number());
    let mut running = Running::start(at(&url, &["run", "job", "--", "true"]));
    running.wait_for_error("refused the connection");
    assert!(running.is_running());
    running.signal(Signal::TERM);
    assert_eq!(running.wait().code(), Some(143));
    assert_eq!(running.errors(), "");
}

/// For cron jobs on several hosts.
#[test]
fn job_runs_once_in_each_interval() {
    let server = Server::start().unwrap();
    let cron = ["run", "-n", "--hold-at-least", "1h", "report", "--"];
    let run = |command: &[&str]| output(leasehold(&server, &[&cron, command].concat()));
    // A job that could not be started does not count.
    assert_eq!(run(&["no-such-program"]).code, Some(127));
    let runs: Vec<String> = (0..4).map(|_| run(&["echo", "ran"]).out).collect();
    assert_eq!(runs, ["ran\n", "", "", ""]);
    // The message names the cooldown instead of suggesting a longer wait.
    let why = output(leasehold(
        &server,
        &["run", "--verbose", "-n", "report", "--", "true"],
    ));
    assert!(why.err.contains("in cooldown for another"), "{}", why.err);
}

#[test]
fn command_reads_standard_input() {
    let server = Server::start().unwrap();
    let run = ["run", "job", "--", "head", "-n", "1"];
    let mut running = Running::start(leasehold(&server, &run));
    running.write("through\n");
    assert_eq!(running.expect_line(), "through");
    assert_eq!(running.wait().code(), Some(0));
}

#[test]
fn zero_wait_makes_one_full_attempt() {
    let server = Server::start().unwrap();
    server.query::<()>("CLIENT PAUSE 500");
    let shown = output(leasehold(&server, &["run", "-w", "0", "job", "--", "true"]));
    assert_eq!(shown.code, Some(0), "{}", shown.err);
}
