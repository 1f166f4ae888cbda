//! Each held lock has a watchdog thread, which exits before the release is sent.

use std::{process, thread};

use crossbeam_channel::{Receiver, unbounded};
use leasehold::testing::{entries, suspend};
use leasehold::{Client, Error, ErrorKind, LossReason};
use rustix::process::{Resource, Rlimit, getrlimit, getuid, setrlimit};
use test_support::prelude::*;

/// Thread counts and limits are per process, so these run in child processes.

fn watchdogs(pid: u32) -> usize {
    live_threads(pid, "leasehold-watch").len()
}

fn spawn(role: impl Fn() + Copy, scene: &ProxiedServer) -> Child {
    Child::builder(role).arg(scene.proxy.url()).spawn()
}

/// Counts the child's watchdogs whenever a release arrives, before the proxy forwards it.
fn watchdogs_at_release(scene: &ProxiedServer, child: &Child) -> Receiver<usize> {
    let (sender, counts) = unbounded();
    let pid = child.pid();
    scene.watch(move |command| command.runs("release") && sender.send(watchdogs(pid)).is_ok());
    counts
}

#[test]
#[ignore = "child process entry point"]
fn drop_guard() {
    let builder = Client::builder().url(&child_args()[0]).io_timeout(TIMEOUT);
    let client = builder.ttl(secs(9)).build().unwrap();
    let guard = client.mutex("m").lock().unwrap();
    recv_line();
    assert_eq!(client.metrics().renewals, 0, "the renewal is in flight");
    drop(guard);
    send_line("dropped");
    recv_line();
}

#[test]
fn watchdog_exits_before_the_release_reaches_the_server() {
    let scene = ProxiedServer::start();
    let renewal = scene
        .proxy
        .rule(is_renewal, Action::DelayReply(secs(1)), Times::Once);
    let mut child = spawn(drop_guard, &scene);
    let counts = watchdogs_at_release(&scene, &child);
    assert!(renewal.wait_hit(TIMEOUT));
    assert_eq!(watchdogs(child.pid()), 1);

    child.send_line("drop");
    child.wait_for("dropped", TIMEOUT);
    assert_eq!(counts.try_recv(), Ok(0));
    assert!(!exists(&mut scene.connection(), "m"));
}

#[test]
#[ignore = "child process entry point"]
fn defer_release() {
    let builder = Client::builder().url(&child_args()[0]).io_timeout(secs(2));
    let client = builder.ttl(secs(12)).build().unwrap();
    let guard = client.mutex("m").lock().unwrap();
    recv_line();
    let error = guard.unlock().unwrap_err();
    assert!(error.is_indeterminate(), "{error:?}");
    assert!(client.flush(TIMEOUT));
    send_line("flushed");
    recv_line();
}

#[test]
fn background_release_waits_for_a_stuck_watchdog() {
    let scene = ProxiedServer::start();
    // A slow NOSCRIPT reply followed by an unanswered EVAL outlasts one I/O timeout.
    scene.query::<()>("SCRIPT FLUSH");
    let renewal = scene
        .proxy
        .rule(is_renewal, Action::DelayReply(secs(1)), Times::Once);
    scene.proxy.rule(is_renewal, Action::DropReply, Times::Once);
    let mut child = spawn(defer_release, &scene);
    let counts = watchdogs_at_release(&scene, &child);
    assert!(renewal.wait_hit(TIMEOUT));
    assert_eq!(watchdogs(child.pid()), 1);

    child.send_line("unlock");
    child.wait_for("flushed", TIMEOUT);
    assert_eq!(counts.try_recv(), Ok(0));
    assert!(!exists(&mut scene.connection(), "m"));
}

#[test]
#[ignore = "child process entry point"]
fn hold_many() {
    exit_with_parent();
    let pid = process::id();
    let before = live_threads(pid, "");
    let client = Client::open(&child_args()[0]).unwrap();
    let guards: Vec<_> = (0..100)
        .map(|i| client.mutex(format!("m{i}")).lock().unwrap())
        .collect();
    eventually("100 watchdogs", || watchdogs(pid) == 100);
    drop(guards);
    assert_eq!(watchdogs(pid), 0);

    // Contention spawns further threads, which must exit with their client.
    let guard = client.mutex("m").lock().unwrap().into_owned();
    let other = Client::open(&child_args()[0]).unwrap();
    assert!(
        other
            .mutex("m")
            .try_lock_for(secs(1))
            .unwrap_err()
            .is_busy()
    );
    drop((client, other));
    guard.unlock().unwrap();
    eventually("all threads exit", || live_threads(pid, "") == before);
    send_line("done");
}

