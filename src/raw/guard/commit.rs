//! Writes under a lease whose result the caller has to know: a fenced transaction, and the release
//! that records the outcome of a job. `store` has a third, the write of a shared value. A query is
//! a transaction under no leases.
//!
//! None of them can be left to the background, so they ride out an outage on the caller's thread.
//! [`Retries`] has the pauses and the time limit for all of them. They differ in what is safe to
//! repeat, and in what they do at that limit:
//!
//! | Write | Repeated if it may have run | Retried for | Last attempt |
//! |---|---|---|---|
//! | A transaction | Only if it is a read | `max_outage`, or until a query's timeout | Before the limit |
//! | A job's outcome | Yes | One TTL, up to [`MAX_CONFIRM_TIME`] | At the limit |
//! | A shared value that has not been written | Yes, as in the next row | `max_outage` | At the limit |
//! | A shared value that may have been | Yes, to find its receipt | The same, but only for the rest of the lease or one I/O timeout | Before the limit |

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use redis::{FromRedisValue, Pipeline};

use super::RawGuard;
use super::release::{interpret, release_command};
use crate::backend::{Backend, Hazard, TopologyKind};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{Cleanup, Fence, Outcome, Ownership, Transaction};
use crate::raw::client::ClientInner;
#[cfg(feature = "serde")]
use crate::raw::lease::LeaseState;
use crate::raw::lease::{Lease, LeaseContext};
use crate::timing::{Backoff, MAX_CONFIRM_TIME, MAX_OVERRUN, POLL_INTERVAL, RETRY_DELAY};
#[cfg(feature = "serde")]
use crate::transport::Budget;
use crate::transport::{Commit, Failure, RoundTrips, Watched};
use crate::util::signal::Signal;
use crate::wait::Wait;

/// Commits `pipeline` only if all `leases` are still held. There must be at least one.
///
/// The guards of these leases must stay alive until this function returns, so call it only while
/// you own or borrow them. A clone of a [`Lease`] is not enough, because the server recognizes a
/// holder by its owner ID, and a local handoff passes that ID on:
///
/// 1. Thread A checks its clone of the lease, which is still held.
/// 2. Thread B drops the guard, and hands the lock off to thread C.
/// 3. The server finds the owner ID that A expects, and commits during C's critical section.
pub(crate) fn transaction<T: FromRedisValue>(leases: &[&Lease], pipeline: &Pipeline) -> Result<T> {
    transaction_with(leases, pipeline, false)
}

/// Like [`transaction`], for one of our own scripts. Its errors show that it has written nothing,
/// so a full server or a demoted primary is an outage like any other.
#[cfg(feature = "serde")]
pub(crate) fn script_transaction<T: FromRedisValue>(
    leases: &[&Lease],
    script: &Pipeline,
) -> Result<T> {
    transaction_with(leases, script, true)
}

fn transaction_with<T: FromRedisValue>(
    leases: &[&Lease],
    pipeline: &Pipeline,
    is_all_or_nothing: bool,
) -> Result<T> {
    let first = leases[0];
    let result = commit_fenced(leases, pipeline, is_all_or_nothing);
    first.delay_error(result.map_err(|error| error.or_about(first.subject())))
}

/// Commits `pipeline` without a lock. `wait` limits the retries.
pub(crate) fn query<T: FromRedisValue>(
    client: &ClientInner,
    wait: &Wait,
    pipeline: &Pipeline,
) -> Result<T> {
    client.check_not_forked()?;
    let transaction = Transaction::unfenced(&client.settings.namespace, pipeline)?;
    // One shard's answer to `KEYS` or `DBSIZE` would pass for that of the whole cluster.
    if client.backend.store.kind() == TopologyKind::Cluster && !transaction.has_key() {
        let message = "on a cluster, a query needs a key to select its shard";
        return Err(Error::invalid(message));
    }
    let context = &client.context;
    let limits = RetryLimits {
        max_outage: client.settings.defaults.lease.max_outage(),
        timeout_at: wait.deadline(Instant::now(), client.settings.max_wait),
        interruption: wait.cancellation.as_ref().map(|token| &*token.0),
    };
    let result = commit(&client.backend, context, &[], &transaction, limits);
    context.exit.delay_error(result)
}

