//! Retries a fenced transaction for as long as that is safe.

use std::thread;

use redis::{FromRedisValue, Pipeline};

use crate::backend::{Cause, Commit};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{Fence, Transaction};
use crate::raw::lease::Lease;
use crate::timing::RETRY_DELAY;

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
    let first = &leases[0].state;
    let named = |error: Error| error.about(leases[0].subject());
    let fences = leases.iter().map(|lease| Fence {
        keys: lease.state.request.keys.clone(),
        owner: lease.state.owner(),
    });
    let transaction = Transaction::new(fences.collect(), pipeline).map_err(named)?;
    let backend = first.backend()?;
    // Renewals keep moving the lease's deadline, so the retries end at the one that it has now.
    let deadline = first.deadline.get();
    let mut last_error = None;
    loop {
        leases.iter().try_for_each(|lease| lease.check())?;
        if let Some(error) = last_error
            && first.context.clock.now() >= deadline
        {
            return Err(named(error));
        }
        // Only an attempt that has certainly not committed is repeated.
        let error = match backend.transact(&transaction) {
            Ok(Commit::Committed(results)) => return transaction.decode(results).map_err(named),
            Ok(Commit::Unreplicated(error)) => return Err(named(error)),
            Ok(Commit::NotHeld(index)) => {
                return Err(leases[index].state.lose(LossReason::Revoked));
            }
            // The transaction watches the lock keys, so even a renewal aborts it. If a lock was
            // lost instead, the next attempt finds out.
            Ok(Commit::Aborted) => Error::new(
                ErrorKind::LeaseTooShort,
                "renewals kept aborting the transaction",
            ),
            Err(failure) if failure.delivery == Delivery::MaybeApplied => {
                // The `EXEC` may still be in flight, so the holder must not continue:
                //
                // 1. The `EXEC` is delayed, and this call times out.
                // 2. The holder writes newer data under the same lease.
                // 3. The `EXEC` arrives, finds the lock unchanged, and overwrites that data.
                //
                // Losing the leases prevents step 2. It also rules out a local handoff, so the lock
                // key changes before anyone else holds the lock, which aborts the `EXEC`.
                for lease in leases {
                    lease.state.lose(LossReason::IndeterminateTransaction);
                }
                let cause = failure.error.describe(None);
                let message = format!("the transaction may or may not commit: {cause}");
                let error = Error::new(ErrorKind::Indeterminate, message);
                return Err(named(error.with_nodes_of(&failure.error)));
            }
            Err(failure) if failure.cause == Cause::Migrating => {
                thread::sleep(RETRY_DELAY);
                failure.error
            }
            Err(failure) => return Err(named(failure.error)),
        };
        last_error = Some(error);
    }
}
