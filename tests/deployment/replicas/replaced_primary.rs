//! A primary that freezes and is replaced, on Sentinel and on Cluster.
//!
//! When such a primary resumes, it answers as a primary for a moment, and then discards its data.

use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::failover::Kind::{self, Cluster, Sentinel};
use super::fixtures::failover::{DATA, Failover, LOCK, PROBE, prepare_increment};
use crate::deployment::helpers::*;

#[test]
fn resumed_former_primary_is_not_used() -> TestResult {
    let fixture = SentinelFixture::start();
    let [old, new] = &fixture.servers;
    let client = fixture.builder().ttl(secs(3600)).build()?;
    let revoked = client.mutex("revoked").lock()?;
    let released = client.mutex("released").lock()?;
    let extended = client
        .mutex("extended")
        .with_options(fixed_lease(secs(60)))
        .lock()?;
    wait_for_sync(&fixture.servers[0]);
    old.pause()?;
    fixture.wait_for_failover();
    let _guard = fixture.builder().build()?.mutex("job").lock()?;
    new.query::<()>("DEL revoked");
    old.resume()?;
    assert_contains(old.query::<String>("INFO replication"), "role:master");

    released.unlock()?;
    assert!(!new.query::<bool>("EXISTS released"));
    extended.lease().extend(secs(3600))?;
    assert!(new.query::<i64>("TTL extended") > 60);
    assert_fails(probe(&client, "job"), ErrorKind::WouldBlock);
    assert_lost(revoked.lease().verify(), LossReason::Revoked);
    Ok(())
}

/// A busy client last queries the sentinels just before they agree on the new primary.
#[test]
#[ignore = "long level"]
fn restarted_former_primary_is_not_used() -> TestResult {
    let fixture = SentinelFixture::start();
    let client = fixture.builder().build()?;
    let [old, new] = &fixture.servers;
    old.kill()?;
    thread::scope(|scope| {
        let failover = scope.spawn(|| fixture.wait_for_failover());
        while !failover.is_finished() {
            let _ = probe(&client, "busy");
            thread::sleep(ms(10));
        }
    });
    old.restart()?;
    // Spans at least two refreshes of the client's cached primary.
    for i in 0..100 {
        let _guard = client.mutex(format!("job{i}")).lock()?;
        assert!(new.query::<bool>(&format!("EXISTS job{i}")), "acquire {i}");
        thread::sleep(ms(10));
    }
    Ok(())
}

/// The frozen primary confirms these requests after its replica has been promoted.
#[rstest]
#[ignore = "long level"]
fn release_and_completion_during_a_failover_reach_the_new_primary(
    #[values(0, 1)] min_replicas: u32,
) -> TestResult {
    let fixture = SentinelFixture::start();
    let [old, new] = &fixture.servers;
    let builder = fixture.builder().min_replicas(min_replicas);
    let builder = builder.io_timeout(secs(60)).connect_timeout(secs(60));
    let client = builder.ttl(secs(3600)).build()?;
    let lock = |name| client.mutex(name).lock().unwrap().into_sendable();
    let guards = ["first", "second", "third"].map(lock);
    let (job, (complete, completion_due)) = (client.job("job"), crossbeam_channel::bounded(0));
    let completion = thread::spawn(move || {
        let run = job.begin(Wait::default())?.unwrap();
        completion_due.iter().count();
        run.complete()
    });
    complete.send(())?;
    wait_for_sync(old);

    old.pause()?;
    drop(complete);
    let release = thread::spawn(|| drop(guards));
    fixture.wait_for_failover();
    old.resume()?;
    join_thread(release);
    join_thread(completion)?;
    assert!(
        fixture
            .builder()
            .build()?
            .job("job")
            .begin(ms(0))?
            .is_none()
    );
    assert!(client.flush(TIMEOUT));
    assert_eq!(new.query::<u8>("EXISTS first second third"), 0);
    Ok(())
}

/// The frozen primary confirms the completion, but that no longer counts.
#[test]
#[ignore = "long level"]
fn completion_that_the_new_primary_refuses_is_lost() -> TestResult {
    let fixture = SentinelFixture::start();
    let [old, new] = &fixture.servers;
    let builder = fixture.builder().ttl(secs(3600));
    let builder = builder.io_timeout(secs(60)).connect_timeout(secs(60));
    let run = builder.build()?.job("job").begin(TIMEOUT)?.unwrap();
    let run = run.into_sendable();
    wait_for_sync(old);

    old.pause()?;
    let completion = thread::spawn(move || run.into_inner().complete());
    fixture.wait_for_failover();
    assert!(new.client().job("job").force_unlock()?);
    old.resume()?;
    assert_fails(join_thread(completion), ErrorKind::Lost);
    Ok(())
}

