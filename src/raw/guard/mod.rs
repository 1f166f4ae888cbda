//! The RAII guard behind every public guard. It joins the watchdog, then releases the lock.
//!
//! A `release` ends the lease and sends the script, and a `verdict` says what the reply means.
//! There are three variants: `handoff` passes the lease to another thread, `downgrade` passes it to
//! a reader, and `confirm` retries on the caller's thread. `reentrant` shares one guard among a
//! thread's nested calls, and `transaction` writes to Redis while a guard is borrowed. Every
//! release ends with a `departure`, in which the client's last guard waits for retries.

mod confirm;
mod departure;
mod downgrade;
mod handoff;
pub(super) mod reentrant;
mod release;
#[cfg(feature = "serde")]
mod store;
pub(super) mod transaction;
mod verdict;

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, thread};

use self::release::PendingRelease;
pub(super) use self::release::send_all;
use super::client::ClientHandle;
use super::deadlock;
use super::lease::{Lease, LeaseState, Registrations, WatchdogSlot};
use super::local_queue::QueueHead;
use super::request::{AcquireRequest, Acquisition};
use crate::error::{LossReason, Result};
use crate::protocol::{Cleanup, Crash, Outcome, Owner, Release, Rollback};
use crate::telemetry::EventKind;
use crate::util::counter::Counted;
use crate::util::signal::Signal;

pub(crate) struct RawGuard {
    lease: Lease,
    pub(super) client: ClientHandle,
    /// The watchdog, and the guard's place in its client's count. `None` once the release begins.
    held: Option<(Arc<WatchdogSlot>, Option<Counted>)>,
    /// A panic that began before the acquire did not interrupt the critical section.
    was_panicking: bool,
}

impl RawGuard {
    pub(super) fn new(
        client: &ClientHandle,
        request: AcquireRequest,
        acquisition: Acquisition,
        queue_head: Option<QueueHead>,
        ended: Arc<Signal>,
        waited: Duration,
    ) -> Self {
        let state = Arc::new(LeaseState::new(
            client.context.clone(),
            request,
            acquisition,
            ended,
        ));
        // A permit does not belong to a thread.
        let deadlock = if state.request.mode.is_semaphore() {
            None
        } else {
            let lock = client.lock_id(&state.request.keys);
            Some(deadlock::register_holder(
                lock,
                state.request.mode,
                state.deadline.clone(),
            ))
        };
        *state.registrations.lock() = Registrations {
            deadlock,
            queue_head,
        };
        let watchdog = client.starter.watch(state.clone());
        let contended = state.acquisition.was_contended;
        state.emit(EventKind::Acquired { waited, contended });
        // This may report a loss, which must be the lease's last event.
        client.leases.register(&state);
        // The gate of `lock_any` must not keep the application's last guard from waiting.
        let place = (!state.request.is_internal).then(|| client.guards.add());
        Self {
            lease: Lease { state },
            client: client.clone(),
            held: Some((watchdog, place)),
            was_panicking: thread::panicking(),
        }
    }

    /// Rolls back a lock that was granted or handed off after the process began to exit.
    ///
    /// Cancelling a wait does not stop a grant that is already on its way. The caller would begin
    /// its critical section just before the process ends, and the next holder would be told of
    /// abandoned work that need never have started.
    pub(super) fn unless_exiting(mut self) -> Result<Self> {
        if let Err(error) = self.client.context.exit.check_not_requested() {
            let _ = self.end_unused().send(None);
            return Err(error);
        }
        Ok(self)
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Excludes the lock from deadlock detection, so that the guard can move to another thread.
    pub(crate) fn unbind(&self) {
        self.lease.state.registrations.lock().deadlock = None;
    }

    pub(crate) fn unlock(self) -> Result<()> {
        self.unlock_with(None)
    }

    /// Releases the lock, and records the `reason` why the run of a job has failed.
    pub(crate) fn unlock_with(mut self, reason: Option<String>) -> Result<()> {
        let result = self.end_used(reason).send(None);
        self.lease.delay_error(result)
    }

    /// Releases locks that were held together. There must be at least one.
    pub(crate) fn unlock_all(mut guards: Vec<Self>) -> Result<()> {
        let releases = guards.iter_mut().map(|guard| guard.end_used(None));
        let result = send_all(releases.collect(), None);
        guards[0].lease.delay_error(result)
    }

    /// Releases this lock, and then the `next`.
    pub(crate) fn unlock_before(mut self, mut next: Self) -> Result<()> {
        let result = release::send_in_turn(vec![self.end_used(None), next.end_used(None)]);
        self.lease.delay_error(result)
    }

    /// Releases a lock that was never used: no cooldown starts, and the predecessor is preserved.
    pub(crate) fn rollback(mut self) -> Result<()> {
        self.end_unused().send(None)
    }

    pub(super) fn end_used(&mut self, reason: Option<String>) -> PendingRelease<'_> {
        self.end(LossReason::Released, self.unlock_command(reason))
    }

    pub(super) fn end_unused(&mut self) -> PendingRelease<'_> {
        let acquisition = &self.lease.state.acquisition;
        let command = if acquisition.handoffs == 0 {
            self.rollback_command(acquisition.holder.owner)
        } else {
            // The server has yet to learn how the previous thread's critical section ended.
            let outcome = Outcome::Released {
                reason: None,
                crash: acquisition.previous_crash.clone(),
            };
            self.release_command(outcome, Duration::ZERO)
        };
        self.end(LossReason::Released, command)
    }

    fn unlock_command(&self, reason: Option<String>) -> Cleanup {
        let state = &self.lease.state;
        let outcome = if thread::panicking() && !self.was_panicking {
            Outcome::Crashed(Crash::Panicked(state.acquisition.holder.clone()))
        } else {
            let crash = state.unrepaired.lock().clone();
            Outcome::Released { reason, crash }
        };
        self.release_command(outcome, state.cooldown())
    }

    fn release_command(&self, outcome: Outcome, cooldown: Duration) -> Cleanup {
        let state = &self.lease.state;
        let keys = state.request.keys.clone();
        let holder = &state.acquisition.holder;
        let mut release = Release::new(keys, holder, outcome, cooldown);
        release.testimony = state.testimony().map(Box::new);
        Cleanup::Release(release)
    }

    fn rollback_command(&self, owner: Owner) -> Cleanup {
        let keys = self.lease.state.request.keys.clone();
        Cleanup::Rollback(Rollback { keys, owner })
    }
}

impl Drop for RawGuard {
    fn drop(&mut self) {
        if self.held.is_some() {
            let _ = self.end_used(None).send(None);
        }
    }
}

impl fmt::Debug for RawGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lease.fmt(f)
    }
}
