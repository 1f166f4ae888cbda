//! The counter that the hosts of a `Batch` share, and the reads with which they follow each other.
//!
//! Every host reads every item, so those reads are plain commands. A script would cost the server
//! many times as much.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value, from_redis_value};

use super::keys::Keys;
use super::lua;
use crate::transport::{Command, Invocation, KeyGroup};

/// The `expires` of a permanent completion. `lib/job/completion.lua` must agree.
const NEVER: Duration = Duration::from_millis(253_402_300_800_000);

/// When the last attempt at an item began, since the Unix epoch, unless the item is new. Sorting by
/// it puts new items first, and the most recent failure last.
pub(crate) type LastFailure = Option<Duration>;

/// Identifies the counter of one list of jobs.
#[derive(Debug)]
pub(crate) struct CounterKeys {
    first_job: Arc<Keys>,
    counter: String,
    queue: String,
    len: usize,
}

impl CounterKeys {
    /// Derives the keys for `jobs`, which must not be empty.
    ///
    /// They are auxiliary keys of the first job. No name can collide with them, and an ACL that
    /// covers that job covers them too.
    ///
    /// A host that `keeps_forever` has to make the completions of other hosts permanent, so it
    /// cannot take their word for those, and does not share their counter.
    pub(crate) fn new(jobs: &[Arc<Keys>], keeps_forever: bool) -> Self {
        let mut counter = format!("{}:batch:{}", jobs[0].lock, Keys::set_id(jobs));
        if keeps_forever {
            counter += ":forever";
        }
        Self {
            first_job: jobs[0].clone(),
            queue: format!("{counter}:queue"),
            counter,
            len: jobs.len(),
        }
    }
}

/// What a host asks of the counter. `batch/take.lua` describes the fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) wanted: usize,
    pub(crate) chunk_len: usize,
    pub(crate) first_open: usize,
    pub(crate) known_position: usize,
    pub(crate) known_version: u64,
    pub(crate) restarts: bool,
    pub(crate) completed: Vec<usize>,
    pub(crate) found: Vec<(LastFailure, usize)>,
}

/// What the counter has given a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Portion {
    pub(crate) version: u64,
    /// Whether another call has changed the counter since the `known_version`.
    pub(crate) has_moved: bool,
    /// The items to attempt, in order.
    pub(crate) items: Vec<usize>,
    /// The items to read. It ends at the counter's position.
    pub(crate) chunk: Range<usize>,
    /// The items that other hosts have reported as completed since the `known_version`.
    pub(crate) completed: Vec<usize>,
    /// The item that the counter has handed out last, to any host.
    pub(crate) latest: usize,
}

impl FromRedisValue for Portion {
    fn from_redis_value(reply: Value) -> Result<Self, ParsingError> {
        let (version, has_moved, items, start, end, news, latest): (_, _, _, usize, _, String, _) =
            from_redis_value(reply)?;
        let completed = news.split_ascii_whitespace().flat_map(str::parse);
        Ok(Self {
            version,
            has_moved,
            items,
            chunk: start.min(end)..end,
            completed: completed.collect(),
            latest,
        })
    }
}

/// It may be resent: the items of a lost reply are found again, like those of a host that has died.
#[derive(Clone, Debug)]
pub(crate) struct Take {
    pub(crate) keys: Arc<CounterKeys>,
    pub(crate) demand: Demand,
}

impl Command for Take {
    type Reply = Portion;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys.first_job
    }

    fn invocation(&self) -> Invocation {
        let Self { keys, demand } = self;
        let news: Vec<_> = demand.completed.iter().map(usize::to_string).collect();
        let mut call = lua::BATCH_TAKE
            .with_keys(&[&keys.counter, &keys.queue])
            .arg(keys.len)
            .arg(demand.wanted)
            .arg(demand.chunk_len)
            .arg(demand.first_open)
            .arg(demand.known_position)
            .arg(demand.known_version)
            .arg(demand.restarts)
            .arg(news.join(" "));
        for &(last_failure, index) in &demand.found {
            let score = match last_failure {
                Some(time) => time.as_micros() as i64,
                None => index as i64 - keys.len as i64,
            };
            call = call.arg(score).arg(index);
        }
        call
    }
}

/// The times in a job's completion, since the Unix epoch on the server's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompletionTimes {
    /// Zero if there is no completion, and `None` if it is permanent. The key lives longer.
    pub(crate) expires_at: Option<Duration>,
    pub(crate) completed_at: Duration,
    pub(crate) has_schedule: bool,
}

impl CompletionTimes {
    /// Whether there is a completion that has not expired. `now` is the time on its node.
    pub(crate) fn is_valid(&self, now: Duration) -> bool {
        self.expires_at.is_none_or(|expires_at| expires_at > now)
    }
}

impl FromRedisValue for CompletionTimes {
    fn from_redis_value(reply: Value) -> Result<Self, ParsingError> {
        let (expires, completed, occurrence): (Option<u64>, Option<u64>, Option<u64>) =
            from_redis_value(reply)?;
        let expires_at = Duration::from_millis(expires.unwrap_or(0));
        Ok(Self {
            expires_at: (expires_at != NEVER).then_some(expires_at),
            completed_at: Duration::from_micros(completed.unwrap_or(0)),
            has_schedule: occurrence.is_some(),
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GetCompletionTimes(pub(crate) Arc<Keys>);

impl Command for GetCompletionTimes {
    type Reply = CompletionTimes;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.0
    }

    fn invocation(&self) -> Invocation {
        Invocation::plain("HMGET", self.0.completion()).arg(&["expires", "completed", "occurrence"])
    }
}

/// Asks for the `PTTL` of a lock, which is negative if it is free or has lost its TTL.
#[derive(Clone, Debug)]
pub(crate) struct GetLockTtl(pub(crate) Arc<Keys>);

impl Command for GetLockTtl {
    type Reply = i64;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.0
    }

    fn invocation(&self) -> Invocation {
        Invocation::plain("PTTL", &self.0.lock)
    }
}
