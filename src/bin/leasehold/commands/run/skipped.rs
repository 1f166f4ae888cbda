//! Explains why `leasehold once` skipped a job.
//!
//! Cron mails any output, so a skip is quiet unless it suggests that the job runs less often than
//! its owner believes.

use std::io::{IsTerminal, stderr};
use std::time::{Duration, SystemTime};

use leasehold::__private::Skip;
use leasehold::inspect::{Attempt, AttemptOutcome};

use super::prepare::Runner;
use crate::args::Once;
use crate::output::stderr::report;
use crate::output::text::escape;
use crate::output::time::{age, exact_timestamp, rounded, timestamp};

/// Bounds on the spread between the hosts' start times that a scheduler can explain.
const MIN_SPREAD: Duration = Duration::from_mins(1);
const MAX_SPREAD: Duration = Duration::from_mins(10);

/// Reports, if necessary, that the call found the job completed.
pub(super) fn explain(runner: &Runner, options: &Once, skip: Skip) {
    let job = options.job(&runner.client);
    let name = job.name();
    if skip == Skip::OtherSchedule {
        report(&format!(
            "skipping {name:?}: it was completed under a different schedule or time zone; \
             a name has one schedule, so give each job its own name and each host the same \
             --timezone; if you have moved the job to another zone, run 'leasehold forget'"
        ));
        return;
    }
    let is_terminal = stderr().is_terminal();
    let is_interactive = is_terminal || runner.connection.is_verbose();
    let history = job.history().unwrap_or_default();
    let success = history
        .iter()
        .find(|attempt| attempt.outcome == AttemptOutcome::Succeeded);
    let Some(success) = success else {
        if is_interactive {
            report(&format!("skipping {name:?}: already completed"));
        }
        return;
    };
    let completed_at = success.runner.since + success.duration.unwrap_or_default();
    let elapsed = age(completed_at);

    let has_defaults = !options.has_schedule() && options.keep.is_none();
    // A call that was already waiting skips the job whatever its `--keep`, so count to its start.
    let age_at_start = runner
        .started_at
        .duration_since(completed_at)
        .unwrap_or_default();
    let has_outlived_keep = !options.has_schedule()
        && options
            .keep
            .is_some_and(|keep| age_at_start.saturating_sub(keep) > MIN_SPREAD);
    // Only `--schedule` says when the scheduler fires. That does not cover a person at a terminal,
    // or a scheduler that retries after a failure.
    let is_retry =
        |attempt: &Attempt| attempt != success && attempt.occurrence == success.occurrence;
    let should_be_on_time =
        options.schedule.is_some() && !is_terminal && !history.iter().any(is_retry);
    let hint = if has_defaults && elapsed > Duration::from_hours(1) {
        // Without a schedule, a nightly job would silently run only once.
        "pass --schedule if the job recurs, or --keep forever if it does not"
    } else if has_outlived_keep {
        // One call without `--keep` is enough to make a success permanent.
        "it is remembered for longer than this --keep; to change that, run 'leasehold forget'"
    } else if should_be_on_time
        && let Some(time) = success.occurrence
        && let Ok(Some(next)) = job.next_occurrence()
        && is_separate_firing(time, next, completed_at, runner.started_at)
    {
        "check that --schedule and its time zone match the scheduler's, unless it delays jobs"
    } else if is_interactive {
        "pass --force to run it again"
    } else {
        return;
    };
    let subject = success.occurrence.map_or("already".into(), |time| {
        format!("occurrence {}", exact_timestamp(time))
    });
    report(&format!(
        "skipping {name:?}: {subject} completed on {} at {} ({} ago); {hint}",
        escape(&success.runner.host),
        timestamp(completed_at),
        rounded(elapsed)
    ));
}

/// Returns whether a call started so long after the occurrence at `time` completed that the
/// scheduler probably meant it as another run.
fn is_separate_firing(
    time: SystemTime,
    next: SystemTime,
    completed_at: SystemTime,
    start: SystemTime,
) -> bool {
    let interval = next.duration_since(time).unwrap_or_default();
    start >= completed_at + (interval / 4).clamp(MIN_SPREAD, MAX_SPREAD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_is_a_quarter_of_the_interval_between_one_and_ten_minutes() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (interval, spread) in [(120, 60), (1200, 300), (86_400, 600)] {
            let is_separate = |start| is_separate_firing(at(0), at(interval), at(30), at(start));
            assert!(!is_separate(0));
            assert!(!is_separate(30 + spread - 1));
            assert!(is_separate(30 + spread));
        }
    }
}
