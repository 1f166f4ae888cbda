//! The completion and the history of a `Job`.

use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value, from_redis_value};

use super::acquire::{Acquire, Claim};
use super::command::{Command, millis};
use super::keys::Keys;
use super::record::{Holder, Mode, Text};
use super::reply::Busy;
use super::script::{self, Invocation};
use crate::error::{Error, ErrorKind, Result};
use crate::fencing::FencingToken;
use crate::schedule::Occurrence;

/// Asks to run a job, unless it has completed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunClaim {
    pub(crate) occurrence: Option<Occurrence>,
    pub(crate) history_retention: Duration,
    /// When the caller first found the lock busy, in Unix microseconds on the server's clock.
    pub(crate) queued_at: Option<u64>,
}

/// Why the caller does not get to run the job.
#[derive(Clone, Debug)]
pub(crate) enum RunReply {
    Completed,
    /// The occurrence is this far ahead of the server's clock.
    Premature(Duration),
    /// The next occurrence was due this long ago.
    Missed(Duration),
    /// The job has completed an occurrence, but the caller has no schedule.
    ScheduleRequired,
}

impl FromRedisValue for RunReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let millis = |value| redis::from_redis_value_ref(value).map(Duration::from_millis);
        match value.as_sequence().unwrap_or_default() {
            [Value::Int(2)] => Ok(Self::Completed),
            [Value::Int(-3), ahead] => millis(ahead).map(Self::Premature),
            [Value::Int(-4), late] => millis(late).map(Self::Missed),
            [Value::Int(-5)] => Ok(Self::ScheduleRequired),
            _ => Err("unknown status".into()),
        }
    }
}

impl Claim for RunClaim {
    type Reply = RunReply;
    type Done = ();

    fn mode(&self) -> Mode {
        Mode::Exclusive
    }

    fn invocation(acquire: &Acquire<Self>) -> Invocation {
        let run = acquire.claim;
        acquire.invoke(&script::ONCE_ACQUIRE, |call| {
            call.arg_or_empty(run.occurrence.map(|occurrence| occurrence.time))
                .arg_or_empty(run.occurrence.map(|occurrence| occurrence.next))
                .arg_or_empty(run.queued_at)
                .arg(millis(run.history_retention))
        })
    }

    fn conclude(&self, reply: RunReply) -> Result<()> {
        match reply {
            RunReply::Completed => Ok(()),
            RunReply::Premature(ahead) => {
                let message = format!("the occurrence is {ahead:.0?} ahead of the server's clock");
                Err(Error::invalid(message)
                    .with_hint("check the clocks of this host and the server"))
            }
            RunReply::Missed(late) => {
                let message = format!("occurrence missed because the next was due {late:.0?} ago");
                Err(Error::new(ErrorKind::Missed, message))
            }
            RunReply::ScheduleRequired => {
                Err(Error::invalid("the job has a schedule, but none was given")
                    .for_option("occurrence")
                    .suggesting("forget", "to remove the job's schedule, call forget()"))
            }
        }
    }

    fn on_busy(&mut self, busy: &Busy) {
        self.queued_at = self.queued_at.or(busy.server_time);
    }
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

#[derive(Clone, Debug)]
pub(crate) struct GetCompletion {
    pub(crate) keys: Arc<Keys>,
}

impl Command for GetCompletion {
    type Reply = Option<StoredCompletion>;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::ONCE_GET.with_keys(&self.keys.all())
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GetHistory {
    pub(crate) keys: Arc<Keys>,
}

impl Command for GetHistory {
    type Reply = Vec<HistoryEntry>;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::ONCE_HISTORY.with_keys(&self.keys.all())
    }
}

/// Deletes the completion of one run, so that a late copy cannot affect a later one.
#[derive(Clone, Debug)]
pub(crate) struct Discard {
    pub(crate) keys: Arc<Keys>,
    pub(crate) run: FencingToken,
}

impl Command for Discard {
    type Reply = bool;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        script::ONCE_DISCARD
            .with_keys(&[self.keys.completion()])
            .arg(self.run.get())
    }

    fn is_ambiguous_after_retry(&self, discarded: &bool) -> bool {
        !discarded
    }

    fn needs_replication(&self, discarded: &bool) -> bool {
        *discarded
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::LockKind;

    #[test]
    fn only_a_successful_discard_is_unambiguous_and_needs_replication() {
        let discard = Discard {
            keys: Arc::new(Keys::new("", "a".into(), LockKind::Job).unwrap()),
            run: 1_u64.into(),
        };
        for discarded in [false, true] {
            assert_eq!(discard.is_ambiguous_after_retry(&discarded), !discarded);
            assert_eq!(discard.needs_replication(&discarded), discarded);
        }
    }
}
