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
use super::lease::{Lease, LeaseState, Registrations, Watchdog, WatchdogSlot};
use super::local_queue::QueueHead;
use super::request::{AcquireRequest, Acquisition};
use crate::backend::{Budget, Cause, Failure, FollowUp, Hazard, Origin, follow_up};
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
    /// The server has neither confirmed nor refused the release. If the lock may still be there,
    /// the background worker has taken over.
    Unconfirmed(Error),
    /// The server rejected the script and would do so again, or a Redlock node has lost its vote.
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
        self.lease.delay_error(self.report_release(ending))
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
        self.report_release(ending)
    }

    /// Frees the lock with `command`. Whatever is unfinished at `cutoff` is deferred.
    fn release(&mut self, command: Cleanup, cutoff: Option<Instant>) -> Ending {
        let _unfinished = self.begin_release();
        let budget = self.budget(cutoff);

        // 1. End the lease, so that nobody in this process trusts it any longer. The critical
        //    section has ended, so it does not matter if the lease expires during the next steps.
        let watchdog = self.stop_watchdog();
        let finished = self.lease.state.finish(LossReason::Released);

        // 2. Join the watchdog, so that no renewal follows the release.
        let unjoined = watchdog.and_then(|watchdog| watchdog.join(budget.io_timeout()));
        let mut queue_head = match finished {
            Ok(queue_head) => queue_head,
            Err(lost) => {
                self.free_lost(command, unjoined, budget);
                return Ending::AlreadyLost(lost);
            }
        };
        if unjoined.is_some() {
            self.record_timeout(budget);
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
        self.send(command, budget)
    }

    /// Makes one attempt at `command`, and defers it if that fails or no time is left.
    fn send(&self, command: Cleanup, budget: Budget) -> Ending {
        if budget.remaining().is_zero() {
            return self.defer(command, None, self.unresponsive());
        }
        let store = self.client.backend.store();
        let reply = store.clean_up(&command, budget);
        if matches!(&reply, Err(failure) if failure.cause == Cause::TimedOut) {
            self.record_timeout(budget);
        }
        let is_missing = match &reply {
            Ok(ownership) => *ownership == Ownership::NotHeld,
            Err(failure) => failure.cause == Cause::LostVote,
        };
        let hazard = store.release_hazard(command.keys());
        // This also submits the command again if necessary, whichever ending is returned.
        let ending = self.conclude(command, reply, hazard);
        // The release may have waited in a frozen server until the lease expired there. A missing
        // lease then says nothing about the critical section, which ended earlier.
        if is_missing && self.lease.state.remaining().is_zero() {
            let message = "the lease expired before the server confirmed its release";
            return Ending::Unconfirmed(Error::new(ErrorKind::Indeterminate, message));
        }
        ending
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

    /// Tells the watchdog to stop, and returns it if there is one to join.
    fn stop_watchdog(&mut self) -> Option<Watchdog> {
        let slot = self.watchdog.take().expect("a guard is released once");
        if self.client.context.is_forked() {
            // The watchdog belongs to the parent, and its state may be locked forever.
            mem::forget((slot, self.lease.state.clone()));
            return None;
        }
        slot.stop()
    }

    /// Stops the watchdog, and returns its thread if it is still in a renewal after `timeout`.
    fn join_watchdog(&mut self, timeout: Duration) -> Option<JoinHandle<()>> {
        self.stop_watchdog()?.join(timeout)
    }

    /// Starts the budget that the join and the script share. It is empty if the server is known to
    /// be unresponsive, so that dropping many guards costs only one timeout.
    fn budget(&self, cutoff: Option<Instant>) -> Budget {
        let backend = &self.client.backend;
        let keys = &self.lease.state.request.keys;
        let now = Instant::now();
        if self.client.context.is_forked() || backend.store().is_unresponsive(keys, now) {
            return backend.budget().capped_at(now);
        }
        backend.budget().capped_at(cutoff)
    }

    /// Marks the server as unresponsive, unless `budget` was too short to prove that.
    fn record_timeout(&self, budget: Budget) {
        if budget.began_with_full_io_timeout() {
            let keys = &self.lease.state.request.keys;
            self.client.backend.record_timeout(keys);
        }
    }

    /// Frees a lost lock, which the server may still have.
    ///
    /// The critical section has outlasted its lease, so the release reports a crash. The next
    /// holder then checks the work, as it would if the lease had simply expired.
    fn free_lost(&self, command: Cleanup, unjoined: Option<JoinHandle<()>>, budget: Budget) {
        // After a fork, the lock still belongs to the parent.
        if self.client.context.is_forked() {
            return;
        }
        let state = &self.lease.state;
        let crash = Outcome::Crashed(Crash::Expired(state.acquisition.holder.clone()));
        let command = match command {
            Cleanup::Release(_) => self.release_command(crash, state.mandatory_cooldown()),
            Cleanup::Rollback(_) => command,
        };
        // A lease that was given up early still keeps others waiting, and the program may be about
        // to exit. One that is past its deadline is not worth waiting for the server.
        if unjoined.is_none() && !state.remaining().is_zero() {
            let _ = self.send(command, budget);
        } else {
            self.client.background.submit(command, unjoined);
        }
    }

    /// Leaves `command` to the background worker, which first joins the watchdog if it is
    /// `unjoined`.
    fn defer(&self, command: Cleanup, unjoined: Option<JoinHandle<()>>, cause: Error) -> Ending {
        self.client.background.submit(command, unjoined);
        let hint = "the release is retried in the background; failing that, the lease expires";
        Ending::Unconfirmed(cause.with_delivery(Delivery::MaybeApplied).with_hint(hint))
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
            Err(failure) if failure.cause == Cause::LostVote => {
                self.client.background.submit(command, None);
                Ending::Failed(failure.into_write_error())
            }
            Err(failure) if !is_done => self.defer(command, None, failure.error),
            // A retry has found the lock gone, which its own first attempt may have done.
            Err(failure) if failure.error.kind() == ErrorKind::Indeterminate => {
                Ending::Unconfirmed(failure.into_write_error())
            }
            Err(failure) => Ending::Failed(failure.into_write_error()),
        }
    }

    /// Like [`report`](Self::report), but an unconfirmed release is a success. The critical section
    /// was protected to its end, and a caller that saw an error would repeat its work.
    fn report_release(&self, ending: Ending) -> Result<()> {
        let is_unconfirmed = matches!(ending, Ending::Unconfirmed(_));
        let result = self.report(ending);
        if is_unconfirmed { Ok(()) } else { result }
    }

    /// Emits the event for `ending`, and fails unless the release has been confirmed.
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
            Ending::Unconfirmed(error) | Ending::Failed(error) => {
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
        let address = self.client.backend.store().node_address(keys);
        Error::unavailable(format!("{address} is unresponsive"))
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
