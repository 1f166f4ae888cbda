//! The completion and the history of a `Once`.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redis::{FromRedisValue, ParsingError, Value, from_redis_value};

use super::record::{Holder, Text};
use crate::schedule::Occurrence;

/// What a caller of a `Once` is looking for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Job {
    pub(crate) occurrence: Option<Occurrence>,
    pub(crate) demand: Demand,
    pub(crate) history_retention: Duration,
    /// When the caller first found the lock busy, in Unix microseconds on the server's clock.
    pub(crate) queued_at: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    /// The job has run, whatever became of its value.
    Completion,
    /// The job's value has neither expired nor been invalidated.
    Value,
}

/// The value of a completion. `Debug` omits it, because it may be a secret.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Payload(pub(crate) Arc<[u8]>);

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0.len())
    }
}

/// A completion on its way to the server.
#[derive(Clone, Debug)]
pub(crate) struct NewCompletion {
    pub(crate) holder: Holder,
    pub(crate) occurrence: Option<u64>,
    pub(crate) value: Payload,
    /// A deadline rather than a duration, so that a retry cannot extend the value's lifetime.
    pub(crate) expires_at: Instant,
    pub(crate) retention: Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct StoredCompletion {
    pub(crate) holder: Holder,
    pub(crate) occurrence: Option<u64>,
    /// Since the Unix epoch.
    pub(crate) completed_at: Duration,
    /// Zero if the value has expired or was invalidated.
    pub(crate) expires_in: Duration,
    /// Empty unless it was demanded.
    pub(crate) value: Payload,
}

impl FromRedisValue for StoredCompletion {
    fn from_redis_value(reply: Value) -> Result<Self, ParsingError> {
        let (holder, occurrence, completed_at, left, value): (_, _, _, _, Vec<u8>) =
            from_redis_value(reply)?;
        Ok(Self {
            holder,
            occurrence,
            completed_at: Duration::from_micros(completed_at),
            expires_in: Duration::from_millis(left),
            value: Payload(value.into()),
        })
    }
}

/// How an [`Attempt`](crate::Attempt) ended.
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
        /// The code passed to [`OnceRun::fail`](crate::OnceRun::fail), if that was called.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_shows_only_the_length_of_a_payload() {
        assert_eq!(format!("{:?}", Payload(Arc::new(*b"s3cret"))), "<6 bytes>");
    }
}
