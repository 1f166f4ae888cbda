//! A failover that an operator requests, as the guide describes, fails no call and loses no write.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Barrier};

use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::failover::Kind::Cluster;
use super::fixtures::failover::{DATA, Failover, LOCK, Servers};
use super::fixtures::shard::{Discovery, Shard};
use crate::deployment::helpers::*;

pub(super) fn request_failover(fixture: &SentinelFixture) {
    fixture.sentinels[0].query::<()>(&format!("SENTINEL FAILOVER {SERVICE_NAME}"));
}

/// Fails over as the guide's runbook does. Calls `split_brain` while both servers are primaries.
pub(crate) fn planned_failover<R>(fixture: &SentinelFixture, split_brain: impl FnOnce() -> R) -> R {
    let (mut old, new) = (fixture.connection(), &fixture.servers[1]);
    query::<()>(&mut old, "CLIENT PAUSE 60000 WRITE");
    eventually("the replica catches up", || {
        let info: redis::InfoDict = query(&mut old, "INFO replication");
        let written: u64 = info.get("master_repl_offset").unwrap();
        let replica = info.get::<String>("slave0");
        replica.is_some_and(|replica| replica.contains(&format!(",offset={written},")))
    });
    request_failover(fixture);
    wait_for_promotion(new);
    let result = split_brain();
    wait_for_agreement(&fixture.sentinels, new);
    query::<()>(&mut old, &format!("REPLICAOF 127.0.0.1 {}", new.port()));
    query::<()>(&mut old, "CLIENT UNPAUSE");
    result
}

#[rstest]
fn planned_failover_loses_no_write(#[values(0, 1)] min_replicas: u8) -> TestResult {
    if skip_before((6, 2), "CLIENT PAUSE WRITE") {
        return Ok(());
    }
    let fixture = SentinelFixture::start();
    for server in &fixture.servers {
        server.query::<()>(&format!("CONFIG SET min-replicas-to-write {min_replicas}"));
    }
    // A lock that reappears must not expire during the test.
    let client = || fixture.builder().ttl(secs(600)).build().unwrap();
    let [holder, releaser, runner, acquirer, other] = [(); 5].map(|()| client());
    let held = holder.mutex("held").lock()?;
    let released = releaser.mutex("released").lock()?.into_sendable();
    let (job, (complete, completion_due)) = (runner.job("job"), crossbeam_channel::bounded(1));
    let completion = thread::spawn(move || {
        let run = job.begin(Wait::default())?.unwrap();
        completion_due.recv().unwrap();
        run.complete()
    });
    let job = LockType::Job.of(&runner, "job");
    eventually("the job runs", || job.is_locked().unwrap());

    let (release, acquire) = planned_failover(&fixture, || {
        complete.send(()).unwrap();
        let acquire = move || acquirer.mutex("acquired").lock().unwrap().into_sendable();
        (thread::spawn(|| released.unlock()), thread::spawn(acquire))
    });
    let acquired = join_thread(acquire);
    assert_fails(probe(&other, "acquired"), ErrorKind::WouldBlock);
    assert_fails(probe(&other, "held"), ErrorKind::WouldBlock);
    join_thread(release)?;
    held.unlock()?;
    join_thread(completion)?;
    assert!(other.job("job").begin(TIMEOUT)?.is_none());
    other.mutex("released").try_lock_for(TIMEOUT)?.unlock()?;
    other.mutex("held").try_lock_for(TIMEOUT)?.unlock()?;
    Ok(acquired.unlock()?)
}

