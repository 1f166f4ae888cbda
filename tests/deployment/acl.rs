//! The ACL permissions that the guide lists are both sufficient and necessary.

use leasehold::__private::summarize;
use leasehold::inspect::LockKind;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

const GUIDE: &str = include_str!("../../src/guide/servers.md");

/// Locks work without these, with less protection or speed, or with fewer ways to inspect them.
const OPTIONAL: [&str; 9] = [
    "hello",
    "blpop",
    "rpush",
    "info",
    "wait",
    "hlen",
    "zcard",
    "scan",
    "pubsub|numsub",
];

fn documented_acl() -> String {
    let mut commands = GUIDE.lines().filter(|line| line.starts_with("ACL SETUSER"));
    let acl = portable_acl(commands.next().unwrap());
    assert_eq!(commands.next(), None);
    acl.replace("PASSWORD", SECRET)
}

fn minimal_acl() -> String {
    let acl = documented_acl();
    let rules = acl.split(" +").filter(|rule| !OPTIONAL.contains(rule));
    rules.collect::<Vec<_>>().join(" +")
}

/// Starts a server with the minimal user, modified by `rules`. Returns that user's URL too.
fn start(rules: &str) -> (Server, String) {
    let server = Server::start().unwrap();
    server.query::<()>("ACL SETUSER locks reset");
    server.query::<()>(&format!("{} {rules}", minimal_acl()));
    let url = with_credentials(&server.url(), "locks:s3cret");
    (server, url)
}

fn client(url: &str) -> Client {
    let builder = Client::builder().url(url).namespace("billing");
    builder.build().unwrap()
}

/// Calls every operation of every lock type, and returns the first error.
fn use_everything(url: &str) -> leasehold::Result<()> {
    let (client, other) = (client(url), client(url));
    for kind in LockType::ALL {
        let lock = kind.of(&client, &format!("{kind:?}"));
        let rival = kind.conflicting().of(&other, lock.name());
        let guard = lock.lock()?;
        guard.verify()?;
        let waiter = thread::spawn(move || rival.try_lock_for(TIMEOUT)?.unlock());
        let is_queued = || lock.inspect().map_or(true, |info| info.waiter_count > 0);
        eventually("it is queued", || is_queued() || waiter.is_finished());
        lock.inspect()?;
        guard.unlock()?;
        join_thread(waiter)?;

        let fixed = lock.clone().with_options(fixed_lease(secs(30))).lock()?;
        fixed.extend(secs(60))?;
        assert!(lock.force_unlock()?);
        let error = fixed.unlock().unwrap_err();
        if error.loss_reason() != Some(LossReason::Revoked) {
            return Err(error);
        }
        lock.try_lock_for(TIMEOUT)?.unlock()?;
    }
    let write = redis::pipe().set("billing:data", 1).clone();
    let job = client.job("job").with_retention(Duration::MAX);
    job.run(|run| run.transaction::<()>(&write))?;
    job.inspect()?;
    job.history()?;
    job.forget()?;
    let value = client.shared_value::<u32>("value");
    value.update(|count| *count += 1)?;
    value.get()?;
    client.query::<()>(&write)?;
    value.remove()?;
    let writer = client.rw_lock("job").write()?;
    writer.transaction::<()>(&write)?;
    writer.downgrade()?.unlock()?;
    client.semaphore("job", 2).acquire()?.release()?;
    client.ping().map(drop)
}

#[test]
fn documented_permissions_are_sufficient() -> TestResult {
    let (_server, url) = start("");
    use_everything(&url)?;
    try_each(LockType::ALL, |kind| {
        let (client, name) = (client(&url), format!("{kind:?}"));
        let guard = kind.of(&client, &name).with_ttl(secs(6)).lock()?;
        wait_for_renewals(&client, 1);
        assert_eq!(client.metrics().renewal_failures, 0);
        Ok(guard.unlock()?)
    })
}