/// Makes one attempt at the reads of `pipeline`, for a caller that knows that they may be stale.
#[cfg(feature = "serde")]
pub(crate) fn snapshot<T: FromRedisValue>(
    client: &ClientInner,
    pipeline: &Pipeline,
    budget: Budget,
) -> Result<T> {
    let mut transaction = Transaction::unfenced(&client.settings.namespace, pipeline)?;
    transaction.is_durable = false;
    let primaries = client.backend.primaries()?;
    match primaries.transact(&transaction, RoundTrips::One, budget)? {
        Commit::Committed(results) => transaction.decode(results),
        _ => Err(Error::new(
            ErrorKind::Script,
            "the server has aborted a read",
        )),
    }
}

/// What ends the retries of a transaction, besides the cancellation of its client.
struct RetryLimits<'a> {
    max_outage: Duration,
    /// The caller's own limit.
    timeout_at: Option<Instant>,
    /// The end of the lease, or a query's cancellation token.
    interruption: Option<&'a Signal>,
}

fn commit_fenced<T: FromRedisValue>(
    leases: &[&Lease],
    pipeline: &Pipeline,
    is_all_or_nothing: bool,
) -> Result<T> {
    let first = &leases[0].state;
    let fences = leases.iter().map(|lease| fence_of(lease));
    let mut transaction = Transaction::fenced(fences.collect(), pipeline)?;
    transaction.is_all_or_nothing = is_all_or_nothing;
    let backend = first.backend()?;
    let limits = RetryLimits {
        max_outage: first.policy().max_outage(),
        timeout_at: None,
        interruption: Some(&first.ended),
    };
    commit(&backend, &first.context, leases, &transaction, limits)
}

pub(super) fn fence_of(lease: &Lease) -> Fence {
    Fence {
        keys: lease.keys().clone(),
        owner: lease.state.owner(),
    }
}

/// `leases` are those of the transaction's fences.
fn commit<T: FromRedisValue>(
    backend: &Backend,
    context: &LeaseContext,
    leases: &[&Lease],
    transaction: &Transaction,
    limits: RetryLimits,
) -> Result<T> {
    let RetryLimits {
        max_outage,
        timeout_at,
        interruption,
    } = limits;
    let primaries = backend.primaries().map_err(|_| {
        let message = "Redlock does not support transactions";
        Error::new(ErrorKind::Unsupported, message).with_hint("use fencing tokens")
    })?;
    let mut retries = Retries::interruptible(context, interruption, max_outage);
    retries.give_up_at = timeout_at.into_iter().fold(retries.give_up_at, Ord::min);
    // A caller that has no time to wait gets one whole attempt.
    let cutoff = timeout_at.filter(|at| *at > Instant::now());
    let cutoff = cutoff.and_then(|at| at.checked_add(MAX_OVERRUN));
    let mut last_error: Option<Error> = None;
    loop {
        leases.iter().try_for_each(|lease| lease.check_promptly())?;
        if last_error.is_some() && interruption.is_some_and(Signal::is_sent) && leases.is_empty() {
            let message = "the query was cancelled during an outage";
            return Err(Error::new(ErrorKind::Cancelled, message));
        }
        if let Some(error) = &last_error
            && !retries.has_time_at(Instant::now())
        {
            return Err(error.clone());
        }
        // Giving up on the `EXEC` of a write ends the leases, so it is awaited while they last.
        let remaining = leases.iter().map(|lease| lease.remaining());
        let mut await_until = Instant::now() + remaining.fold(max_outage, Ord::min);
        if transaction.is_read() {
            await_until = cutoff.into_iter().fold(await_until, Ord::min);
        }
        let timeout = || {
            if context.is_cancelled() {
                return Duration::ZERO;
            }
            await_until.saturating_duration_since(Instant::now())
        };
        // A read may have timed out because it is slow, so its retries wait as long as a write.
        let round_trips = if transaction.is_read() && last_error.is_none() {
            RoundTrips::One
        } else {
            RoundTrips::Two(&timeout)
        };
        let budget = backend.budget().capped_at(cutoff);
        let failure = match primaries.transact(transaction, round_trips, budget) {
            Ok(Commit::Committed(_))
                if !transaction.is_read()
                    && let Some(failure) = context.take_lost_reply() =>
            {
                return Err(end_leases(leases, &failure));
            }
            Ok(Commit::Committed(results)) => return transaction.decode(results),
            Ok(Commit::Unmet(index)) => return Err(leases[index].state.lose(LossReason::Revoked)),
            // The transaction watches the lock keys, so even a renewal aborts it. If a lock was
            // lost instead, the next attempt finds out.
            Ok(Commit::Aborted) => {
                let message = "renewals kept aborting the transaction";
                last_error = Some(Error::new(ErrorKind::LeaseTooShort, message));
                continue;
            }
            Ok(Commit::Unreplicated(failure)) => return Err(failure.into_write_error()),
            // A read can always be repeated, but a write only if it has certainly not committed.
            Err(failure) if transaction.is_read() => failure,
            Err(failure) if failure.delivery == Delivery::NotApplied => failure,
            Err(failure) => return Err(end_leases(leases, &failure)),
        };
        if !failure.is_transient() {
            return Err(failure.error);
        }
        retries.pause()?;
        last_error = Some(failure.error);
    }
}

