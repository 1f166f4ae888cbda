//! Makes sure that a waiter leaves nothing behind.
//!
//! A request that fails after it was sent may still have been granted or queued, or may be so
//! later. The waiter removes whatever an owner ID has left with a *rollback*, and never uses that
//! ID again. It keeps its ID after a refusal, and after a request that is known not to have run.
//!
//! Two things decide what the rollback has to do. `delivery` says whether any request of the owner
//! ID may have left something. An *outage* lasts from a transient failure, such as a timeout, until
//! the server next refuses the lock as busy.
//!
//! | `delivery` | Outage | The server may have | The rollback is |
//! |---|---|---|---|
//! | `NotApplied` | Any | Nothing | Skipped |
//! | `MaybeApplied` | No | A grant, or a place in the queue | Sent once, unless it fails |
//! | `MaybeApplied` | Yes | Those, or a request that has yet to arrive | Repeated in the background |

use std::time::Duration;

use super::Waiter;
use crate::backend::pipeline::Pipeline;
use crate::backend::{Cause, Hazard};
use crate::error::Delivery;
use crate::protocol::{AcquireReply, AcquireSpec, Cleanup, Owner, Rollback};
use crate::raw::acquire::blocked_claim::BlockedClaim;
use crate::raw::acquire::rollback::{Leftover, Rollbacks};

impl<S: AcquireSpec> Waiter<'_, S> {
    /// Gives up on the attempt that has been begun, and returns what needs a rollback.
    ///
    /// This waits for the reply, because the rollback may take another connection, on which it
    /// could overtake the attempt.
    pub(in crate::raw::acquire) fn withdraw(mut self) -> Option<Leftover> {
        // A grant that is about to be rolled back needs no verdict.
        let reply = self.collect(&Duration::ZERO)?;
        // The call will come back to this mutex, and the server may forget its holder until then.
        let keys = &self.request.keys;
        match &reply {
            Ok(AcquireReply::Busy(busy)) => self.call.sightings.set(keys, busy.sighting.clone()),
            Ok(AcquireReply::Granted(_)) => self.call.sightings.set(keys, None),
            _ => {}
        }
        let hazard = match reply {
            Ok(AcquireReply::Granted(_)) => Hazard::None,
            Err(failure) if failure.cause == Cause::Unreplicated => Hazard::None,
            Ok(_) if self.refusal_needs_rollback() => Hazard::None,
            Err(failure) if failure.delivery == Delivery::MaybeApplied => Hazard::LateAcquire,
            Ok(_) | Err(_) => return None,
        };
        Some(self.leftover_with(hazard))
    }

    /// A refusal needs a rollback if it has put the caller in the queue. On Redlock, every refusal
    /// needs one, because a minority of the nodes may have granted the lock.
    pub(super) fn refusal_needs_rollback(&self) -> bool {
        self.notifications.is_some() || self.acquirer.refusal_needs_rollback()
    }

    /// Rolls back, and continues with a new owner ID.
    ///
    /// The old ID cannot be used again, because its rollback may still be on its way:
    ///
    /// 1. An attempt times out. Its rollback is delayed, or is due to be repeated.
    /// 2. The next attempt uses the same ID, and the server grants it.
    /// 3. The rollback arrives, finds that ID in the lock, and frees it.
    ///
    /// Another caller could then acquire the lock while this one still trusts its lease.
    pub(super) fn restart(&mut self) {
        self.roll_back();
        self.delivery = Delivery::NotApplied;
        self.command.spec.on_restart(self.command.owner);
        self.command.owner = Owner::generate(self.request.mode);
        if let Some(notifications) = &mut self.notifications {
            let subscription = &self.client.backend.subscription;
            *notifications = subscription.register(self.command.owner);
        }
    }

    pub(super) fn roll_back(&self) {
        if let Some(leftover) = self.leftover() {
            let pipeline = Pipeline::new(1);
            drop(Rollbacks::begin(
                self.client,
                self.call,
                vec![leftover],
                self.cutoff,
                pipeline,
            ));
        }
    }

    /// Returns whatever the current owner ID may have left on the server.
    pub(in crate::raw::acquire) fn leftover(&self) -> Option<Leftover> {
        if self.delivery == Delivery::NotApplied {
            return None;
        }
        // After a transient failure, even a confirmed rollback may have overtaken the request:
        //
        // 1. The request is delayed in the network, and times out.
        // 2. The rollback arrives on another connection, and finds nothing to remove.
        // 3. The request arrives, and the server grants the lock.
        //
        // Nobody would release that lock, so the background worker repeats the rollback later.
        // The same goes for a claim that is still blocked.
        let is_blocked = self.blocked_claim == BlockedClaim::Abandoned;
        let hazard = if self.call.is_in_outage() || is_blocked {
            Hazard::LateAcquire
        } else {
            Hazard::None
        };
        Some(self.leftover_with(hazard))
    }

    fn leftover_with(&self, hazard: Hazard) -> Leftover {
        let rollback = Cleanup::Rollback(Rollback {
            keys: self.request.keys.clone(),
            owner: self.command.owner,
        });
        Leftover { rollback, hazard }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::tests::with_waiter;
    use super::*;
    use crate::backend::Budget;
    use crate::protocol::MutexSpec;
    use crate::raw::acquire::rollback;
    use crate::timing::{MAX_OVERRUN, ROLLBACK_TIMEOUT};
    use crate::{Error, Result, Wait};

    fn rollback_budget(waiter: &Waiter<'_, MutexSpec>) -> Budget {
        rollback::budget(waiter.client, waiter.call, false, waiter.cutoff)
    }

    #[test]
    fn rollback_is_hurried_during_an_outage() -> Result<()> {
        with_waiter(Wait::default(), |mut waiter| {
            assert!(rollback_budget(&waiter).began_with_full_io_timeout());
            let outage = Error::unavailable("outage");
            waiter.on_failure(outage.into()).unwrap();
            assert!(rollback_budget(&waiter).remaining() <= ROLLBACK_TIMEOUT);
        })
    }

    #[test]
    fn attempt_and_rollback_share_the_time_after_the_timeout() -> Result<()> {
        let timeout = Duration::from_millis(1);
        with_waiter(timeout.into(), |waiter| {
            let cutoff = waiter.call.deadline.started_at + timeout + MAX_OVERRUN;
            assert_eq!(waiter.budget().deadline(), cutoff);
            assert_eq!(rollback_budget(&waiter).deadline(), cutoff);
        })
    }
}
