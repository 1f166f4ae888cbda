//! A release that is retried until the server confirms it.

use std::thread;
use std::time::{Duration, Instant};

use super::{Ending, RawGuard};
use crate::backend::{Cause, Failure};
use crate::error::{Delivery, ErrorKind, LossReason, Result};
use crate::protocol::{Cleanup, Outcome, Ownership};
use crate::timing::{FAILOVER_DELAY, MAX_CONFIRM_TIME, RETRY_DELAY};

impl RawGuard {
    /// Releases the lock with an outcome that is costly to lose. It is retried on this thread,
    /// because the program may be about to exit. It is sent even if the lease has ended, so the
    /// server must recognize retries and decide whether it still counts.
    pub(crate) fn finish_confirmed(mut self, outcome: Outcome) -> Result<()> {
        if let Err(lost) = self.lease.check_promptly()
            && let Some(
                LossReason::Forked | LossReason::IndeterminateTransaction | LossReason::Abandoned,
            ) = lost.loss_reason()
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
        let ended = self.lease.state.finish(LossReason::Released).map(drop);
        let ending = if unjoined.is_some() {
            self.defer(command, unjoined, self.unresponsive())
        } else {
            let reply = self.send_confirmed(&command, give_up_at);
            self.conclude(command, reply)
        };
        let Err(lost) = ended else {
            return self.report(ending);
        };
        // The loss was this lease's last event, so nothing more is reported.
        if let Ending::Revoked = ending {
            return Err(lost);
        }
        self.result_of(ending)
    }

    /// Sends `command` until it is confirmed, and once more if that may have been the work of a
    /// primary that is being replaced.
    ///
    /// A refusal of the second copy counts only if the primary has changed. The same one can refuse
    /// a completion that it has recorded:
    ///
    /// 1. It confirms the first copy, and frees the lock.
    /// 2. Other callers run the job so often that this run drops out of the history.
    /// 3. The second copy finds no trace of the run.
    fn send_confirmed(&self, command: &Cleanup, give_up_at: Instant) -> Result<Ownership, Failure> {
        let backend = &self.client.backend;
        // Read this first, because another thread may discover a new primary at any time.
        let primary = backend.last_primary(command.keys());
        let ownership = self.send_until(command, give_up_at)?;
        if !backend.may_have_failed_over(command.keys()) {
            return Ok(ownership);
        }
        thread::sleep(FAILOVER_DELAY);
        let repeated = match backend.clean_up(command, backend.budget()) {
            Ok(repeated) => repeated,
            // A migrating slot cannot tell whether this is a retry, but its primary has not changed.
            Err(failure) if failure.cause == Cause::Migrating => return Ok(ownership),
            Err(_) => self.send_until(command, give_up_at)?,
        };
        if repeated == Ownership::NotHeld
            && primary.is_some_and(|address| backend.is_primary(&address, command.keys()))
        {
            return Ok(ownership);
        }
        Ok(repeated)
    }

    /// Repeats `command` until the server gives a definite answer or `give_up_at` passes.
    fn send_until(&self, command: &Cleanup, give_up_at: Instant) -> Result<Ownership, Failure> {
        let backend = &self.client.backend;
        let mut delivery = Delivery::NotApplied;
        loop {
            let failure = match backend.clean_up(command, backend.budget()) {
                Ok(ownership) => return Ok(ownership),
                Err(failure) => failure.after(delivery),
            };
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
