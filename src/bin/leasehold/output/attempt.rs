//! Describes the attempts of a job.

use leasehold::inspect::{Attempt, AttemptOutcome};

use super::text::escape;
use super::time::{exact_timestamp, rounded, timestamp};

pub(crate) const HEADERS: [&str; 5] = ["OCCURRENCE", "RUNNER", "STARTED", "DURATION", "OUTCOME"];

/// Returns an attempt's cells in the order of [`HEADERS`].
pub(crate) fn row(attempt: &Attempt) -> [String; 5] {
    [
        attempt.occurrence.map_or("-".into(), exact_timestamp),
        escape(&attempt.runner),
        timestamp(attempt.runner.since),
        attempt.duration.map_or("-".into(), rounded),
        outcome(attempt.outcome),
    ]
}

/// Describes an attempt in one line.
pub(crate) fn summary(attempt: &Attempt) -> String {
    let [occurrence, runner, started, duration, outcome] = row(attempt);
    let mut text = format!("{outcome} on {runner}, started {started}");
    if attempt.duration.is_some() {
        text += &format!(", took {duration}");
    }
    if attempt.occurrence.is_some() {
        text += &format!(", occurrence {occurrence}");
    }
    text
}

pub(super) fn outcome(outcome: AttemptOutcome) -> String {
    match outcome {
        AttemptOutcome::Running => "running".into(),
        AttemptOutcome::Succeeded => "succeeded".into(),
        AttemptOutcome::Failed {
            exit_code: Some(code),
        } => format!("failed (exit code {code})"),
        AttemptOutcome::Failed { exit_code: None } => "failed".into(),
        AttemptOutcome::Panicked => "panicked".into(),
        AttemptOutcome::Abandoned => "abandoned".into(),
        _ => "unknown".into(),
    }
}
