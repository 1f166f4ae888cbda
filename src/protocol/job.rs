//! The completion and the history of a `Job`.

use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value, from_redis_value};

use super::record::{Holder, Text};
use crate::schedule::Occurrence;

/// What a caller of a `Job` is looking for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Job {
    pub(crate) occurrence: Option<Occurrence>,
    pub(crate) history_retention: Duration,
    /// When the caller first found the lock busy, in Unix microseconds on the server's clock.
    pub(crate) queued_at: Option<u64>,
}

/// A completion on its way to the server.
#[derive(Clone, Debug)]
pub(crate) struct NewCompletion {
    pub(crate) holder: Holder,
    pub(crate) occurrence: Option<u64>,
    pub(crate) retention: Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct StoredCompletion {
    pub(crate) holder: Holder,
    pub(crate) occurrence: Option<u64>,
    /// Zero once the retention has ended. The key lives longer, for callers that were waiting.
    pub(crate) expires_in: Duration,
}

impl FromRedisValue for StoredCompletion {
    fn from_redis_value(reply: Value) -> Result<Self, ParsingError> {
        let (holder, occurrence, left) = from_redis_value(reply)?;
        Ok(Self {
            holder,
            occurrence,
            expires_in: Duration::from_millis(left),
        })
    }
}

/// How an [`Attempt`](crate::inspect::Attempt) ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize),
    serde(tag = "outcome", rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum AttemptOutcome {
    /// The run is in progress, or its process died less than one TTL ago.
    Running,
    /// The run completed the job.
    Succeeded,
    /// The run returned an error, panicked, or ended without completing the job.
    Failed {
        /// The code passed to [`JobRun::fail`](crate::guard::JobRun::fail), if that was called.
        exit_code: Option<i32>,
    },
    /// The process died or lost the lock.
    Abandoned,
}

impl AttemptOutcome {
    pub(super) fn encode(self) -> String {
        match self {
            Self::Running => "running".into(),
            Self::Succeeded => "succeeded".into(),
            Self::Failed { exit_code: None } => "failed".into(),
            Self::Failed {
                exit_code: Some(code),
            } => format!("failed:{code}"),
            Self::Abandoned => "abandoned".into(),
        }
    }

    fn decode(status: &str) -> Self {
        match status.split_once(':').unwrap_or((status, "")) {
            ("running", _) => Self::Running,
            ("succeeded", _) => Self::Succeeded,
            ("failed", code) => Self::Failed {
                exit_code: code.parse().ok(),
            },
            _ => Self::Abandoned,
        }
    }
}

/// One attempt, encoded as `STATUS END OCCURRENCE HOLDER` with `-` for absent fields.
#[derive(Clone, Debug)]
pub(crate) struct HistoryEntry {
    pub(crate) outcome: AttemptOutcome,
    /// Since the Unix epoch.
    pub(crate) ended_at: Option<Duration>,
    pub(crate) occurrence: Option<u64>,
    pub(crate) holder: Holder,
}

impl FromRedisValue for HistoryEntry {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let Text(text) = from_redis_value(value)?;
        let mut fields = text.splitn(4, ' ');
        let mut next = || fields.next().unwrap_or_default();
        Ok(Self {
            outcome: AttemptOutcome::decode(next()),
            ended_at: next().parse().ok().map(Duration::from_micros),
            occurrence: next().parse().ok(),
            holder: Holder::parse(next()),
        })
    }
}
