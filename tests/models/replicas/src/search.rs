//! The properties that every seed must have.
//!
//! `LEASEHOLD_SEEDS=100000` runs more seeds, starting at `LEASEHOLD_FIRST_SEED` or at 0.
//! `LEASEHOLD_SEED=7` runs one, and prints what happens.

use std::collections::BTreeMap;
use std::ops::Range;
use std::{env, thread};

use crate::limits::explain;
use crate::plan::{INFOS, Plan, Planner};
use crate::run::{Report, run_with};

const DEFAULT_SEEDS: u64 = 300;

fn variable(name: &str) -> Option<u64> {
    Some(env::var(name).ok()?.parse().expect(name))
}

/// Runs a plan of each seed, and returns the seeds with what `check` finds in their reports.
fn search<T: Send>(
    make_plan: fn(&mut Planner) -> Plan,
    check: impl Fn(&Report) -> Vec<T> + Sync,
) -> Vec<(u64, T)> {
    let traced = variable("LEASEHOLD_SEED");
    let first = traced.or(variable("LEASEHOLD_FIRST_SEED")).unwrap_or(0);
    let count = traced.map_or(variable("LEASEHOLD_SEEDS").unwrap_or(DEFAULT_SEEDS), |_| 1);
    let run_all = |seeds: Range<u64>| {
        let mut findings = Vec::new();
        for seed in seeds {
            let report = run_with(make_plan(&mut Planner::new(seed)), traced.is_some());
            if traced.is_some() {
                println!("{:?}\n{:?}", report.plan, report.log.promotions);
            }
            findings.extend(check(&report).into_iter().map(|finding| (seed, finding)));
        }
        findings
    };
    let threads = thread::available_parallelism().map_or(1, usize::from) as u64;
    let start_of = |thread| first + count * thread / threads;
    thread::scope(|scope| {
        let spawn = |thread| {
            let seeds = start_of(thread)..start_of(thread + 1);
            scope.spawn(|| run_all(seeds))
        };
        let workers: Vec<_> = (0..threads).map(spawn).collect();
        let findings = workers.into_iter().map(|worker| worker.join().unwrap());
        findings.flatten().collect()
    })
}

#[track_caller]
fn assert_none(failures: &[(u64, String)]) {
    for (seed, failure) in failures.iter().take(20) {
        println!("LEASEHOLD_SEED={seed}: {failure}");
    }
    assert!(failures.is_empty(), "{} seeds fail", failures.len());
}

#[test]
fn no_confirmed_write_is_lost_outside_the_limits() {
    let failovers = search(Planner::with_failovers, |report| {
        let judge = |promoted| {
            let lost = report.lost(promoted);
            let loss = (!lost.is_empty()).then(|| explain(report, promoted, &lost));
            (report.plan.info, loss)
        };
        report.log.promotions.iter().map(judge).collect()
    });

    let mut counts = BTreeMap::<_, [u32; INFOS.len()]>::new();
    let mut failures = Vec::new();
    for (seed, (info, loss)) in failovers {
        counts.entry(loss).or_default()[info as usize] += 1;
        if loss == Some(None) {
            failures.push((seed, format!("{info:?}: no limit explains a loss")));
        }
    }
    println!("{:<16} {INFOS:?}", "Failovers");
    for (loss, counts) in counts {
        let label = match loss {
            None => "No loss".to_owned(),
            Some(None) => "Unexplained".to_owned(),
            Some(Some(limit)) => format!("{limit:?}"),
        };
        println!("{label:<16} {counts:?}");
    }
    assert_none(&failures);
}

#[test]
fn healthy_replica_is_awaited_again() {
    assert_none(&search(Planner::with_recovery, |report| {
        if report.has_recovered() {
            return Vec::new();
        }
        let (expected, in_sync) = (report.expected, report.in_sync);
        vec![format!(
            "{:?}: awaits {expected:?} of {in_sync}",
            report.plan.info
        )]
    }));
}

#[test]
fn dead_replica_costs_one_pause_and_no_call() {
    assert_none(&search(Planner::with_a_death, |report| {
        // The last round of a hold takes a few round trips, and so does a call that has joined it.
        let longest = 3300 + 16 * report.plan.rtt;
        let pauses = report.pauses();
        if matches!(pauses[..], [pause] if pause <= longest) && report.failures() == 0 {
            return Vec::new();
        }
        vec![format!(
            "{:?}: pauses for {pauses:?}, and {} calls fail",
            report.plan.info,
            report.failures()
        )]
    }));
}
