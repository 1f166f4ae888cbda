//! One-time execution of a job across processes.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use redis::{FromRedisValue, Pipeline};

use super::{ThreadBound, Unbound};
use crate::admin::{self, Attempt, Completion, LockInfo};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::{LockOptions, check_duration};
use crate::protocol::{Demand, Job, LockKind, NewCompletion, Outcome, Payload, StoredCompletion};
use crate::raw::{Admission, Lease, RawGuard, RawLock, transaction};
use crate::schedule::{Occurrence, Schedule, from_unix_millis};
use crate::wait::Wait;
#[cfg(doc)]
use crate::{ErrorKind, Mutex, MutexGuard};

const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
/// How long a scheduled job tries to reach the server. Nobody will start it again before its next
/// occurrence, so this outlasts a failover or a reboot.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5 * 60);
const MAX_VALUE_BYTES: usize = 1 << 20;

/// Coordinates a job that should complete once across all processes, or once per
/// [scheduled occurrence](Self::every).
///
/// The first caller runs the job while the others wait. Unlike [`std::sync::Once`], it is never
/// poisoned: if a run fails, panics or crashes, the next caller retries, so the job must be safe to
/// repeat. A completion is remembered for the [retention period](Self::with_retention), unless
/// Redis loses its data.
///
/// Independent of a [`Mutex`] with the same name. Not supported on Redlock.
///
/// # Examples
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// # fn build_report() -> Result<(), Box<dyn std::error::Error>> { Ok(()) }
/// use std::time::Duration;
///
/// // Every host starts this at 03:00 UTC. One builds the report while the others wait.
/// let hour = Duration::from_secs(3600);
/// let nightly = client.once("report").every_with_offset(24 * hour, 3 * hour);
/// nightly.call_once(|_run| build_report())?;
///
/// // Later calls skip the job until the next night.
/// assert!(nightly.call_once(|_run| build_report())?.is_none());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Once {
    raw: RawLock,
    schedule: Option<Schedule>,
    retention: Duration,
}

impl Client {
    /// Creates a handle to the [`Once`] called `name`, without contacting Redis.
    pub fn once(&self, name: impl Into<String>) -> Once {
        Once::new(self, name)
    }
}

impl Once {
    /// Creates a handle without contacting Redis. Equivalent to [`Client::once`].
    ///
    /// The name and options are checked against their [limits](crate::guide::limits) on use.
    pub fn new(client: &Client, name: impl Into<String>) -> Self {
        Self {
            raw: RawLock::new(&client.inner, name.into(), LockKind::Once),
            schedule: None,
            retention: WEEK,
        }
    }

    /// Runs the job once per `period`, aligned to the Unix epoch.
    ///
    /// A call belongs to one *occurrence*: the latest scheduled time at or before its start, by the
    /// caller's wall clock. It is done if that occurrence or a later one has completed, and
    /// otherwise runs the job as soon as the lock is free. Runs of different occurrences never
    /// overlap. This does not start a timer: call it from cron or from a loop.
    ///
    /// A waiter fails with [`ErrorKind::Missed`] when the next occurrence is due. To contain a bad
    /// clock, an occurrence more than a minute ahead of the server's clock is invalid, and one
    /// whose successor is more than a minute behind it is missed.
    ///
    /// `period` must be a whole number of milliseconds between 50 ms and 365 days.
    #[must_use]
    pub fn every(self, period: Duration) -> Self {
        self.every_with_offset(period, Duration::ZERO)
    }

    /// Like [`every`](Self::every), but shifts the occurrences by `offset`, which must be less than
    /// `period`.
    ///
    /// A period of 24 hours with an offset of 3 hours means 03:00 UTC. Weekly periods start on
    /// Thursday, as the Unix epoch did.
    #[must_use]
    pub fn every_with_offset(mut self, period: Duration, offset: Duration) -> Self {
        self.schedule = Some(Schedule::Periodic { period, offset });
        self
    }

