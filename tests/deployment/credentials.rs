//! Rotating credentials, and held locks while new connections cannot authenticate.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::thread;

use leasehold::{Client, ClientBuilder, Credentials, Error, ErrorKind, LossReason};
use parking_lot::Mutex;
use test_support::prelude::*;

fn set_password(scene: &ProxiedServer, version: u32) {
    scene.query::<()>(&format!(
        "ACL SETUSER job on resetpass >s3cret{version} ~* &* +@all"
    ));
}

fn authenticated(scene: &ProxiedServer) -> ClientBuilder {
    set_password(scene, 0);
    let url = scene.proxy.url().replace("://", "://job:s3cret0@");
    Client::builder().url(&url).ttl(ms(3000))
}

fn await_renewals(client: &Client, count: u64) {
    let target = client.metrics().renewals + count;
    eventually_within(secs(30), "leases are renewed", || {
        client.metrics().renewals >= target
    });
}

/// See envoyproxy/ratelimit#1224.
#[test]
fn held_locks_share_one_connection_after_a_password_change() {
    let scene = ProxiedServer::start();
    let client = authenticated(&scene).build().unwrap();
    let guards: Vec<_> = (0..8)
        .map(|i| client.mutex(format!("job{i}")).lock().unwrap())
        .collect();
    let run = client.once("once").begin().unwrap().unwrap();
    set_password(&scene, 1);
    await_renewals(&client, 9 * 4);
    run.transaction::<()>(redis::pipe().set("data", 1)).unwrap();
    run.complete().unwrap();
    for guard in guards {
        guard.unlock().unwrap();
    }
}

matrix!(held_lock_survives_a_failing_provider, standalone: Standalone, sentinel: Sentinel, cluster: Cluster);
fn held_lock_survives_a_failing_provider<T: Topology>(servers: &T, kind: LockType) {
    let failures = Arc::new(AtomicU32::new(0));
    let is_failing = failures.clone();
    let client = servers
        .builder()
        .ttl(ms(3000))
        .credentials_provider(move || {
            if is_failing.load(SeqCst) > 0 {
                return Err("the vault is sealed".into());
            }
            Ok(Credentials::new("any").with_username("default"))
        })
        .build()
        .unwrap();
    let guard = kind.of(&client, "job").lock().unwrap();
    failures.store(1, SeqCst);
    await_renewals(&client, 1);
    guard.unlock().unwrap();
}

#[test]
fn invalidated_connection_serves_only_held_locks() {
    let scene = ProxiedServer::start();
    let client = authenticated(&scene).build().unwrap();
    let guard = client.mutex("job").lock().unwrap();
    await_renewals(&client, 1);
    set_password(&scene, 1);
    assert!(
        scene
            .proxy
            .rule(is_renewal, Action::DisconnectBeforeRequest, Times::Once)
            .wait_hit(TIMEOUT)
    );
    await_renewals(&client, 1);
    assert_eq!(
        error_kind(client.mutex("other").try_lock()),
        Some(ErrorKind::AccessDenied)
    );
    await_renewals(&client, 1);
    guard.unlock().unwrap();
}

#[test]
fn demotion_prevents_the_fallback_and_the_loss_reports_why() {
    let scene = ProxiedServer::start();
    let client = authenticated(&scene).build().unwrap();
    let guard = client.mutex("job").lock().unwrap();
    await_renewals(&client, 1);
    set_password(&scene, 1);
    let demoted = Action::ReplaceReply(b"-READONLY replica\r\n".to_vec());
    scene.proxy.rule(is_renewal, demoted, Times::Once);
    eventually_within(secs(30), "the lock is lost", || !guard.is_held());
    let lost = guard.check().unwrap_err();
    assert_eq!(lost.reason(), LossReason::Expired);
    let source = lost.source().unwrap().downcast_ref::<Error>().unwrap();
    assert!(lost.to_string().contains(&source.to_string()), "{lost}");
    let error = guard.unlock().unwrap_err();
    assert!(error.source().is_some());
    assert!(!format!("{lost:?} {error:?}").contains("s3cret"));
}

#[test]
fn provider_error_or_panic_is_access_denied() {
    let scene = ProxiedServer::start();
    for (builder, expected) in [
        (
            scene
                .builder()
                .credentials_provider(|| Err("sealed".into())),
            "sealed",
        ),
        (
            scene.builder().credentials_provider(|| panic!("broken")),
            "panicked",
        ),
    ] {
        let client = builder.connect_timeout(TIMEOUT).build().unwrap();
        let error = client.mutex("job").lock().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AccessDenied);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn hung_provider_blocks_neither_renewals_nor_callers() {
    let scene = ProxiedServer::start();
    let gate = Arc::new(Mutex::new(()));
    let provider_gate = gate.clone();
    let builder = authenticated(&scene)
        .ttl(ms(6000))
        .credentials_provider(move || {
            drop(provider_gate.try_lock_for(secs(60)));
            Ok(Credentials::new("s3cret0"))
        });
    let client = builder.clone().build().unwrap();
    let guard = client.mutex("job").lock().unwrap();
    let _closed = gate.lock();
    let (took, result) = timed(|| builder.build().unwrap().ping());
    assert_eq!(error_kind(result), Some(ErrorKind::Unavailable));
    assert!(took < secs(10), "{took:?}");
    await_renewals(&client, 1);
    guard.unlock().unwrap();
}

static LOG: Mutex<String> = Mutex::new(String::new());

/// Records all messages, and never returns from the warning about the fallback.
struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let message = record.args().to_string();
        LOG.lock().push_str(&message);
        while message.contains("existing connections") {
            thread::park();
        }
    }

    fn flush(&self) {}
}

#[test]
#[ignore = "child process entry point"]
fn rotate() {
    exit_with_parent();
    static VERSION: AtomicU32 = AtomicU32::new(0);
    log::set_logger(&Logger).unwrap();
    log::set_max_level(log::LevelFilter::Trace);
    let scene = ProxiedServer::start();
    let current = || Credentials::new(format!("s3cret{}", VERSION.load(SeqCst)));
    let builder = authenticated(&scene).credentials_provider(move || Ok(current()));
    let client = builder.clone().build().unwrap();
    let guard = client.mutex("job").lock().unwrap();
    set_password(&scene, 1);
    await_renewals(&client, 2);
    eventually("the fallback is logged", || {
        LOG.lock().contains("existing connections")
    });
    for version in 1..=10 {
        set_password(&scene, version);
        assert!(scene.query::<u32>("CLIENT KILL USER job") > 0);
        let error = client.ping().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::AccessDenied);
        log::info!("{error:?} {:?} {:?}", error.source(), current());
        VERSION.store(version, SeqCst);
        await_renewals(&client, 1);
    }
    log::info!("{builder:?} {client:?} {guard:?}");
    guard.unlock().unwrap();
    let log = LOG.lock().clone();
    assert!(!log.contains("s3cret"), "{log}");
    assert_eq!(log.matches("existing connections").count(), 1);
    drop(scene);
    send_line("done");
}

#[test]
fn lock_survives_ten_rotations_without_leaking_a_secret() {
    Child::builder(rotate).spawn().wait_for("done", secs(120));
}
