//! Failover behind an address that follows the primary, as with ElastiCache or HAProxy.
//!
//! Open connections stay with the old primary, which keeps delivering notifications even after its
//! demotion. See <https://github.com/redisson/redisson/issues/1845> and
//! <https://github.com/envoyproxy/ratelimit/issues/1191>.

use leasehold::testing::{age_connections, suspend};
use leasehold::{Lease, MutexGuard, Result};
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::shard::Discovery::OneAddress;
use super::fixtures::shard::{Shard, bystander, is_wait};
use crate::deployment::helpers::*;

/// Leaves the renewals far enough apart for a test to act between two of them.
const TTL: Duration = secs(12);

const CLIENTS: usize = 6;

#[rstest]
#[case::mutex(|c: &Client| c.mutex("job").lock())]
#[ignore = "long level"]
#[case::multi_mutex(|c: &Client| c.multi_mutex(["a", "b"]).lock())]
#[ignore = "long level"]
#[case::semaphore(|c: &Client| c.semaphore("job", 1).acquire())]
fn mutual_exclusion_survives_a_failover<G>(#[case] lock: fn(&Client) -> Result<G>) {
    if skip_before((6, 2), "FAILOVER") {
        return;
    }
    let (old, new, address) = primary_with_replica();
    let critical_section = parking_lot::Mutex::new(());
    let (rounds, target) = (AtomicUsize::new(0), AtomicUsize::new(usize::MAX));
    let completed = || rounds.load(Ordering::SeqCst);
    let contend = |_| {
        let client = address.client();
        eventually_within(secs(180), "all rounds complete", || {
            let _guard = lock(&client).unwrap();
            let _inside = critical_section.try_lock().expect("two holders");
            thread::sleep(ms(5));
            rounds.fetch_add(1, Ordering::SeqCst) >= target.load(Ordering::SeqCst)
        });
    };
    thread::scope(|scope| {
        scope.spawn(|| for_each(0..CLIENTS, contend));
        eventually("the clients contend", || completed() > 5 * CLIENTS);
        fail_over(&old, &new, &address);
        target.store(completed() + 10 * CLIENTS, Ordering::SeqCst);
    });
}

#[test]
fn pooled_connections_to_the_old_primary_fail_no_call() -> TestResult {
    if skip_before((6, 2), "FAILOVER") {
        return Ok(());
    }
    let (old, new, address) = primary_with_replica();
    let (client, barrier) = (address.client(), Barrier::new(CLIENTS));
    let lock = |i| {
        barrier.wait();
        Ok(client.mutex(format!("job:{i}")).try_lock()?.unlock()?)
    };
    try_each(0..CLIENTS, lock)?;
    fail_over(&old, &new, &address);
    try_each(0..CLIENTS, lock)
}

/// Locks and unlocks new mutexes for `duration`.
fn stay_busy(client: &Client, duration: Duration) {
    let start = Instant::now();
    while start.elapsed() < duration {
        drop(
            client
                .mutex(uuid::Uuid::new_v4().to_string())
                .lock()
                .unwrap(),
        );
        thread::sleep(ms(20));
    }
}

#[test]
#[ignore = "long level"]
fn busy_client_follows_a_late_switch_within_two_seconds() {
    let delay = 5;
    let shard = Shard::start(OneAddress);
    let client = shard.client();
    shard.promote();
    thread::scope(|scope| {
        scope.spawn(|| stay_busy(&client, secs(delay + 4)));
        thread::sleep(secs(delay));
        // A release shows that a call has got through.
        let requests = shard.successor().watch(is_release);
        shard.announce();
        assert!(within(secs(2), || requests.wait_hit(TIMEOUT)));
    });
}

/// Neither the expiry of what the client has learned nor a failed probe ends the search.
#[test]
#[ignore = "long level"]
fn search_for_a_switch_outlasts_setbacks() -> TestResult {
    let shard = Shard::start(OneAddress);
    let client = shard.client();
    shard.promote();
    client.mutex("job").lock()?.unlock()?;
    age_connections(&client, secs(301));
    let probes = shard.primary.watch(is_wait);
    assert!(probes.wait_hits(2, TIMEOUT));
    let failed = shard.primary.proxy.once(named("EVAL"), Action::Reject);
    assert!(failed.wait_hit(TIMEOUT));
    let looks = shard.successor().watch(named("INFO"));
    shard.announce();
    assert!(looks.wait_hit(TIMEOUT));
    Ok(())
}

fn assert_next_renewal_follows(shard: &Shard, guard: &MutexGuard) {
    let renewals = shard.primary.watch(is_renewal);
    assert!(renewals.wait_hit(TIMEOUT));
    shard.wait_for_replication();
    shard.fail_over();
    let followed = shard.successor().watch(is_renewal);
    // A second renewal would take twice as long.
    assert!(roughly_within(TTL / 3, || followed.wait_hit(TIMEOUT)));
    guard.check().unwrap();
}

