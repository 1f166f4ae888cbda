//! The script that writes a value and releases its lock applies each change once, and says so.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Once, OnceLock};

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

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

/// Increments the value. Before the write is resent, each of `clients` does so `count` times.
fn increment_with_late_retry(servers: &Standalone, clients: usize, count: u32) -> Result<u32> {
    load_scripts(&mut servers.connection(), &["value/"]);
    let url = servers.server.url();
    let lost = servers.proxy.once(is_store, Action::DisconnectBeforeReply);
    let write = move |_| {
        let rival = client_with_long_timeouts(Client::builder().url(&url)).shared_value(NAME);
        (0..count).all(|_| increment(&rival).is_ok())
    };
    // A rule is used up only once its matcher has returned. If the resend times out before that,
    // the next one runs the matcher too, and must wait for the same writes instead of adding more.
    let has_written = OnceLock::new();
    let overtake = move |request: &Request| {
        if !is_store(request) || lost.hits() == 0 {
            return false;
        }
        *has_written.get_or_init(|| (0..clients).all(&write))
    };
    servers.proxy.once(overtake, Action::DelayReply(ms(0)));
    increment(&value(servers))
}

#[test]
#[ignore = "long level"]
fn retry_finds_its_receipt_however_often_a_rival_has_written() -> TestResult {
    let servers = Standalone::start();
    assert_eq!(increment_with_late_retry(&servers, 2, 100)?, 1);
    assert_eq!(rival(&servers).get()?, 201);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn retry_spares_later_writes_and_never_reports_an_applied_one_as_failed() -> TestResult {
    let servers = Standalone::start();
    assert_eq!(increment_with_late_retry(&servers, 127, 1)?, 1);
    assert_eq!(rival(&servers).get()?, 128);

    // These push the receipt out.
    let error = assert_err(increment_with_late_retry(&servers, 128, 1), Indeterminate);
    assert!(!error.is_retryable(), "{error:?}");
    assert_eq!(rival(&servers).get()?, 257);
    let receipts: String = servers.query(&format!("HGET {LOCK_KEY}:record receipts"));
    assert_eq!(receipts.split_whitespace().count(), 128);
    Ok(())
}

fn update_and_report() -> TestResult {
    let value = Client::open(&child_args()[0])?.shared_value::<u32>(NAME);
    send_line(format!("{:?}", error_kind(increment(&value))));
    Ok(())
}
entry_point!(update_and_report);

#[rstest]
#[case::link(secs(3), false)]
#[case::process(secs(5), true)]
#[ignore = "long level"]
fn stall_after_the_write_ends_in_success_beside_busy_rivals(
    #[case] stall: Duration,
    #[case] is_paused: bool,
) -> TestResult {
    let servers = Standalone::start();
    load_scripts(&mut servers.connection(), &["value/"]);
    let applied = servers.proxy.once(is_store, Action::DropReply);
    let child = Child::builder(update_and_report)
        .arg(servers.proxy.url())
        .spawn();
    assert!(applied.wait_hit(TIMEOUT));
    servers.proxy.black_hole(true);
    if is_paused {
        child.pause();
    }
    // However slow the machine is, the rivals write more often than there are receipts.
    let began_at = Instant::now();
    let count = AtomicU32::new(0);
    for_each(0..4, |_| {
        let rival = rival(&servers);
        while began_at.elapsed() < stall || count.load(SeqCst) <= 128 {
            increment(&rival).unwrap();
            count.fetch_add(1, SeqCst);
        }
    });
    servers.proxy.black_hole(false);
    if is_paused {
        child.resume();
    }
    assert_eq!(child.recv_line(TIMEOUT), "None");
    assert_eq!(rival(&servers).get()?, count.into_inner() + 1);
    Ok(())
}

const DENIED: &str = "-NOPERM this user has no permissions to run this command";

#[test]
fn denied_wait_does_not_disown_the_write() -> TestResult {
    let servers = Replicated::start();
    let value = value::<u32>(&servers);
    let result = value.update(|count| {
        *count += 1;
        servers.proxy().always(named("WAIT"), reply_with(DENIED));
    });
    assert!(result.unwrap_err().is_indeterminate());
    assert_eq!(stored(&servers).unwrap(), "1");
    Ok(())
}

#[test]
fn denied_resend_does_not_disown_the_write() {
    let servers = Standalone::start();
    load_scripts(&mut servers.connection(), &["value/"]);
    servers.proxy.once(is_store, Action::DisconnectBeforeReply);
    servers.proxy.always(is_store, reply_with(DENIED));
    assert_err(increment(&value(&servers)), Indeterminate);
    assert_eq!(stored(&servers).unwrap(), "1");
}

#[test]
fn denied_first_attempt_is_a_definite_failure() {
    let servers = Standalone::start();
    let result = value::<u32>(&servers).update(|count| {
        *count += 1;
        servers.query::<()>("ACL SETUSER default -set");
    });
    assert!(!assert_err(result, Unsupported).is_indeterminate());
    assert_eq!(stored(&servers), None);
}

/// If the client took this for a refusal, it would renew a lease that the script has released.
#[test]
fn proxy_that_forwards_the_write_and_says_to_try_again_causes_no_loss() -> TestResult {
    let servers = Standalone::start();
    load_scripts(&mut servers.connection(), &["value/"]);
    let value = servers.client_with_ttl(secs(3)).shared_value::<u32>(NAME);
    let refusals = servers
        .proxy
        .always(is_store, reply_with("-TRYAGAIN later"));
    let update = thread::spawn(move || increment(&value));
    assert!(refusals.wait_hit(TIMEOUT));
    // A renewal would be due by then.
    thread::sleep(ms(1500));
    refusals.remove();
    let result = join_thread(update);
    assert!(result.is_ok() || result.is_err_and(|it| it.is_indeterminate()));
    assert_eq!(stored(&servers).unwrap(), "1");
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
#[ignore = "long level"]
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
fn thread_that_queues_during_a_releasing_store_is_not_handed_the_lock() -> TestResult {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder().local_handoff(HOUR));
    let value = client.shared_value::<u32>(NAME);
    let owner = || servers.query::<String>(&format!("GET {LOCK_KEY}"));
    let (on_store, store_is_sent) = crossbeam_channel::bounded(1);
    let first_store = Once::new();
    let once_queued = move |request: &Request| {
        if !is_store(request) {
            return false;
        }
        first_store.call_once(|| {
            on_store.send(()).unwrap();
            eventually("a thread queues", || {
                leasehold::testing::queued(&client) == 1
            });
        });
        true
    };
    // The script says that it has written the value, but has failed to release the lock.
    let unreleased = reply_with("*3\r\n+stored\r\n:1\r\n:0");
    servers.proxy.once(once_queued, unreleased);
    let [first, second] = thread::scope(|scope| {
        let first = scope.spawn(|| {
            value.update(|count| {
                *count += 1;
                owner()
            })
        });
        store_is_sent.recv_timeout(TIMEOUT).unwrap();
        let second = value.update(|_| owner())?;
        first.join().unwrap().map(|first| [first, second])
    })?;
    assert_ne!(first, second);
    Ok(())
}

#[rstest]
fn long_value_delays_no_other_lock(#[values("GET", "EVAL")] command: &'static str) -> TestResult {
    let servers = Standalone::start();
    let client = client_with_long_timeouts(servers.builder());
    let value = client.shared_value::<String>(NAME);
    value.set(&long_text())?;
    let carries_value = move |it: &Request| {
        it.name() == command && it.args.iter().any(|arg| arg == NAME.as_bytes()) && !is_acquire(it)
    };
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
