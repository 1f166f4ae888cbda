//! What the commands that free a lock consist of. `release` says how they are sent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::keys::Keys;
use super::record::{Crash, Holder, Owner};
use super::testimony::Testimony;
use crate::fencing::FencingToken;

/// A command that frees a lock.
#[derive(Clone, Debug)]
pub(crate) enum Cleanup {
    Release(Release),
    Rollback(Rollback),
}

impl Cleanup {
    pub(crate) fn keys(&self) -> &Arc<Keys> {
        let (Self::Release(Release { keys, .. }) | Self::Rollback(Rollback { keys, .. })) = self;
        keys
    }

    pub(crate) fn owner(&self) -> Owner {
        let (Self::Release(Release { owner, .. }) | Self::Rollback(Rollback { owner, .. })) = self;
        *owner
    }
}

/// Releases a lock and hands it off to the head of the queue.
#[derive(Clone, Debug)]
pub(crate) struct Release {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) outcome: Outcome,
    /// The lock stays unavailable until then.
    pub(crate) cooldown_until: Option<Instant>,
    pub(crate) fencing_token: FencingToken,
    /// Lets the script record the outcome although the server has forgotten the holder.
    pub(crate) testimony: Option<Box<Testimony>>,
    /// Set once the background worker has taken over.
    pub(crate) is_deferred: bool,
    /// Whether the client has no other guard, so that the program may end right afterward.
    pub(crate) is_last: bool,
    pub(super) part: Part,
}

/// The keys that a release touches. A cluster that is migrating the slot accepts one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    All,
    Completion,
    History,
    Record,
    Lock,
}

/// How a critical section ended.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    /// The holder released the lock without completing a job.
    Released {
        /// Why the run of a job failed.
        reason: Option<String>,
        /// A crash that remains unrepaired, and that the next holder must learn of.
        crash: Option<Crash>,
    },
    Crashed(Crash),
    Completed(Arc<NewCompletion>),
}

/// A completion on its way to the server.
#[derive(Clone, Debug)]
pub(crate) struct NewCompletion {
    pub(crate) holder: Holder,
    pub(crate) occurrence: Option<Occurrence>,
    /// Identifies a cron schedule, whatever its time zone.
    pub(crate) crontab: Option<Arc<str>>,
    /// Applies only to the history if the completion `is_permanent`.
    pub(crate) retention: Duration,
    pub(crate) is_permanent: bool,
}

/// A scheduled time and its successor, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Occurrence {
    pub(crate) time: u64,
    pub(crate) next: u64,
}

/// Undoes an acquire, whether it was queued, granted, or never arrived. Unlike a [`Release`],
/// it preserves the record of an earlier crash.
#[derive(Clone, Debug)]
pub(crate) struct Rollback {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
}
