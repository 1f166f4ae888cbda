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

use std::time::Instant;

use super::Waiter;
use super::blocked_claim::BlockedClaim;
use crate::backend::{FollowUp, Hazard, Origin, follow_up};
use crate::error::Delivery;
use crate::protocol::{AcquireSpec, Cleanup, Owner, Ownership, Rollback};
use crate::raw::acquire::call::Call;
use crate::raw::acquire::deadline::hurried;
use crate::transport::{Budget, Bundle, PendingReply};

impl<S: AcquireSpec> Waiter<'_, S> {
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
            let bundle = Bundle::new(1);
            drop(Rollbacks::begin(
                self.call,
                vec![leftover],
                self.cutoff,
                bundle,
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

    pub(super) fn leftover_with(&self, hazard: Hazard) -> Leftover {
        let rollback = Cleanup::Rollback(Rollback {
            keys: self.request.keys.clone(),
            owner: self.command.owner,
        });
        Leftover { rollback, hazard }
    }
}

/// An owner ID that may have a grant or a place in a queue.
pub(in crate::raw::acquire) struct Leftover {
    rollback: Cleanup,
    /// Whether one of its requests may still arrive.
    pub(in crate::raw::acquire) hazard: Hazard,
}

/// Rollbacks that have been begun. Dropping this waits for their replies, and leaves to the
/// background worker what those do not settle.
pub(in crate::raw::acquire) struct Rollbacks<'a> {
    call: &'a Call<'a>,
    budget: Budget,
    begun: Vec<(PendingReply<'a, Ownership>, Leftover)>,
}

impl<'a> Rollbacks<'a> {
    pub(in crate::raw::acquire) fn begin(
        call: &'a Call<'a>,
        leftovers: Vec<Leftover>,
        cutoff: Option<Instant>,
        mut bundle: Bundle,
    ) -> Self {
        let is_outage = leftovers
            .iter()
            .any(|leftover| leftover.hazard != Hazard::None);
        let budget = rollback_budget(call, is_outage, cutoff);
        let store = &call.client.backend.store;
        let begin = |leftover: Leftover| {
            let reply = store.begin_cleanup(&leftover.rollback, budget, &mut bundle);
            (reply, leftover)
        };
        Self {
            call,
            budget,
            begun: leftovers.into_iter().map(begin).collect(),
        }
    }
}

impl Drop for Rollbacks<'_> {
    fn drop(&mut self) {
        for (reply, leftover) in self.begun.drain(..) {
            let result = self.call.request(self.budget, reply);
            if follow_up(Origin::Unattended, &result, leftover.hazard) != FollowUp::Done {
                self.call.client.background.submit(leftover.rollback, None);
            }
        }
        self.call.client.background.watch();
    }
}

/// Starts the budget for a rollback. During an outage, it is unlikely to succeed soon, and a
/// cancelled caller does not want to wait.
fn rollback_budget(call: &Call, is_outage: bool, cutoff: Option<Instant>) -> Budget {
    let budget = call.client.backend.budget();
    if is_outage || call.is_in_outage() || call.check_cancelled().is_err() {
        budget.capped_at(hurried(cutoff))
    } else {
        budget.capped_at(cutoff)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::tests::with_waiter;
    use super::*;
    use crate::protocol::MutexSpec;
    use crate::timing::{MAX_OVERRUN, ROLLBACK_TIMEOUT};
    use crate::{Error, Result, Wait};

    fn rollback_budget(waiter: &Waiter<'_, MutexSpec>) -> Budget {
        super::rollback_budget(waiter.call, false, waiter.cutoff)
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
