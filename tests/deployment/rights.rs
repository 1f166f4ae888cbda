//! Users with few rights. The rights that the guide lists are enough for all locks, and each of them is necessary.

use std::thread;
use std::time::Duration;

use leasehold::testing::{Server, entries};
use leasehold::{Client, Error, ErrorKind, LossReason};
use redis::Connection;
use test_support::prelude::*;

const GUIDE: &str = include_str!("../../src/guide/servers.md");

/// Without these, locks work, but waiters are not notified.
const FOR_NOTIFICATIONS: [&str; 2] = ["publish", "subscribe"];

/// The line in the guide, for a user `locks`.
fn documented() -> String {
    let mut lines = GUIDE.lines().filter(|line| line.starts_with("ACL SETUSER"));
    let line = lines.next().expect("the line in the guide");
    assert!(lines.next().is_none());
    line.replace("locks on", "locks reset on")
        .replace("PASSWORD", "s3cret")
}

struct Bench {
    server: Server,
    raw: Connection,
}

impl Bench {
    fn start() -> Bench {
        let server = Server::start().unwrap();
        let mut raw = connect(&server.url());
        query::<()>(&mut raw, &documented());
        Bench { server, raw }
    }

    fn url(&self) -> String {
        format!("redis://locks:s3cret@127.0.0.1:{}/", self.server.port())
    }

    fn client(&self) -> Client {
        let ttl = Duration::from_millis(1500);
        let builder = Client::builder().url(&self.url()).ttl(ttl);
        builder.namespace("billing").build().unwrap()
    }
}

/// Uses a lock of this kind in every way. Returns the first error.
fn use_all(kind: LockType, one: &Client, two: &Client) -> Result<(), Error> {
    let name = format!("{kind:?}");
    let lock = kind.of(one, &name);
    let rival = kind.conflicting().of(two, &name);
    let held = lock.lock()?;
    let attempts = || one.metrics().renewals + one.metrics().renewal_failures;
    let before = attempts();
    eventually("a renewal is tried", || attempts() > before);
    held.verify()?;
    lock.inspect()?;
    thread::scope(|scope| {
        let waiter = scope.spawn(|| rival.try_lock_for(secs(60)).map(drop));
        eventually("a thread waits", || {
            entries(two) > 0 || waiter.is_finished()
        });
        held.unlock()?;
        waiter.join().unwrap()
    })?;
    let fixed = lock.clone().with_fixed_lease(secs(10)).lock()?;
    fixed.extend(secs(20))?;
    assert!(lock.force_unlock()?);
    match fixed.unlock() {
        Err(error) if error.loss_reason() == Some(LossReason::Revoked) => {}
        other => return other,
    }
    let write = redis::pipe().set("billing:data", 1).clone();
    if kind == LockType::Once {
        let once = one.once("completes");
        once.call_once(|run| run.transaction::<()>(&write))?;
        once.get()?;
        once.history()?;
        once.forget()?;
    }
    if kind.is_rw() {
        let writer = one.rw_lock("converts").write()?;
        writer.transaction::<()>(&write)?;
        drop(writer.downgrade()?);
    }
    if kind.is_semaphore() {
        one.semaphore("sized", 2).set_permits(3)?;
    }
    lock.try_lock_for(TIMEOUT)?.unlock()
}

#[test]
fn documented_rights_are_enough_for_all_locks() {
    let bench = Bench::start();
    let (one, two) = (bench.client(), bench.client());
    one.ping().unwrap();
    for kind in LockType::ALL {
        use_all(kind, &one, &two).unwrap_or_else(|e| panic!("{kind:?}: {e}"));
    }
    assert_eq!(one.metrics().renewal_failures, 0);
}

#[test]
fn each_missing_right_is_reported_as_unsupported() {
    let line = documented();
    let rights = line.split(" +").skip(1);
    thread::scope(|scope| {
        for missing in rights.filter(|right| !FOR_NOTIFICATIONS.contains(right)) {
            scope.spawn(move || {
                let mut bench = Bench::start();
                query::<()>(&mut bench.raw, &format!("ACL SETUSER locks -{missing}"));
                let (one, two) = (bench.client(), bench.client());
                let errors = LockType::ALL.into_iter().map(|kind| {
                    query::<()>(&mut bench.raw, "SCRIPT FLUSH");
                    use_all(kind, &one, &two)
                });
                let error = errors
                    .chain([one.ping().map(drop)])
                    .find_map(Result::err)
                    .unwrap_or_else(|| panic!("{missing} is not needed"));
                assert_eq!(error.kind(), ErrorKind::Unsupported, "{missing}: {error}");
                assert!(!error.is_retryable());
                let text = format!("{error:?}");
                assert!(
                    text.contains("ACL permissions") && !text.contains("s3cret"),
                    "{text}"
                );
            });
        }
    });
}

#[test]
fn quorum_needs_two_more_documented_rights() {
    let besides = "~leasehold:lh:boot +info";
    assert!(GUIDE.contains(&format!("`{besides}`")));
    let mut bench = Bench::start();
    let builder = Client::builder()
        .redlock([bench.url()])
        .namespace("billing");
    let quorum = builder.build().unwrap();
    for (rights, expected) in [
        ("+info", Some(ErrorKind::AccessDenied)),
        ("~leasehold:lh:boot", Some(ErrorKind::Unsupported)),
        (besides, None),
    ] {
        query::<()>(&mut bench.raw, &format!("{} {rights}", documented()));
        let result = quorum.bootstrap().and_then(|()| {
            let held = quorum.mutex("job").lock()?;
            held.verify()?;
            held.unlock()
        });
        assert_eq!(result.err().map(|error| error.kind()), expected, "{rights}");
    }
}

#[test]
fn disabled_command_is_unsupported() {
    for (command, expected) in [("EVALSHA", "EVALSHA"), ("TIME", "script")] {
        let server = Server::start_with(["--rename-command", command, ""]).unwrap();
        let error = Client::open(&server.url())
            .unwrap()
            .mutex("job")
            .try_lock()
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn lock_survives_temporarily_missing_rights() {
    let mut bench = Bench::start();
    let client = bench.client();
    let mutex = client.mutex("job").with_ttl(Duration::from_secs(9));
    let guard = mutex.lock().unwrap();
    query::<()>(&mut bench.raw, "ACL SETUSER locks -get");
    eventually("a renewal was refused", || {
        client.metrics().renewal_failures >= 1
    });
    query::<()>(&mut bench.raw, "ACL SETUSER locks +get");
    eventually("the lock is renewed", || client.metrics().renewals >= 1);
    guard.unlock().unwrap();
}

#[test]
fn keys_that_the_user_may_not_touch_are_access_denied() {
    let bench = Bench::start();
    let client = Client::open(&bench.url()).unwrap();
    let (took, result) = timed(|| on_other_thread(|| client.mutex("other").lock().map(drop)));
    assert_eq!(result.unwrap_err().kind(), ErrorKind::AccessDenied);
    assert!(took < secs(10), "{took:?}");
}