#[test]
fn hundred_locks_have_a_hundred_watchdogs_until_released() {
    spawn(hold_many, &ProxiedServer::start()).wait_for("done", TIMEOUT);
}

/// Runs `f` while this process cannot spawn threads.
fn without_new_threads<T>(f: impl FnOnce() -> T) -> T {
    if getuid().is_root() {
        // SAFETY: `setuid` has no memory preconditions. Root is exempt from the limit below.
        assert_eq!(unsafe { libc::setuid(65534) }, 0);
    }
    let limit = getrlimit(Resource::Nproc);
    setrlimit(
        Resource::Nproc,
        Rlimit {
            current: Some(0),
            ..limit
        },
    )
    .unwrap();
    let value = f();
    setrlimit(Resource::Nproc, limit).unwrap();
    value
}

fn is_spawn_failure(error: Error) -> bool {
    error.kind() == ErrorKind::Unavailable && error.to_string().contains("failed to spawn")
}

#[test]
#[ignore = "child process entry point"]
fn fail_starter() {
    let client = Client::open(&child_args()[0]).unwrap();
    let mutex = client.mutex("m");
    assert!(without_new_threads(|| mutex.lock()).is_err_and(is_spawn_failure));
    assert_eq!(entries(&client), 0);
    send_line("failed");
    recv_line();
    mutex.lock().unwrap().unlock().unwrap();
    send_line("recovered");
}

#[test]
fn starter_spawn_failure_fails_before_contacting_redis() {
    let scene = ProxiedServer::start();
    let mut child = spawn(fail_starter, &scene);
    child.wait_for("failed", TIMEOUT);
    assert_eq!(scene.proxy.connections_total(), 0);
    child.send_line("retry");
    child.wait_for("recovered", TIMEOUT);
}

#[test]
#[ignore = "child process entry point"]
fn fail_watchdog() {
    let client = Client::open(&child_args()[0]).unwrap();
    let probe = client.mutex("probe");
    probe.lock().unwrap().unlock().unwrap();
    let survivor = without_new_threads(|| {
        let short = client.mutex("short").with_ttl(secs(60)).lock().unwrap();
        eventually("acquires fail", || {
            probe.try_lock().is_err_and(is_spawn_failure)
        });
        short.check().unwrap();
        suspend(&client, secs(60));
        wait_until_ended(&short);
        assert_eq!(short.check().unwrap_err().reason(), LossReason::Expired);

        let mut survivor = None;
        eventually("no lease awaits a watchdog", || {
            survivor = client.mutex("survivor").try_lock().ok();
            survivor.is_some()
        });
        eventually("acquires fail again", || {
            probe.try_lock().is_err_and(is_spawn_failure)
        });
        survivor.unwrap()
    });
    eventually("the spawn is retried", || watchdogs(process::id()) == 1);
    eventually("acquires succeed", || probe.try_lock().is_ok());
    survivor.unlock().unwrap();
    send_line("done");
}

#[test]
fn watchdog_spawn_failure_fails_acquires_and_reports_expiry() {
    spawn(fail_watchdog, &ProxiedServer::start()).wait_for("done", secs(40));
}

#[test]
fn expiry_during_a_suspend_is_signaled() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let guard = client
        .mutex("m")
        .with_fixed_lease(secs(3600))
        .lock()
        .unwrap();
    // Let the watchdog go to sleep first.
    thread::sleep(ms(200));
    suspend(&client, secs(7200));
    wait_until_ended(&guard);
}

#[test]
fn guard_that_outlives_its_client_is_renewed_and_released() {
    let scene = ProxiedServer::start();
    let client = scene.client_with_ttl(secs(3));
    let guard = client.mutex("m").lock().unwrap();
    drop(client);
    scene.wait_for_renewals(&guard, 2);
    guard.unlock().unwrap();
    assert!(!exists(&mut scene.connection(), "m"));
    eventually("its connections are closed", || {
        scene.proxy.connections() == 0
    });
}