    /// Like [`every`](Self::every), but for an occurrence that the caller has computed, for example
    /// from a cron expression.
    ///
    /// `next` is the following occurrence. Both are truncated to milliseconds.
    #[must_use]
    pub fn for_occurrence(mut self, time: SystemTime, next: SystemTime) -> Self {
        self.schedule = Some(Schedule::Explicit { time, next });
        self
    }

    /// Sets the TTL, which bounds how long a crashed run keeps the lock.
    ///
    /// This is a shorthand for [`LockOptions::ttl`], which describes the default and the limits.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_options(LockOptions::new().ttl(ttl))
    }

    /// Applies the options that are set in `options`, and keeps the others.
    #[must_use]
    pub fn with_options(mut self, options: LockOptions) -> Self {
        self.raw.set_options(options);
        self
    }

    /// Sets how long a completion is remembered, measured from the completion.
    ///
    /// This is not a schedule; use [`every`](Self::every) for that. Callers that were already
    /// waiting accept a completion however short the retention. With a schedule, it lasts at least
    /// a week past both the completion and the next occurrence.
    ///
    /// Must be between 50 ms and 365 days. Defaults to one week.
    #[must_use]
    pub fn with_retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    /// Runs `job` unless it has completed, blocking while another caller runs it.
    ///
    /// Returns `Some` with the closure's result if this call ran the job, and `None` otherwise. If
    /// the closure returns an error or panics, the job is left to the next caller.
    ///
    /// # Errors
    ///
    /// The closure's error, or any error of [`begin`](Self::begin) and [`OnceRun::complete`].
    pub fn call_once<T, E: From<Error>>(
        &self,
        job: impl FnOnce(&OnceRun) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        let Some(run) = self.begin()? else {
            return Ok(None);
        };
        let output = job(&run)?;
        run.complete()?;
        Ok(Some(output))
    }

    /// Returns the shared value, running `init` to produce it if there is none.
    ///
    /// Only one caller runs its initializer at a time, and the others receive its value. A stored
    /// value is never returned once it has expired or been [invalidated](Self::invalidate). It
    /// lasts for the retention period unless `init` calls [`OnceRun::set_lifetime`].
    ///
    /// With a schedule, a new value is returned but not stored if a later occurrence has completed.
    ///
    /// # Errors
    ///
    /// The closure's error, or any error of [`begin`](Self::begin) and [`OnceRun::complete_with`].
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// # use std::time::Duration;
    /// # fn log_in() -> (String, Duration) { ("secret".into(), Duration::from_secs(3600)) }
    /// # fn is_accepted(_: &[u8]) -> bool { false }
    /// let shared = client.once("api-token");
    /// let token = shared.get_or_try_init(|run| {
    ///     let (token, lifetime) = log_in();
    ///     run.set_lifetime(lifetime)?;
    ///     Ok::<_, leasehold::Error>(token)
    /// })?;
    /// # assert_eq!(shared.get()?.unwrap().value(), b"secret");
    /// if !is_accepted(token.value()) {
    ///     shared.invalidate(&token)?;
    /// }
    /// # assert!(shared.get()?.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get_or_try_init<V: AsRef<[u8]>, E: From<Error>>(
        &self,
        init: impl FnOnce(&mut OnceRun) -> Result<V, E>,
    ) -> Result<Completion, E> {
        match self.admit(Demand::Value, Wait::forever())? {
            Admission::Completed(stored) => Ok(Completion(stored)),
            Admission::Granted(mut run) => {
                let value = init(&mut run)?;
                Ok(run.store(value.as_ref())?)
            }
        }
    }

    /// Begins a run, or returns `None` if the job has completed. Blocks while another run is in
    /// progress.
    ///
    /// A caller that has reached the server keeps waiting through outages, so that it can take over
    /// afterward.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Missed`] if the next occurrence becomes due first.
    /// - [`ErrorKind::Unavailable`] if that happens during an outage, or if the server cannot be
    ///   reached in the first place. A scheduled job tries for five minutes, and any other job for
    ///   as long as [`Mutex::lock`].
    /// - [`ErrorKind::InvalidOptions`] if this handle has no schedule, but the job has completed a
    ///   scheduled occurrence. [`forget`](Self::forget) removes the schedule.
    /// - [`ErrorKind::Unsupported`] on Redlock.
    /// - Any other error of [`Mutex::lock`].
    pub fn begin(&self) -> Result<Option<OnceRun>> {
        self.begin_with(Wait::forever())
    }

    /// Attempts to begin a run without waiting for other holders.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if another run is in progress. Other errors are the same as for
    /// [`begin`](Self::begin).
    pub fn try_begin(&self) -> Result<Option<OnceRun>> {
        self.begin_with(Wait::immediate())
    }

    /// Attempts to begin a run, blocking for at most `timeout`.
    ///
    /// See [`Mutex::try_lock_for`] for how outages and short timeouts are handled.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] if the timeout expires. Other errors are the same as for
    /// [`begin`](Self::begin).
    pub fn try_begin_for(&self, timeout: Duration) -> Result<Option<OnceRun>> {
        self.begin_with(Wait::for_duration(timeout))
    }

    /// Attempts to begin a run, blocking until `deadline` at the latest.
    ///
    /// # Errors
    ///
    /// Same as [`try_begin_for`](Self::try_begin_for).
    pub fn try_begin_until(&self, deadline: Instant) -> Result<Option<OnceRun>> {
        self.begin_with(Wait::until(deadline))
    }

    /// Attempts to begin a run with the timeout and cancellation token of a [`Wait`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Cancelled`] if the wait is canceled. Other errors are the same as for
    /// [`try_begin_for`](Self::try_begin_for).
    pub fn begin_with(&self, wait: impl Into<Wait>) -> Result<Option<OnceRun>> {
        Ok(match self.admit(Demand::Completion, wait.into())? {
            Admission::Granted(run) => Some(run),
            Admission::Completed(_) => None,
        })
    }

    fn admit(&self, demand: Demand, wait: Wait) -> Result<Admission<OnceRun>> {
        check_duration("retention", self.retention).map_err(|error| error.for_lock(self.name()))?;
        let occurrence = self.occurrence()?;
        let min = occurrence.map(|occurrence| occurrence.until_next() + WEEK);
        let retention = self.retention.max(min.unwrap_or_default());
        let job = Job {
            occurrence,
            demand,
            history_retention: retention.max(WEEK),
            queued_at: None,
        };
        let first_contact = match occurrence {
            Some(_) => FIRST_CONTACT_TIMEOUT,
            None => Duration::ZERO,
        };
        // An outage also stops the current run, so its standby must still be there afterward.
        let wait = wait.through_outages_after_contact(first_contact);
        Ok(match self.raw.begin(job, &wait)? {
            Admission::Completed(stored) => Admission::Completed(stored),
            Admission::Granted(raw) => {
                let failed = failure(&raw, None);
                Admission::Granted(OnceRun {
                    raw: raw.with_default_outcome(failed),
                    occurrence,
                    retention,
                    lifetime: retention,
                    marker: PhantomData,
                })
            }
        })
    }

    fn occurrence(&self) -> Result<Option<Occurrence>> {
        self.schedule
            .map(Schedule::current_occurrence)
            .transpose()
            .map_err(|error| error.for_lock(self.name()))
    }

    /// Queries whether the current occurrence has completed or, without a schedule, whether a
    /// completion is still retained.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn is_completed(&self) -> Result<bool> {
        let occurrence = self.occurrence()?;
        let stored = admin::job::completion(&self.raw, Demand::Completion)?;
        Ok(stored.is_some_and(|stored| match occurrence {
            Some(occurrence) => stored.occurrence >= Some(occurrence.time),
            None => !stored.expires_in.is_zero(),
        }))
    }

    /// Fetches the value that [`get_or_try_init`](Self::get_or_try_init) would return without
    /// running the job, if there is one.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn get(&self) -> Result<Option<Completion>> {
        let occurrence = self.occurrence()?.map(|occurrence| occurrence.time);
        let stored = admin::job::completion(&self.raw, Demand::Value)?;
        Ok(stored
            .filter(|stored| stored.occurrence >= occurrence && !stored.expires_in.is_zero())
            .map(Completion))
    }

    /// Expires the value `seen`, unless it has been replaced. Returns whether this call did so.
    ///
    /// When many callers find the same value stale, it is therefore refreshed only once. A
    /// completed occurrence stays completed, but a job without a schedule runs again.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect). An interrupted or unreplicated request is
    /// [indeterminate](Error::is_indeterminate).
    pub fn invalidate(&self, seen: &Completion) -> Result<bool> {
        admin::job::discard(&self.raw, seen.fencing_token(), Demand::Value)
    }

    /// Fetches the last 20 attempts, newest first.
    ///
    /// After the last attempt, the history is kept for the retention period or a week, whichever
    /// is longer.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn history(&self) -> Result<Vec<Attempt>> {
        admin::job::history(&self.raw)
    }

    /// Deletes the completion so that the job runs again, and returns whether there was one.
    ///
    /// The history and any run in progress are not affected. To refresh a stale value, use
    /// [`invalidate`](Self::invalidate), which never discards a newer one.
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect). An interrupted or unreplicated request is
    /// [indeterminate](Error::is_indeterminate).
    pub fn forget(&self) -> Result<bool> {
        match admin::job::completion(&self.raw, Demand::Completion)? {
            Some(stored) if stored.occurrence.is_some() || !stored.expires_in.is_zero() => {
                admin::job::discard(&self.raw, stored.holder.fencing_token, Demand::Completion)
            }
            _ => Ok(false),
        }
    }

    /// Returns the name of the job.
    pub fn name(&self) -> &str {
        self.raw.name()
    }

    /// Fetches a snapshot of the job's state, holders and waiters.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidName`] if the name is invalid, or an error such as
    /// [`ErrorKind::Unavailable`] if the request fails.
    pub fn inspect(&self) -> Result<LockInfo> {
        admin::inspect(&self.raw)
    }

    /// Revokes the current run. Returns `false` if there is none.
    ///
    /// Live holders do not notice immediately. See [`Mutex::force_unlock`].
    ///
    /// # Errors
    ///
    /// Same as [`inspect`](Self::inspect).
    pub fn force_unlock(&self) -> Result<bool> {
        admin::force_unlock(&self.raw)
    }
}

