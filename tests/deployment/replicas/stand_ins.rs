//! Until a promotion is announced, no other replica must answer for the promoted one.

use leasehold::MutexGuard;
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::shard::Discovery::{self, OneAddress, Sentinel};
use super::fixtures::shard::{Shard, awaits_replica, is_wait};

/// Announces the promotion, and commits on a connection that still leads to the old primary.
fn assert_late_commit_is_not_lost(shard: &Shard, guard: &MutexGuard) {
    wait_for_replicas(&shard.primary.server, 1);
    shard.announce();
    let result = guard.transaction::<()>(pipe().set("late", 1));
    assert_eq!(result.is_ok(), shard.successor().exists("late"));
}

#[test]
#[ignore = "long level"]
fn new_replica_does_not_answer_for_the_promoted_one() -> TestResult {
    let shard = Shard::start(OneAddress);
    let guard = shard.client().mutex("job").lock()?;
    shard.promote();
    let port = shard.primary.server.port().to_string();
    let _new = Server::start_with(["--replicaof", "127.0.0.1", &port])?;
    // The client asks for the replicas once a second.
    thread::sleep(secs(1));
    assert_late_commit_is_not_lost(&shard, &guard);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn returning_replica_does_not_answer_for_the_promoted_one() -> TestResult {
    let shard = Shard::with_replicas(OneAddress, 2);
    let guard = shard.client().mutex("job").lock()?;
    let absent = &shard.replicas[1];
    absent.query::<()>("REPLICAOF NO ONE");
    guard.transaction::<()>(pipe().set("early", 1))?;

    shard.promote();
    shard.primary.proxy.reset_counts();
    eventually("the client has seen that no replica is left", || {
        shard.primary.proxy.count(named("INFO")) >= 2
    });
    absent.query::<()>(&format!("REPLICAOF 127.0.0.1 {}", shard.links[1].port()));
    assert_late_commit_is_not_lost(&shard, &guard);
    Ok(())
}

/// Promotes the first of two replicas, and then thaws the second.
fn promote_and_thaw(shard: &Shard) -> TestResult {
    shard.promote();
    eventually("only the frozen replica is listed", || {
        let info: String = shard.primary.query("INFO replication");
        info.contains("connected_slaves:1")
    });
    Ok(shard.replicas[1].server.resume()?)
}

#[rstest]
#[ignore = "long level"]
fn thawed_replica_does_not_answer_for_the_promoted_one(
    #[values(OneAddress, Sentinel)] discovery: Discovery,
) -> TestResult {
    let shard = Shard::with_replicas(discovery, 2);
    let guard = shard.client().mutex("job").lock()?;
    shard.replicas[1].server.pause()?;
    guard.transaction::<()>(pipe().set("early", 1))?;
    promote_and_thaw(&shard)?;
    assert_late_commit_is_not_lost(&shard, &guard);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn replica_that_froze_before_the_client_began_does_not_answer_either() -> TestResult {
    let shard = Shard::with_replicas(OneAddress, 2);
    shard.replicas[1].server.pause()?;
    eventually("the primary finds the replica silent", || {
        let info: String = shard.primary.query("INFO replication");
        let lags = info.lines().filter_map(|line| line.split_once("lag="));
        lags.map(|(_, lag)| lag.parse::<u32>().unwrap()).max() > Some(2)
    });
    let guard = shard.client().mutex("job").lock()?;
    promote_and_thaw(&shard)?;
    assert_late_commit_is_not_lost(&shard, &guard);
    Ok(())
}

/// During a backoff, it would acknowledge writes that the slower replica lacks.
#[test]
#[ignore = "long level"]
fn replica_that_keeps_falling_behind_does_not_answer_for_a_steady_one() -> TestResult {
    let shard = Shard::with_replicas(OneAddress, 2);
    let guard = shard.client().mutex("job").lock()?;
    let unsteady = &shard.replicas[1].server;
    for _ in 0..2 {
        unsteady.pause()?;
        guard.transaction::<()>(pipe().set("early", 1))?;
        unsteady.resume()?;
        eventually("both replicas are awaited", || {
            awaits_replica(&shard, 0, &guard) && awaits_replica(&shard, 1, &guard)
        });
    }
    Ok(())
}

/// It may be promoted again as soon as it has caught up, before any write has found it listed.
#[test]
#[ignore = "long level"]
fn idle_client_probes_for_the_former_primary() -> TestResult {
    let shard = Shard::start(OneAddress);
    let client = shard.client();
    shard.fail_over();
    let _guard = client.mutex("job").lock()?;
    let proxy = &shard.successor().proxy;
    proxy.reset_counts();
    eventually("the client probes", || proxy.count(is_wait) > 0);
    Ok(())
}
