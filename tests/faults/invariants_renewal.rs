//! Promise: only another token ends a hold. After any other failure the renewal is repeated until the deadline.

use std::sync::OnceLock;
use std::thread;
use std::time::Instant;

use test_support::prelude::*;

const STRANGE_REPLIES: [&str; 20] = [
    "-BUSY Redis is busy running a script.",
    "-LOADING Redis is loading the dataset in memory",
    "-READONLY You can't write against a read only replica.",
    "-MISCONF Redis is not able to persist on disk.",
    "-OOM command not allowed when used memory > 'maxmemory'.",
    "-NOREPLICAS Not enough good replicas to write.",
    "-TRYAGAIN Multiple keys request during rehashing of slot",
    "-CLUSTERDOWN Hash slot not served",
    "-MASTERDOWN Link with MASTER is down",
    "-UNKILLABLE Sorry the script already executed write commands.",
    "-NOSCRIPT No matching script. Please use EVAL.",
    "-MOVED 3999 127.0.0.1:1",
    "-NOAUTH Authentication required.",
    "-NOPERM this user has no permissions to run the 'evalsha' command",
    "-ERR max number of clients reached",
    "-ERR something new",
    ":7",
    "$-1",
    "+OK",
    "this is not the protocol",
];

/// Reported as redisson#775, #2515 and #3194.
#[test]
fn failed_renewals_are_repeated_and_the_lock_survives() {
    let bench = ProxiedServer::start();
    let ttl = secs(15);
    let mut faults: Vec<Action> = STRANGE_REPLIES
        .iter()
        .map(|reply| Action::ReplaceReply(format!("{reply}\r\n").into_bytes()))
        .collect();
    faults.extend([
        Action::DropRequest,
        Action::DropReply,
        Action::DisconnectBeforeRequest,
        Action::DisconnectBeforeReply,
        Action::DelayReply(secs(60)),
        Action::DeliverAfterClose,
    ]);
    thread::scope(|scope| {
        for (i, fault) in faults.into_iter().enumerate() {
            let bench = &bench;
            scope.spawn(move || {
                let (name, what) = (format!("m{i}"), format!("renewed after {fault:?}"));
                let is_it = runs_on("renew", &name);
                let rule = bench.proxy.rule(is_it, fault, Times::N(2));
                // A client for each, because they share connections for renewals.
                let client = bench.client_with_ttl(ttl);
                let guard = client.mutex(name).lock().unwrap();
                assert!(rule.wait_hits(2, TIMEOUT), "{what}");
                eventually(&what, || client.metrics().renewals >= 1);
                guard.unlock().unwrap_or_else(|e| panic!("{what}: {e}"));
            });
        }
    });
}

/// The worst moment for an outage is that of a renewal.
#[test]
fn lock_survives_an_outage_of_half_its_ttl() {
    let bench = ProxiedServer::start();
    let ttl = secs(6);
    let began = OnceLock::new();
    let in_outage = move |command: &Request| {
        is_renewal(command) && began.get_or_init(Instant::now).elapsed() < ttl / 2
    };
    let lost = Action::DropRequest;
    let outage = bench.proxy.rule(in_outage, lost, Times::Always);
    let client = bench.client_with_ttl(ttl);
    let guard = client.mutex("m").lock().unwrap();
    eventually("it is renewed, or lost", || {
        client.metrics().renewals > 0 || !guard.is_held()
    });
    assert!(outage.hits() >= 2, "{}", outage.hits());
    guard.unlock().unwrap();
}
