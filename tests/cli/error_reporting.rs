//! Messages and exit codes report what really happened.

use leasehold::testing::Server;
use test_support::prelude::*;

use crate::running::{Running, leasehold, output, script};

#[test]
fn user_data_is_never_rewritten() {
    let server = Server::start().unwrap();
    server.query::<()>("SET max_ttl_job data");
    for (line, expected) in [
        ("run max_ttl_job -- true", "\"max_ttl_job\""),
        ("run --lease 1ms lease_max_ttl -- true", "\"lease_max_ttl\""),
        ("run job -- ./min_replicas", "./min_replicas"),
        ("restart_quarantine", "'restart_quarantine'"),
    ] {
        let shown = output(leasehold(&server, &line.split(' ').collect::<Vec<_>>()));
        assert!(shown.err.contains(expected), "{}", shown.err);
    }
}

#[test]
fn invalid_option_is_reported_with_its_flag() {
    let server = Server::start().unwrap();
    for flag in ["--ttl", "--lease", "--max-hold", "--max-ttl", "--keep"] {
        let shown = output(leasehold(
            &server,
            &["once", flag, "1ms", "job", "--", "true"],
        ));
        assert_eq!(shown.code, Some(64));
        assert!(shown.err.contains(flag), "{flag}: {}", shown.err);
    }
}

#[test]
fn lock_lost_behind_a_closed_connection_exits_with_75() {
    let server = Server::start().unwrap();
    let run = ["run", "--ttl", "10m", "job", "-c", "echo up; read go"];
    let mut running = Running::start(leasehold(&server, &run));
    assert_eq!(running.expect_line(), "up");
    server.query::<()>("CLIENT KILL TYPE normal");
    server.query::<()>("SET job other PX 60000");
    running.write("go\n");
    assert_eq!(running.wait().code(), Some(75));
}

/// Limits threads through address space, because `ulimit -u` is per user and exempts root.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs ulimit -v")]
fn thread_limit_is_reported_without_a_panic() {
    const STACK_KIB: u64 = 512 * 1024;
    let server = Server::start().unwrap();
    for threads in 0..16 {
        let line = format!(
            "ulimit -v {}; MALLOC_ARENA_MAX=1 RUST_MIN_STACK={} $LEASEHOLD run -n job -- true",
            threads * STACK_KIB + STACK_KIB / 2,
            STACK_KIB * 1024,
        );
        let shown = output(script(&server, "sh", &line));
        let error = &shown.err;
        assert!(!error.contains("panicked"), "{threads}: {error}");
        if shown.code == Some(0) {
            assert!(threads > 0, "the limit has no effect");
            return;
        }
        assert_eq!(shown.code, Some(69), "{threads}: {error}");
        assert!(
            error.contains("thread") && error.contains("os error"),
            "{threads}: {error}"
        );
    }
    panic!("no limit was high enough");
}
