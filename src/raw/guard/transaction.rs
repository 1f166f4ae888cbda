//! Retries a fenced transaction for as long as that is safe.

use std::thread;

use redis::{FromRedisValue, Pipeline};

use crate::backend::{Cause, Commit};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{Fence, Transaction};
use crate::raw::lease::Lease;
use crate::timing::RETRY_DELAY;

/// Commits `pipeline` only if all `leases` are still held.
///
/// The caller must borrow their guards: a local handoff keeps the owner ID, so the server cannot
/// tell one thread's lease from the next.
pub(crate) fn transaction<T: FromRedisValue>(leases: &[&Lease], pipeline: &Pipeline) -> Result<T> {
    let first = &leases[0].state;
    let named = |error: Error| error.about(leases[0].subject());
    let fences = leases.iter().map(|lease| Fence {
        keys: lease.state.request.keys.clone(),
        owner: lease.state.owner(),
    });
    let transaction = Transaction::new(fences.collect(), pipeline).map_err(named)?;
    let backend = first.backend()?;
    let deadline = first.deadline.get();
    let mut last_error = None;
    loop {
        leases.iter().try_for_each(|lease| lease.check())?;
        if let Some(error) = last_error
            && first.context.clock.now() >= deadline
        {
            return Err(named(error));
        }
        last_error = Some(match backend.transact(&transaction) {
            Ok(Commit::Committed(results)) => return transaction.decode(results).map_err(named),
            Ok(Commit::Unreplicated(error)) => return Err(named(error)),
            Ok(Commit::NotHeld(index)) => {
                return Err(leases[index].state.lose(LossReason::Revoked));
            }
            Ok(Commit::Aborted) => Error::new(
                ErrorKind::LeaseTooShort,
                "renewals kept aborting the transaction",
            ),
            Err(failure) if failure.delivery == Delivery::MaybeApplied => {
                for lease in leases {
                    lease.state.lose(LossReason::IndeterminateTransaction);
                }
                let cause = failure.error.describe(None);
                let message = format!("the transaction may or may not commit: {cause}");
                return Err(named(
                    Error::new(ErrorKind::Indeterminate, message).with_nodes_of(&failure.error),
                ));
            }
            Err(failure) if failure.cause == Cause::Migrating => {
                thread::sleep(RETRY_DELAY);
                failure.error
            }
            Err(failure) => return Err(named(failure.error)),
        });
    }
}