/// The slot map may still list the old primary when that redirects the client to the new one.
#[test]
#[ignore = "long level"]
fn grant_does_not_count_after_a_redirect_to_the_new_primary() -> TestResult {
    let failover = Failover::start(Cluster, 0);
    let client = failover.patient_client(2);
    // Loads the scripts, so that the withheld reply is not `NOSCRIPT`.
    probe(&client, LOCK)?;
    let grant = failover.old_proxy.once(is_acquire, Action::WithholdReply);
    let mutex = client.mutex(LOCK);
    let call = thread::spawn(move || Ok(mutex.lock()?.lease().clone()));
    assert!(grant.wait_hit(TIMEOUT));
    failover.wait_for_replication();
    // A primary that has just replied gets the next request without a refresh of the slot map.
    let read = || client.shared_value::<u8>(PROBE).get();
    read()?;
    failover
        .new_primary()
        .query::<()>("CLUSTER FAILOVER TAKEOVER");
    failover.use_new_primary(read);

    // Deleting the lock has the same effect as a grant that was never replicated.
    assert!(delete(&mut failover.new_primary().connection(), LOCK));
    let rival = LockType::Mutex.of(&failover.builder().build()?, LOCK);
    let guard = rival.lock()?;
    assert!(exists(&mut failover.new_primary().connection(), LOCK));

    grant.remove();
    eventually("the call returns, or waits for the rival", || {
        call.is_finished() || rival.waiters() == 1
    });
    assert!(!call.is_finished(), "two holders: {:?}", call.join());
    assert_handoff(guard, call)?;
    Ok(())
}

#[rstest]
#[ignore = "long level"]
#[case::sentinel(Sentinel)]
#[ignore = "long level"]
#[case::cluster(Cluster)]
fn transaction_that_waited_for_a_connection_commits_on_the_new_primary(
    #[case] kind: Kind,
) -> TestResult {
    let failover = Failover::start(kind, 0);
    let client = failover.patient_client(1);
    let increment = prepare_increment(&client)?;
    let occupied = failover.occupy_connection(&client);
    let transaction = thread::spawn(increment);
    failover.replace_primary()?;
    // `is_locked` is multiplexed, so it does not wait for the pool.
    failover.use_new_primary(|| client.mutex(PROBE).is_locked());

    occupied.remove();
    join_thread(transaction)?;
    let count: u8 = failover.new_primary().query(&format!("GET {DATA}"));
    assert_eq!(count, 1);
    Ok(())
}

/// The client makes no other call, so the transaction itself has to discover the failover.
#[rstest]
#[ignore = "long level"]
#[case::exec("EXEC", 0)]
#[ignore = "long level"]
#[case::wait("WAIT", 1)]
fn transaction_stops_waiting_for_a_replaced_primary(
    #[values(Sentinel, Cluster)] kind: Kind,
    #[case] command: &'static str,
    #[case] min_replicas: u32,
) -> TestResult {
    let failover = Failover::start(kind, min_replicas);
    let increment = prepare_increment(&failover.proxied_builder().build()?)?;
    failover.wait_for_replication();
    let unanswered = failover.old_proxy.once(named(command), Action::DropRequest);
    let transaction = thread::spawn(increment);
    assert!(unanswered.wait_hit(TIMEOUT));
    failover.old_primary().pause()?;
    failover.promote();

    // It would otherwise wait for a minute, which is its limit with a long TTL.
    eventually("the transaction returns", || transaction.is_finished());
    let error = join_thread(transaction).unwrap_err();
    assert!(error.is_indeterminate(), "{error:?}");
    Ok(())
}

/// With Sentinel, the client keeps one node, and changes its address. The transaction begins while
/// that address is still the old one.
#[test]
#[ignore = "long level"]
fn new_primary_behind_a_proxy_that_ignores_watch_is_refused() -> TestResult {
    let failover = Failover::start(Sentinel, 0);
    failover.new_proxy.ignore_watch();
    let client = failover.patient_client(1);
    let increment = prepare_increment(&client)?;
    let occupied = failover.occupy_connection(&client);
    let transaction = thread::spawn(increment);
    failover.replace_primary()?;
    failover.use_new_primary(|| client.mutex(PROBE).is_locked());

    occupied.remove();
    assert_err(join_thread(transaction), ErrorKind::Unsupported);
    assert!(!exists(&mut failover.new_primary().connection(), DATA));
    Ok(())
}
