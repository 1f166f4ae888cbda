//! Warms up the JVM.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::libraries::Config;
use crate::metric::Metric;
use crate::results::{Results, quantile};
use crate::runner::Runner;
use crate::scenarios::*;
use crate::toolchain::Toolchain;

/// The number of cycles in each of the two windows that are compared.
const WINDOW: usize = 10;
/// The JVM is warm once its throughput rises by less than this from one window to the next.
const MAX_GAIN: f64 = 0.01;
/// One cycle, with durations in milliseconds.
const CYCLE: [(Scenario, u64); 12] = [
    (UNCONTENDED, 200),
    (NEW_NAMES, 300),
    (without_hold(CONTENDED), 700),
    (CONTENDED, 150),
    (STOCK_ONE, 500),
    // Threads that share a client also share its subscription, and queue for it inside the JVM.
    (STOCK_HOT, 200),
    (TRANSFER_PAIRS, 300),
    (SEMAPHORE_UNCONTENDED, 100),
    (without_hold(SEMAPHORE), 300),
    // The last waiter for Redisson's write lock can stall if the holder releases at once.
    (RWLOCK, 400),
    (without_hold(MULTI_MUTEX), 200),
    (without_hold(REENTRANT), 100),
];

/// Gives the JIT compiler more calls in the same time.
const fn without_hold(scenario: Scenario) -> Scenario {
    Scenario {
        hold: Duration::ZERO,
        ..scenario
    }
}

/// Exercises the JVM for at least `min_duration`, and then until it has stopped getting faster.
///
/// Returns a description of the outcome for the report.
pub(crate) fn warm_jvm(
    runner: &mut Runner,
    configs: &[&Config],
    min_duration: Duration,
    results: &mut Results,
) -> String {
    let is_java = |config: &&Config| config.toolchain == Toolchain::Java;
    if min_duration.is_zero() || !configs.iter().any(is_java) {
        return "skipped".into();
    }
    let start = Instant::now();
    let mut throughput = BTreeMap::<_, Vec<f64>>::new();
    loop {
        for config in configs.iter().copied().filter(is_java) {
            for (step, (mut scenario, millis)) in CYCLE.into_iter().enumerate() {
                if !config.runs(scenario) {
                    continue;
                }
                scenario.duration = Duration::from_millis(millis);
                let record = runner.measure(config, scenario, None);
                if record.error.is_some() {
                    results.records.push(record);
                } else {
                    let series = throughput.entry((config.id, step));
                    series.or_default().push(record.values[&Metric::Throughput]);
                }
            }
        }
        if start.elapsed() < min_duration {
            continue;
        }
        let seconds = start.elapsed().as_secs();
        let gains: Vec<f64> = throughput.values().filter_map(|v| gain(v)).collect();
        if gains.is_empty() {
            return format!("{seconds} s, which is too short to tell whether it has finished");
        }
        // One scenario is too noisy to decide.
        let mean = gains.iter().sum::<f64>() / gains.len() as f64;
        if mean < MAX_GAIN {
            return format!(
                "{seconds} s (last change in throughput: {:+.1}%)",
                mean * 100.0
            );
        }
    }
}

/// Returns the relative increase of the median between the last two windows.
fn gain(series: &[f64]) -> Option<f64> {
    let (previous, latest) = series.last_chunk::<{ 2 * WINDOW }>()?.split_at(WINDOW);
    Some(quantile(latest, 0.5) / quantile(previous, 0.5) - 1.0)
}