/// What a client has learned about a server expires after five minutes.
#[test]
#[ignore = "long level"]
fn holder_still_follows_after_five_minutes() -> TestResult {
    let shard = Shard::start(OneAddress);
    let client = shard.client();
    let guard = client.mutex("job").with_ttl(secs(600)).lock()?;
    suspend(&client, secs(301));
    age_connections(&client, secs(301));
    eventually("the lease is renewed", || {
        guard.lease().remaining() > secs(500)
    });
    let surveys = shard.primary.watch(|it: &Request| it.name() == "INFO");
    shard.fail_over();
    wait_for_replicas(&shard.primary.server, 0);
    // The interval between two surveys is on the real clock.
    loop {
        let seen = surveys.hits();
        thread::sleep(ms(1100));
        if surveys.hits() == seen {
            break;
        }
    }
    let followed = shard.successor().watch(is_renewal);
    suspend(&client, secs(201));
    assert!(followed.wait_hit(TIMEOUT));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn holder_follows_each_switch_at_its_next_renewal() -> TestResult {
    let shard = Shard::start(OneAddress);
    let guard = shard.client().mutex("job").with_ttl(TTL).lock()?;
    assert_next_renewal_follows(&shard, &guard);
    shard.demote();
    wait_for_replicas(&shard.successor().server, 1);
    shard.successor().wait_for_renewals(guard.lease(), 2);

    shard.primary.query::<()>("REPLICAOF NO ONE");
    shard.address().switch_to_port(shard.primary.proxy.port());
    shard.primary.wait_for_renewals(guard.lease(), 1);
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Restart,
    Failover,
}

/// The client learns of the new history before it sends `EXEC`, however briefly it has been idle.
#[rstest]
#[ignore = "long level"]
fn idle_holder_commits_on_the_new_server(
    #[values(Event::Restart, Event::Failover)] event: Event,
    #[values(Duration::ZERO, ms(1200))] idle: Duration,
    #[values(Info::Listed, Info::Hidden)] info: Info,
) -> TestResult {
    let shard = Shard::hosted(info, 1);
    let guard = shard.client().mutex("job").lock()?;
    guard.transaction::<()>(pipe().set("before", 1))?;
    let primary = match event {
        // To a client, a restart with persistence is a hangup and a new history.
        Event::Restart => {
            shard.links[0].cut();
            shard.primary.query::<()>("REPLICAOF 127.0.0.1 1");
            shard.primary.query::<()>("REPLICAOF NO ONE");
            &shard.primary
        }
        Event::Failover => {
            shard.fail_over();
            shard.successor()
        }
    };
    shard.primary.proxy.disconnect_all();
    thread::sleep(idle);
    guard.transaction::<()>(pipe().set("after", 1))?;
    assert!(primary.exists("after"));
    Ok(guard.lease().verify()?)
}

/// Runs `call`, and moves the address once that has renewed its lease on the old primary.
fn during_a_failover<T>(shard: &Shard, call: impl FnOnce() -> T) -> T {
    let shortfall = shard.primary.watch(is_wait);
    thread::scope(|scope| {
        scope.spawn(|| {
            assert!(shortfall.wait_hit(TIMEOUT));
            // One that follows the shortfall is not the call's own request.
            let renewal = shard.primary.watch(|it| it.runs("permits/renew"));
            assert!(renewal.wait_hit(TIMEOUT));
            shard.announce();
            shard.demote();
        });
        call()
    })
}

/// Asserts that `lease` ends before a rival gets its lock on the new primary.
fn assert_outlasted_by_the_server(shard: &Shard, lease: &Lease) {
    let rival = bystander(shard.successor()).rw_lock("job");
    eventually("the rival gets the lock", || rival.try_write().is_ok());
    assert!(!lease.is_held());
}

/// The new primary lacks the renewals that have kept the lease alive during the hold.
#[rstest]
#[ignore = "long level"]
fn held_call_reports_no_time_that_the_new_primary_lacks(
    #[values(true, false)] is_downgrade: bool,
) -> TestResult {
    let shard = Shard::start(OneAddress);
    // With a replica of its own, the new primary confirms the call without a second hold.
    let port = shard.successor().server.port().to_string();
    let _replica = Server::start_with(["--replicaof", "127.0.0.1", &port])?;
    let lock = shard.client().rw_lock("job");
    let writer = lock.with_options(fixed_lease(secs(6))).write()?;
    shard.promote();
    wait_for_replicas(&shard.successor().server, 1);
    let lease = writer.lease().clone();
    eventually("two seconds are left", || lease.remaining() <= secs(2));
    if is_downgrade {
        let reader = during_a_failover(&shard, || writer.downgrade())?;
        assert_outlasted_by_the_server(&shard, reader.lease());
    } else {
        during_a_failover(&shard, || lease.extend(secs(1)))?;
        assert_outlasted_by_the_server(&shard, &lease);
    }
    Ok(())
}

#[test]
#[ignore = "takes over a minute"]
fn serial_dead_replica_costs_few_connections_and_none_after_a_minute() {
    for_each([Info::Listed, Info::Hidden], |info| {
        let shard = Shard::hosted(info, 1);
        let client = shard.client();
        let _holder = client.mutex("job").with_ttl(secs(9)).lock().unwrap();
        let count_during = |duration| {
            shard.primary.proxy.reset_counts();
            for_each(0..8, |_| stay_busy(&client, duration));
            shard.primary.proxy.connections_total()
        };
        count_during(secs(5));
        shard.successor().server.kill().unwrap();
        let counts = [5, 50, 10, 10].map(|seconds| count_during(secs(seconds)));
        println!("{info:?}: {counts:?} connections in 5, 50, 10 and 10 s");
        assert!(counts[0] <= 5 * 4 && counts[1] <= 50 * 2 && counts[3] == 0);
    });
}