/// An RAII guard for one run of a [`Once`].
///
/// Dropping it without calling [`complete`](Self::complete) leaves the job to the next caller,
/// who sees the same [`predecessor`](Lease::predecessor) as this run.
///
/// Dereferences to the [`Lease`], which provides the fencing token and reports a lost lock.
///
/// The guard is [bound to its thread](ThreadBound). Use [`into_owned`](Self::into_owned) to move it
/// to another one.
#[must_use = "if unused, the lock is released immediately"]
pub struct OnceRun<B = ThreadBound> {
    raw: RawGuard,
    occurrence: Option<Occurrence>,
    retention: Duration,
    lifetime: Duration,
    marker: PhantomData<B>,
}

/// A [`OnceRun`] that can be sent to another thread. Created by [`OnceRun::into_owned`].
pub type OwnedOnceRun = OnceRun<Unbound>;

impl<B> OnceRun<B> {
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
        self.occurrence
            .map(|occurrence| from_unix_millis(occurrence.time))
    }

    /// Sets how long this run's value lasts after the completion, in place of the retention.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidOptions`] unless `lifetime` is between 50 ms and 365 days.
    pub fn set_lifetime(&mut self, lifetime: Duration) -> Result<()> {
        check_duration("lifetime", lifetime).map_err(|error| error.for_lock(self.name()))?;
        self.lifetime = lifetime;
        Ok(())
    }

    /// Marks the job as completed and releases the lock.
    ///
    /// During an outage, this blocks and retries for up to one TTL. The completion counts even if
    /// the lease has expired, as long as no other run has begun since.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Lost`] if the completion was not recorded: another run has begun, this one
    ///   was force-unlocked or had an indeterminate transaction, or the server has lost its data.
    /// - [`ErrorKind::Unavailable`] or [`ErrorKind::Replication`] if it is still unconfirmed after
    ///   one TTL. Retries continue in the background until the process exits.
    pub fn complete(self) -> Result<()> {
        self.complete_with([])
    }

    /// Marks the job as completed and stores a value for [`Once::get`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidOptions`] if `value` exceeds 1 MiB, in which case the job remains
    /// incomplete. Other errors are the same as for [`complete`](Self::complete).
    pub fn complete_with(self, value: impl AsRef<[u8]>) -> Result<()> {
        self.store(value.as_ref()).map(drop)
    }

    fn store(self, value: &[u8]) -> Result<Completion> {
        if value.len() > MAX_VALUE_BYTES {
            let message = format!("value of {} bytes exceeds the 1 MiB limit", value.len());
            return Err(Error::invalid(message).for_lock(self.name()));
        }
        let state = &self.raw.lease().state;
        let new = Arc::new(NewCompletion {
            holder: state.acquisition.holder.clone(),
            occurrence: self.occurrence.map(|occurrence| occurrence.time),
            value: Payload(value.into()),
            expires_at: Instant::now() + self.lifetime,
            // An occurrence is remembered even after its value has expired.
            retention: self
                .occurrence
                .map_or(self.lifetime, |_| self.retention.max(self.lifetime)),
        });
        let completed_at = new.holder.acquired_at() + state.held_for();
        self.raw.finish_confirmed(Outcome::Completed(new.clone()))?;
        Ok(Completion(StoredCompletion {
            holder: new.holder.clone(),
            occurrence: new.occurrence,
            completed_at,
            expires_in: new.expires_at.saturating_duration_since(Instant::now()),
            value: new.value.clone(),
        }))
    }

    /// Returns a clone of the lease for other threads to monitor. It does not keep the lock held.
    pub fn lease(&self) -> Lease {
        self.raw.lease().clone()
    }

    /// Leaves the job to the next caller and records `exit_code` in the history.
    ///
    /// The next run sees the same [`predecessor`](Lease::predecessor) as this one.
    ///
    /// # Errors
    ///
    /// Same as [`MutexGuard::unlock`].
    pub fn fail(self, exit_code: i32) -> Result<()> {
        let outcome = failure(&self.raw, Some(exit_code));
        self.raw.finish(outcome)
    }

    /// Leaves the job to the next caller and removes this attempt from the history.
    ///
    /// See [`MutexGuard::rollback`].
    ///
    /// # Errors
    ///
    /// Same as [`MutexGuard::unlock`].
    pub fn rollback(self) -> Result<()> {
        self.raw.rollback()
    }

    /// Converts this guard into one that can be sent to another thread.
    ///
    /// The returned guard is [excluded from deadlock detection](Unbound).
    pub fn into_owned(self) -> OwnedOnceRun {
        self.raw.unbind();
        OnceRun {
            raw: self.raw,
            occurrence: self.occurrence,
            retention: self.retention,
            lifetime: self.lifetime,
            marker: PhantomData,
        }
    }
}

/// Returns the outcome of a run that did not complete, and so did not repair an earlier crash.
fn failure(run: &RawGuard, exit_code: Option<i32>) -> Outcome {
    let crash = run.lease().state.acquisition.previous_crash.clone();
    Outcome::Failed(exit_code, crash)
}

impl<B> Deref for OnceRun<B> {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        self.raw.lease()
    }
}

impl<B> fmt::Debug for OnceRun<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OnceRun").field(self.raw.lease()).finish()
    }
}
