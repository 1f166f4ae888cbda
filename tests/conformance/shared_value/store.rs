//! The script that writes a value and releases its lock applies each change once, and says so.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

#[apply(deployments)]
fn lost_or_repeated_message_is_harmless(servers: impl Topology) -> TestResult {
    let value = value::<u32>(&servers);
    load_scripts(&mut servers.connection(), &["value/"]);
    for action in [
        Action::DisconnectBeforeRequest,
        Action::DisconnectBeforeReply,
        Action::DuplicateRequest,
    ] {
        let fault = servers.proxy().once(is_store, action.clone());
        assert_eq!((increment(&value)?, value.get()?, fault.hits()), (1, 1, 1));
        for existed in [true, false] {
            let fault = servers.proxy().once(is_store, action.clone());
            assert_eq!((value.remove()?, fault.hits()), (existed, 1));
        }
        assert!(is_free(&value));
    }
    Ok(())
}

/// Increments the value, and has a rival do so `count` times before the write is resent.
fn increment_with_late_retry(servers: &Standalone, count: u32) -> Result<u32> {
    load_scripts(&mut servers.connection(), &["value/"]);
    let rival = rival(servers);
    let lost = servers.proxy.once(is_store, Action::DisconnectBeforeReply);
    let overtake = move |request: &Request| {
        is_store(request) && lost.hits() == 1 && (0..count).all(|_| increment(&rival).is_ok())
    };
    servers.proxy.once(overtake, Action::DelayReply(ms(0)));
    increment(&value(servers))
}

#[test]
fn retry_spares_later_writes_and_never_reports_an_applied_one_as_failed() -> TestResult {
    let servers = Standalone::start();
    assert_eq!(increment_with_late_retry(&servers, 31)?, 1);
    assert_eq!(rival(&servers).get()?, 32);

    // These push the receipt out.
    let error = assert_err(increment_with_late_retry(&servers, 32), Indeterminate);
    assert!(!error.is_retryable(), "{error:?}");
    assert_eq!(rival(&servers).get()?, 65);
    Ok(())
}

#[test]
fn write_outlasts_a_stall_of_several_timeouts() -> TestResult {
    let servers = Standalone::start();
    let client = servers.builder().io_timeout(ms(500)).build()?;
    let value = client.shared_value::<u32>(NAME);
    value.set(&1)?;
    let connections = servers.proxy.connections_total();
    thread::scope(|scope| {
        let update = scope.spawn(|| {
            value.update(|count| {
                *count += 1;
                servers.server.pause().unwrap();
            })
        });
        eventually("the write is retried twice", || {
            servers.proxy.connections_total() >= connections + 2 || update.is_finished()
        });
        servers.server.resume().unwrap();
        update.join().unwrap()
    })?;
    assert!(is_free(&value) && value.get()? == 2);
    Ok(())
}

#[test]
fn write_waits_for_a_required_replica_for_several_timeouts() -> TestResult {
    let servers = Standalone::start();
    let port = servers.server.port().to_string();
    let replica = Server::start_with(["--replicaof", "127.0.0.1", &port])?;
    wait_for_sync(&servers.server);
    let builder = servers.builder().min_replicas(1).io_timeout(ms(500));
    let value = builder.build()?.shared_value::<u32>(NAME);
    value.set(&1)?;
    let stores = servers.proxy.count(is_store);
    thread::scope(|scope| {
        let update = scope.spawn(|| {
            value.update(|count| {
                *count += 1;
                replica.pause().unwrap();
            })
        });
        eventually("the write is retried twice", || {
            servers.proxy.count(is_store) >= stores + 3 || update.is_finished()
        });
        replica.resume().unwrap();
        update.join().unwrap()
    })?;
    assert_eq!(replica.query::<u32>(&format!("GET {NAME}")), 2);
    Ok(())
}

#[test]
fn dead_connection_does_not_use_up_a_lease_that_is_shorter_than_the_timeout() -> TestResult {
    let servers = Standalone::start();
    load_scripts(&mut servers.connection(), &["value/"]);
    let builder = servers.builder().ttl(secs(4)).io_timeout(secs(10));
    let value = builder.build()?.shared_value::<u32>(NAME);
    let fault = servers.proxy.once(is_store, Action::DropRequest);
    assert_eq!((increment(&value)?, value.get()?, fault.hits()), (1, 1, 1));
    Ok(())
}

#[test]
fn reply_that_arrives_after_the_deadline_is_not_a_loss() -> TestResult {
    let servers = Standalone::start();
    load_scripts(&mut servers.connection(), &["value/"]);
    let ttl = secs(2);
    let client = servers.builder().ttl(ttl).io_timeout(secs(10)).build()?;
    let value = client.shared_value::<u32>(NAME);
    servers.proxy.always(is_store, Action::DelayReply(ttl));
    assert_eq!((increment(&value)?, value.get()?), (1, 1));
    assert_eq!(client.metrics().lost, 0);
    Ok(())
}

