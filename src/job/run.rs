//! The guard for one run of a job.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, slice};

use redis::{FromRedisValue, Pipeline};

use super::schedule::from_unix_millis;
use crate::error::Result;
use crate::fencing::FencingToken;
use crate::protocol::{MAX_REASON_LEN, NewCompletion, Outcome, Reason, printable};
use crate::raw::{Lease, Predecessor, RawGuard, transaction};
use crate::sync::{FencedGuard, Guard, Sealed, Sendable, ThreadBound_use_into_sendable};
use crate::util::redact::redact;
#[cfg(doc)]
use crate::{ErrorKind, Job, MutexGuard};

/// An RAII guard for one run of a [`Job`].
///
/// Dropping it without calling [`complete`](Self::complete) counts as a [failure](Self::fail). The
/// job is left to the next caller, whose [`predecessor`](Self::predecessor) reports the unfinished
/// work.
///
/// The guard is not [`Send`]. Use [`into_sendable`](Self::into_sendable) to move it to another
/// thread.
#[must_use = "if unused, the lock is released immediately"]
pub struct JobRun {
    raw: RawGuard,
    /// What [`complete`](Self::complete) stores.
    completion: NewCompletion,
    marker: PhantomData<dyn ThreadBound_use_into_sendable>,
}

impl JobRun {
    pub(super) fn new(raw: RawGuard, completion: NewCompletion) -> Self {
        Self {
            raw,
            completion,
            marker: PhantomData,
        }
    }

    /// Returns the name of the job.
    pub fn name(&self) -> &str {
        self.lease().name()
    }

    /// Checks that the lock is still held, without contacting Redis.
    ///
    /// # Errors
    ///
    /// Same as [`Lease::check`].
    pub fn check(&self) -> Result<()> {
        self.lease().check()
    }

    /// Returns the fencing token of this acquisition.
    pub fn fencing_token(&self) -> FencingToken {
        self.lease().fencing_token()
    }

    /// Returns how the previous holder left its critical section.
    #[doc(alias = "previous_holder_crashed")]
    pub fn predecessor(&self) -> &Predecessor {
        self.lease().predecessor()
    }

    /// Returns the lease, which has further methods for monitoring and extending it.
    pub fn lease(&self) -> &Lease {
        self.raw.lease()
    }

    /// Runs `pipeline` as a Redis transaction that commits only if this run still holds the lock.
    ///
    /// The transaction and the completion are separate steps, so a crash between them repeats the
    /// job. Store a checkpoint in the same transaction to make the job idempotent.
    ///
    /// # Errors
    ///
    /// See [`MutexGuard::transaction`] for guarantees and errors.
    pub fn transaction<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T> {
        transaction(&[self.raw.lease()], pipeline)
    }

    /// Returns the scheduled time that this run belongs to, if the job has a schedule.
    pub fn occurrence(&self) -> Option<SystemTime> {
        let occurrence = self.completion.occurrence?;
        Some(from_unix_millis(occurrence.time))
    }

    /// Marks the job as completed and releases the lock.
    ///
    /// An unrecorded completion would make the job run again, so this blocks and retries if Redis
    /// is unreachable. It gives up after one TTL or five minutes, whichever is shorter. The
    /// completion counts even if the lease has expired, as long as no other run has begun since.
    ///
    /// If Redis is frozen for longer than the lease, a caller that is waiting for the job may begin
    /// its run before the completion arrives. The job then runs again, although this run succeeded.
    ///
    /// With Sentinel or Cluster, a primary that has just stalled may have been
    /// [replaced](crate::guide::design#a-replaced-primary). This then waits until two seconds
    /// after the stall, looks up the primary again, and resends the completion if it has changed.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Lost`] if the completion was not recorded. This happens if another run has
    ///   begun, if this run was force-unlocked, if one of its transactions had an indeterminate
    ///   outcome, or if the server has lost its data.
    /// - [`ErrorKind::Unavailable`] or [`ErrorKind::Replication`] if the completion is still
    ///   unconfirmed when this method gives up. Retries continue in the background for ten
    ///   minutes, or for [`max_ttl`](crate::ClientBuilder::max_ttl) if the client has one. They
    ///   stop earlier if the process exits.
    pub fn complete(self) -> Result<()> {
        let outcome = Outcome::Completed(Arc::new(self.completion));
        self.raw.finish_confirmed(outcome)
    }

    /// Leaves the job to the next caller and records `reason` in the history.
    ///
    /// The reason is formatted with `{:#}`, truncated to 200 bytes and stored in Redis. Control
    /// characters become spaces.
    ///
    /// Keep secrets out of it, because their removal is best effort. An HTTP URL keeps only its
    /// scheme and host. Any other URL loses its credentials, and whatever follows `?`, `#` or `;`.
    /// A setting such as `password=…` or `token=…` loses its value, and what follows if that could
    /// be part of it.
    ///
    /// The next run's [`predecessor`](Self::predecessor) is [`Abandoned`](Predecessor::Abandoned),
    /// so that it can repair the work. If this run's own predecessor was not clean, the next run
    /// sees that earlier failure instead.
    ///
    /// # Errors
    ///
    /// Same as [`MutexGuard::unlock`].
    pub fn fail(self, reason: impl fmt::Display) -> Result<()> {
        self.fail_with(&format!("{reason:#}"), false)
    }

    pub(crate) fn fail_with(self, reason: &str, has_done_work: bool) -> Result<()> {
        self.raw.unlock_with(Some(Reason {
            text: printable(&redact(reason), MAX_REASON_LEN).into(),
            has_done_work,
        }))
    }

    /// Leaves the job to the next caller and removes this attempt from the history.
    ///
    /// The next run sees the same [`predecessor`](Self::predecessor) as this one. See
    /// [`MutexGuard::release_unused`].
    ///
    /// # Errors
    ///
    /// Same as [`MutexGuard::unlock`].
    pub fn release_unused(self) -> Result<()> {
        self.raw.rollback()
    }

    /// Converts this guard into one that can be sent to another thread.
    ///
    /// The lock is then excluded from deadlock detection. See [`Sendable`] for an example.
    pub fn into_sendable(self) -> Sendable<Self> {
        let raw = self.raw;
        let completion = self.completion;
        raw.unbind();
        Sendable::new(vec![raw.lease().clone()], move || {
            Self::new(raw, completion)
        })
    }
}

impl Sealed for JobRun {}

impl Guard for JobRun {
    fn leases(&self) -> &[Lease] {
        slice::from_ref(self.lease())
    }
}

impl FencedGuard for JobRun {}

impl Sendable<JobRun> {
    /// Records that the job has succeeded, and releases its lock.
    ///
    /// # Errors
    ///
    /// Same as [`JobRun::complete`].
    pub fn complete(self) -> Result<()> {
        self.into_inner().complete()
    }

    /// Leaves the job to the next caller and records `reason` in the history.
    ///
    /// See [`JobRun::fail`] for how the reason is stored.
    ///
    /// # Errors
    ///
    /// Same as [`JobRun::fail`].
    pub fn fail(self, reason: impl fmt::Display) -> Result<()> {
        self.into_inner().fail(reason)
    }
}

impl fmt::Debug for JobRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JobRun").field(self.raw.lease()).finish()
    }
}
