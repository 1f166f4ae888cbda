//! A failover of stock servers loses nothing that has been confirmed.

use rstest::rstest;
use test_support::prelude::*;

use super::traffic::{TAG, Traffic};

const LAG: Duration = ms(200);

/// A commit that is under way cannot know its fate. No other call may fail.
fn assert_survived(traffic: &Traffic, primary: &Server) {
    traffic.assert_nothing_lost(primary);
    for error in traffic.errors.lock().iter() {
        assert!(error.message().contains("may or may not commit"), "{error}");
    }
}

fn assert_survives_failover(servers: &StockSentinels, builder: ClientBuilder) {
    let traffic = Traffic::during(builder, true, |_| servers.fail_over());
    assert_survived(&traffic, servers.primary());
}

/// Shows that the other tests of this file would notice a loss.
#[test]
#[ignore = "long level"]
fn planned_failover_loses_writes_without_waiting() {
    repeat_if_missed("a write during the promotion", || {
        let servers = StockSentinels::start(1);
        let builder = servers.builder().min_replicas(0);
        let traffic = Traffic::during(builder, false, |_| servers.fail_over());
        let missing = traffic.missing_on(servers.primary());
        missing.iter().all(|&count| count > 0).then_some(())
    });
}

#[rstest]
#[ignore = "takes minutes"]
fn serial_twenty_planned_failovers_lose_nothing(#[values(1, 2)] replicas: usize) {
    // A deployment takes half a minute to settle, so several of them share the failovers.
    for_each(0..5, |_| {
        let servers = StockSentinels::start(replicas);
        for _ in 0..4 {
            servers.wait_until_settled();
            assert_survives_failover(&servers, servers.builder());
        }
    });
}

#[test]
#[ignore = "long level"]
fn required_replica_does_not_answer_for_the_promoted_one() {
    let servers = StockSentinels::start(2);
    let traffic = Traffic::during(servers.builder().min_replicas(1), true, |_| {
        servers.fail_over()
    });
    traffic.assert_nothing_lost(servers.primary());
}

#[test]
#[ignore = "long level"]
fn replica_of_priority_zero_does_not_answer_for_the_promoted_one() {
    let servers = StockSentinels::start(2);
    servers.servers[2].query::<()>("CONFIG SET replica-priority 0");
    assert_survives_failover(&servers, servers.builder());
}

#[test]
#[ignore = "long level"]
fn forced_cluster_failover_loses_nothing() {
    let cluster = stock_cluster();
    assert_eq!(cluster.primary_of(TAG), 0);
    let replica = &cluster.nodes[cluster.primaries];
    let builder = Client::builder().cluster(cluster.nodes.iter().map(|node| node.server.url()));
    let traffic = Traffic::during(builder, true, |_| {
        replica.query::<()>("CLUSTER FAILOVER FORCE");
        wait_for_promotion(&replica.server);
    });
    assert_survived(&traffic, &replica.server);
}

/// Applies `fault` to a primary whose replica lags. `down_after_ms` replaces the stock timeout.
fn assert_survives_death(fault: fn(&Server) -> leasehold::Result<()>, down_after_ms: Option<u64>) {
    let primary = Server::start().unwrap();
    let link = Forwarder::with_lag(&primary, LAG);
    let servers = StockSentinels::replicating(primary, &[link.port()]);
    let traffic = Traffic::during(servers.builder(), true, |_| {
        link.cut();
        fault(&servers.servers[0]).unwrap();
        if let Some(millis) = down_after_ms {
            let command = format!("SENTINEL SET {SERVICE_NAME} down-after-milliseconds {millis}");
            for sentinel in &servers.sentinels {
                sentinel.query::<()>(&command);
            }
        }
        servers.wait_for_successor_of(&servers.servers[0]);
    });
    assert_survived(&traffic, servers.primary());
}

#[rstest]
#[ignore = "long level"]
#[case::killed(Server::kill, Some(5000))]
#[ignore = "long level"]
#[case::silent(Server::pause, Some(5000))]
#[ignore = "takes a minute"]
#[case::serial_killed(Server::kill, None)]
#[ignore = "takes a minute"]
#[case::serial_silent(Server::pause, None)]
fn death_of_a_primary_with_a_lagging_replica_loses_nothing(
    #[case] fault: fn(&Server) -> leasehold::Result<()>,
    #[case] down_after_ms: Option<u64>,
) {
    assert_survives_death(fault, down_after_ms);
}
