//! Describes the attempts of a job.

use leasehold::inspect::Attempt;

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
        outcome(attempt),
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

/// Describes how an attempt ended, and why.
pub(super) fn outcome(attempt: &Attempt) -> String {
    let outcome = attempt.outcome;
    match &attempt.reason {
        Some(reason) => format!("{outcome} ({})", escape(reason)),
        None => outcome.to_string(),
    }
}
