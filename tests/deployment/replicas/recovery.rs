//! A client keeps waiting for a replica that is slow or has recovered, and forgets a removed one.

use leasehold::MutexGuard;
use parking_lot::Mutex;
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::shard::Discovery::{self, Cluster, OneAddress, Sentinel};
use super::shard::{Shard, is_wait};

/// Commits while the link to a replica lags, and returns whether that has the commit at once.
pub(super) fn awaits_replica(shard: &Shard, index: usize, guard: &MutexGuard) -> bool {
    shard.links[index].set_lag(ms(200));
    let key = uuid::Uuid::new_v4().to_string();
    guard.transaction::<()>(pipe().set(&key, 1)).unwrap();
    let has_commit = shard.replicas[index].exists(&key);
    shard.links[index].set_lag(Duration::ZERO);
    has_commit
}

#[rstest]
#[ignore = "long level"]
fn replicas_that_restart_in_turn_are_awaited_again(
    #[values(Sentinel, OneAddress)] discovery: Discovery,
) -> TestResult {
    let shard = Shard::with_replicas(discovery, 2);
    let guard = shard.client().mutex("job").lock()?;
    for (index, replica) in shard.replicas.iter().enumerate() {
        // A replica that shuts down stays connected while it saves, here until the probe.
        replica.server.pause()?;
        let server = replica.server.clone();
        let waits = AtomicUsize::new(0);
        let exit = move |request: &Request| {
            is_wait(request) && waits.fetch_add(1, Ordering::SeqCst) == 1 && server.kill().is_ok()
        };
        let exit = shard.primary.proxy.once(exit, Action::DelayReply(ms(0)));
        guard.transaction::<()>(pipe().incr("count", 1))?;
        assert!(exit.wait_hit(TIMEOUT));

        replica.server.restart()?;
        let port = shard.links[index].port();
        replica.query::<()>(&format!("REPLICAOF 127.0.0.1 {port}"));
        shard.wait_for_replication();
        eventually("the replica is awaited again", || {
            awaits_replica(&shard, index, &guard)
        });
    }
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn replicas_that_catch_up_during_the_hold_are_not_left_behind(
    #[values(Sentinel, OneAddress)] discovery: Discovery,
) -> TestResult {
    let shard = Shard::with_replicas(discovery, 2);
    let client = shard.client();
    let guard = client.mutex("job").lock()?;
    for _ in 0..2 {
        for replica in &shard.replicas {
            replica.server.pause()?;
        }
        let mutex = client.mutex("other");
        let call = thread::spawn(move || mutex.lock()?.unlock());
        // The probe has failed by then, and the hold lasts for as long again.
        thread::sleep(ms(1500));
        for replica in &shard.replicas {
            replica.server.resume()?;
        }
        join_thread(call)?;
        eventually("the replicas are awaited", || {
            awaits_replica(&shard, 0, &guard) && awaits_replica(&shard, 1, &guard)
        });
    }
    Ok(())
}

/// Such a probe takes a second, and the calls that were on their way at the return would wait for it.
#[rstest]
#[ignore = "long level"]
fn return_of_a_replica_starts_no_probe_for_a_second_one(
    #[values(Sentinel, OneAddress)] discovery: Discovery,
) -> TestResult {
    let shard = Shard::start(discovery);
    let guard = shard.client().mutex("job").lock()?;
    shard.successor().server.pause()?;
    guard.transaction::<()>(pipe().incr("count", 1))?;
    shard.successor().server.resume()?;
    eventually("the replica is awaited again", || {
        awaits_replica(&shard, 0, &guard)
    });
    let is_for_two = |request: &Request| is_wait(request) && request.args[1] == b"2";
    assert_eq!(shard.primary.proxy.count(is_for_two), 0);
    Ok(())
}

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Logger;

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        WARNINGS.lock().push(record.args().to_string());
    }

    fn flush(&self) {}
}

