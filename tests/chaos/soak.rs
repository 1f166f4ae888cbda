//! Every supported workload under random faults. Pass `--nocapture` to see the summaries.
//!
//! - `LEASEHOLD_CHAOS_DURATION`, such as `30m`, extends a run beyond one round of faults, and adds
//!   the workload for blocked claims.
//! - `LEASEHOLD_SEED` seeds the choice of faults and operations.
//! - `LEASEHOLD_CLOCK` names a scratch file and adds clock steps to `standalone`, which must then
//!   run alone and with `LEASEHOLD_SERVER_BIN` set to `faketime-server`.

use std::env;

use rstest::rstest;
use test_support::prelude::*;

use crate::chaos::deployment::Topology;
use crate::chaos::harness::Fault::{self, *};
use crate::chaos::harness::{Harness, WORKERS, clock_file, set_clock_offset};
use crate::chaos::history::SignalHandling;
use crate::chaos::worker::Workload::{Blocking, Crowd, Job, Mixed, RwLock, Semaphore, Transaction};

const TICK: Duration = ms(500);
/// The round-trip time of the proxies without a fault. Claims are not blocked on a faster link.
const BASE_LATENCY: Duration = ms(2);
/// The time from the recovery from one data loss to the next loss.
const LOSS_INTERVAL: Duration = secs(9);
/// Losses are also this many operations apart, or they would excuse too much on a slow machine.
const OPERATIONS_PER_LOSS: usize = 250;
/// A crowd reaches that number at once, while the other workloads do not.
const CROWD_LOSS_INTERVAL: Duration = secs(60);
/// A run must have more accepted fenced writes than this.
const WRITE_FLOOR: usize = 50;
/// How long a run may continue past its planned end to close a coverage gap.
const MAX_OVERTIME: Duration = secs(600);
/// The threads of all workers in a crowded run, before rounding up.
const CROWD_SIZE: usize = 256;
const COMMON_FAULTS: &[Fault] = &[
    KillWorker,
    KillHolder,
    Exit,
    PauseWorker,
    PauseHolder,
    Signals,
    StopAndContinue,
    PauseServer,
    Partition,
    Latency,
    RefuseConnections,
    MaxClients,
    Disconnect,
    KillClients,
    KillSubscribers,
    OverflowSubscribers,
    PauseClients,
    FlushScripts,
    OutOfMemory,
];

/// How the threads of a worker compare with its connections.
#[derive(Clone, Copy)]
enum Pool {
    Default,
    /// Each workload runs twice, on a pool of one, so that most requests are multiplexed.
    Exhausted,
    /// `CROWD_SIZE` threads share the default pools, and one worker uses TLS.
    Crowded,
}

fn soak(topology: Topology, extra_faults: &[Fault], losses: &[Fault]) {
    soak_with(topology, Pool::Default, extra_faults, losses);
}

fn soak_with(topology: Topology, pool: Pool, extra_faults: &[Fault], losses: &[Fault]) {
    let duration = env::var("LEASEHOLD_CHAOS_DURATION").map_or(Duration::ZERO, |text| {
        humantime::parse_duration(&text).expect("invalid LEASEHOLD_CHAOS_DURATION")
    });
    let workloads: &[_] = match topology {
        Topology::Redlock(_) => &[Mixed, Mixed],
        // The TTL of the usual workloads is too short to wait for that replica.
        Topology::LaggingReplica => &[],
        _ => &[Mixed, Mixed, RwLock, Semaphore, Job, Transaction],
    };
    let mut workloads = workloads.to_vec();
    // One abandoned lease of this workload would take up much of a short run.
    if !duration.is_zero() && !topology.is_redlock() {
        workloads.extend([Blocking; 2]);
    }
    let mut harness = match pool {
        Pool::Default => Harness::start(topology, &workloads, DEFAULT_POOL_SIZE, TICK),
        Pool::Exhausted => Harness::start(topology, &workloads.repeat(2), 1, TICK),
        Pool::Crowded => {
            workloads.resize(CROWD_SIZE.div_ceil(WORKERS), Crowd);
            Harness::start(topology, &workloads, DEFAULT_POOL_SIZE, TICK)
        }
    };
    harness.set_base_latency(BASE_LATENCY);
    let mut faults = [COMMON_FAULTS, extra_faults].concat();
    let required = [&faults, losses].concat();
    let loss_interval = match pool {
        Pool::Crowded => CROWD_LOSS_INTERVAL,
        _ => LOSS_INTERVAL,
    };
    let mut upcoming_losses = losses.iter().cycle();
    let (start, mut next_loss) = (Instant::now(), secs(3));
    let mut operations_at_next_loss = 0;
    let (mut responsive, mut overtime) = (Duration::ZERO, None);
    for round in 0.. {
        harness.rng.shuffle(&mut faults);
        for &fault in &faults {
            if round > 0 && start.elapsed() >= duration {
                let Some(gap) = coverage_gap(&harness, &required, duration, responsive) else {
                    return harness.finish();
                };
                if overtime.get_or_insert_with(Instant::now).elapsed() > MAX_OVERTIME {
                    harness.add_error(format!("insufficient coverage: {gap}"));
                    return harness.finish();
                }
            }
            let step = Instant::now();
            if start.elapsed() >= next_loss && harness.operations().len() >= operations_at_next_loss
            {
                harness.inject(*upcoming_losses.next().unwrap());
                next_loss = start.elapsed() + loss_interval;
                operations_at_next_loss = harness.operations().len() + OPERATIONS_PER_LOSS;
            }
            let pause = ms(harness.rng.u64(150..600));
            let is_responsive = harness.idle(pause);
            harness.inject(fault);
            if is_responsive {
                responsive += step.elapsed();
            }
        }
    }
}

