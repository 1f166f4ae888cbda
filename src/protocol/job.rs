//! The completion and the history of a `Job`.

use std::cmp::Reverse;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value, from_redis_value};

use super::acquire::{Acquire, AcquireSpec};
use super::entry::{Entry, millis, printable};
use super::keys::Keys;
use super::lua;
use super::record::{Holder, Owner};
use super::release::Occurrence;
use super::reply::{Busy, split_status};
use crate::error::{Error, ErrorKind, Remedy, Result};
use crate::fencing::FencingToken;
use crate::transport::{Command, Invocation, KeyGroup, Policy, Scope};

/// The number of attempts that the history keeps.
pub(crate) const MAX_HISTORY: u32 = 20;
/// How much of the reason for a failure is stored, in bytes.
pub(crate) const MAX_REASON_LEN: usize = 200;

/// How far two clocks may disagree before that is an error. `job/acquire.lua` has the same limit.
pub(crate) const MAX_SKEW: Duration = Duration::from_secs(60);
/// How many of its earlier owner IDs an acquire names.
const MAX_ABANDONED: usize = 100;

/// Asks to run a job, unless it has completed.
#[derive(Clone, Debug)]
pub(crate) struct RunSpec {
    pub(crate) occurrence: Option<Occurrence>,
    /// Identifies a cron schedule, whatever its time zone.
    pub(crate) crontab: Option<Arc<str>>,
    /// Identifies the time zone in which the cron schedule has this `occurrence`.
    pub(crate) zone: Option<Arc<str>>,
    /// The schedule does not say when in its period the job starts.
    pub(crate) starts_any_time: bool,
    /// How long a completion by the caller would be kept.
    pub(crate) retention: Duration,
    /// A completion that satisfies the caller must never expire.
    pub(crate) is_permanent: bool,
    pub(crate) max_attempts: Option<u32>,
    /// Neither a completion nor `max_attempts` keeps the job from running.
    pub(crate) is_forced: bool,
    /// When the caller first found the lock busy, in Unix microseconds on the server's clock.
    pub(crate) queued_at: Option<u64>,
    /// The owner IDs that the caller has given up since the server last replied.
    pub(crate) abandoned: Vec<Owner>,
}

/// Why a call skips a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// An earlier run has completed the job.
    Completed,
    /// That run had a different schedule or time zone, so it may have done different work.
    OtherSchedule,
}

/// Why the caller does not get to run the job.
#[derive(Clone, Debug)]
pub(crate) enum RunReply {
    Skipped(Skip),
    /// The call belongs to this occurrence of the same schedule in another time zone.
    OtherZone(Occurrence, Option<Arc<str>>),
    /// The completion that would skip the job is this far ahead of the server's clock.
    Future(Duration),
    /// The occurrence is this far ahead of the server's clock.
    Premature(Duration),
    /// The next occurrence was due this long ago.
    Missed(Duration),
    /// The job has completed an occurrence, but the caller has no schedule.
    ScheduleRequired,
    /// This many attempts were unsuccessful, the latest perhaps for a known reason.
    Exhausted(u32, Option<Arc<str>>),
}

impl FromRedisValue for RunReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let millis = |value| redis::from_redis_value_ref(value).map(Duration::from_millis);
        match split_status(&value) {
            Some((b"completed", [])) => Ok(Self::Skipped(Skip::Completed)),
            Some((b"other_schedule", [])) => Ok(Self::Skipped(Skip::OtherSchedule)),
            Some((b"other_zone", [time, next, zone])) => {
                let time = redis::from_redis_value_ref(time)?;
                let next = redis::from_redis_value_ref(next)?;
                let zone: Option<String> = redis::from_redis_value_ref(zone)?;
                Ok(Self::OtherZone(
                    Occurrence { time, next },
                    zone.map(Into::into),
                ))
            }
            Some((b"future", [ahead])) => millis(ahead).map(Self::Future),
            Some((b"premature", [ahead])) => millis(ahead).map(Self::Premature),
            Some((b"missed", [late])) => millis(late).map(Self::Missed),
            Some((b"schedule_required", [])) => Ok(Self::ScheduleRequired),
            Some((b"exhausted", [count, latest])) => Ok(Self::Exhausted(
                redis::from_redis_value_ref(count)?,
                Entry::from_redis_value_ref(latest)?.text("reason"),
            )),
            _ => Err("unknown status".into()),
        }
    }
}

impl AcquireSpec for RunSpec {
    type Reply = RunReply;
    /// The caller skips the job, or asks again with another request.
    type Done = ControlFlow<Skip, RunSpec>;