/// Ends `leases` after the `failure` of an `EXEC`, and returns the error that says so.
///
/// The `EXEC` may still be in flight, so the holder must not continue:
///
/// 1. The `EXEC` is delayed, and this call times out.
/// 2. The holder writes newer data under the same lease.
/// 3. The `EXEC` arrives, finds the lock unchanged, and overwrites that data.
///
/// Losing the leases prevents step 2. It also rules out a local handoff, so the lock key changes
/// before anyone else holds the lock, which aborts the `EXEC`.
pub(super) fn end_leases(leases: &[&Lease], failure: &Failure) -> Error {
    for lease in leases {
        let state = &lease.state;
        state.has_indeterminate_write.store(true, Ordering::Relaxed);
        state.lose(LossReason::IndeterminateTransaction);
    }
    let cause = failure.error.describe(None);
    let message = format!("the transaction may or may not commit: {cause}");
    Error::new(ErrorKind::Indeterminate, message).with_nodes_of(&failure.error)
}

impl RawGuard {
    /// Releases the lock of a job, and fails unless the server has recorded the `outcome`.
    ///
    /// If a success goes unrecorded, another host runs the job again, so the caller needs to know
    /// whether the release arrived.
    ///
    /// Retries for one TTL or [`MAX_CONFIRM_TIME`], whichever is shorter. The program may exit
    /// right after this call, so the retries run on the current thread.
    ///
    /// The outcome is sent even if the lease has expired, because the work is done all the same.
    /// The server decides whether it still counts.
    pub(crate) fn finish_confirmed(mut self, outcome: Outcome) -> Result<()> {
        let lease = self.lease.clone();
        let state = &lease.state;
        let loss = lease.check_promptly().err();
        let reason = loss.and_then(|loss| loss.loss_reason());
        if matches!(reason, Some(LossReason::Forked | LossReason::Abandoned))
            || state.has_indeterminate_write.load(Ordering::Relaxed)
        {
            // Do not record an outcome. If the lease was abandoned or a write was indeterminate,
            // the work may be unfinished. After a fork, the job belongs to the parent process.
            // `unlock` reports the loss instead.
            return self.unlock();
        }

        let backend = self.client.backend.clone();
        let timeout = state.policy().ttl().min(MAX_CONFIRM_TIME);
        let retries = Retries::uninterruptible(Instant::now() + timeout);
        let command = release_command(state, outcome, Duration::ZERO);
        let mut release = self.end(LossReason::Released, command);
        release.departure.cap_at(Some(retries.give_up_at));
        let reply = release
            .join_watchdog(timeout.max(backend.config.timeouts.io))
            .and_then(|()| confirm(&backend, &release.command, retries));

        // The server may reply that we do not hold the lock. If we already knew that the lease was
        // lost, report that reason. Otherwise, report it as revoked.
        let loss = release.ended.as_ref().err().cloned();
        let revoked = || loss.or_else(|| Some(state.lost(LossReason::Revoked)));
        // An ordinary release may be repeated in case a failover undoes it. This one is not,
        // because the backend checks for a failover before it confirms a successful job.
        let verdict = release.conclude(interpret(reply, Hazard::None, revoked));
        lease.delay_error(verdict.confirmation)
    }
}

