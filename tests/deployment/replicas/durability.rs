//! Under traffic, a failover loses nothing that has been confirmed.

use leasehold::Result;
use parking_lot::Mutex;
use redis::pipe;
use rstest::rstest;
use test_support::prelude::*;

use super::fixtures::failover::Failover;
use super::fixtures::failover::Kind::{self, Cluster, Sentinel};
use super::fixtures::traffic::{TAG, Traffic};
use crate::deployment::helpers::*;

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

/// Shows that the other tests with `Traffic` would notice a loss.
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
fn assert_survives_death(fault: fn(&Server) -> Result<()>, down_after_ms: Option<u64>) {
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
    #[case] fault: fn(&Server) -> Result<()>,
    #[case] down_after_ms: Option<u64>,
) {
    assert_survives_death(fault, down_after_ms);
}

/// A kind of write that must survive a failover once it has been confirmed.
#[derive(Clone, Copy, Debug)]
enum Write {
    Commit,
    Completion,
}

impl Write {
    /// Returns when the confirmed call began and ended.
    fn run(self, client: &Client, name: &str) -> Result<(Instant, Instant)> {
        match self {
            Write::Commit => {
                let guard = client.mutex(format!("{name}:lock")).lock()?;
                let began = Instant::now();
                guard.transaction::<()>(pipe().set(name, 1))?;
                Ok((began, Instant::now()))
            }
            Write::Completion => {
                let run = client.job(name).begin(Wait::default())?;
                let began = Instant::now();
                run.expect("the job is new").complete()?;
                Ok((began, Instant::now()))
            }
        }
    }

    fn has_survived(self, client: &Client, primary: &mut Connection, name: &str) -> bool {
        match self {
            Write::Commit => exists(primary, name),
            Write::Completion => matches!(client.job(name).begin(ms(0)), Ok(None)),
        }
    }
}

/// Fails over under 24 busy threads, and resumes the old primary before they know of the new one.
fn assert_confirmed_writes_survive(kind: Kind, min_replicas: u32) -> TestResult {
    const THREADS: usize = 24;
    let failover = Failover::start(kind, min_replicas);
    let client = failover.builder().build()?;
    let confirmed = Mutex::new(Vec::new());
    let wait_for_writes = || {
        let target = confirmed.lock().len() + 10 * THREADS;
        eventually_within(secs(60), "writes are confirmed", || {
            confirmed.lock().len() >= target
        });
    };
    let fail_over = || {
        wait_for_writes();
        failover.old_primary().pause().unwrap();
        let frozen_at = Instant::now();
        failover.promote();
        let promoted_at = Instant::now();
        thread::sleep(ms(200));
        failover.old_primary().resume().unwrap();
        // Unlike the writes, `WATCH` is not replicated.
        eventually_within(secs(60), "the client uses the new primary", || {
            command_calls(&mut failover.new_primary().connection(), "watch") > 0
        });
        wait_for_writes();
        (frozen_at, promoted_at)
    };
    let (frozen_at, promoted_at) = thread::scope(|scope| {
        let fault = scope.spawn(fail_over);
        for_each(0..THREADS, |thread| {
            let write = match thread % 4 {
                0 => Write::Completion,
                _ => Write::Commit,
            };
            for n in (0..).take_while(|_| !fault.is_finished()) {
                let name = format!("{TAG}{thread}:{n}");
                if let Ok((began, ended)) = write.run(&client, &name) {
                    confirmed.lock().push((write, name, began, ended));
                }
            }
        });
        fault.join().unwrap()
    });

    // Replication is asynchronous, so a write confirmed just before the freeze may be lost.
    let mut confirmed = confirmed.into_inner();
    confirmed.retain(|&(_, _, began, ended)| began > frozen_at || ended > promoted_at);
    let mut primary = failover.new_primary().connection();
    let lost: Vec<_> = confirmed
        .iter()
        .filter(|(write, name, ..)| !write.has_survived(&client, &mut primary, name))
        .map(|(write, name, ..)| (write, name))
        .collect();
    assert!(
        lost.is_empty(),
        "{} of {} confirmed writes are lost, such as {:?}",
        lost.len(),
        confirmed.len(),
        lost[0]
    );
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn confirmed_writes_survive_a_failover(
    #[values(Sentinel, Cluster)] kind: Kind,
    #[values(0, 1)] min_replicas: u32,
) -> TestResult {
    let _serial = serialize_cpu_heavy();
    assert_confirmed_writes_survive(kind, min_replicas)
}

#[test]
#[ignore = "takes minutes"]
fn serial_confirmed_writes_survive_ten_failovers() -> TestResult {
    let cases = [(Sentinel, 0), (Sentinel, 1), (Cluster, 0), (Cluster, 1)];
    try_each(cases, |(kind, min_replicas)| {
        (0..10).try_for_each(|_| assert_confirmed_writes_survive(kind, min_replicas))
    })
}
