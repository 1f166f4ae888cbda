//! A release that is retried until the server confirms it.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use super::{Ending, RawGuard};
use crate::backend::{Failure, Hazard};
use crate::error::{Delivery, ErrorKind, LossReason, Result};
use crate::protocol::{Cleanup, Outcome, Ownership};
use crate::timing::{MAX_CONFIRM_TIME, RETRY_DELAY};

impl RawGuard {
    /// Releases the lock with an outcome that is costly to lose. It is retried on this thread,
    /// because the program may be about to exit. It is sent even if the lease has ended, so the
    /// server must recognize retries and decide whether it still counts.
    pub(crate) fn finish_confirmed(mut self, outcome: Outcome) -> Result<()> {
        let loss = self
            .lease
            .check_promptly()
            .err()
            .and_then(|lost| lost.loss_reason());
        let state = &self.lease.state;
        if matches!(loss, Some(LossReason::Forked | LossReason::Abandoned))
            || state.has_indeterminate_write.load(Ordering::Relaxed)
        {
            // Nothing may be done under this lease, which an ordinary release reports.
            return self.unlock();
        }
        let result = self.confirm(outcome);
        self.lease.delay_error(result)
    }

    fn confirm(&mut self, outcome: Outcome) -> Result<()> {
        let _unfinished = self.begin_release();
        let timeout = self.lease.state.policy().ttl().min(MAX_CONFIRM_TIME);
        let give_up_at = Instant::now() + timeout;
        let command = self.release_command(outcome, Duration::ZERO);

        let unjoined = self.join_watchdog(timeout.max(self.client.backend.config.timeouts.io));
        // A job has no local queue, so only the error matters. The outcome is sent even after a
        // loss.
        let earlier_loss = self.lease.state.finish(LossReason::Released).err();
        let ending = if unjoined.is_some() {
            self.defer(command, unjoined, self.unresponsive())
        } else {
            let reply = self.send_until(&command, give_up_at);
            // The backend has held a confirmation until a failover would be known. Without one, the
            // outcome is now left to the background, like any other release.
            self.conclude(command, reply, Hazard::None)
        };

        // A loss is a lease's last event, so nothing is emitted after one. The caller still learns
        // whether the outcome counted.
        match (earlier_loss, ending) {
            (None, ending) => self.report(ending),
            // The server has refused the outcome, and the loss says why.
            (Some(loss), Ending::Revoked) => Err(loss),
            (Some(_), ending) => self.result_of(ending),
        }
    }

    /// Repeats `command` until the server gives a definite answer or `give_up_at` passes.
    fn send_until(&self, command: &Cleanup, give_up_at: Instant) -> Result<Ownership, Failure> {
        let backend = &self.client.backend;
        let mut delivery = Delivery::NotApplied;
        loop {
            let failure = match backend.store().clean_up(command, backend.budget()) {
                Ok(ownership) => return Ok(ownership),
                Err(failure) => failure.after(delivery),
            };
            // The server recognizes a copy that it has already recorded, so another attempt can
            // settle an indeterminate one.
            let may_succeed =
                failure.is_transient() || failure.error.kind() == ErrorKind::Indeterminate;
            let left = give_up_at.saturating_duration_since(Instant::now());
            if !may_succeed || left.is_zero() {
                return Err(failure);
            }
            delivery = failure.delivery;
            thread::sleep(RETRY_DELAY.min(left));
        }
    }
}