/// Repeats `command` until the server gives a definite answer or the `retries` end.
fn confirm(
    backend: &Backend,
    command: &Cleanup,
    mut retries: Retries,
) -> Result<Ownership, Failure> {
    let mut delivery = Delivery::NotApplied;
    loop {
        let failure = match backend.store.clean_up(command, backend.budget()) {
            Ok(ownership) => return Ok(ownership),
            Err(failure) => failure.after(delivery),
        };
        // It is safe to retry an attempt that may have been applied. If it was, the server
        // recognizes the duplicate and confirms it.
        let may_succeed =
            failure.is_transient() || failure.error.kind() == ErrorKind::Indeterminate;
        if !may_succeed || !retries.has_time_at(Instant::now()) || retries.pause().is_err() {
            return Err(failure);
        }
        delivery = failure.delivery;
    }
}

/// Rides out an outage: when a write makes its next attempt, and when it gives up.
pub(super) struct Retries<'a> {
    /// The client whose cancellation fails a pause.
    context: Option<&'a LeaseContext>,
    /// Cuts a pause short, such as the end of the lease.
    interruption: Option<&'a Signal>,
    backoff: Backoff,
    pub(super) give_up_at: Instant,
}

impl<'a> Retries<'a> {
    /// Backs off for as long as the policy of `lease` tolerates an outage.
    #[cfg(feature = "serde")]
    pub(super) fn during_outage(lease: &'a LeaseState) -> Self {
        let max_outage = lease.policy().max_outage();
        Self::interruptible(&lease.context, Some(&lease.ended), max_outage)
    }

    fn interruptible(
        context: &'a LeaseContext,
        interruption: Option<&'a Signal>,
        limit: Duration,
    ) -> Self {
        Self {
            context: Some(context),
            interruption,
            backoff: Backoff::new(RETRY_DELAY, POLL_INTERVAL),
            give_up_at: Instant::now() + limit,
        }
    }

    /// For the outcome of a job. Nothing interrupts these pauses, because the work is done. They do
    /// not grow, so that the outcome arrives before another host's next attempt.
    fn uninterruptible(give_up_at: Instant) -> Self {
        Self {
            context: None,
            interruption: None,
            backoff: Backoff::new(RETRY_DELAY, RETRY_DELAY),
            give_up_at,
        }
    }

    pub(super) fn has_time_at(&self, at: Instant) -> bool {
        at < self.give_up_at
    }

    /// Returns the end of the next pause, which is no later than the time limit.
    pub(super) fn next_at(&mut self) -> Instant {
        let now = Instant::now();
        now + self.backoff.next_pause(now, Some(self.give_up_at))
    }

    /// Sleeps until the next attempt or the end of the lease. Fails if the client is cancelled.
    pub(super) fn pause(&mut self) -> Result<()> {
        let until = self.next_at();
        self.pause_until(until)
    }

    pub(super) fn pause_until(&self, until: Instant) -> Result<()> {
        let Some(context) = self.context else {
            thread::sleep(until.saturating_duration_since(Instant::now()));
            return Ok(());
        };
        let cancellations = context.cancellations().map(|signal| &**signal);
        let signals: Vec<_> = cancellations.chain(self.interruption).collect();
        Signal::wait_for_any(&signals, until);
        if context.is_cancelled() {
            let message = "the transaction was cancelled during an outage";
            return Err(Error::new(ErrorKind::Cancelled, message));
        }
        Ok(())
    }
}