    fn invocation(acquire: &Acquire<Self>) -> Invocation {
        let run = &acquire.spec;
        let mut call = acquire
            .invoke(&lua::JOB_ACQUIRE)
            .optional_arg(run.occurrence.map(|occurrence| occurrence.time))
            .optional_arg(run.occurrence.map(|occurrence| occurrence.next))
            .optional_arg(run.queued_at)
            .arg(millis(run.retention))
            .optional_arg(run.max_attempts)
            .flag(run.starts_any_time)
            .flag(run.is_permanent)
            .flag(run.is_forced)
            .optional_arg(run.crontab.as_deref())
            .optional_arg(acquire.valid_sighting())
            .optional_arg(run.zone.as_deref());
        for owner in &run.abandoned {
            call = call.arg(owner);
        }
        call
    }

    fn conclude(&self, reply: RunReply) -> Result<Self::Done> {
        match reply {
            RunReply::Skipped(skip) => Ok(ControlFlow::Break(skip)),
            RunReply::OtherZone(occurrence, zone) => Ok(ControlFlow::Continue(Self {
                occurrence: Some(occurrence),
                zone,
                abandoned: Vec::new(),
                ..self.clone()
            })),
            RunReply::Future(ahead) => {
                let ahead = humantime::format_duration(Duration::from_secs(ahead.as_secs()));
                let message = format!("its last completion is {ahead} ahead of the server's clock");
                let hint = "if the clock was wrong then and is right now, call forget()";
                let error = Error::new(ErrorKind::ClockSkew, message);
                Err(error.suggesting(Remedy::ForgetCompletion, hint))
            }
            RunReply::Premature(ahead) => {
                let message = format!("the occurrence is {ahead:.0?} ahead of the server's clock");
                Err(Error::new(ErrorKind::ClockSkew, message))
            }
            RunReply::Missed(late) => {
                let message = format!("occurrence missed because the next was due {late:.0?} ago");
                Err(Error::new(ErrorKind::Missed, message))
            }
            RunReply::ScheduleRequired => {
                Err(Error::invalid("the job has a schedule, but none was given")
                    .for_option("occurrence")
                    .suggesting(
                        Remedy::ForgetSchedule,
                        "set the same schedule as before, or remove it with forget()",
                    ))
            }
            RunReply::Exhausted(count, reason) => {
                let mut message = format!("no attempts left ({count} failed)");
                if let Some(reason) = reason {
                    message += &format!("; last error: {}", printable(&reason, MAX_REASON_LEN));
                }
                Err(Error::new(ErrorKind::Exhausted, message))
            }
        }
    }

    fn on_busy(&mut self, busy: &Busy) {
        // Keep the earliest time, so that every run that completes during the wait counts.
        if self.queued_at.is_none() {
            self.queued_at = busy.queued_at;
        }
        // The script has rolled these back before it replied.
        self.abandoned.clear();
    }

    fn on_restart(&mut self, owner: Owner) {
        if self.abandoned.len() < MAX_ABANDONED {
            self.abandoned.push(owner);
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct StoredCompletion {
    pub(crate) holder: Holder,
    pub(crate) occurrence: Option<u64>,
    pub(crate) next_occurrence: Option<u64>,
    /// Zero once the retention has ended, and `None` if it never does. The key lives longer, for
    /// callers that were waiting.
    pub(crate) expires_in: Option<Duration>,
    /// Since the Unix epoch.
    pub(crate) completed_at: Duration,
}

impl StoredCompletion {
    /// Returns what the completion tells about the attempt that stored it.
    pub(crate) fn to_attempt(&self) -> HistoryEntry {
        HistoryEntry {
            outcome: AttemptOutcome::Succeeded,
            reason: None,
            ended_at: Some(self.completed_at),
            occurrence: self.occurrence,
            next_occurrence: self.next_occurrence,
            // This is not stored. Assuming it can only make the job overdue later, never too soon.
            starts_any_time: true,
            is_forgotten: false,
            holder: self.holder.clone(),
        }
    }
}

impl FromRedisValue for StoredCompletion {
    fn from_redis_value(reply: Value) -> Result<Self, ParsingError> {
        let (holder, occurrence, next_occurrence, left, completed): (_, _, _, Option<u64>, _) =
            from_redis_value(reply)?;
        Ok(Self {
            holder,
            occurrence,
            next_occurrence,
            expires_in: left.map(Duration::from_millis),
            completed_at: Duration::from_micros(completed),
        })
    }
}

/// How an [`Attempt`](crate::inspect::Attempt) ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum AttemptOutcome {
    /// The run is in progress, or its process died less than one TTL ago.
    Running,
    /// The run completed the job.
    Succeeded,
    /// The run returned an error, or ended without completing the job.
    Failed,
    /// The run panicked.
    Panicked,
    /// The process died or lost the lock.
    Abandoned,
}

impl AttemptOutcome {
    fn decode(entry: &Entry) -> Self {
        match entry.get("outcome") {
            Some("running") => Self::Running,
            Some("succeeded") => Self::Succeeded,
            Some("failed") if entry.get("panicked").is_some() => Self::Panicked,
            Some("failed") => Self::Failed,
            _ => Self::Abandoned,
        }
    }
}

/// Writes the name of the outcome in lowercase, such as `succeeded`.
impl fmt::Display for AttemptOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Panicked => "panicked",
            Self::Abandoned => "abandoned",
        })
    }
}

