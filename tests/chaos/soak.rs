//! Every supported workload under random faults. Pass `--nocapture` to see the summaries.
//!
//! - `LEASEHOLD_CHAOS_DURATION`, such as `30m`, extends a run beyond one round of faults.
//! - `LEASEHOLD_SEED` seeds the choice of faults and operations.
//! - `LEASEHOLD_CLOCK` names a scratch file and adds clock steps to `standalone`, which must then
//!   run alone and with `LEASEHOLD_SERVER_BIN` set to `faketime-server`.

use std::env;

use test_support::prelude::*;

use crate::deployment::Topology;
use crate::harness::Fault::{self, *};
use crate::harness::{Harness, clock_file, set_clock_offset};
use crate::worker::Workload::{Job, Mixed, RwLock, Semaphore, Transaction};

const TICK: Duration = ms(500);
/// The time from the recovery from one data loss to the next loss.
const LOSS_INTERVAL: Duration = secs(9);
const COMMON_FAULTS: &[Fault] = &[
    KillWorker,
    KillHolder,
    PauseWorker,
    PauseHolder,
    PauseServer,
    Partition,
    Disconnect,
    KillClients,
    KillSubscribers,
    OverflowSubscribers,
    PauseClients,
    FlushScripts,
    OutOfMemory,
];

fn soak(topology: Topology, extra_faults: &[Fault], losses: &[Fault]) {
    let duration = env::var("LEASEHOLD_CHAOS_DURATION").map_or(Duration::ZERO, |text| {
        humantime::parse_duration(&text).expect("invalid LEASEHOLD_CHAOS_DURATION")
    });
    let workloads: &[_] = match topology {
        Topology::Redlock => &[Mixed, Mixed],
        _ => &[Mixed, Mixed, RwLock, Semaphore, Job, Transaction],
    };
    let mut harness = Harness::start(topology, workloads, TICK);
    let mut faults = [COMMON_FAULTS, extra_faults].concat();
    let mut losses = losses.iter().cycle();
    let (start, mut next_loss) = (Instant::now(), secs(3));
    for round in 0.. {
        harness.rng.shuffle(&mut faults);
        for &fault in &faults {
            if round > 0 && start.elapsed() >= duration {
                return harness.finish();
            }
            if start.elapsed() >= next_loss {
                harness.inject(*losses.next().unwrap());
                next_loss = start.elapsed() + LOSS_INTERVAL;
            }
            let pause = ms(harness.rng.u64(150..600));
            harness.idle(pause);
            harness.inject(fault);
        }
    }
}

#[test]
fn standalone() {
    let mut losses = vec![RestartEmpty, DeleteLock, FlushAll];
    if clock_file().is_some() {
        set_clock_offset(Duration::ZERO);
        losses = losses.iter().flat_map(|&loss| [StepClock, loss]).collect();
    }
    soak(Topology::Standalone, &[Restart], &losses);
}

#[test]
fn sentinel() {
    soak(Topology::Sentinel, &[PauseSentinel], &[Failover]);
}

#[test]
fn cluster() {
    let faults = [MigrateSlot, MigrateSlot, MigrateSlot, PlannedFailover];
    soak(Topology::Cluster, &faults, &[Failover]);
}

#[test]
fn redlock() {
    soak(Topology::Redlock, &[Restart], &[RestartEmpty, FlushAll]);
}

#[test]
fn moving_address() {
    soak(Topology::MovingAddress, &[PlannedFailover; 2], &[Failover]);
}

#[test]
fn min_replicas() {
    soak(Topology::MinReplicas, &[PlannedFailover; 2], &[Failover]);
}
