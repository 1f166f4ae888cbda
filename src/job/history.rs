//! The completion and the history of a `Job`, as seen by applications.

use std::time::{Duration, SystemTime};

use super::schedule::from_unix_millis;
use crate::admin;
use crate::error::Result;
use crate::participant::Participant;
use crate::protocol::{AttemptOutcome, Discard, HistoryEntry, LockKind, MAX_HISTORY};
use crate::raw::RawLock;

/// One run of a job, as returned by [`Job::history`](crate::Job::history).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Attempt {
    /// The scheduled time that this run belongs to, or `None` if the job had no schedule.
    #[cfg_attr(
        feature = "serde",
        serde(serialize_with = "crate::util::seconds::timestamp")
    )]
    pub occurrence: Option<SystemTime>,
    /// The thread that ran the job. Its [`since`](Participant::since) is the start of the run.
    pub runner: Participant,
    /// How long the run took, or `None` if the server has not seen it end.
    #[cfg_attr(
        feature = "serde",
        serde(serialize_with = "crate::util::seconds::duration")
    )]
    pub duration: Option<Duration>,
    /// How the run ended.
    pub outcome: AttemptOutcome,
    /// Why the run [failed](AttemptOutcome::Failed): the first 200 bytes of the text passed to
    /// [`JobRun::fail`](crate::JobRun::fail), or of the closure's error if the job
    /// [stores that](crate::Job::with_error_messages).
    pub reason: Option<String>,
}

impl Attempt {
    pub(super) fn new(entry: &HistoryEntry) -> Self {
        Self {
            occurrence: entry.occurrence.map(from_unix_millis),
            runner: Participant::holder(&entry.holder, LockKind::Job),
            duration: entry
                .ended_at
                .map(|end| end.saturating_sub(entry.holder.acquired_at())),
            outcome: entry.outcome,
            reason: entry.reason.as_deref().map(Into::into),
        }
    }
}

pub(super) fn history(lock: &RawLock) -> Result<Vec<Attempt>> {
    let entries = admin::stored_history(lock)?.entries;
    let newest = entries.iter().take(MAX_HISTORY as usize);
    Ok(newest.map(Attempt::new).collect())
}

pub(super) fn forget(lock: &RawLock) -> Result<bool> {
    let history = admin::stored_history(lock)?;
    let completed = history
        .current_completion()
        .map(|completion| completion.holder.fencing_token);
    let last_attempt = history
        .entries
        .iter()
        .find(|entry| entry.outcome != AttemptOutcome::Running && !entry.is_forgotten)
        .map(|entry| entry.holder.fencing_token);
    if completed.is_none() && last_attempt.is_none() {
        return Ok(false);
    }
    let backend = &lock.client.backend;
    let keys = lock.keys()?;
    let discard = Discard {
        keys,
        completed,
        last_attempt,
    };
    backend
        .primaries()
        .and_then(|primaries| primaries.execute(&discard, backend.budget()))
        .map_err(|failure| failure.into_write_error().about(lock.subject()))
}
