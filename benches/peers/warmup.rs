//! Warms up the JVM.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::results::{Results, quantile};
use crate::scenarios::{Metric, Scenario, Subject};
use crate::toolchain::Toolchain;
use crate::worker::Launcher;

/// The number of cycles in each of the two windows that are compared.
const WINDOW: usize = 3;
/// One cycle, with durations in milliseconds. `Saturated` exercises the wakeup path the most.
const CYCLE: [(Scenario, u64); 6] = [
    (Scenario::Uncontended, 200),
    (Scenario::NewNames, 300),
    (Scenario::Saturated, 700),
    (Scenario::Contended, 150),
    (Scenario::RedlockUncontended, 400),
    (Scenario::RedlockContended, 300),
];

/// Returns a description of the outcome for the report.
pub(crate) fn warm_jvm(
    launcher: &mut Launcher,
    subjects: &mut [Subject],
    duration: Duration,
    results: &mut Results,
) -> String {
    let is_java = |subject: &Subject| subject.config.toolchain == Toolchain::Java;
    if duration.is_zero() || !subjects.iter().any(is_java) {
        return "skipped".into();
    }
    let start = Instant::now();
    let mut throughput = BTreeMap::<_, Vec<f64>>::new();
    while start.elapsed() < duration {
        for subject in subjects.iter_mut().filter(|subject| is_java(subject)) {
            for (scenario, millis) in CYCLE {
                if !subject.config.runs(scenario) {
                    continue;
                }
                let duration = Duration::from_millis(millis);
                let record = subject.measure(launcher, scenario, duration, None);
                if record.error.is_some() {
                    results.records.push(record);
                } else {
                    let series = throughput.entry((subject.config.id, scenario));
                    series.or_default().push(record.values[&Metric::Throughput]);
                }
            }
        }
    }
    let seconds = start.elapsed().as_secs();
    let gain = throughput.values().filter_map(|v| gain(v)).reduce(f64::max);
    match gain {
        Some(gain) => format!("{seconds} s (largest remaining gain: {:.0}%)", gain * 100.0),
        None => format!("{seconds} s"),
    }
}

/// Returns the relative increase of the median between the last two windows.
fn gain(series: &[f64]) -> Option<f64> {
    let (previous, latest) = series.last_chunk::<{ 2 * WINDOW }>()?.split_at(WINDOW);
    Some(quantile(latest, 0.5) / quantile(previous, 0.5) - 1.0)
}
