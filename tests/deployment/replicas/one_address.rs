//! Behind one address, nothing announces a promoted replica, so another must not answer for it.

use leasehold::MutexGuard;
use redis::pipe;
use test_support::prelude::*;

use super::shard::Discovery::OneAddress;
use super::shard::{Shard, is_wait};

/// Switches the address, and commits on a connection that still leads to the old primary.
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

#[test]
#[ignore = "long level"]
fn thawed_replica_does_not_answer_for_the_promoted_one() -> TestResult {
    let shard = Shard::with_replicas(OneAddress, 2);
    let guard = shard.client().mutex("job").lock()?;
    let frozen = &shard.replicas[1].server;
    frozen.pause()?;
    guard.transaction::<()>(pipe().set("early", 1))?;

    shard.promote();
    eventually("only the frozen replica is listed", || {
        let info: String = shard.primary.query("INFO replication");
        info.contains("connected_slaves:1")
    });
    frozen.resume()?;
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
