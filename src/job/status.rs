//! The health of a `Job`, derived from its history and the server's clock.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::history::Attempt;
use super::schedule::from_unix_millis;
use crate::protocol::{AttemptOutcome, HistoryEntry, MAX_SKEW, StoredHistory};

/// The health of a job, as returned by [`Job::status`](crate::Job::status).
///
/// With the `serde` feature, timestamps are serialized as Unix time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct JobStatus {
    /// The name of the job, without the namespace.
    pub name: String,
    /// The state of the job.
    pub state: JobState,
    /// When the job last completed, by the server's clock.
    #[cfg_attr(
        feature = "serde",
        serde(serialize_with = "crate::util::seconds::timestamp")
    )]
    pub last_success: Option<SystemTime>,
    /// The most recent attempt, which may still be running.
    pub last_attempt: Attempt,
    /// The most recent attempt that failed, panicked or was abandoned, or `None` if the job has
    /// succeeded since.
    ///
    /// While a failed job is being retried, this is the failure and `last_attempt` is the retry.
    pub last_failure: Option<Attempt>,
    /// The first scheduled time after the one that the last attempt ran for, or `None` if the job
    /// has no schedule. It is in the past if the job is late.
    #[cfg_attr(
        feature = "serde",
        serde(serialize_with = "crate::util::seconds::timestamp")
    )]
    pub next_occurrence: Option<SystemTime>,
}

/// The state of a job in a [`JobStatus`].
///
/// If several variants describe a job, the first one listed here is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum JobState {
    /// A run was due, but did not start within the [grace period](crate::Job::with_grace_period).
    /// Either nobody called the job, or the previous run is still going. A job without a schedule
    /// is never late.
    ///
    /// A job is also overdue if its last completion is dated more than a minute in the future,
    /// which happens when the server's clock has been wrong. Such a job cannot run until that time
    /// arrives, or until you call [`Job::forget`](crate::Job::forget).
    ///
    /// Finally, a job is overdue if its lock would outlast a crash, because the run has such a date
    /// or the lock's key has lost its TTL. [`Job::force_unlock`](crate::Job::force_unlock) frees
    /// it.
    Overdue,
    /// An attempt failed, panicked or was abandoned, and none has succeeded since. The job may be
    /// running again. See [`JobStatus::last_failure`].
    Failed,
    /// The job is running now.
    Running,
    /// The last attempt succeeded.
    Ok,
}

impl JobState {
    /// Returns `true` unless the job is failed or overdue.
    pub fn is_healthy(self) -> bool {
        matches!(self, Self::Ok | Self::Running)
    }

    /// `lateness` is the time since the next occurrence, if there is one and it is due.
    fn derive(
        last: AttemptOutcome,
        has_failed: bool,
        lateness: Option<Duration>,
        grace_period: Duration,
    ) -> Self {
        if lateness.is_some_and(|lateness| lateness > grace_period) {
            Self::Overdue
        } else if has_failed {
            Self::Failed
        } else if last == AttemptOutcome::Running {
            Self::Running
        } else {
            Self::Ok
        }
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Overdue => "overdue",
            Self::Running => "running",
            Self::Failed => "failed",
            Self::Ok => "ok",
        })
    }
}

pub(super) fn status(
    name: &str,
    mut history: StoredHistory,
    grace_period: Duration,
) -> Option<JobStatus> {
    history.entries.retain(|entry| !entry.is_forgotten);
    // A permanent completion outlives the history, and a run can complete after the server has
    // lost its attempt.
    if history.entries.is_empty() {
        let success = history.current_completion()?.to_attempt();
        history.entries.push(success);
    }
    let last = history.entries.first()?;
    // Failures can push the last success out of the history, and a short retention can expire the
    // completion first, so either may be the only evidence.
    let mut entries = history.entries.iter();
    let success = entries.find(|entry| entry.outcome == AttemptOutcome::Succeeded);
    let last_success = match success {
        Some(success) => success.ended_at,
        None => history
            .current_completion()
            .map(|completion| completion.completed_at),
    };
    let mut entries = history.entries.iter();
    let last_ended = entries.find(|entry| entry.outcome != AttemptOutcome::Running);
    let last_failure = last_ended.filter(|entry| entry.outcome != AttemptOutcome::Succeeded);
    let next = last.next_occurrence;
    let lateness = next_call(last).and_then(|due| history.now.checked_sub(due));
    let state = if is_lock_stuck(&history, last) || is_completion_postdated(&history) {
        JobState::Overdue
    } else {
        JobState::derive(last.outcome, last_failure.is_some(), lateness, grace_period)
    };
    Some(JobStatus {
        name: name.to_owned(),
        state,
        last_success: last_success.map(|time| UNIX_EPOCH + time),
        last_attempt: Attempt::new(last),
        last_failure: last_failure.map(Attempt::new),
        next_occurrence: next.map(from_unix_millis),
    })
}

/// Returns whether the job's lock will not expire within its TTL.
fn is_lock_stuck(history: &StoredHistory, last: &HistoryEntry) -> bool {
    let Some(expires_in) = history.lock_expires_in else {
        return true;
    };
    // The start of a run is known only from its fencing token, and tokens stay ahead after the
    // clock has been corrected. The lease of a later, healthy run then ends before that date.
    let started = last.holder.acquired_at();
    let started_in_future = is_future(history, started) && history.now + expires_in >= started;
    let occurrence = Duration::from_millis(last.occurrence.unwrap_or_default());
    last.outcome == AttemptOutcome::Running && (started_in_future || is_future(history, occurrence))
}

/// Returns whether a completion from the server's future keeps the job from running.
pub(super) fn is_completion_postdated(history: &StoredHistory) -> bool {
    history.current_completion().is_some_and(|completion| {
        let depends_on_date = completion.occurrence.is_some() || completion.expires_in.is_some();
        let occurrence = Duration::from_millis(completion.occurrence.unwrap_or_default());
        depends_on_date && is_future(history, occurrence.max(completion.completed_at))
    })
}

fn is_future(history: &StoredHistory, time: Duration) -> bool {
    time > history.now + MAX_SKEW
}

/// Returns when the call after the attempt `last` is due, since the Unix epoch.
fn next_call(last: &HistoryEntry) -> Option<Duration> {
    let next = Duration::from_millis(last.next_occurrence?);
    if !last.starts_any_time {
        return Some(next);
    }
    // Expect the next call at the same point in its period. The fencing token, which gives the time
    // of the attempt, stays ahead of the clock after that has been wrong.
    let occurrence = Duration::from_millis(last.occurrence?);
    let started = last.holder.acquired_at().min(next);
    Some(next + started.saturating_sub(occurrence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_follows_the_last_attempt_until_the_grace_period_ends() {
        let grace_period = Duration::from_secs(600);
        let too_late = Some(grace_period + Duration::from_micros(1));
        for (last, has_failed, state) in [
            (AttemptOutcome::Running, false, JobState::Running),
            (AttemptOutcome::Succeeded, false, JobState::Ok),
            (AttemptOutcome::Running, true, JobState::Failed),
            (AttemptOutcome::Failed, true, JobState::Failed),
        ] {
            let derive = |lateness| JobState::derive(last, has_failed, lateness, grace_period);
            for lateness in [None, Some(Duration::ZERO), Some(grace_period)] {
                assert_eq!(derive(lateness), state, "{last:?} {lateness:?}");
            }
            assert_eq!(derive(too_late), JobState::Overdue, "{last:?}");
        }
    }
}
