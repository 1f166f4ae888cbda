//! Renewals and extensions reach the new primary while their leases still last.

use std::thread::JoinHandle;

use leasehold::connection::Credentials;
use leasehold::{MutexGuard, Result};
use test_support::prelude::*;

use super::fixtures::failover::{Failover, Kind, PROBE, Servers};
use super::fixtures::proxied_primary::ProxiedPrimary;
use super::fixtures::shard::LONG_TTL;
use super::fixtures::traffic::TAG;
use crate::deployment::helpers::Caller;

/// The address mapping stands in for a failover, because it changes the primary's address too.
#[test]
fn renewal_is_abandoned_when_the_primary_changes() -> TestResult {
    let servers = ProxiedPrimary::start();
    let ports = [servers.proxy.port(), servers.primary().port()];
    let index = Arc::new(AtomicUsize::new(0));
    let mapping = {
        let index = index.clone();
        move |host: &str, _| (host.to_owned(), ports[index.load(Ordering::SeqCst)])
    };
    let builder = servers.fixture.builder().address_mapping(mapping);
    let client = client_with_long_timeouts(builder.min_replicas(0));
    let mutex = client.mutex("job").with_options(fixed_lease(secs(600)));
    let guard = mutex.lock()?;
    let silence = servers.proxy.always(is_renewal, Action::DropRequest);
    let lease = guard.lease().clone();
    let renewal = thread::spawn(move || lease.extend(secs(900)));
    assert!(silence.wait_hit(TIMEOUT));
    index.store(1, Ordering::SeqCst);
    Ok(join_thread(renewal)?)
}

/// A standalone client would pause for ten seconds each time.
#[test]
#[ignore = "long level"]
fn failed_renewal_is_retried_every_second() -> TestResult {
    let servers = Sentinel::start();
    let ttl = secs(3600);
    let client = servers.builder().ttl(ttl).build()?;
    let failures = servers.proxy().always(is_renewal, loading_error());
    servers.node().suspend_during(is_acquire, &client, ttl / 2);
    let _guard = client.mutex("job").lock()?;
    assert!(failures.wait_hits(5, TIMEOUT));
    Ok(())
}

/// The length of a dial that gets no answer.
const DIAL_TIMEOUT: Duration = secs(4);

/// Returns a client whose dials include an `AUTH`, so that they time out if that gets no reply.
fn authenticating_client(builder: ClientBuilder) -> Client {
    let credentials = || Ok(Credentials::new("any").with_username("default"));
    let builder = builder.credentials_provider(credentials);
    let builder = builder.io_timeout(TIMEOUT).connect_timeout(DIAL_TIMEOUT);
    builder.build().unwrap()
}

/// Acquires two fixed leases. The connection for renewals stays closed until one is extended.
fn lock_two(client: &Client) -> [MutexGuard; 2] {
    ["first", "second"].map(|name| {
        let mutex = client.mutex(format!("{TAG}{name}"));
        mutex.with_options(fixed_lease(LONG_TTL)).lock().unwrap()
    })
}

fn spawn_extend(guard: &MutexGuard) -> JoinHandle<Result<()>> {
    let lease = guard.lease().clone();
    thread::spawn(move || lease.extend(LONG_TTL))
}

#[test]
#[ignore = "long level"]
fn extension_after_a_failover_does_not_fail_with_a_dial_to_the_old_primary() -> TestResult {
    let failover = Failover::start(Kind::Sentinel, 0);
    let Servers::Sentinel { fixture, .. } = &failover.servers else {
        unreachable!();
    };
    // An election can outlast a dial, so it comes first, and the mapping hides its result.
    let is_announced = Arc::new(AtomicBool::new(false));
    let mapping = {
        let is_announced = is_announced.clone();
        let old_port = failover.old_proxy.port();
        move |host: &str, port| {
            if is_announced.load(Ordering::SeqCst) {
                (host.to_owned(), port)
            } else {
                (host.to_owned(), old_port)
            }
        }
    };
    let client = authenticating_client(failover.builder().address_mapping(mapping));
    let [first, second] = lock_two(&client);
    failover.wait_for_replication();
    failover.old_primary().pause()?;
    fixture.wait_for_failover();

    let dial = failover.old_proxy.once(named("AUTH"), Action::DropRequest);
    let earlier = spawn_extend(&first);
    assert!(dial.wait_hit(TIMEOUT));
    is_announced.store(true, Ordering::SeqCst);
    second.lease().extend(LONG_TTL)?;
    // The earlier one is abandoned, and repeated on the new primary.
    Ok(join_thread(earlier)?)
}

/// On Cluster, a failover does not change where the next dial goes. The renewals have to fail with
/// the first one, so that their callers take them to the new primary.
#[test]
#[ignore = "long level"]
fn renewals_that_queue_behind_a_dial_leave_a_replaced_cluster_node() {
    let renewals = repeat_if_missed("a failover during the dial", || {
        let failover = Failover::start(Kind::Cluster, 0);
        let client = authenticating_client(failover.proxied_builder());
        let [first, second] = lock_two(&client);
        failover.wait_for_replication();

        let dial = failover.old_proxy.once(named("AUTH"), Action::DropRequest);
        let began_at = Instant::now();
        let dialing = spawn_extend(&first);
        assert!(dial.wait_hit(TIMEOUT));
        let lease = second.lease().clone();
        let queued = Caller::spawn(move || lease.extend(LONG_TTL));
        // The call may wait for a slot map before it submits its renewal. Listing outlasts any
        // refresh that is already running, so the call's next wait is behind the dial.
        queued.wait_until_blocked();
        client.list("none").unwrap();
        queued.wait_until_blocked();
        failover
            .new_primary()
            .query::<()>("CLUSTER FAILOVER TAKEOVER");
        failover.use_new_primary(|| client.mutex(PROBE).is_locked());
        if began_at.elapsed() >= DIAL_TIMEOUT {
            return None;
        }

        join_thread(dialing).unwrap();
        join_thread(queued.thread).unwrap();
        Some(failover.old_proxy.count(is_renewal))
    });
    assert_eq!(renewals, 0, "the old primary was dialed again");
}
