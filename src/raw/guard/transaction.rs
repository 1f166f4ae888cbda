//! Retries a fenced transaction for as long as that is safe.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use redis::{FromRedisValue, Pipeline};

use crate::backend::{Commit, Failure, RoundTrips};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{Expected, Fence, Transaction};
use crate::raw::lease::{Lease, LeaseState};
use crate::timing::{Backoff, POLL_INTERVAL, RETRY_DELAY};
use crate::util::signal::Signal;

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
    transaction_if(leases, None, pipeline)
}

/// Like [`transaction`], but also only if a shared value is as `expected`.
pub(crate) fn transaction_if<T: FromRedisValue>(
    leases: &[&Lease],
    expected: Option<&Expected>,
    pipeline: &Pipeline,
) -> Result<T> {
    let first = leases[0];
    let result = commit(leases, expected, pipeline);
    first.delay_error(result.map_err(|error| error.or_about(first.subject())))
}

fn commit<T: FromRedisValue>(
    leases: &[&Lease],
    expected: Option<&Expected>,
    pipeline: &Pipeline,
) -> Result<T> {
    let first = &leases[0].state;
    let fences = leases.iter().map(|lease| Fence {
        keys: lease.state.request.keys.clone(),
        owner: lease.state.owner(),
    });
    let transaction = Transaction::new(fences.collect(), pipeline)?.expecting(expected);
    let backend = first.backend()?;
    let primaries = backend.primaries().map_err(|_| {
        Error::new(
            ErrorKind::Unsupported,
            "Redlock does not support transactions",
        )
        .with_hint("use fencing tokens")
    })?;
    let max_outage = first.policy().max_outage();
    let give_up_at = Instant::now() + max_outage;
    let mut backoff = Backoff::new(RETRY_DELAY, POLL_INTERVAL);
    let mut last_error: Option<Error> = None;
    loop {
        leases.iter().try_for_each(|lease| lease.check_promptly())?;
        if let Some(error) = &last_error
            && Instant::now() >= give_up_at
        {
            return Err(error.clone());
        }
        // Giving up on the `EXEC` of a write ends the leases, so it is awaited while they last.
        let remaining = leases.iter().map(|lease| lease.remaining());
        let await_until = Instant::now() + remaining.fold(max_outage, Ord::min);
        let timeout = || {
            if first.context.is_cancelled() {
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
        let failure = match primaries.transact(&transaction, round_trips, backend.budget()) {
            Ok(Commit::Committed(results)) => return transaction.decode(results),
            Ok(Commit::NotHeld(index)) => {
                return Err(leases[index].state.lose(LossReason::Revoked));
            }
            Ok(Commit::Changed) => return Err(Expected::unmet()),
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
        let now = Instant::now();
        pause(first, now + backoff.next_pause(now, Some(give_up_at)))?;
        last_error = Some(failure.error);
    }
}

/// Sleeps `until` the next attempt or the end of `lease`. Fails if the client is cancelled.
pub(super) fn pause(lease: &LeaseState, until: Instant) -> Result<()> {
    let cancellations = lease.context.cancellations().map(|signal| &**signal);
    let signals: Vec<_> = cancellations.chain([&*lease.ended]).collect();
    Signal::wait_for_any(&signals, until);
    if lease.context.is_cancelled() {
        let message = "the transaction was cancelled during an outage";
        return Err(Error::new(ErrorKind::Cancelled, message));
    }
    Ok(())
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