#[test]
#[ignore = "long level"]
fn only_the_inspection_of_a_crowd_needs_the_commands_that_count() -> TestResult {
    let (server, url) = start("");
    let semaphore = client(&url).semaphore("job", 100);
    let _permits: Vec<_> = (0..100).map(|_| semaphore.acquire().unwrap()).collect();
    let enqueue = "local now = redis.call('TIME')[1]
        for i = 1, 1500 do
          redis.call('ZADD', KEYS[1], i, '1/100:' .. i)
          redis.call('HSET', KEYS[2], '1/100:' .. i, 'polled=' .. now + 3600 .. '000 channel=c')
        end";
    let keys = ["queue", "waiters"].map(|key| format!("{{billing:job}}:lh:sem:{key}"));
    redis::Script::new(enqueue)
        .key(&keys)
        .invoke::<()>(&mut server.connection())?;
    let summarize = || summarize(&client(&url), "job", LockKind::Semaphore);

    assert_fails(semaphore.try_acquire_for(ms(100)), ErrorKind::TimedOut);
    assert_fails(semaphore.inspect(), ErrorKind::Unsupported);
    assert_fails(summarize(), ErrorKind::Unsupported);

    server.query::<()>(&documented_acl());
    assert_eq!(client(&url).list("*")?.len(), 1);
    assert_eq!(semaphore.inspect()?.waiter_count, 1500);
    assert_eq!(summarize()?.holder_count, 100);
    Ok(())
}

#[test]
fn doctor_asks_the_documented_user_for_no_more_permissions() -> TestResult {
    let (_server, url) = start("+info");
    let findings = client(&url).doctor()?;
    let asks_for_more = findings.iter().any(|f| f.remedy.contains("grant"));
    assert!(!asks_for_more, "{findings:?}");
    Ok(())
}

/// This omits the rules for channels, as the guide says to do on Redis 6.0.
#[test]
fn shared_value_needs_no_channels() -> TestResult {
    let server = Server::start()?;
    let acl = documented_acl().replace("resetchannels", "");
    server.query::<()>(&acl.replace("&leasehold:*", ""));
    let client = client(&with_credentials(&server.url(), "locks:s3cret"));
    let value = client.shared_value::<u32>("value");
    value.set(&1)?;
    value.update(|count| *count += 1)?;
    assert_eq!(value.get()?, 2);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn each_documented_permission_is_necessary() {
    // Without these, waiters fall back to polling.
    let is_required = |command: &&str| !["publish", "subscribe"].contains(command);
    for command in minimal_acl().split(" +").skip(1).filter(is_required) {
        println!("without {command}");
        let (_server, url) = start(&format!("-{command}"));
        let error = assert_fails(use_everything(&url), ErrorKind::Unsupported);
        assert!(!error.is_retryable(), "{error:?}");
        assert_contains(format!("{error:?}"), "ACL permissions");
    }
}

#[rstest]
#[case("+info", Some(ErrorKind::AccessDenied))]
#[case("~leasehold:lh:boot", Some(ErrorKind::Unsupported))]
#[case("~leasehold:lh:boot +info", None)]
fn redlock_needs_two_more_permissions(#[case] rules: &str, #[case] expected: Option<ErrorKind>) {
    assert!(rules.split(' ').all(|rule| GUIDE.contains(rule)));
    let (_server, url) = start(rules);
    let builder = Client::builder().redlock([url]).namespace("billing");
    let result = builder.build().and_then(|client| {
        client.end_quarantine()?;
        let guard = client.mutex("job").lock()?;
        guard.lease().verify()?;
        guard.unlock()?;
        assert!(!client.mutex("job").is_locked()?);
        Ok(())
    });
    assert_eq!(error_kind(result), expected);
}

#[rstest]
#[case("EVALSHA", "EVALSHA")]
#[case("TIME", "script")]
fn disabled_command_is_unsupported(#[case] command: &str, #[case] message: &str) {
    let server = Server::start_with(["--rename-command", command, ""]).unwrap();
    let error = assert_fails(probe(&server.client(), "job"), ErrorKind::Unsupported);
    assert_contains(error, message);
}

#[test]
fn lock_survives_a_temporarily_revoked_permission() -> TestResult {
    let (server, url) = start("");
    let client = client(&url);
    let guard = client.mutex("job").with_ttl(secs(9)).lock()?;
    server.query::<()>("ACL SETUSER locks -get");
    eventually("a renewal fails", || client.metrics().renewal_failures > 0);
    server.query::<()>("ACL SETUSER locks +get");
    wait_for_renewals(&client, 1);
    Ok(guard.unlock()?)
}

#[test]
fn key_outside_the_namespace_is_access_denied() {
    let (_server, url) = start("");
    assert_fails_fast(Client::builder().url(&url), ErrorKind::AccessDenied);
}

#[test]
fn missing_key_pattern_is_named() {
    let (_server, url) = start("resetkeys ~billing:*");
    let client = client(&url);
    assert_contains(
        assert_fails(probe(&client, "job"), ErrorKind::AccessDenied),
        "~{billing:*",
    );
    assert_contains(format!("{:?}", client.doctor().unwrap()), "~{billing:*");
}
