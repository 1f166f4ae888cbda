//! With `min_replicas`, a write that too few replicas have acknowledged fails.

use leasehold::testing::entries;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::proxied_primary::ProxiedPrimary;
use crate::deployment::helpers::*;

pub(super) fn start() -> (Replicated, Client) {
    let servers = Replicated::start();
    let client = servers.builder().pool_size(16).build().unwrap();
    (servers, client)
}

fn lock_of(kind: LockType, client: &Client) -> AnyLock {
    kind.of(client, &format!("{kind:?}"))
}

fn assert_rolled_back(servers: &Replicated, lock: &AnyLock, error: &leasehold::Error) {
    assert_eq!(error.kind(), ErrorKind::Replication, "{error}");
    assert_contains(error, &format!("{:?}", lock.name()));
    assert_contains(error, "0 of the 1 required replicas");
    assert!(
        error.is_retryable() && error.nodes().len() == 1,
        "{error:?}"
    );
    eventually("it is free", || lock.kind.is_free(servers, lock.name()));
}

#[test]
#[ignore = "long level"]
fn unacknowledged_acquire_is_rolled_back() -> TestResult {
    let (servers, client) = start();
    servers.replica.pause()?;
    for_each(LockType::ALL, |kind| {
        let lock = lock_of(kind, &client);
        let (elapsed, error) = timed(|| lock.try_lock().unwrap_err());
        assert_in_time(elapsed.max(secs(2)), secs(2), "one I/O timeout");
        assert_rolled_back(&servers, &lock, &error);
        // Long enough for several attempts.
        let (elapsed, error) = timed(|| lock.try_lock_for(secs(4)).unwrap_err());
        assert_in_time(elapsed, secs(4), lock.name());
        assert_rolled_back(&servers, &lock, &error);
    });
    eventually("nothing leaks", || entries(&client) == 0);
    servers.replica.resume()?;
    for kind in LockType::ALL {
        lock_of(kind, &client).try_lock_for(TIMEOUT)?.unlock()?;
    }
    assert_eq!(client.metrics().lost, 0);
    Ok(())
}

#[test]
fn set_shares_one_wait_and_its_round_trip() -> TestResult {
    let servers = Replicated::start();
    let client = client_with_long_timeouts(servers.builder());
    let set = client.multi_mutex((0..64).map(|i| i.to_string()));
    // This loads the scripts.
    set.lock()?.unlock()?;
    let proxy = servers.proxy();
    proxy.reset_counts();
    let withheld = proxy.always(is_acquire, Action::WithholdReply);
    let caller = thread::spawn(move || set.lock().map(drop));
    eventually("everything is sent before a reply arrives", || {
        proxy.count(is_acquire) == 64 && proxy.count(named("WAIT")) == 1
    });
    withheld.remove();
    join_thread(caller)?;
    assert_eq!(proxy.count(named("WAIT")), 2, "the releases share one too");
    Ok(())
}

#[test]
fn unacknowledged_set_is_rolled_back() -> TestResult {
    // After a stall, the acquires time out before their `WAIT` begins.
    let (servers, _client, result) = repeat_if_stalled(ms(500), || {
        let (servers, client) = start();
        let set = client.multi_mutex(["a", "b", "c"]);
        // Connecting and loading the script would use up the margin that allows for a stall.
        set.lock().unwrap().unlock().unwrap();
        servers.replica.pause().unwrap();
        let result = set.try_lock_for(secs(1));
        (servers, client, result)
    });
    assert_fails(result, ErrorKind::Replication);
    let is_free = |name: &&str| LockType::Mutex.is_free(&servers, name);
    eventually("all are free", || ["a", "b", "c"].iter().all(is_free));
    Ok(())
}

/// The last attempts before the deadline have so little time that their requests time out.
#[test]
#[ignore = "long level"]
fn loss_is_blamed_on_the_replica_that_caused_it() -> TestResult {
    let (servers, client) = start();
    let guard = client.mutex("job").with_ttl(secs(6)).lock()?;
    servers.replica.pause()?;
    eventually("a renewal fails", || client.metrics().renewal_failures > 0);
    wait_until_ended(guard.lease());
    let error = assert_fails(guard.check(), ErrorKind::Lost);
    assert_contains(error, "0 of the 1 required replicas");
    Ok(())
}