/// One attempt, as described in `lib/job/history.lua`.
#[derive(Clone, Debug)]
pub(crate) struct HistoryEntry {
    pub(crate) outcome: AttemptOutcome,
    pub(crate) reason: Option<Arc<str>>,
    /// Since the Unix epoch.
    pub(crate) ended_at: Option<Duration>,
    pub(crate) occurrence: Option<u64>,
    pub(crate) next_occurrence: Option<u64>,
    pub(crate) starts_any_time: bool,
    /// Whether the attempt no longer counts toward the job's status.
    pub(crate) is_forgotten: bool,
    pub(crate) holder: Holder,
}

impl FromRedisValue for HistoryEntry {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let entry = Entry::from_redis_value(value)?;
        Ok(Self {
            outcome: AttemptOutcome::decode(&entry),
            reason: entry.text("reason"),
            ended_at: entry.number("ended").map(Duration::from_micros),
            occurrence: entry.number("occurrence"),
            next_occurrence: entry.number("next"),
            starts_any_time: entry.get("any_time").is_some(),
            is_forgotten: entry.get("forgotten").is_some(),
            holder: Holder::decode(&entry),
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct StoredHistory {
    /// The server's time, since the Unix epoch.
    pub(crate) now: Duration,
    /// Newest first.
    pub(crate) entries: Vec<HistoryEntry>,
    pub(crate) completion: Option<StoredCompletion>,
    /// Zero if the lock is free, and `None` if its key has lost its TTL.
    pub(crate) lock_expires_in: Option<Duration>,
}

impl StoredHistory {
    /// Returns the completion that currently keeps the job from running again, if any.
    pub(crate) fn current_completion(&self) -> Option<&StoredCompletion> {
        self.completion.as_ref().filter(|stored| {
            stored.occurrence.is_some() || stored.expires_in != Some(Duration::ZERO)
        })
    }
}

impl FromRedisValue for StoredHistory {
    fn from_redis_value(reply: Value) -> Result<Self, ParsingError> {
        let (now, mut entries, completion, lock_ttl): (_, Vec<HistoryEntry>, _, i64) =
            from_redis_value(reply)?;
        entries.sort_by_key(|entry| Reverse(entry.holder.fencing_token));
        Ok(Self {
            now: Duration::from_micros(now),
            entries,
            completion,
            lock_expires_in: match lock_ttl {
                // `PTTL` replies with -1 for a key without a TTL, and with -2 for a missing key.
                -1 => None,
                left => Some(Duration::from_millis(left.try_into().unwrap_or(0))),
            },
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GetHistory {
    pub(crate) keys: Arc<Keys>,
}

impl Command for GetHistory {
    type Reply = StoredHistory;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        let keys = &self.keys;
        lua::JOB_GET_HISTORY.with_keys(&[&keys.lock, keys.history(), keys.completion()])
    }
}

/// Forgets a job. It names the runs, so that a late copy cannot affect a later one.
#[derive(Clone, Debug)]
pub(crate) struct Discard {
    pub(crate) keys: Arc<Keys>,
    /// The run whose completion is deleted.
    pub(crate) completed: Option<FencingToken>,
    /// This attempt and all earlier ones are marked as forgotten.
    pub(crate) last_attempt: Option<FencingToken>,
}

impl Command for Discard {
    type Reply = bool;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        lua::JOB_DISCARD
            .with_keys(&[self.keys.completion(), self.keys.history()])
            .optional_arg(self.completed.map(FencingToken::get))
            .arg(self.last_attempt.map_or(0, FencingToken::get))
    }

    fn policy(&self) -> Policy {
        Policy {
            replicas: Scope::All,
            ..Policy::IDEMPOTENT
        }
    }

    fn has_succeeded(&self, discarded: &bool) -> bool {
        *discarded
    }

    fn is_ambiguous_after_retry(&self, discarded: &bool) -> bool {
        !discarded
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
            completed: Some(FencingToken::new(1)),
            last_attempt: None,
        };
        for discarded in [false, true] {
            assert_eq!(discard.is_ambiguous_after_retry(&discarded), !discarded);
            assert_eq!(discard.has_succeeded(&discarded), discarded);
        }
        assert_eq!(discard.policy().replicas, Scope::All);
    }
}
