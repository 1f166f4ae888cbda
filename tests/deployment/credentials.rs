//! Credential rotation, and held locks while new connections cannot authenticate.

use std::error::Error as _;

use leasehold::connection::{ConnectionManager, Credentials};
use parking_lot::Mutex;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

fn set_password(node: &ProxiedServer, version: usize) {
    let rules = portable_acl(&format!("on resetpass >s3cret{version} ~* &* +@all"));
    node.query::<()>(&format!("ACL SETUSER job {rules}"));
}

fn authenticated(node: &ProxiedServer) -> ClientBuilder {
    set_password(node, 0);
    node.builder_as("job", "s3cret0").ttl(secs(3))
}

/// See <https://github.com/envoyproxy/ratelimit/issues/1224>.
#[test]
fn held_locks_share_one_connection_after_a_password_change() -> TestResult {
    let node = ProxiedServer::start();
    let client = authenticated(&node).build()?;
    let lock = |i| client.mutex(format!("job:{i}")).lock().unwrap();
    let guards: Vec<_> = (0..8).map(lock).collect();
    let run = client.job("once").begin(Wait::default())?.unwrap();
    set_password(&node, 1);
    wait_for_renewals(&client, 9 * 4);
    run.transaction::<()>(redis::pipe().set("data", 1))?;
    run.complete()?;
    guards.into_iter().try_for_each(|guard| guard.unlock())?;
    assert!((0..8).all(|i| !node.exists(&format!("job:{i}"))));
    Ok(())
}

#[rstest]
#[case::standalone(Standalone::start())]
#[ignore = "long level"]
#[case::sentinel(Sentinel::start())]
#[ignore = "long level"]
#[case::cluster(Cluster::with_args([]))]
fn held_lock_survives_a_failing_provider(#[case] servers: impl Topology) -> TestResult {
    try_each(LockType::ALL, |kind| {
        let vault = Arc::new(());
        let handle = Arc::downgrade(&vault);
        let builder = servers.builder().credentials_provider(move || {
            handle.upgrade().ok_or("the vault is gone")?;
            Ok(Credentials::new("any").with_username("default"))
        });
        let client = builder.ttl(secs(6)).build()?;
        let guard = kind.of(&client, &format!("{kind:?}")).lock()?;
        drop(vault);
        wait_for_renewals(&client, 1);
        Ok(guard.unlock()?)
    })
}

#[test]
#[ignore = "long level"]
fn invalidated_connection_serves_while_new_ones_are_denied() -> TestResult {
    let node = ProxiedServer::start();
    let client = authenticated(&node).build()?;
    let guard = client.mutex("job").lock()?;
    // If connecting is slow, the first renewal borrows the connection of the acquire.
    eventually("a second connection carries a renewal", || {
        let clients = node.query::<String>("CLIENT LIST");
        clients.matches("cmd=eval").count() == 2
    });
    set_password(&node, 1);
    assert!(inject_once(&node, "renew", Action::DisconnectBeforeRequest).wait_hit(TIMEOUT));
    wait_for_renewals(&client, 1);
    probe(&client, "other")?;
    wait_for_renewals(&client, 1);
    guard.unlock()?;
    assert!(!node.exists("job"));
    Ok(())
}

#[test]
fn demotion_prevents_the_fallback_and_the_loss_reports_why() -> TestResult {
    let node = ProxiedServer::start();
    let client = authenticated(&node).build()?;
    let guard = client.mutex("job").lock()?;
    wait_for_renewals(&client, 1);
    set_password(&node, 1);
    inject_once(&node, "renew", reply_with("-READONLY replica"));
    wait_until_ended(guard.lease());
    let lost = guard.check().unwrap_err();
    assert_eq!(lost.loss_reason(), Some(LossReason::Expired));
    let error = guard.unlock().unwrap_err();
    for error in [&lost, &error] {
        assert_contains(error, "last renewal error: ");
        assert!(error.source().is_none(), "{error:?}");
    }
    assert_no_secret((lost, error));
    Ok(())
}

#[rstest]
#[case::error(|| Err("sealed".into()), "sealed")]
#[ignore = "long level"]
#[case::panic(|| panic!("broken"), "panicked")]
fn provider_failure_is_access_denied(
    #[case] provider: fn() -> TestResult<Credentials>,
    #[case] message: &str,
) {
    let node = ProxiedServer::start();
    let builder = node.builder().credentials_provider(provider);
    let error = assert_fails_fast(builder.connect_timeout(TIMEOUT), ErrorKind::AccessDenied);
    assert_contains(error, message);
}

#[test]
fn hung_provider_blocks_neither_renewals_nor_callers() -> TestResult {
    static GATE: Mutex<()> = Mutex::new(());
    let node = ProxiedServer::start();
    let builder = authenticated(&node).credentials_provider(|| {
        drop(GATE.lock());
        Ok(Credentials::new("s3cret0"))
    });
    let client = builder.clone().ttl(secs(6)).build()?;
    let guard = client.mutex("job").lock()?;
    let _closed = GATE.lock();
    let result = join_thread(thread::spawn(|| builder.build()?.ping()));
    assert_fails(result, ErrorKind::Unavailable);
    wait_for_renewals(&client, 1);
    Ok(guard.unlock()?)
}