/// A request may overrun its deadline by two round trips, so a `WAIT` must not count as one.
#[test]
fn waiting_for_replicas_does_not_extend_later_timeouts() -> TestResult {
    let (servers, client) = start();
    servers.replica.pause()?;
    let proxy = servers.proxy();
    // Without replies to the rollbacks, the last two replies are both to `WAIT`.
    let is_rollback = |request: &Request| request.runs("rollback");
    let rollbacks = proxy.always(is_rollback, Action::DropRequest);
    let callers = ["a", "b"].map(|name| {
        let mutex = client.mutex(name);
        thread::spawn(move || assert!(mutex.try_lock().is_err()))
    });
    assert!(rollbacks.wait_hits(2, TIMEOUT));

    proxy.black_hole(true);
    let (elapsed, _) = timed(|| client.mutex("c").try_lock_for(ms(100)).unwrap_err());
    assert_in_time(elapsed, ms(100), "a timed acquire");
    callers.into_iter().for_each(join_thread);
    Ok(())
}

/// A release hands the lock over without waiting for replicas, so the waiter has to.
#[test]
#[ignore = "long level"]
fn unacknowledged_handoff_is_rolled_back() -> TestResult {
    let (servers, client) = start();
    let holder = servers.node.direct_client();
    try_each(LockType::ALL, |kind| {
        let lock = lock_of(kind, &client);
        let rival = kind.conflicting().of(&holder, lock.name());
        let guard = rival.lock()?;
        thread::scope(|scope| {
            let waiter = scope.spawn(|| lock.try_lock_for(secs(6)).unwrap_err());
            eventually("the waiter is queued", || rival.waiters() == 1);
            servers.replica.pause()?;
            guard.unlock()?;
            assert_rolled_back(&servers, &lock, &waiter.join().unwrap());
            Ok(())
        })
    })
}

#[test]
#[ignore = "long level"]
fn blocking_acquire_retries_until_the_replica_returns() -> TestResult {
    let (servers, client) = start();
    servers.replica.pause()?;
    let locks = LockType::ALL.map(|kind| lock_of(kind, &client));
    let waiters = locks.map(|lock| thread::spawn(move || lock.lock()?.unlock()));
    let attempts = || servers.proxy().count(named("WAIT"));
    eventually("the waiters retry", || attempts() >= 2 * waiters.len());
    assert!(!waiters.iter().any(|waiter| waiter.is_finished()));
    servers.replica.resume()?;
    Ok(waiters.into_iter().try_for_each(join_thread)?)
}

