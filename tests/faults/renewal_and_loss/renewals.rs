//! Failed renewals do not end a hold as long as its lease lasts.

use std::thread;
use std::time::Duration;

use leasehold::MutexGuard;
use test_support::prelude::*;

/// Faults that do not say which client has the lock.
fn faults() -> Vec<(&'static str, Action)> {
    let reply = |text: &str| Action::ReplaceReply(format!("{text}\r\n").into_bytes());
    vec![
        ("request-lost", Action::DropRequest),
        ("reply-lost", Action::DropReply),
        ("cut-before", Action::DisconnectBeforeRequest),
        ("cut-after", Action::DisconnectBeforeReply),
        ("late", Action::DelayReply(Duration::from_secs(2))),
        ("twice", Action::DuplicateRequest),
        ("busy", reply("-BUSY Redis is busy running a script")),
        ("loading", reply("-LOADING Redis is loading the dataset")),
        ("tryagain", reply("-TRYAGAIN Multiple keys request")),
        ("clusterdown", reply("-CLUSTERDOWN The cluster is down")),
        ("masterdown", reply("-MASTERDOWN Link with MASTER is down")),
        ("readonly", reply("-READONLY You can't write")),
        ("oom", reply("-OOM command not allowed")),
        ("misconf", reply("-MISCONF Redis is configured to save")),
        ("noreplicas", reply("-NOREPLICAS Not enough good replicas")),
        ("noperm", reply("-NOPERM User has no permissions")),
        ("noscript", reply("-NOSCRIPT No matching script.")),
        ("error", reply("-ERR something new")),
        ("nonsense", reply("+nonsense")),
    ]
}

/// redisson#775, #2515, #3194: renewals ended after a failure.
#[test]
fn renewals_go_on_after_a_failure() {
    let scene = ProxiedServer::start();
    let ttl = Duration::from_secs(6);
    thread::scope(|scope| {
        for (name, action) in faults() {
            let scene = &scene;
            scope.spawn(move || {
                let is_renewal = move |c: &Request| c.runs_on("renew", name);
                let met = scene.proxy.rule(is_renewal, action, Times::Once);
                let client = scene.builder().ttl(ttl).build().unwrap();
                let guard = client.mutex(name).lock().unwrap();
                eventually("the lock is renewed", || {
                    guard
                        .check()
                        .unwrap_or_else(|lost| panic!("{name}: {lost}"));
                    met.hits() == 1 && client.metrics().renewals >= 2
                });
                guard.unlock().unwrap_or_else(|e| panic!("{name}: {e}"));
            });
        }
    });
}

/// redisson PR#3334: a slow script ended all renewals.
#[test]
fn locks_outlive_a_server_that_is_busy_for_seconds() {
    let ttl = Duration::from_secs(15);
    let scene = ProxiedServer::with_args(["--lua-time-limit", "50"]);
    let client = scene.builder().ttl(ttl).build().unwrap();
    let guard = client.mutex("m").lock().unwrap();
    let script = thread::spawn({
        let mut raw = scene.connection();
        raw.set_read_timeout(Some(TIMEOUT)).unwrap();
        move || {
            let mut eval = redis::cmd("EVAL");
            eval.arg("while true do end").arg(0).exec(&mut raw)
        }
    });
    let failures = || client.metrics().renewal_failures;
    eventually("two renewals fail", || failures() >= 2);
    query::<()>(&mut scene.connection(), "SCRIPT KILL");
    script.join().unwrap().unwrap_err();
    eventually("the lock is renewed", || {
        guard.check().unwrap();
        client.metrics().renewals > 0
    });
    guard.unlock().unwrap();
}

/// redisson#6483, #6962: a failed renewal ended those of all locks.
#[test]
fn renewals_without_reply_do_not_delay_those_of_other_locks() {
    let scene = ProxiedServer::start();
    let ttl = Duration::from_secs(4);
    let client = scene.builder().ttl(ttl).build().unwrap();
    let is_silent = |c: &Request| c.runs_on("renew", "m7");
    scene
        .proxy
        .rule(is_silent, Action::DropRequest, Times::Always);
    let lock = |n| client.mutex(format!("m{n}")).lock().unwrap();
    let guards: Vec<MutexGuard> = (0..20).map(lock).collect();
    guards[7].lost().recv_timeout(TIMEOUT).unwrap_err();
    let lost = guards.iter().filter(|guard| !guard.is_held());
    assert_eq!(lost.count(), 1, "{:?}", client.metrics());
}

/// In a process of its own, because each lock has a thread.
#[test]
#[ignore = "child process entry point"]
pub(crate) fn hundreds_of_locks() {
    exit_with_parent();
    let scene = ProxiedServer::start();
    let ttl = Duration::from_secs(12);
    let client = scene.builder().ttl(ttl).build().unwrap();
    let lock = |n| client.mutex(format!("m{n}")).lock().unwrap();
    let guards: Vec<MutexGuard> = (0..300).map(lock).collect();
    scene.proxy.black_hole(true);
    thread::sleep(Duration::from_secs(4));
    scene.proxy.black_hole(false);
    // By then all leases from before the cut are over.
    let _ = guards[0].lost().recv_timeout(ttl);
    let held = guards.iter().filter(|guard| guard.is_held()).count();
    assert_eq!(held, guards.len(), "{:?}", client.metrics());
    send_line("held");
}

#[test]
fn hundreds_of_locks_survive_a_cut_of_four_seconds() {
    let _busy = serialize_cpu_heavy();
    let child = Child::builder(hundreds_of_locks).spawn();
    child.wait_for("held", secs(180));
}
