//! A release that passes a writer's lease on to a reader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::RawGuard;
use super::departure::Departure;
use super::verdict::interpret;
use crate::backend::{FollowUp, Hazard, Hold};
use crate::error::{LossReason, Result};
use crate::protocol::{Downgrade, Holder, Mode, Owner};
use crate::raw::lease::HeldLease;
use crate::raw::request::Acquisition;

impl RawGuard {
    /// Turns a writer into a reader. After an error, neither lock is held.
    pub(crate) fn downgrade(mut self) -> Result<Self> {
        self.lease.check()?;
        let state = self.lease.state.clone();
        let reader = Holder {
            owner: Owner::generate(Mode::Read),
            ..state.acquisition.holder.clone()
        };
        // This replaces the writer's own departure, which comes too early to know of the reader.
        let client = self.client.clone();
        let _departure = Departure::new(&client);
        // This lasts until the reader has a lease of its own. An exit in between would otherwise
        // find nothing to wait for, and leave the read lock held for its full TTL.
        let unfinished = self.client.context.exit.unfinished.add();
        drop(state.take_unshortened());
        if let Err(error) = self.release_to(&reader) {
            drop(unfinished);
            return self.lease.delay_error(Err(error));
        }

        let request = state.request.clone().with_mode(Mode::Read);
        let acquisition = Acquisition {
            holder: reader,
            previous_crash: None,
            was_contended: false,
            deadline: state.deadline.get(),
            value: None,
            ..state.acquisition
        };
        let guard = Self::new(
            &self.client,
            request,
            acquisition,
            None,
            Arc::default(),
            Duration::ZERO,
        );
        drop(unfinished);
        guard.lease.check()?;
        Ok(guard)
    }

    /// Ends the writer's lease, and asks the server to pass it on to `reader`.
    fn release_to(&mut self, reader: &Holder) -> Result<()> {
        let client = self.client.clone();
        let state = self.lease.state.clone();
        let roll_back_reader = self.rollback_command(reader.owner);
        let budget = client.backend.budget();
        // The reader inherits the deadline, so a renewal in flight must still be able to move it.
        let watchdog = self.held.as_ref().and_then(|(slot, _)| slot.stop());
        let unjoined = watchdog.and_then(|watchdog| watchdog.join(budget.io_timeout()));
        let mut release = self.end(LossReason::Downgraded, self.unlock_command(None));
        release.watchdog = unjoined;
        release.departure.cap_at(Instant::now());
        if release.ended.is_err() {
            return release.send(Some(budget.deadline()));
        }
        let command = Downgrade {
            keys: state.request.keys.clone(),
            writer: state.owner(),
            reader: reader.clone(),
        };
        let send = |budget, hold: &dyn Hold| {
            let primaries = client.backend.primaries()?;
            primaries.execute_with(&command, budget, hold)
        };
        let reply = release.join_watchdog(Duration::ZERO).and_then(|()| {
            HeldLease::of_holder(&client.backend, &state, reader.owner).send(
                budget,
                state.deadline.get(),
                send,
            )
        });
        let has_failed = reply.is_err();
        // A downgrade has waited for the replicas, so it needs no repetition.
        let revoked = || Some(state.lost(LossReason::Revoked));
        let mut verdict = interpret(reply, Hazard::None, revoked);
        if has_failed {
            // Either of the two may hold the lock now, so both are freed. The writer goes first,
            // because a delayed downgrade could otherwise create the reader after its rollback.
            verdict.follow_up = FollowUp::Retry;
            let result = release.conclude(verdict).confirmation;
            client.background.submit(roll_back_reader, None);
            return result;
        }
        release.conclude(verdict).confirmation
    }
}