#[test]
#[ignore = "long level"]
fn unacknowledged_renewal_does_not_count() -> TestResult {
    let servers = Replicated::start();
    let client = servers.builder().ttl(secs(6)).io_timeout(ms(200)).build()?;
    let guards = LockType::ALL.map(|kind| lock_of(kind, &client).lock().unwrap());
    let count = guards.len() as u64;
    servers.replica.pause()?;
    let failures = || client.metrics().renewal_failures;
    eventually("renewals fail", || failures() > count);
    servers.replica.resume()?;
    wait_for_renewals(&client, 2 * count);
    assert!(guards.iter().all(|guard| guard.is_held()));

    servers.replica.pause()?;
    for guard in &guards {
        wait_until_ended(guard);
        assert_eq!(
            guard.check().unwrap_err().loss_reason(),
            Some(LossReason::Expired)
        );
    }
    eventually("each loss counts", || client.metrics().lost == count);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn unacknowledged_extend_does_not_count() -> TestResult {
    try_each(LockType::ALL, |kind| {
        let (servers, client) = start();
        let guard = kind
            .of(&client, "job")
            .with_options(fixed_lease(secs(30)))
            .lock()?;
        // Without its record, a mutex has no other key to refresh.
        servers.node.query::<()>("DEL {job}:lh");
        servers.replica.pause()?;
        assert_fails(guard.extend(secs(300)), ErrorKind::Replication);
        // This one changes nothing on the primary, and its connection has no earlier writes.
        servers.proxy().disconnect_all();
        assert_fails(guard.extend(secs(200)), ErrorKind::Replication);
        assert!(guard.is_held() && guard.remaining() < secs(30));
        servers.replica.resume()?;
        eventually("extend succeeds", || guard.extend(secs(300)).is_ok());
        assert!(guard.remaining() > secs(200));
        Ok(())
    })
}

/// Pauses the replica. With `retry`, the next call of `script` is repeated on a new connection,
/// where `WAIT` does not cover the writes of the first attempt.
fn stall_replica(servers: &Replicated, script: &'static str, retry: bool) -> Option<RuleHandle> {
    servers.replica.pause().unwrap();
    retry.then(|| inject_once(&servers.node, script, Action::DisconnectBeforeReply))
}

#[rstest]
#[ignore = "long level"]
fn completion_needs_acknowledgment(#[values(false, true)] retry: bool) -> TestResult {
    let (servers, client) = start();
    let run = client
        .job("job")
        .with_ttl(secs(3))
        .begin(Wait::default())?
        .unwrap();
    let fault = stall_replica(&servers, "release", retry);
    assert_fails(run.complete(), ErrorKind::Replication);
    assert!(fault.is_none_or(|fault| fault.hits() == 1));
    servers.replica.resume()?;
    assert!(client.job("job").begin(Wait::default())?.is_none());
    Ok(())
}

#[rstest]
fn downgrade_needs_acknowledgment(#[values(false, true)] retry: bool) -> TestResult {
    let (servers, client) = start();
    let writer = client.rw_lock("job").write()?;
    let fault = stall_replica(&servers, "permits/downgrade", retry);
    assert_fails(writer.downgrade(), ErrorKind::Replication);
    assert!(fault.is_none_or(|fault| fault.hits() == 1));
    eventually("it is free", || LockType::Write.is_free(&servers, "job"));
    servers.replica.resume()?;
    Ok(client.rw_lock("job").try_write_for(TIMEOUT)?.unlock()?)
}

#[test]
fn forget_needs_acknowledgment() -> TestResult {
    let (servers, client) = start();
    let job = client.job("job");
    job.run(|_| Ok::<_, leasehold::Error>(()))?;
    servers.replica.pause()?;
    assert_fails(job.forget(), ErrorKind::Replication);
    Ok(())
}

#[test]
fn partial_acknowledgment_is_reported() -> TestResult {
    let servers = Replicated::start();
    let builder = servers.builder().min_replicas(2).io_timeout(secs(6));
    let error = assert_fails(probe(&builder.build()?, "job"), ErrorKind::Replication);
    assert_contains(error, "1 of the 2 required replicas");
    eventually("it is rolled back", || !servers.node.exists("job"));
    Ok(())
}

#[test]
fn denied_wait_command_is_unsupported() {
    let (servers, client) = start();
    servers.node.query::<()>("ACL SETUSER default -wait");
    for kind in LockType::ALL {
        let error = assert_fails(kind.of(&client, "job").try_lock(), ErrorKind::Unsupported);
        assert_contains(error, "wait");
        eventually("it is rolled back", || kind.is_free(&servers, "job"));
    }
}

#[rstest]
#[ignore = "long level"]
#[case::enough(1, None)]
#[ignore = "long level"]
#[case::too_few(2, Some(ErrorKind::Replication))]
fn minimum_decides_whether_a_shortfall_fails(
    #[case] minimum: u32,
    #[case] error: Option<ErrorKind>,
) -> TestResult {
    let servers = ProxiedPrimary::start();
    let spare = servers.fixture.add_spare_replica();
    wait_for_replicas(servers.primary(), 2);
    let client = servers.builder().min_replicas(minimum).build()?;
    spare.kill()?;
    let result = client.mutex("job").try_lock_for(secs(8));
    assert_eq!(result.err().map(|error| error.kind()), error);
    Ok(())
}
