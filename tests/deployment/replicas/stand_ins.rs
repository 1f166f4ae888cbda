//! Until a promotion is announced, no other replica must answer for the promoted one.

use leasehold::MutexGuard;
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::shard::Discovery::{self, OneAddress, Sentinel};
use super::fixtures::shard::{Shard, is_wait};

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