/// Describes what the run has yet to exercise before it may pass.
fn coverage_gap(
    harness: &Harness,
    required: &[Fault],
    duration: Duration,
    responsive: Duration,
) -> Option<String> {
    if responsive < duration / 2 {
        return Some(format!("the servers were responsive for {responsive:.0?}"));
    }
    let operations = harness.operations();
    if !duration.is_zero() {
        if let Some(fault) = required.iter().find(|&&fault| !harness.has_injected(fault)) {
            return Some(format!("{fault:?} never took effect"));
        }
        for signals in [SignalHandling::NoHandlers, SignalHandling::Handled] {
            if !operations
                .iter()
                .any(|op| op.spawned && op.signals == signals)
            {
                return Some(format!(
                    "no subprocess ran with signals in the state {signals:?}"
                ));
            }
        }
    }
    if harness.runs(Blocking) && harness.wakeups() == 0 {
        return Some("no blocked claim was ended by a wakeup".to_owned());
    }
    let accepted = operations.iter().filter(|op| op.version.is_some()).count();
    (accepted <= WRITE_FLOOR).then(|| format!("{accepted} fenced writes were accepted"))
}

#[test]
#[ignore = "long level"]
fn standalone() {
    let mut losses = vec![RestartEmpty, DeleteLock, FlushAll];
    if clock_file().is_some() {
        set_clock_offset(Duration::ZERO);
        losses = losses.iter().flat_map(|&loss| [StepClock, loss]).collect();
    }
    soak(Topology::Standalone, &[Restart], &losses);
}

#[test]
#[ignore = "long level"]
fn sentinel() {
    let losses = [ReplaceFrozenPrimary, Failover];
    soak(Topology::Sentinel, &[PauseSentinel], &losses);
}

#[test]
#[ignore = "long level"]
fn cluster() {
    let faults = [MigrateSlot, MigrateSlot, MigrateSlot, PlannedFailover];
    soak(
        Topology::Cluster,
        &faults,
        &[ReplaceFrozenPrimary, Failover],
    );
}

#[rstest]
#[ignore = "long level"]
#[case::three_nodes(3)]
#[ignore = "for longer runs"]
#[case::serial_five_nodes(5)]
fn redlock(#[case] nodes: usize) {
    let faults = [Restart, MovingPartition, MovingPartition, MovingPartition];
    soak(Topology::Redlock(nodes), &faults, &[RestartEmpty, FlushAll]);
}

#[test]
#[ignore = "long level"]
fn moving_address() {
    soak(Topology::MovingAddress, &[PlannedFailover; 2], &[Failover]);
}

#[test]
#[ignore = "long level"]
fn min_replicas() {
    soak(Topology::MinReplicas, &[PlannedFailover; 2], &[Failover]);
}

#[rstest]
#[ignore = "long level"]
#[case::one_server(Topology::Standalone, &[Restart], &[RestartEmpty, DeleteLock, FlushAll])]
#[ignore = "long level"]
#[case::one_replica(Topology::MinReplicas, &[PlannedFailover; 2], &[Failover])]
#[ignore = "for longer runs"]
#[case::serial_behind_sentinels(Topology::Sentinel, &[PauseSentinel], &[Failover])]
#[ignore = "for longer runs"]
#[case::serial_on_shards(Topology::Cluster, &[MigrateSlot, MigrateSlot, PlannedFailover], &[Failover])]
fn exhausted_pool(#[case] topology: Topology, #[case] faults: &[Fault], #[case] losses: &[Fault]) {
    soak_with(topology, Pool::Exhausted, faults, losses);
}

#[rstest]
#[ignore = "needs a quiet machine"]
#[case::serial_alone_crowd_on_one_server(Topology::Standalone, &[Restart], &[RestartEmpty, FlushAll])]
#[ignore = "needs a quiet machine"]
#[case::serial_alone_crowd_with_sentinels(Topology::Sentinel, &[PauseSentinel], &[Failover])]
#[ignore = "needs a quiet machine"]
#[case::serial_alone_crowd_on_a_cluster(Topology::Cluster, &[MigrateSlot, PlannedFailover], &[Failover])]
#[ignore = "needs a quiet machine"]
#[case::serial_alone_crowd_on_redlock(Topology::Redlock(3), &[Restart], &[RestartEmpty, FlushAll])]
#[ignore = "needs a quiet machine"]
#[case::serial_alone_crowd_with_a_lagging_replica(Topology::LaggingReplica, &[], &[Failover])]
fn crowded(#[case] topology: Topology, #[case] faults: &[Fault], #[case] losses: &[Fault]) {
    soak_with(topology, Pool::Crowded, faults, losses);
}
