//! An exclusive run holds the mutex and the write lock as one lock.

use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use rustix::process::Signal;
use serde_json::Value;
use test_support::prelude::*;

use crate::running::{Output, Running, leasehold, output};

fn cli(server: &Server, line: &str) -> Output {
    output(leasehold(server, &line.split(' ').collect::<Vec<_>>()))
}

/// Starts a run that prints its fencing token and waits for input.
fn start(server: &Server, flags: &[&str]) -> Running {
    let work = ["job", "-c", "echo $LEASEHOLD_FENCING_TOKEN; read go"];
    Running::start(leasehold(server, &[&["run"], flags, &work].concat()))
}

fn await_rw_waiter(server: &Server) {
    let lock = server.client().rw_lock("job");
    eventually("the run is queued", || {
        lock.inspect().unwrap().waiter_count == 1
    });
}

#[test]
fn flock_spellings_conflict_with_a_rust_mutex() {
    let server = Server::start().unwrap();
    let _guard = server.client().mutex("job").lock().unwrap();
    for flags in [
        "--nonblocking",
        "--nb --close",
        "-xno",
        "-e -w0",
        "--exclusive --timeout .1",
    ] {
        let run = cli(&server, &format!("run {flags} -E 9 job --command true"));
        assert_eq!(run.code, Some(9), "{flags}: {}", run.err);
    }
}

#[test]
fn busy_write_lock_rolls_back_the_mutex_without_a_cooldown() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let _reader = server.client().rw_lock("job").read().unwrap();
    for flags in ["-n", "-w 0.2", "-w 0.2 --lease 2h"] {
        let run = cli(
            &server,
            &format!("run --verbose {flags} --hold-at-least 1h job -- true"),
        );
        assert_eq!(run.code, Some(1), "{}", run.err);
        assert!(run.err.contains("is held by"), "{}", run.err);
        assert!(!mutex.is_locked().unwrap(), "{flags}");
    }
    let mut run = start(&server, &["--hold-at-least", "1h"]);
    await_rw_waiter(&server);
    run.signal(Signal::TERM);
    assert_eq!(run.wait().code(), Some(143));
    assert!(!mutex.is_locked().unwrap());
}

#[test]
fn losing_either_lock_stops_the_command_and_releases_the_other() {
    let server = Server::start().unwrap();
    let (mutex, rw_lock) = (server.client().mutex("job"), server.client().rw_lock("job"));
    for is_mutex in [true, false] {
        let mut run = start(&server, &["--ttl", "3"]);
        run.expect_line();
        let revoked = if is_mutex {
            mutex.force_unlock()
        } else {
            rw_lock.force_unlock()
        };
        assert!(revoked.unwrap());
        assert_eq!(run.wait().code(), Some(75));
        assert!(!mutex.is_locked().unwrap() && !rw_lock.is_locked().unwrap());
    }
}

#[test]
fn waiting_for_readers_does_not_use_up_the_hold_time() {
    for flag in ["--lease", "--max-hold"] {
        let server = Server::start().unwrap();
        let reader = server.client().rw_lock("job").read().unwrap();
        let mut run = start(&server, &[flag, "2"]);
        await_rw_waiter(&server);
        thread::sleep(Duration::from_secs(2));
        reader.unlock().unwrap();
        run.expect_line();
        assert!(server.client().mutex("job").is_locked().unwrap());
        assert_eq!(run.wait().code(), Some(75));
        run.wait_for_error(flag);
    }
}

#[test]
fn mutex_revoked_during_the_wait_for_readers_is_acquired_again() {
    let server = Server::start().unwrap();
    let mutex = server.client().mutex("job");
    let reader = server.client().rw_lock("job").read().unwrap();
    let run = start(&server, &["--ttl", "2", "--verbose"]);
    await_rw_waiter(&server);
    mutex.force_unlock().unwrap();
    let guard = mutex.lock().unwrap();
    run.wait_for_error("lost");
    reader.unlock().unwrap();
    eventually("the run is queued", || {
        mutex.inspect().unwrap().waiter_count == 1
    });
    guard.unlock().unwrap();
    run.expect_line();
}

#[test]
fn administration_treats_the_pair_as_one_lock() {
    for (first, second, kind, unlock) in [
        ("-x", "-s", "mutex", ""),
        ("-x", "-s", "mutex", " --kind mutex"),
        ("-s", "-x", "rw_lock", ""),
    ] {
        let server = Server::start().unwrap();
        let holder = start(&server, &[first, "--ttl", "1h"]);
        let token: u64 = holder.expect_line().parse().unwrap();
        let waiter = start(&server, &[second]);
        await_rw_waiter(&server);
        for line in ["list --json", "show job --json"] {
            let locks: Vec<Value> = serde_json::from_str(&cli(&server, line).out).unwrap();
            assert_eq!(locks.len(), 1, "{locks:?}");
            assert_eq!(locks[0]["kind"], kind);
            assert_eq!(locks[0]["waiter_count"], 1);
            assert_eq!(locks[0]["fencing_token"], token);
        }
        let revoked = cli(&server, &format!("unlock --force --yes job{unlock}")).out;
        assert_eq!(revoked.lines().count(), 1, "{revoked}");
        waiter.expect_line();
        assert_eq!(
            server.client().mutex("job").is_locked().unwrap(),
            second == "-x"
        );
    }
}