const FALLBACK_WARNING: &str = "existing connections";

/// Records all messages, and never returns from the warning about the fallback.
struct Logger(Mutex<String>);

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let message = record.args().to_string();
        self.0.lock().push_str(&message);
        while message.contains(FALLBACK_WARNING) {
            thread::park();
        }
    }

    fn flush(&self) {}
}

#[test]
#[ignore = "long level"]
fn lock_survives_ten_rotations_without_leaking_a_secret() {
    static LOG: Logger = Logger(Mutex::new(String::new()));
    static VERSION: AtomicUsize = AtomicUsize::new(0);
    let current = || Credentials::new(format!("s3cret{}", VERSION.load(Ordering::SeqCst)));
    let warnings = || LOG.0.lock().matches(FALLBACK_WARNING).count();
    isolated(|| -> TestResult {
        log::set_logger(&LOG).unwrap();
        log::set_max_level(log::LevelFilter::Trace);
        let node = ProxiedServer::start();
        let builder = authenticated(&node).credentials_provider(move || Ok(current()));
        let client = builder.clone().build()?;
        let guard = client.mutex("job").lock()?;
        set_password(&node, 1);
        wait_for_renewals(&client, 2);
        eventually("the fallback is logged", || warnings() > 0);
        for version in 1..=10 {
            set_password(&node, version);
            assert!(node.query::<u32>("CLIENT KILL USER job") > 0);
            assert_fails(client.ping(), ErrorKind::AccessDenied);
            VERSION.store(version, Ordering::SeqCst);
            wait_for_renewals(&client, 1);
        }
        assert_no_secret((builder, &client, &guard, current()));
        guard.unlock()?;
        assert_no_secret(LOG.0.lock());
        assert_eq!(warnings(), 1);
        Ok(())
    });
}

#[test]
fn debug_output_shows_names_but_no_password() -> TestResult {
    let server = Server::start_with(["--requirepass", SECRET])?;
    let url = with_credentials(&server.url(), "default:s3cret");
    let builder = Client::builder().url(&url).namespace("billing");
    let client = builder.clone().build()?;
    let mutex = client.mutex("order:1");
    let guard = mutex.lock()?;
    let manager = ConnectionManager::open(&url)?;
    let pool = r2d2::Pool::builder().max_size(1).build(manager.clone())?;
    let port = &server.port().to_string();
    for (output, expected) in [
        (format!("{builder:?}"), "billing"),
        (format!("{client:?}"), port),
        (format!("{mutex:?}"), "order:1"),
        (format!("{guard:?}"), "order:1"),
        (format!("{:?}", client.multi_mutex(["a:1"]).lock()?), "a:1"),
        (format!("{manager:?}"), port),
        (format!("{pool:?}"), port),
        (format!("{:?}", *pool.get()?), port),
        (format!("{:?}", mutex.inspect()?), "order:1"),
    ] {
        assert_contains(&output, expected);
        assert_no_secret(output);
    }
    Ok(())
}

/// Returns the error of a client that logs in with `userinfo`, which must not reveal the password.
fn rejection<T: Topology>(userinfo: &str, provided: Option<Credentials>) -> String {
    let servers = T::start();
    let rules = portable_acl(&format!("on >{SECRET} ~* &* +@all"));
    let server = &servers.node().server;
    server.query::<()>(&format!("ACL SETUSER job {rules}"));
    let mut builder = builder_from_spec(&with_credentials(&servers.spec(), userinfo));
    if let Some(credentials) = provided {
        builder = builder.credentials_provider(move || Ok(credentials.clone()));
    }
    assert_fails_fast(builder, ErrorKind::AccessDenied).to_string()
}

#[rstest]
#[case::password_without_colon("s3cret", None, "redis://:PASSWORD@host")]
#[ignore = "long level"]
#[case::space("job:s3cret%20", None, "the password begins or ends with a space")]
#[ignore = "long level"]
#[case::newline("job", Some(Credentials::new("s3cret\n")), "the password begins")]
#[ignore = "long level"]
#[case::byte_order_mark("job", Some(Credentials::new("\u{feff}s3cret")), "the password begins")]
#[ignore = "long level"]
#[case::user("job", Some(Credentials::new(SECRET).with_username("job\r")), "a carriage return")]
#[ignore = "long level"]
#[case::merely_wrong("job:s3cret1", None, "check the credentials")]
fn wrong_password_names_its_likely_cause(
    #[case] userinfo: &str,
    #[case] provided: Option<Credentials>,
    #[case] hint: &str,
    #[values(rejection::<Standalone>, rejection::<Redlock>)] rejection: fn(
        &str,
        Option<Credentials>,
    ) -> String,
) {
    let error = rejection(userinfo, provided);
    assert_contains(&error, "WRONGPASS");
    assert_contains(&error, hint);
}
