//! A release that passes a writer's lease on to a reader.

use std::sync::Arc;
use std::time::Duration;

use super::{Ending, RawGuard};
use crate::backend::Hazard;
use crate::error::{LossReason, Result};
use crate::protocol::{Downgrade, Holder, Mode, Owner};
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
        // This lasts until the reader has a lease of its own. An exit in between would otherwise
        // find nothing to wait for, and leave the read lock held for its full TTL.
        let unfinished = self.begin_release();
        let ending = self.release_to(&reader);
        if let Err(error) = self.report(ending) {
            drop(unfinished);
            return self.lease.delay_error(Err(error));
        }

        let request = state.request.clone().with_mode(Mode::Read);
        let acquisition = Acquisition {
            holder: reader,
            previous_crash: None,
            was_contended: false,
            deadline: state.deadline.get(),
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

    /// Like [`release`](Self::release), but passes the lease on to `reader`. The lease continues,
    /// so a renewal in flight is awaited first, and the lease must still be held afterward.
    fn release_to(&mut self, reader: &Holder) -> Ending {
        let release_writer = self.unlock_command(None);
        let budget = self.client.backend.budget();
        let unjoined = self.join_watchdog(budget.io_timeout());
        let state = &self.lease.state;
        let backend = &self.client.backend;
        if let Err(lost) = state.finish(LossReason::Downgraded) {
            self.free_lost(release_writer, unjoined, budget);
            return Ending::AlreadyLost(lost);
        }
        if unjoined.is_some() {
            return self.defer(release_writer, unjoined, self.unresponsive());
        }
        let command = Downgrade {
            keys: state.request.keys.clone(),
            writer: state.owner(),
            reader: reader.clone(),
        };
        match backend.execute(&command, budget) {
            // A downgrade is not a cleanup, and is not repeated after a failover.
            Ok(ownership) => self.conclude(release_writer, Ok(ownership), Hazard::None),
            Err(failure) => {
                // Either of the two may hold the lock now, so both are freed.
                let background = &self.client.background;
                background.submit(release_writer, None);
                background.submit(self.rollback_command(reader.owner), None);
                Ending::Unconfirmed(failure.into_write_error())
            }
        }
    }
}