#[test]
fn full_server_delays_the_write_and_the_lease_is_renewed_meanwhile() -> TestResult {
    let servers = Standalone::start();
    let client = servers.client_with_ttl(secs(6));
    let value = client.shared_value::<u32>(NAME);
    thread::scope(|scope| {
        let update = scope.spawn(|| {
            value.update(|count| {
                *count += 1;
                servers.query::<()>("CONFIG SET maxmemory 1");
            })
        });
        wait_for_renewals(&client, 1);
        assert_eq!(stored(&servers), None);
        servers.query::<()>("CONFIG SET maxmemory 0");
        update.join().unwrap()
    })?;
    assert!(is_free(&value) && value.get()? == 1);
    Ok(())
}

#[test]
fn write_completes_while_its_slot_migrates() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let name = cluster.name_on(NAME, 0);
    let value = client_with_long_timeouts(cluster.builder()).shared_value::<u32>(&name);
    value.set(&7)?;
    value.update(|count| {
        *count += 1;
        cluster.begin_migration(cluster.slot(&name), 0, 1);
    })?;
    assert_eq!(value.get()?, 8);
    let locks: Vec<String> = cluster.nodes[0].query("KEYS *:lh:value");
    assert!(locks.is_empty(), "{locks:?}");
    Ok(())
}

#[test]
fn release_that_fails_within_the_script_does_not_fail_the_update() -> TestResult {
    let servers = Standalone::start();
    let value = value::<u32>(&servers);
    value.update(|count| {
        *count += 1;
        servers.query::<()>(&format!("SET {LOCK_KEY}:queue unrelated"));
    })?;
    assert_eq!(value.get()?, 1);
    Ok(())
}

#[test]
fn revoked_write_is_reported_as_a_loss() {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder());
    let result = client.shared_value::<u32>(NAME).update(|count| {
        *count += 1;
        assert!(rival(&servers).force_unlock().unwrap());
    });
    assert_lost(result, LossReason::Revoked);
    assert_eq!((client.metrics().lost, stored(&servers)), (1, None));
}

#[test]
fn next_thread_does_not_share_the_owner_id_of_a_script() -> TestResult {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder().local_handoff(HOUR));
    let value = client.shared_value::<u32>(NAME);
    let owner = || servers.query::<String>(&format!("GET {LOCK_KEY}"));
    // The script says that it has written the value, but has failed to release the lock.
    let unreleased = reply_with("*3\r\n+stored\r\n:1\r\n:0");
    servers.proxy.once(is_store, unreleased);
    let [first, second] = thread::scope(|scope| {
        let (first, next) = value.update(|count| {
            *count += 1;
            let next = scope.spawn(|| value.update(|_| owner()));
            eventually("a thread queues", || {
                leasehold::testing::queued(&client) == 1
            });
            (owner(), next)
        })?;
        next.join().unwrap().map(|second| [first, second])
    })?;
    assert_ne!(first, second);
    Ok(())
}

#[rstest]
fn long_value_delays_no_other_lock(#[values("GET", "SET")] command: &'static str) -> TestResult {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder());
    let value = client.shared_value::<String>(NAME);
    value.set(&long_text())?;
    let carries_value = move |it: &Request| it.name() == command && it.args[1] == NAME.as_bytes();
    let transfer = servers.proxy.always(carries_value, Action::WithholdReply);
    let update = thread::spawn(move || value.update(|text| text.push('x')));
    assert!(transfer.wait_hit(TIMEOUT));

    // These take a pooled connection, and those of the multiplexers.
    let other = client.mutex("other").with_options(fixed_lease(HOUR));
    other.try_lock()?.lease().extend(HOUR)?;
    client.multi_mutex(["a", "b"]).try_lock()?.unlock()?;
    assert!(!update.is_finished());
    transfer.remove();
    Ok(join_thread(update)?)
}

#[test]
fn long_write_spares_a_mutex_of_the_same_name() -> TestResult {
    let servers = Standalone::start();
    let value = value::<String>(&servers);
    let mut guard = None;
    let result = value.update(|text| {
        guard = Some(servers.client().mutex(NAME).lock().unwrap());
        *text = long_text();
    });
    assert_err(result, KeyConflict);
    assert_err(value.set(&long_text()), KeyConflict);
    Ok(guard.unwrap().unlock()?)
}

#[rstest]
#[case::planned_failover(StockSentinels::fail_over)]
#[case::stalled_replica(|servers: &StockSentinels| {
    servers.servers[1].pause().unwrap();
    thread::sleep(secs(6));
    servers.servers[1].resume().unwrap();
})]
#[ignore = "long level"]
fn every_update_succeeds_once_during(#[case] event: fn(&StockSentinels)) {
    let servers = StockSentinels::start(1);
    let client = servers.builder().build().unwrap();
    let values = ["a", "b", "c", "d"].map(|name| client.shared_value::<u32>(name));
    let is_over = AtomicBool::new(false);
    let give_up_at = Instant::now() + 3 * TIMEOUT;
    thread::scope(|scope| {
        for value in &values {
            scope.spawn(|| {
                let mut expected = 0;
                while !is_over.load(Ordering::Relaxed) && Instant::now() < give_up_at {
                    expected += 1;
                    assert_eq!(increment(value).unwrap(), expected);
                }
                assert_eq!(increment(value).unwrap(), expected + 1);
            });
        }
        eventually("updates begin", || values[0].get().unwrap() > 0);
        event(&servers);
        is_over.store(true, Ordering::Relaxed);
    });
}