/// If it were left behind, it could answer for the fast one when that is promoted.
#[rstest]
#[ignore = "long level"]
#[case::within_the_first_wait(ms(80))]
#[ignore = "long level"]
#[case::within_the_probe(ms(300))]
fn slow_replica_is_always_awaited_and_causes_one_warning(#[case] lag: Duration) {
    isolated(|| -> TestResult {
        log::set_logger(&Logger).unwrap();
        log::set_max_level(log::LevelFilter::Warn);
        let shard = Shard::with_replicas(Sentinel, 2);
        let client = shard.client();
        let guard = client.mutex("job").lock()?;
        shard.links[0].set_lag(lag);
        for count in 1..=24 {
            guard.transaction::<()>(pipe().set("count", count))?;
            assert_eq!(shard.successor().query::<u32>("GET count"), count);
        }
        assert!(client.flush(TIMEOUT));
        let warnings = WARNINGS.lock();
        let advice = warnings.iter().filter(|it| it.contains("min_replicas(0)"));
        assert_eq!(advice.count(), 1, "{warnings:?}");
        Ok(())
    });
}

#[test]
#[ignore = "takes over a minute"]
fn serial_idle_client_stops_probing_for_a_removed_replica() {
    for_each([Sentinel, Cluster, OneAddress], |discovery| {
        let shard = Shard::start(discovery);
        let client = shard.client();
        let replica = shard.successor();
        let id = try_query::<String>(&mut replica.connection(), "CLUSTER MYID");
        replica.server.kill().unwrap();
        drop(client.mutex("job").lock().unwrap());
        match discovery {
            Sentinel => shard.sentinel().query("SENTINEL RESET *"),
            Cluster => shard
                .primary
                .query(&format!("CLUSTER FORGET {}", id.unwrap())),
            OneAddress => {}
        }
        eventually_within(secs(100), "the client is silent", || {
            shard.primary.proxy.reset_counts();
            thread::sleep(secs(5));
            shard.count(|_| true) == 0
        });
    });
}

#[cfg(target_os = "linux")]
mod without_threads {
    use super::*;
    use crate::deployment::replicas::shard::bystander;

    fn fail_to_probe_and_then_wait() -> TestResult {
        let client = client_with_long_timeouts(builder_from_spec(&child_args()[0]));
        let mutex = client.mutex("first").with_options(fixed_lease(secs(600)));
        mutex.lock()?.unlock()?;
        eventually("there is no prober", || {
            live_threads(std::process::id(), "leasehold-sync").is_empty()
        });
        send_line("ready");
        recv_line();
        let error = without_new_threads(|| mutex.try_lock().unwrap_err());
        assert!(error.to_string().contains("failed to spawn"), "{error}");
        send_line("failed");
        recv_line();
        let _guard = client.mutex("job").lock()?;
        send_line("locked");
        recv_line();
        Ok(())
    }
    entry_point!(fail_to_probe_and_then_wait);

    /// A round that stayed undecided would make the client doubt every holder that it sees.
    #[test]
    #[ignore = "long level"]
    fn waiter_protects_a_forgotten_lock_after_the_prober_has_failed_to_start() -> TestResult {
        // Unlike asking the sentinels, finding a cluster's primary takes no thread.
        let shard = Shard::start(Cluster);
        let mutex = bystander(&shard.primary).mutex("job");
        let _guard = mutex.lock()?;
        let spec = format!("cluster {}", shard.primary.server.url());
        let mut child = Child::builder(fail_to_probe_and_then_wait)
            .arg(spec)
            .spawn();
        child.wait_for("ready", TIMEOUT);
        shard.successor().server.pause()?;
        let waits = || command_calls(&mut shard.primary.connection(), "wait");
        let before = waits();
        child.send_line("lock");
        child.wait_for("failed", TIMEOUT);
        assert!(waits() > before, "another thread has failed to start");
        shard.successor().server.resume()?;
        shard.wait_for_replication();

        child.send_line("wait");
        eventually("the child waits", || {
            mutex.inspect().unwrap().waiter_count == 1
        });
        // A waiter polls every second, and a hold lasts for three.
        thread::sleep(secs(4));
        shard.primary.query::<()>("FLUSHALL");
        eventually("the waiter has tried again", || shard.primary.exists("job"));
        assert_eq!(mutex.inspect()?.state, LockState::Cooldown);
        Ok(())
    }
}
