//! The RAII guard behind every public guard. It joins the watchdog, then releases the lock.
//!
//! [`RawGuard::release`] has three variants: `handoff` passes the lease to another thread,
//! `downgrade` passes it to a reader, and `confirm` retries on the caller's thread, even if the
//! lease was lost. `reentrant` shares one guard among a thread's nested calls, and `transaction`
//! writes to Redis while a guard is borrowed.

mod confirm;
mod downgrade;
mod handoff;
pub(super) mod reentrant;
pub(super) mod transaction;

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fmt, mem};

use super::client::ClientHandle;
use super::deadlock;
use super::exit_state::Unfinished;
use super::lease::{Lease, LeaseState, Registrations, WatchdogSlot};
use super::local_queue::QueueHead;
use super::request::{AcquireRequest, Acquisition};
use crate::backend::{Budget, Failure, FollowUp, Hazard, Origin, follow_up};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{Cleanup, Crash, Outcome, Owner, Ownership, Release, Rollback};
use crate::telemetry::EventKind;
use crate::util::signal::Signal;

pub(crate) struct RawGuard {
    lease: Lease,
    pub(super) client: ClientHandle,
    /// `None` once the lock has been released.
    watchdog: Option<Arc<WatchdogSlot>>,
    /// A panic that began before the acquire did not interrupt the critical section.
    was_panicking: bool,
}

