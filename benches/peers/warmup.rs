//! Warms up the JVM.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::results::{Results, quantile};
use crate::scenarios::{Metric, Scenario, Subject};
use crate::toolchain::Toolchain;
use crate::worker::Launcher;

/// The number of cycles in each of the two windows that are compared.
const WINDOW: usize = 10;
/// The JVM is warm once its throughput rises by less than this from one window to the next.
const MAX_GAIN: f64 = 0.01;
/// One cycle, with durations in milliseconds. `Saturated` exercises the wakeup path the most.
const CYCLE: [(Scenario, u64); 12] = [
    (Scenario::Uncontended, 200),
    (Scenario::NewNames, 300),
    (Scenario::Saturated, 700),
    (Scenario::Contended, 150),
    (Scenario::PermitsUncontended, 100),
    (Scenario::Semaphore3, 300),
    (Scenario::RwLockMixed, 200),
    (Scenario::RwLockWriters, 200),
    (Scenario::MultiMutex, 200),
    (Scenario::Reentrant, 100),
    (Scenario::RedlockUncontended, 400),
    (Scenario::RedlockContended, 300),
];

/// Exercises the JVM for at least `min_duration`, and then until it has stopped getting faster.
///
/// Returns a description of the outcome for the report.
pub(crate) fn warm_jvm(
    launcher: &mut Launcher,
    subjects: &mut [Subject],
    min_duration: Duration,
    results: &mut Results,
) -> String {
    let is_java = |subject: &Subject| subject.config.toolchain == Toolchain::Java;
    if min_duration.is_zero() || !subjects.iter().any(is_java) {
        return "skipped".into();
    }
    let start = Instant::now();
    let mut throughput = BTreeMap::<_, Vec<f64>>::new();
    loop {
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
