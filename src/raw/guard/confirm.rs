//! Releases a job's lock, and waits for the server to confirm it.
//!
//! This release also records the job's outcome. If a success goes unrecorded, another host runs the
//! job again, so the caller needs to know whether the release arrived.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use super::RawGuard;
use super::verdict::interpret;
use crate::backend::{Backend, Failure, Hazard};
use crate::error::{Delivery, ErrorKind, LossReason, Result};
use crate::protocol::{Cleanup, Outcome, Ownership};
use crate::timing::{Backoff, MAX_CONFIRM_TIME, RETRY_DELAY};

impl RawGuard {
    /// Releases the lock of a job, and fails unless the server has recorded the `outcome`.
    ///
    /// Retries for one TTL or [`MAX_CONFIRM_TIME`], whichever is shorter. The program may exit
    /// right after this call, so the retries run on the current thread.
    ///
    /// The outcome is sent even if the lease has expired, because the work is done all the same.
    /// The server decides whether it still counts.
    pub(crate) fn finish_confirmed(mut self, outcome: Outcome) -> Result<()> {
        let lease = self.lease.clone();
        let state = &lease.state;
        let loss = lease.check_promptly().err();
        let reason = loss.and_then(|loss| loss.loss_reason());
        if matches!(reason, Some(LossReason::Forked | LossReason::Abandoned))
            || state.has_indeterminate_write.load(Ordering::Relaxed)
        {
            // Do not record an outcome. If the lease was abandoned or a write was indeterminate,
            // the work may be unfinished. After a fork, the job belongs to the parent process.
            // `unlock` reports the loss instead.
            return self.unlock();
        }

        let backend = self.client.backend.clone();
        let timeout = state.policy().ttl().min(MAX_CONFIRM_TIME);
        let give_up_at = Instant::now() + timeout;
        let command = self.release_command(outcome, Duration::ZERO);
        let mut release = self.end(LossReason::Released, command);
        release.departure.cap_at(give_up_at);
        let reply = release
            .join_watchdog(timeout.max(backend.config.timeouts.io))
            .and_then(|()| send_until(&backend, &release.command, give_up_at));

        // The server may reply that we do not hold the lock. If we already knew that the lease was
        // lost, report that reason. Otherwise, report it as revoked.
        let loss = release.ended.as_ref().err().cloned();
        let revoked = || loss.or_else(|| Some(state.lost(LossReason::Revoked)));
        // An ordinary release may be repeated in case a failover undoes it. This one is not,
        // because the backend checks for a failover before it confirms a successful job.
        let verdict = release.conclude(interpret(reply, Hazard::None, revoked));
        lease.delay_error(verdict.confirmation)
    }
}

/// Repeats `command` until the server gives a definite answer or `give_up_at` passes.
fn send_until(
    backend: &Backend,
    command: &Cleanup,
    give_up_at: Instant,
) -> Result<Ownership, Failure> {
    let mut delivery = Delivery::NotApplied;
    // These pauses do not grow, so that the outcome arrives before another host's next attempt.
    let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY);
    loop {
        let failure = match backend.store.clean_up(command, backend.budget()) {
            Ok(ownership) => return Ok(ownership),
            Err(failure) => failure.after(delivery),
        };
        // It is safe to retry an attempt that may have been applied. If it was, the server
        // recognizes the duplicate and confirms it.
        let may_succeed =
            failure.is_transient() || failure.error.kind() == ErrorKind::Indeterminate;
        let pause = backoff.next_pause(Instant::now(), Some(give_up_at));
        if !may_succeed || pause.is_zero() {
            return Err(failure);
        }
        delivery = failure.delivery;
        thread::sleep(pause);
    }
}
