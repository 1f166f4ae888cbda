//! The watchdog retries a failed renewal until the lease expires.

use std::sync::OnceLock;

use crate::faults::util::*;

/// See <https://github.com/redisson/redisson/issues/775>.
#[test]
#[ignore = "long level"]
fn failed_renewals_are_retried() {
    let errors = [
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
    ];
    let mut faults = vec![DropRequest, DropReply, DuplicateRequest, DeliverAfterClose];
    faults.extend([DisconnectBeforeRequest, DisconnectBeforeReply]);
    faults.push(DelayReply(secs(3)));
    faults.extend(errors.map(reply_with));
    let redis = ProxiedServer::start();
    for_each(faults.into_iter().enumerate(), |(i, fault)| {
        let name = format!("job-{i}");
        let is_renewal = runs_on("renew", &name);
        let rule = redis.proxy.rule(is_renewal, fault, Times::N(2));
        let client = redis.client_with_ttl(secs(15));
        let guard = client.mutex(name).lock().unwrap();
        assert!(rule.wait_hits(2, TIMEOUT));
        eventually("renewals resume", || client.metrics().renewals >= 2);
        guard.unlock().unwrap();
    });
}

/// Two of the longer I/O timeouts would use up the rest of the lease.
#[rstest]
#[ignore = "long level"]
#[case::default_timeout(2)]
#[ignore = "long level"]
#[case::long_timeout(6)]
fn lock_survives_an_outage_of_half_its_ttl(#[case] io_timeout: u64) -> TestResult {
    let ttl = secs(18);
    let redis = ProxiedServer::start();
    // In the worst case, the outage begins just as a renewal is due.
    let start = OnceLock::new();
    let in_outage =
        move |r: &Request| is_renewal(r) && start.get_or_init(Instant::now).elapsed() < ttl / 2;
    let outage = redis.proxy.always(in_outage, DropRequest);
    let builder = redis.builder().ttl(ttl).io_timeout(secs(io_timeout));
    let client = builder.build()?;
    let guard = client.mutex("job").lock()?;
    wait_for_renewals(&client, 1);
    assert!(outage.hits() >= 2, "{}", outage.hits());
    Ok(guard.unlock()?)
}

/// See <https://github.com/redisson/redisson/issues/6483>.
#[test]
fn unanswered_renewals_do_not_affect_other_locks() -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.always(runs_on("renew", "job-7"), DropRequest);
    let mut guards = lock_many(&redis.client_with_ttl(secs(9)), 20)?;
    wait_until_ended(guards.remove(7).lease());
    for guard in guards {
        assert!(redis.renewals(guard.name()) > 0);
        guard.unlock()?;
    }
    Ok(())
}

/// Advancing the clock makes all renewals due at once, without a deadline for the machine to meet.
#[test]
#[ignore = "long level"]
fn hundreds_of_locks_survive_a_partition() -> TestResult {
    let redis = ProxiedServer::start();
    let client = redis.client_with_ttl(LONG_TTL);
    let guards = lock_many(&client, 300)?;
    let failures = || client.metrics().renewal_failures;
    redis.proxy.black_hole(true);
    suspend(&client, LONG_TTL / 2);
    // Every watchdog notices within 10 s. The partition lasts for two more I/O timeouts.
    thread::sleep(secs(14));
    eventually("a renewal fails", || failures() > 0);
    redis.proxy.black_hole(false);
    for guard in &guards {
        eventually("the lease is renewed", || {
            guard.lease().remaining() > LONG_TTL / 2
        });
    }
    // A watchdog that has failed waits for 10 s, so none fails more than twice.
    assert!(failures() <= 2 * 300, "{:?}", client.metrics());
    // Each timeout costs one connection, however many renewals it carried.
    assert!(redis.proxy.connections_total() < 50);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn watchdog_neither_renews_early_nor_retries_without_backoff() -> TestResult {
    let redis = ProxiedServer::start();
    let (client, start) = (redis.client_with_ttl(LONG_TTL), Instant::now());
    let failures = redis.proxy.always(is_renewal, loading_error());
    redis.suspend_during(is_acquire, &client, LONG_TTL / 2);
    let _guards = (client.mutex("due").lock()?, client.mutex("fresh").lock()?);
    // With this TTL, both watchdogs wake up every 10 s.
    assert!(failures.wait_hits(2, 2 * TIMEOUT));
    assert!(start.elapsed() >= secs(10));
    thread::sleep(secs(1));
    assert_eq!(redis.renewals("fresh"), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn watchdog_waits_for_a_connection_but_not_past_the_deadline() -> TestResult {
    let redis = ProxiedServer::start();
    let (client, _first) = with_stalled_renewals(&redis);
    let guard = client.mutex("job").with_ttl(secs(6)).lock()?;
    let has_failed = || client.metrics().renewal_failures > 0;
    roughly_within(secs(6), || eventually("a renewal fails", has_failed));
    assert!(guard.lease().remaining() < ms(2500));
    redis.proxy.disconnect_all();
    Ok(())
}

/// Authenticating and selecting the database take a round trip each, which adds up to more than a
/// second. Without a new connection, the lease would expire.
#[test]
#[ignore = "long level"]
fn holder_reconnects_over_a_slow_link_with_the_default_timeouts() -> TestResult {
    let redis = ProxiedServer::start();
    let port = redis.proxy.port();
    let client = Client::open(format!("redis://default:any@127.0.0.1:{port}/1"))?;
    let guard = client.mutex("job").lock()?;
    redis.proxy.set_latency(ms(600));
    redis.proxy.disconnect_all();
    eventually_within(2 * TIMEOUT, "the lease is renewed or lost", || {
        client.metrics().renewals > 0 || !guard.lease().is_held()
    });
    Ok(guard.check()?)
}