/// Follows the guide's procedure. The client learns of the new primary before the last step.
#[rstest]
#[ignore = "long level"]
fn planned_failover_fails_no_transaction(#[values(false, true)] has_probed: bool) -> TestResult {
    if skip_before((6, 2), "CLIENT PAUSE WRITE") {
        return Ok(());
    }
    let fixture = SentinelFixture::start();
    let [old, new] = &fixture.servers;
    let client = client_with_long_timeouts(fixture.builder());
    let guard = client.mutex("job").lock()?.into_sendable();
    // The pause blocks the commit itself only if the client has already probed `WATCH`.
    if has_probed {
        guard.transaction::<()>(pipe().del("data"))?;
    }
    wait_for_sync(old);
    let mut operator = old.connection();
    query::<()>(&mut operator, "CONFIG RESETSTAT");
    query::<()>(&mut operator, "CLIENT PAUSE 60000 WRITE");
    let writer = thread::spawn(move || {
        let guard = guard.into_inner();
        guard.transaction::<()>(pipe().incr("data", 1))?;
        guard.unlock()
    });
    eventually("the transaction begins", || {
        command_calls(&mut operator, "watch") > 0
    });
    request_failover(&fixture);
    wait_for_agreement(&fixture.sentinels, new);
    thread::sleep(ms(1200));
    query::<()>(
        &mut operator,
        &format!("REPLICAOF 127.0.0.1 {}", new.port()),
    );
    query::<()>(&mut operator, "CLIENT UNPAUSE");
    join_thread(writer)?;
    assert_eq!(new.query::<u8>("GET data"), 1);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn first_write_follows_a_planned_cluster_failover() -> TestResult {
    let failover = Failover::start(Cluster, 0);
    if let Servers::Cluster(cluster) = &failover.servers {
        // A primary votes only for a node that it knows to be a replica.
        let list_replicas = format!("CLUSTER REPLICAS {}", cluster.id(0));
        let knows_it = |node: &ProxiedServer| !node.query::<Vec<String>>(&list_replicas).is_empty();
        eventually("the replica is known", || {
            cluster.nodes.iter().all(knows_it)
        });
    }
    let guard = failover.patient_client(1).mutex(LOCK).lock()?;
    failover.wait_for_replication();
    let (reached, has_reached) = crossbeam_channel::bounded(1);
    let (resume, may_resume) = crossbeam_channel::bounded(1);
    let hold_probe = move |request: &Request| {
        request.is_probe && reached.send(()).is_ok() && may_resume.recv().is_ok()
    };
    failover
        .old_proxy
        .once(hold_probe, Action::DelayReply(ms(0)));

    let guard = guard.into_sendable();
    let writer = thread::spawn(move || guard.transaction::<()>(pipe().incr(DATA, 1)));
    has_reached.recv_timeout(TIMEOUT)?;
    failover.new_primary().query::<()>("CLUSTER FAILOVER");
    wait_for_promotion(failover.new_primary());
    resume.send(())?;

    join_thread(writer)?;
    let count: u8 = failover.new_primary().query(&format!("GET {DATA}"));
    assert_eq!(count, 1);
    Ok(())
}

/// The demoted node rejects the `WAIT` with which a new client tries that command out, and only its
/// redirect says where the slot is now.
#[test]
#[ignore = "long level"]
fn new_client_follows_a_failover_before_its_first_write() -> TestResult {
    let shard = Shard::start(Discovery::Cluster);
    // The slot map omits a replica that has received nothing.
    drop(shard.client());
    let replica: String = shard.successor().query("CLUSTER MYID");
    for node in [&shard.primary, shard.successor()] {
        let slots = || format!("{:?}", node.query::<redis::Value>("CLUSTER SLOTS"));
        eventually("the replica is announced", || slots().contains(&replica));
    }
    let client = client_with_long_timeouts(shard.builder());
    let steps = Arc::new(Barrier::new(2));
    let (is_first, pause) = (AtomicBool::new(true), steps.clone());
    let pause_at_first_wait = move |request: &Request| {
        if request.name() == "WAIT" && is_first.swap(false, SeqCst) {
            pause.wait();
            pause.wait();
        }
        false
    };
    let proxy = &shard.primary.proxy;
    proxy.always(pause_at_first_wait, Action::DropRequest);
    let caller = thread::spawn(move || client.mutex("job").try_lock()?.unlock());

    steps.wait();
    shard.fail_over();
    shard.demote();
    for node in [&shard.primary, shard.successor()] {
        node.proxy.always(named("CLUSTER"), reply_with("-LOADING"));
    }
    steps.wait();
    Ok(join_thread(caller)?)
}
