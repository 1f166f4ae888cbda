//! Warms up the JVM until its throughput is stable.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::scenarios::{Metric, Scenario, Subject, quantile};
use crate::toolchain::Toolchain;
use crate::worker::Launcher;

/// Throughput can plateau while the JIT compiler still has a backlog, so never stop before this.
const MIN_DURATION: Duration = Duration::from_secs(150);
/// The number of cycles in each of the two windows that are compared.
const WINDOW: usize = 5;
const MAX_GAIN: f64 = 0.05;
/// One cycle, with durations in milliseconds. `Saturated` exercises the wakeup path the most.
const CYCLE: [(Scenario, u64); 6] = [
    (Scenario::Uncontended, 700),
    (Scenario::Saturated, 1200),
    (Scenario::Contended, 300),
    (Scenario::Handoff, 100),
    (Scenario::RedlockUncontended, 700),
    (Scenario::RedlockContended, 500),
];

/// Returns a description of the outcome for the report.
pub(crate) fn warm_jvm(
    launcher: &mut Launcher,
    subjects: &mut [Subject],
    limit: Duration,
) -> String {
    let is_java = |subject: &Subject| subject.library.toolchain == Toolchain::Java;
    if limit.is_zero() || !subjects.iter().any(is_java) {
        return "skipped".into();
    }
    let start = Instant::now();
    let mut throughput = BTreeMap::<_, Vec<f64>>::new();
    loop {
        for subject in subjects.iter_mut().filter(|subject| is_java(subject)) {
            for (scenario, millis) in CYCLE {
                if subject.supports(scenario) {
                    let result = subject.measure(launcher, scenario, Duration::from_millis(millis));
                    if let Some(&value) = result.get(&Metric::Throughput) {
                        throughput
                            .entry((subject.id, scenario))
                            .or_default()
                            .push(value);
                    }
                }
            }
        }
        let elapsed = start.elapsed();
        let latest: Vec<_> = throughput.values().filter_map(|v| v.last()).collect();
        eprintln!("JVM warm-up, {elapsed:.0?}: {latest:.0?} locks/s");
        let gain = throughput.values().filter_map(|v| gain(v)).reduce(f64::max);
        let stable = elapsed >= MIN_DURATION && gain.is_some_and(|gain| gain <= MAX_GAIN);
        if stable || elapsed >= limit {
            let outcome = if stable {
                "stabilized"
            } else {
                "**did not stabilize**"
            };
            let detail = gain.map_or("too few cycles".into(), |gain| {
                format!("largest remaining gain: {:.1}%", gain * 100.0)
            });
            return format!("{outcome} after {} s ({detail})", elapsed.as_secs());
        }
    }
}

/// Returns the relative increase of the median between the last two windows.
fn gain(series: &[f64]) -> Option<f64> {
    let (previous, latest) = series.last_chunk::<{ 2 * WINDOW }>()?.split_at(WINDOW);
    Some(quantile(latest, 0.5) / quantile(previous, 0.5) - 1.0)
}