/// How a release ended.
#[must_use]
enum Ending {
    /// The server confirmed the release.
    Released,
    /// The next thread of this client holds the lock now.
    HandedOff,
    /// The lease had ended before the release began.
    AlreadyLost(Error),
    /// The server no longer had the lease.
    Revoked,
    /// The background worker has taken over.
    Deferred(Error),
    /// The server rejected the script, and would do so again.
    Failed(Error),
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
        Self {
            lease: Lease { state },
            client: client.clone(),
            watchdog: Some(watchdog),
            was_panicking: thread::panicking(),
        }
    }

    /// Rolls back a lock that was granted or handed off after the process began to exit.
    ///
    /// Cancelling a wait does not stop a grant that is already on its way. The caller would begin
    /// its critical section just before the process ends, and the next holder would be told of
    /// abandoned work that need never have started.
    pub(super) fn unless_exiting(self) -> Result<Self> {
        if !self.client.context.exit.has_begun() {
            return Ok(self);
        }
        let _ = self.rollback();
        Err(Error::new(ErrorKind::Cancelled, "the process is exiting"))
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
        let ending = self.release(self.unlock_command(reason), None);
        self.lease.delay_error(self.report(ending))
    }

    /// Releases a lock that was never used: no cooldown starts, and the predecessor is preserved.
    pub(crate) fn rollback(self) -> Result<()> {
        self.rollback_by(None)
    }

    pub(super) fn rollback_by(mut self, cutoff: Option<Instant>) -> Result<()> {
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
        let ending = self.release(command, cutoff);
        self.report(ending)
    }

    /// Frees the lock with `command`. Whatever is unfinished at `cutoff` is deferred.
    fn release(&mut self, command: Cleanup, cutoff: Option<Instant>) -> Ending {
        let _unfinished = self.begin_release();

        // 1. Join the watchdog, so that no renewal follows the release.
        let unjoined = self.join_watchdog(self.join_timeout(cutoff));

        // 2. End the lease, so that nobody in this process trusts it any longer.
        let mut queue_head = match self.lease.state.finish(LossReason::Released) {
            Ok(queue_head) => queue_head,
            Err(lost) => return self.free_lost(command, unjoined, lost),
        };
        if unjoined.is_some() {
            return self.defer(command, unjoined, self.unresponsive());
        }

        // 3. Send the script, unless the next local thread can take the lock over as it is.
        //    Otherwise, that thread waits until this function drops `queue_head`, so that its
        //    acquire does not overtake the release and find the lock busy.
        let window = self.client.settings.local_handoff;
        if let Some(head) = &mut queue_head
            && let Cleanup::Release(release) = &command
            && handoff::try_hand_off(head, &self.lease.state, &release.outcome, window)
        {
            return Ending::HandedOff;
        }
        let Some(budget) = self.budget(cutoff) else {
            // No time is left, or the server is known to be unresponsive.
            return self.defer(command, None, self.unresponsive());
        };
        let store = self.client.backend.store();
        let reply = store.clean_up(&command, budget);
        let hazard = store.release_hazard(command.keys());
        self.conclude(command, reply, hazard)
    }

    /// Makes an exit wait for this release, which makes it unnecessary to shorten the lease.
    ///
    /// The release is counted before the lease stops being counted. In the other order, an exit
    /// could find nothing unfinished in between, and leave the lock held for its full TTL.
    fn begin_release(&self) -> Unfinished {
        let context = &self.client.context;
        let release = context.exit.unfinished.add();
        // After a fork, the lease's state may be locked forever.
        if !context.is_forked() {
            drop(self.lease.state.take_unshortened());
        }
        release
    }

    /// Stops the watchdog, and returns its thread if it is still in a renewal after `timeout`.
    fn join_watchdog(&mut self, timeout: Duration) -> Option<JoinHandle<()>> {
        let watchdog = self.watchdog.take().expect("a guard is released once");
        if self.client.context.is_forked() {
            // The watchdog belongs to the parent, and its state may be locked forever.
            mem::forget((watchdog, self.lease.state.clone()));
            return None;
        }
        let unjoined = watchdog.stop_and_join(timeout);
        let backend = &self.client.backend;
        // A renewal that outlasts a full timeout shows that the server is unresponsive, which
        // spares the next guard the same wait. The watchdog of a lost lease shows nothing, because
        // it may be in the logger rather than in a renewal.
        if unjoined.is_some() && timeout >= backend.config.timeouts.io && self.lease.is_held() {
            backend.record_timeout(&self.lease.state.request.keys);
        }
        unjoined
    }

    /// Returns how long to wait for a renewal that is in flight.
    fn join_timeout(&self, cutoff: Option<Instant>) -> Duration {
        match self.budget(cutoff) {
            Some(budget) => budget.io_timeout(),
            None => Duration::ZERO,
        }
    }

    /// Returns `None` if there is no time left, or if the server is unresponsive. Dropping many
    /// guards then costs only one timeout.
    fn budget(&self, cutoff: Option<Instant>) -> Option<Budget> {
        let backend = &self.client.backend;
        let keys = &self.lease.state.request.keys;
        if self.client.context.is_forked() || backend.store().is_unresponsive(keys, Instant::now())
        {
            return None;
        }
        let mut budget = backend.budget();
        if let Some(cutoff) = cutoff {
            budget = budget.capped_at(cutoff);
        }
        if budget.remaining().is_zero() {
            return None;
        }
        Some(budget)
    }

    /// Frees a lost lock in the background. The server may still have the lease, for example if
    /// only its replies were lost.
    ///
    /// The critical section has outlasted its lease, so the release reports a crash. The next
    /// holder then checks the work, as it would if the lease had simply expired.
    fn free_lost(&self, command: Cleanup, unjoined: Option<JoinHandle<()>>, lost: Error) -> Ending {
        let state = &self.lease.state;
        let crash = Outcome::Crashed(Crash::Expired(state.acquisition.holder.clone()));
        let command = match command {
            Cleanup::Release(_) => self.release_command(crash, state.mandatory_cooldown()),
            Cleanup::Rollback(_) => command,
        };
        // After a fork, the lock still belongs to the parent.
        if !self.client.context.is_forked() {
            self.client.background.submit(command, unjoined);
        }
        Ending::AlreadyLost(lost)
    }

    /// Leaves `command` to the background worker, which first joins the watchdog if it is
    /// `unjoined`.
    fn defer(&self, command: Cleanup, unjoined: Option<JoinHandle<()>>, cause: Error) -> Ending {
        self.client.background.submit(command, unjoined);
        let hint = "the release is retried in the background; failing that, the lease expires";
        Ending::Deferred(cause.with_delivery(Delivery::MaybeApplied).with_hint(hint))
    }

    /// Turns the `reply` to `command` into an ending, and hands the command to the background
    /// worker if it has to be sent again.
    fn conclude(
        &self,
        command: Cleanup,
        reply: Result<Ownership, Failure>,
        hazard: Hazard,
    ) -> Ending {
        let is_done = follow_up(Origin::Guard, &reply, hazard) == FollowUp::Done;
        match reply {
            Ok(ownership) => {
                if !is_done {
                    self.client.background.submit(command, None);
                }
                match ownership {
                    Ownership::Held => Ending::Released,
                    Ownership::NotHeld => Ending::Revoked,
                }
            }
            Err(failure) if is_done => Ending::Failed(failure.into_write_error()),
            Err(failure) => self.defer(command, None, failure.error),
        }
    }

    /// Emits the event for `ending`, and returns what the caller learns of it.
    fn report(&self, ending: Ending) -> Result<()> {
        let state = &self.lease.state;
        // A loss was reported when it was detected.
        let is_news = !matches!(ending, Ending::AlreadyLost(_));
        let result = self.result_of(ending);
        if is_news {
            state.emit(match &result {
                Ok(()) => EventKind::Released {
                    held: state.held_for(),
                },
                Err(error) => EventKind::ReleaseFailed(error.clone()),
            });
        }
        result
    }

    fn result_of(&self, ending: Ending) -> Result<()> {
        match ending {
            Ending::Released | Ending::HandedOff => Ok(()),
            Ending::AlreadyLost(lost) => Err(lost),
            Ending::Revoked => Err(self.lease.state.lost(LossReason::Revoked)),
            Ending::Deferred(error) | Ending::Failed(error) => {
                Err(error.about(self.lease.subject()))
            }
        }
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
        Cleanup::Release(Release::new(keys, holder, outcome, cooldown))
    }

    fn rollback_command(&self, owner: Owner) -> Cleanup {
        let keys = self.lease.state.request.keys.clone();
        Cleanup::Rollback(Rollback { keys, owner })
    }

    fn unresponsive(&self) -> Error {
        let keys = &self.lease.state.request.keys;
        self.client.backend.store().unresponsive_error(keys)
    }
}

impl Drop for RawGuard {
    fn drop(&mut self) {
        if self.watchdog.is_some() {
            let ending = self.release(self.unlock_command(None), None);
            let _ = self.report(ending);
        }
    }
}

impl fmt::Debug for RawGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lease.fmt(f)
    }
}
