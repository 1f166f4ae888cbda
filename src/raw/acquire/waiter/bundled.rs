//! The first attempt of a mutex in a set, which is sent together with those of the others.

use std::time::Duration;

use super::Waiter;
use super::rollback::Leftover;
use crate::backend::{Attempt, AttemptResult, Hazard};
use crate::error::Delivery;
use crate::protocol::{AcquireReply, AcquireSpec};
use crate::transport::{Bundle, Cause, Hold};

impl<S: AcquireSpec> Waiter<'_, S> {
    /// Sends the first attempt as part of a `bundle`. [`acquire`](Self::acquire) or
    /// [`withdraw`](Self::withdraw) must follow.
    pub(in crate::raw::acquire) fn begin(&mut self, bundle: &mut Bundle) {
        let (sent_at, budget) = self.prepare_attempt();
        let attempt = Attempt::new(&self.command, &self.notifications, budget);
        self.acquirer.begin(&attempt, bundle);
        self.begun = Some((sent_at, budget));
    }

    /// See [`Acquirer::advance`].
    pub(in crate::raw::acquire) fn advance(&mut self) {
        if let Some((_, budget)) = self.begun {
            let attempt = Attempt::new(&self.command, &self.notifications, budget);
            self.acquirer.advance(&attempt);
        }
    }

    /// Waits for the attempt that a bundle has sent, if there is one that has reached its server.
    pub(super) fn collect(&mut self, hold: &dyn Hold) -> Option<AttemptResult<S>> {
        let (_, budget) = self.begun.take()?;
        let collect = |budget| {
            let attempt = Attempt::new(&self.command, &self.notifications, budget);
            self.acquirer.collect(&attempt, hold).transpose()
        };
        self.call.request(budget, collect).transpose()
    }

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
}
