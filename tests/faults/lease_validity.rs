//! A holder never relies on a lease that the server may no longer have.

use leasehold::ErrorKind::{LeaseTooShort, Lost, TimedOut, Unavailable};

use crate::faults::util::*;

#[track_caller]
fn assert_server_outlasts(redis: &ProxiedServer, lease: &Lease, margin: Duration) {
    let (remote, local) = (redis.ttl("job"), lease.remaining());
    assert!(local + margin <= remote, "{local:?} of {remote:?}");
    lease.verify().unwrap();
}

#[test]
fn lease_leaves_a_margin_for_clock_drift() -> TestResult {
    let redis = ProxiedServer::start();
    let guard = redis.client_with_ttl(LONG_TTL).mutex("job").lock()?;
    assert_server_outlasts(&redis, guard.lease(), LONG_TTL / 100);
    Ok(())
}

#[test]
fn lease_starts_when_its_request_is_sent() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(LONG_TTL);
    let latency = LONG_TTL / 10;
    let max_remaining = LONG_TTL - LONG_TTL / 100 - latency;

    redis.suspend_during(is_acquire, &client, latency);
    let guard = client.mutex("job").lock()?;
    assert!(guard.lease().remaining() <= max_remaining);
    guard.lease().check_for(LONG_TTL - 2 * latency)?;
    assert_err(guard.lease().check_for(LONG_TTL - latency), LeaseTooShort);

    redis.suspend_during(is_renewal, &client, latency);
    suspend(&client, LONG_TTL / 3);
    eventually("the lease is renewed", || client.metrics().renewals > 0);
    assert!(guard.lease().remaining() <= max_remaining);

    let fixed = client
        .mutex("fixed")
        .with_options(fixed_lease(LONG_TTL))
        .lock()?;
    redis.suspend_during(is_renewal, &client, latency);
    fixed.lease().extend(LONG_TTL)?;
    assert!(fixed.lease().remaining() <= max_remaining);
    Ok(())
}

#[test]
fn grant_that_arrives_expired_is_rolled_back() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(LONG_TTL);
    redis.suspend_during(is_acquire, &client, LONG_TTL);
    assert_err(client.mutex("job").try_lock(), LeaseTooShort);
    wait_until_free(&redis, "job");
    // A blocking call retries instead.
    redis.suspend_during(is_acquire, &client, LONG_TTL);
    join_thread(spawn_waiter(&client))?;
    assert_eq!(entries(&client), 0);
    Ok(())
}

#[test]
fn renewal_confirmed_after_the_deadline_does_not_revive_the_lease() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(LONG_TTL);
    redis.suspend_during(is_renewal, &client, LONG_TTL / 2);
    let guard = client.mutex("job").lock()?;
    suspend(&client, LONG_TTL / 2);
    eventually("the watchdog reports a loss", || client.metrics().lost == 1);
    assert_eq!(client.metrics().renewals, 0);
    wait_until_ended(guard.lease());
    assert_err(guard.unlock(), Lost);
    Ok(())
}

#[test]
fn waiting_for_an_own_expired_lock_is_not_a_deadlock() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(LONG_TTL);
    let guard = client.mutex("job").lock()?;
    // Only the client's clock moves, so the server still has the lease.
    suspend(&client, LONG_TTL);
    assert_err(client.mutex("job").try_lock_for(secs(2)), TimedOut);
    assert_err(guard.unlock(), Lost);
    Ok(())
}

#[test]
fn delayed_extend_does_not_undercut_a_later_one() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client();
    let guard = client
        .mutex("job")
        .with_options(fixed_lease(secs(60)))
        .lock()?;
    redis.proxy.once(is_renewal, DropRequest);
    assert_err(guard.lease().extend(secs(120)), Unavailable);
    guard.lease().extend(LONG_TTL)?;
    assert!(guard.lease().remaining() > LONG_TTL / 2);
    redis.replay(&redis.first_request("renew", "job"));
    assert_server_outlasts(&redis, guard.lease(), Duration::ZERO);
    Ok(())
}

#[rstest]
fn duplicated_acquire_does_not_undercut_an_extension(
    #[values(LockType::Mutex, LockType::Write)] kind: LockType,
) -> TestResult {
    let redis = ProxiedServer::start();
    let lock = kind.of(&client_with_long_timeouts(redis.builder()), "job");
    let guard = lock.clone().with_options(fixed_lease(secs(60))).lock()?;
    guard.extend(LONG_TTL)?;
    let is_acquire = |request: &Arc<Request>| kind.matches_script("acquire", "job", request);
    redis.replay(&redis.proxy.commands().into_iter().find(is_acquire).unwrap());
    let expires_in = lock.inspect()?.expires_in.unwrap();
    assert!(expires_in > LONG_TTL / 2, "{expires_in:?}");
    Ok(guard.unlock()?)
}

#[test]
fn concurrent_extends_agree_with_the_server() -> TestResult {
    let redis = ProxiedServer::start();
    let client = client_with_long_timeouts(redis.builder());
    let guard = client
        .mutex("job")
        .with_options(fixed_lease(LONG_TTL))
        .lock()?;
    // The longer extension runs first, but its reply is delayed.
    let delayed = redis.proxy.once(is_renewal, DelayReply(ms(500)));
    let lease = guard.lease().clone();
    let longer = thread::spawn(move || lease.extend(LONG_TTL));
    assert!(delayed.wait_hit(TIMEOUT));
    guard.lease().extend(secs(60))?;
    join_thread(longer)?;
    assert_server_outlasts(&redis, guard.lease(), Duration::ZERO);
    Ok(())
}

/// See <https://github.com/redisson/redisson/issues/3712>.
#[rstest]
// A key that has vanished comes back as a protective cooldown.
#[case::deleted(&["DEL job"], "string")]
#[ignore = "long level"]
#[case::renamed(&["RENAME job other"], "string")]
#[ignore = "long level"]
#[case::overwritten(&["SET job other PX 600000"], "string")]
#[ignore = "long level"]
#[case::retyped(&["RPUSH list data", "RENAME list job"], "list")]
fn revocation_is_final(#[case] commands: &[&str], #[case] key_type: &str) -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(secs(9));
    let guard = client.mutex("job").lock()?;
    let owner: String = redis.query("GET job");
    commands.iter().for_each(|command| redis.query(command));
    wait_until_ended(guard.lease());
    assert_eq!(redis.query::<String>("TYPE job"), key_type);
    if key_type == "string" {
        assert_ne!(redis.query::<String>("GET job"), owner);
    }
    redis.query::<()>(&format!("SET job {owner} PX 600000"));
    assert_err(guard.lease().verify(), Lost);
    assert_lost(guard.unlock(), LossReason::Revoked);
    assert_eq!(client.metrics().lost, 1);
    Ok(())
}
