//! The renewals of any number of locks share one connection.

use parking_lot::Mutex;

use crate::faults::util::*;

#[derive(Clone, Copy, Debug)]
enum Deployment {
    Standalone,
    Replicated,
    Redlock,
}

/// Holds `count` locks for `periods` TTLs on a link with the given round trip, and loses none.
fn hold_locks(deployment: Deployment, count: usize, link: Duration, ttl: Duration, periods: u32) {
    let (replicated, servers);
    let primaries: Vec<&Server> = match deployment {
        Deployment::Replicated => {
            replicated = Replicated::start();
            vec![&replicated.node.server]
        }
        Deployment::Standalone | Deployment::Redlock => {
            let nodes = if let Deployment::Redlock = deployment {
                3
            } else {
                1
            };
            servers = Vec::from_iter((0..nodes).map(|_| Server::start().unwrap()));
            servers.iter().collect()
        }
    };
    let links = Vec::from_iter(primaries.iter().map(|server| Proxy::to(server)));
    links.iter().for_each(|proxy| proxy.set_latency(link));
    let builder = match deployment {
        Deployment::Standalone => Client::builder().url(links[0].url()),
        Deployment::Replicated => Client::builder().url(links[0].url()).min_replicas(1),
        Deployment::Redlock => Client::builder().redlock(links.iter().map(Proxy::url)),
    };
    // A large pool only speeds up the acquires. Renewals have their own connection.
    let client = builder.ttl(ttl).pool_size(64).build().unwrap();
    if let Deployment::Redlock = deployment {
        client.end_quarantine().unwrap();
    }
    let guards = Mutex::new(Vec::new());
    for_each(0..32, |thread| {
        for i in (thread..count).step_by(32) {
            let guard = client.mutex(format!("job-{i}")).lock().unwrap();
            guards.lock().push(guard.into_sendable());
        }
    });
    thread::sleep(periods * ttl);
    let metrics = client.metrics();
    println!("{deployment:?}: {metrics:?}");
    assert_eq!(metrics.lost, 0);
    let next = || guards.lock().pop();
    for_each(0..32, |_| {
        while let Some(guard) = next() {
            guard.unlock().unwrap();
        }
    });
}

/// One request at a time could renew 30 of these locks.
#[rstest]
#[ignore = "long level"]
#[case::standalone(Deployment::Standalone)]
#[ignore = "long level"]
#[case::replicated(Deployment::Replicated)]
#[ignore = "long level"]
#[case::redlock(Deployment::Redlock)]
fn renewals_keep_up_on_a_slow_link(#[case] deployment: Deployment) {
    hold_locks(deployment, 200, ms(300), secs(9), 1);
}

#[rstest]
#[ignore = "takes two minutes, and needs a quiet machine"]
fn serial_quiet_five_thousand_locks_outlast_three_default_ttls(
    #[values(Deployment::Standalone, Deployment::Replicated, Deployment::Redlock)]
    deployment: Deployment,
) {
    hold_locks(deployment, 5000, ms(50), secs(30), 3);
}

/// Acquires a lock whose first renewal is due at once, without making any other lock due.
fn lock_due(redis: &ProxiedServer, client: &Client, name: &str) -> leasehold::MutexGuard {
    redis.suspend_during(runs_on("acquire", name), client, LONG_TTL / 3);
    client.mutex(name).with_ttl(LONG_TTL).lock().unwrap()
}

#[test]
fn renewal_that_is_resent_after_noscript_waits_for_the_replica() -> TestResult {
    let servers = Replicated::start();
    let client = servers.builder().ttl(secs(6)).build()?;
    let guard = client.mutex("job").lock()?;
    servers.node.flush_scripts();
    servers.proxy().reset_counts();
    wait_for_renewals(&client, 1);
    let requests = servers.proxy().commands();
    let names = Vec::from_iter(requests.iter().map(|request| request.name()));
    assert!(
        names.windows(2).any(|pair| pair == ["EVAL", "WAIT"]),
        "{names:?}"
    );
    Ok(guard.unlock()?)
}

#[test]
fn unsent_renewal_is_discarded_when_its_guard_is_dropped() -> TestResult {
    let redis = ProxiedServer::start();
    let (client, _first) = with_stalled_renewals(&redis);
    redis.suspend_during(is_acquire, &client, secs(20));
    let guard = client
        .mutex("job")
        .with_ttl(secs(60))
        .lock()?
        .into_sendable();
    let lease = Lease::clone(guard.lease());
    // Gives the watchdog time to submit its renewal, and then the guard time to stop it.
    thread::sleep(secs(1));
    let release = thread::spawn(move || guard.unlock());
    thread::sleep(secs(1));
    redis.proxy.disconnect_all();
    let _ = join_thread(release);
    wait_until_ended(&lease);
    assert!(client.flush(TIMEOUT));
    assert_eq!((redis.renewals("job"), redis.exists("job")), (0, false));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn dead_connection_does_not_cost_a_short_lease_its_lock() -> TestResult {
    let redis = ProxiedServer::start();
    let client = client_with_long_timeouts(redis.builder());
    let dead = redis.proxy.always(runs_on("renew", "long"), DropRequest);
    let _long = lock_due(&redis, &client, "long");
    assert!(dead.wait_hit(TIMEOUT));
    // Its own first connection is dead too.
    redis.proxy.once(runs_on("renew", "short"), DropRequest);
    // The TTL only has to be shorter than the I/O timeout. Its first renewal is due at once.
    let ttl = secs(18);
    redis.suspend_during(runs_on("acquire", "short"), &client, ttl / 3);
    let short = client.mutex("short").with_ttl(ttl).lock()?;
    wait_for_renewals(&client, 2);
    dead.remove();
    redis.proxy.disconnect_all();
    Ok(short.unlock()?)
}

/// A watchdog cannot look for a new primary while its renewal waits for another dial.
#[test]
fn renewals_that_queue_behind_a_dial_time_out_with_it() -> TestResult {
    let redis = ProxiedServer::start();
    let builder = redis.builder_as("default", "any").io_timeout(TIMEOUT);
    let client = builder.connect_timeout(secs(4)).build()?;
    client.ping()?;
    let dials = redis.proxy.always(named("AUTH"), DropReply);
    let _first = lock_due(&redis, &client, "first");
    assert!(dials.wait_hit(TIMEOUT));
    let _second = lock_due(&redis, &client, "second");
    // Keeps the renewals from falling back on the connection that the acquires have used.
    redis.proxy.once(named("PING"), DisconnectBeforeRequest);

    eventually("both renewals fail", || {
        client.metrics().renewal_failures >= 2
    });
    assert_eq!(dials.hits(), 1);
    dials.remove();
    Ok(())
}
