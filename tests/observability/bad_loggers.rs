//! The user's logger runs on the threads of the client. If it panics or blocks, no lock suffers. A process has one logger, so each
//! of these tests has a process of its own.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::testing::entries;
use test_support::prelude::*;

const TTL: Duration = Duration::from_secs(6);

#[track_caller]
fn play(role: impl Fn() + Copy) {
    // On a busy machine a backtrace takes longer to print than a lease lasts.
    let mut child = Child::builder(role).env("RUST_BACKTRACE", "0").spawn();
    child.wait_for("well", secs(120));
    assert!(child.wait(TIMEOUT).is_some_and(|status| status.success()));
}

struct Logger(fn(&str));

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        (self.0)(&record.args().to_string());
    }

    fn flush(&self) {}
}

/// The logger of this process from now on.
fn log_with(logger: fn(&str)) {
    log::set_logger(Box::leak(Box::new(Logger(logger)))).expect("the first logger");
    log::set_max_level(log::LevelFilter::Trace);
}

static PANICS: AtomicUsize = AtomicUsize::new(0);

fn panic_if(is_it: bool) {
    if is_it {
        PANICS.fetch_add(1, Ordering::SeqCst);
        resume_unwind(Box::new("a logger that panics"));
    }
}

fn is_renewal(command: &Request) -> bool {
    command.runs_on("renew", "m")
}

#[test]
fn logger_that_panics_stops_no_renewal() {
    play(panics_at_renewals);
}

#[test]
#[ignore = "child process entry point"]
fn panics_at_renewals() {
    exit_with_parent();
    log_with(|text| panic_if(text.contains("was not renewed")));
    let scene = ProxiedServer::start();
    scene
        .proxy
        .rule(is_renewal, Action::DisconnectBeforeReply, Times::N(2));
    let client = scene.builder().ttl(TTL).build().unwrap();
    let guard = client.mutex("m").lock().unwrap();
    eventually("the lock is renewed", || {
        guard.check().unwrap();
        client.metrics().renewals >= 3
    });
    assert!(PANICS.load(Ordering::SeqCst) > 0);
    guard.unlock().unwrap();
    send_line("well");
}

#[test]
fn logger_that_blocks_delays_no_drop_and_no_other_lock() {
    play(blocks_at_renewals);
}

#[test]
#[ignore = "child process entry point"]
fn blocks_at_renewals() {
    exit_with_parent();
    static IS_BLOCKED: AtomicBool = AtomicBool::new(false);
    log_with(|text| {
        if text.contains("\"m\"") && text.contains("was not renewed") {
            IS_BLOCKED.store(true, Ordering::SeqCst);
            thread::sleep(secs(600));
        }
    });
    let scene = ProxiedServer::start();
    scene
        .proxy
        .rule(is_renewal, Action::DisconnectBeforeReply, Times::Always);
    let client = scene.builder().ttl(TTL).build().unwrap();
    let guard = client.mutex("m").lock().unwrap();
    eventually("the logger blocks", || IS_BLOCKED.load(Ordering::SeqCst));
    drop(guard);
    assert!(!scene.exists("m"));
    let renewals = client.metrics().renewals;
    let other = client.mutex("other").lock().unwrap();
    eventually("another lock is renewed", || {
        client.metrics().renewals >= renewals + 2
    });
    other.unlock().unwrap();
    drop(client);
    send_line("well");
    // Exit without waiting for the blocked thread.
    std::process::exit(0);
}

/// A full pipe for the log must not cost the lock.
#[test]
fn logger_that_blocks_does_not_stop_the_renewals() {
    play(blocks_once);
}

#[test]
#[ignore = "child process entry point"]
fn blocks_once() {
    exit_with_parent();
    log_with(|text| {
        if text.contains("was not renewed") {
            thread::sleep(secs(600));
        }
    });
    let scene = ProxiedServer::start();
    let failed = scene
        .proxy
        .rule(is_renewal, Action::DisconnectBeforeRequest, Times::N(2));
    let client = scene.builder().ttl(TTL).build().unwrap();
    let guard = client.mutex("m").lock().unwrap();
    assert!(failed.wait_hits(2, TIMEOUT));
    eventually("the lock is renewed", || client.metrics().renewals > 5);
    guard.check().unwrap();
    send_line("well");
    // Exit without waiting for the blocked thread.
    std::process::exit(0);
}

#[test]
fn logger_that_panics_does_not_fail_an_acquire() {
    play(panics_at_acquires);
}

#[test]
#[ignore = "child process entry point"]
fn panics_at_acquires() {
    exit_with_parent();
    log_with(|text| panic_if(text.contains("acquired")));
    let scene = ProxiedServer::start();
    let client = scene.client();
    let guard = client.mutex("m").lock().unwrap();
    assert_eq!(PANICS.load(Ordering::SeqCst), 1);
    guard.unlock().unwrap();
    assert!(!scene.exists("m"));
    assert_eq!(entries(&client), 0);
    send_line("well");
}

/// A second panic would abort the process.
#[test]
fn logger_that_panics_makes_no_drop_panic() {
    play(panics_at_releases);
}

#[test]
#[ignore = "child process entry point"]
fn panics_at_releases() {
    exit_with_parent();
    log_with(|text| panic_if(text.contains("released")));
    let scene = ProxiedServer::start();
    let mutex = scene.client().mutex("m");
    drop(mutex.lock().unwrap());
    let guard = mutex.lock().unwrap();
    let unwound = catch_unwind(AssertUnwindSafe(move || {
        let _guard = guard;
        resume_unwind(Box::new("the user's own panic"));
    }));
    assert!(unwound.is_err());
    assert!(!scene.exists("m"));
    assert_eq!(PANICS.load(Ordering::SeqCst), 2);
    send_line("well");
}

#[test]
fn logger_that_panics_does_not_stop_the_subscriber() {
    play(panics_in_the_subscriber);
}

#[test]
#[ignore = "child process entry point"]
fn panics_in_the_subscriber() {
    exit_with_parent();
    log_with(|_| {
        panic_if(thread::current().name() == Some("leasehold-listen"));
    });
    let scene = ProxiedServer::start();
    let client = scene.client();
    let held = scene
        .direct_client()
        .mutex("m")
        .lock()
        .unwrap()
        .into_owned();
    let mutex = client.mutex("m");
    let waiter = thread::spawn(move || mutex.lock().map(drop));
    let subscribed = || scene.proxy.count(|c| c.name() == "SUBSCRIBE");
    eventually("the client subscribes", || subscribed() == 1);
    scene.proxy.disconnect_all();
    eventually("the client subscribes again", || subscribed() == 2);
    assert!(PANICS.load(Ordering::SeqCst) > 0);
    held.unlock().unwrap();
    waiter.join().unwrap().unwrap();
    send_line("well");
}
