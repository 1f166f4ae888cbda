//! Timeout and label flags, and the wording of configuration errors.

use std::thread;
use std::time::Duration;

use leasehold::testing::Server;
use test_support::prelude::*;

use crate::running::{Running, at, leasehold, output, script};

#[test]
fn timeout_flags_outlast_a_stall_that_exceeds_the_defaults() {
    let server = Server::start_with(["--requirepass", "s3cret"]).unwrap();
    let open = Server::start().unwrap();
    let authenticated = format!("redis://:s3cret@127.0.0.1:{}/", server.port());
    // The first server stalls during AUTH, and the second during a request.
    for (server, url, flag) in [
        (&server, authenticated, "--connect-timeout=60"),
        (&open, open.url(), "--io-timeout=60"),
    ] {
        server.pause().unwrap();
        let mut patient = Running::start(at(&url, &["list", flag]));
        let shown = output(at(&url, &["list"]));
        thread::sleep(Duration::from_secs(1));
        server.resume().unwrap();
        assert!(shown.err.contains("timed out"), "{shown:?}");
        assert!(patient.wait().success(), "{flag}: {}", patient.errors());
    }
}

#[test]
fn label_flag_overrides_its_variable_on_either_side_of_the_subcommand() {
    let server = Server::start().unwrap();
    for (run, expected) in [
        ("run", "nightly"),
        ("run --label manual", "manual"),
        ("--label manual run", "manual"),
    ] {
        let line = format!("LEASEHOLD_LABEL=nightly $LEASEHOLD {run} job -- $LEASEHOLD show job");
        let shown = output(script(&server, "sh", &line));
        assert!(shown.out.contains(expected), "{run}: {shown:?}");
    }
}

#[test]
fn errors_name_flags_instead_of_library_options() {
    let server = Server::start().unwrap();
    for line in [
        "run --connect-timeout 0",
        "run --io-timeout 1h",
        "run --label \t",
        "run --map-address a=b",
        "run --user job",
        "run --cert file",
        "run --key file",
        "run --max-hold 1ms",
        "run --max-ttl 1m",
        "run --hold-at-least 0",
        "run --restart-quarantine --cluster redis://localhost",
        "run --min-replicas 1 --redlock redis://localhost",
        "once --keep 1ms",
    ] {
        let words: Vec<_> = line.split(' ').chain(["job", "--", "true"]).collect();
        let shown = output(leasehold(&server, &words));
        assert_eq!(shown.code, Some(64), "{shown:?}");
        assert!(
            shown.err.contains(words[1]) && !shown.err.contains('_'),
            "{shown:?}"
        );
    }
    let run = ["run", "--max-hold=1ms", "\": max_hold", "--", "true"];
    let error = output(leasehold(&server, &run)).err;
    assert!(
        error.contains(r#""\": max_hold": --max-hold is"#),
        "{error}"
    );
    let findings = output(leasehold(&server, &["doctor", "--json"])).out;
    assert!(findings.contains("--restart-quarantine"), "{findings}");
}

#[test]
fn evicted_lock_mentions_eviction_and_doctor() {
    // With the short TTL a renewal detects the loss; with the long one the release does.
    for (ttl, input) in [("--ttl=6", ""), ("--ttl=10m", "go\n")] {
        let server = Server::start_with(["--maxmemory-policy", "volatile-lru"]).unwrap();
        let run = ["run", ttl, "job", "-c", "echo up; read go"];
        let mut running = Running::start(leasehold(&server, &run));
        assert_eq!(running.expect_line(), "up");
        server.query::<()>("CONFIG SET maxmemory 1");
        eventually("the lock is evicted", || {
            !server.query::<bool>("EXISTS job")
        });
        server.query::<()>("CONFIG SET maxmemory 0");
        running.write(input);
        assert_eq!(running.wait().code(), Some(75));
        let error = running.errors();
        assert!(
            error.contains("evict") && error.contains("'leasehold doctor'"),
            "{error}"
        );
    }
}
