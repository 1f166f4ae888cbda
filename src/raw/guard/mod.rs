//! The RAII guard behind every public guard. It joins the watchdog, then releases the lock.
//!
//! Every way to give up a [`RawGuard`] first *ends* its lease, which yields a [`PendingRelease`].
//! `release` takes it from there. The one variant in this file is the downgrade, which passes a
//! writer's lease on to a reader.
//!
//! `commit` and `store` hold the writes whose result the caller has to know, and `reentrant` shares
//! one guard among a thread's nested calls.

pub(super) mod commit;
pub(super) mod reentrant;
pub(super) mod release;
#[cfg(feature = "serde")]
pub(super) mod store;

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, mem, thread};

use self::release::{Departure, PendingRelease, interpret, release_command, send_in_turn};
use super::client::ClientHandle;
use super::deadlock;
use super::lease::{Lease, LeaseKeeper, LeaseState, Registrations, Watchdog, WatchdogSlot};
use super::local_queue::QueueHead;
use super::request::{AcquireRequest, Acquisition};
use super::value_turn::{Fate, ValueTurn};
use crate::backend::{FollowUp, Hazard};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{Cleanup, Crash, Downgrade, Holder, Mode, Outcome, Owner, Reason, Rollback};
use crate::telemetry::EventKind;
use crate::transport::Hold;
use crate::util::counter::Counted;
use crate::util::signal::Signal;

pub(crate) struct RawGuard {
    lease: Lease,
    client: ClientHandle,
    /// The watchdog, and the guard's place in its client's count. `None` once the release begins.
    held: Option<(Arc<WatchdogSlot>, Option<Counted>)>,
    /// A panic that began before the acquire did not interrupt the critical section.
    was_panicking: bool,
    turn: ValueTurn,
}

impl RawGuard {
    /// The leases of a `MultiMutex` share one `ended` signal.
    pub(super) fn new(
        client: &ClientHandle,
        request: AcquireRequest,
        mut acquisition: Acquisition,
        queue_head: Option<QueueHead>,
        ended: Arc<Signal>,
        waited: Duration,
    ) -> Self {
        let context = client.context.clone();
        let turn = mem::take(&mut acquisition.turn);
        let state = Arc::new(LeaseState::new(context, request, acquisition, ended));
        let mode = state.request.mode;
        // A permit does not belong to a thread.
        let deadlock = (!mode.is_semaphore()).then(|| {
            let lock = client.lock_id(&state.request.keys);
            deadlock::register_holder(lock, mode, state.deadline.clone())
        });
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
            turn,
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
    pub(crate) fn unlock_with(mut self, reason: Option<Reason>) -> Result<()> {
        let result = self.end_used(reason).send(None);
        self.lease.delay_error(result)
    }

    /// Releases this lock, and then the `next`.
    pub(crate) fn unlock_before(mut self, mut next: Self) -> Result<()> {
        let result = send_in_turn(vec![self.end_used(None), next.end_used(None)]);
        self.lease.delay_error(result)
    }

    /// Releases a lock that was never used: no cooldown starts, and the predecessor is preserved.
    pub(crate) fn rollback(mut self) -> Result<()> {
        self.end_unused().send(None)
    }

    pub(super) fn end_used(&mut self, reason: Option<Reason>) -> PendingRelease<'_> {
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
            release_command(&self.lease.state, outcome, Duration::ZERO)
        };
        self.end(LossReason::Released, command)
    }

    /// Ends the lease, so that nobody in this process trusts it any longer. The critical section
    /// has ended, so it does not matter if the lease expires after this.
    ///
    /// This sends nothing. If the starter is renewing in place of the watchdog, it first waits for
    /// that renewal, which only the renewal's own timeouts limit. It also waits for the earlier
    /// stores of its turn, which need the lock for their retries.
    fn end(&mut self, reason: LossReason, command: Cleanup) -> PendingRelease<'_> {
        let _ = self.await_earlier();
        // An exit waits for the release, which makes it unnecessary to shorten the lease. The
        // release is counted first, or the exit could find nothing unfinished in between.
        let unfinished = self.client.context.exit.unfinished.add();
        let (slot, _) = self.held.take().expect("a guard is released once");
        let watchdog = if self.client.context.is_forked() {
            // The watchdog belongs to the parent, and its state may be locked forever.
            mem::forget((slot, self.lease.state.clone()));
            None
        } else {
            drop(self.lease.state.take_unshortened());
            slot.stop()
        };
        PendingRelease {
            client: &self.client,
            lease: &self.lease,
            command,
            ended: self.lease.state.finish(reason),
            stage: self.turn.stage,
            watchdog,
            unfinished,
            departure: Departure::new(&self.client),
        }
    }

    /// Blocks until the earlier stores of the [turn](super::value_turn) have a fate. Fails if the
    /// value that has come with the lock is not known to be stored.
    fn await_earlier(&mut self) -> Result<()> {
        // After a fork, their threads do not exist.
        if self.client.context.is_forked() {
            return self.lease.check_promptly();
        }
        match self.turn.await_earlier() {
            Fate::Stored => Ok(()),
            Fate::Failed => {
                let message = "the update that this one was based on has failed, so nothing was \
                               written";
                Err(Error::new(ErrorKind::Changed, message).about(self.lease.subject()))
            }
            Fate::Lost(reason) => Err(self.lease.state.lose(reason)),
        }
    }

    /// Tells the watchdog to stop, and returns it if it has been spawned. The lease continues.
    fn stop_watchdog(&self) -> Option<Watchdog> {
        self.held.as_ref().and_then(|(slot, _)| slot.stop())
    }

    fn unlock_command(&self, reason: Option<Reason>) -> Cleanup {
        let state = &self.lease.state;
        let outcome = if thread::panicking() && !self.was_panicking {
            Outcome::Crashed(Crash::Panicked(state.acquisition.holder.clone()))
        } else {
            let crash = state.unrepaired.lock().clone();
            Outcome::Released { reason, crash }
        };
        release_command(state, outcome, state.cooldown())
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

/// A release that passes a writer's lease on to a reader.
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
            turn: ValueTurn::default(),
            ..state.acquisition
        };
        let ended = Arc::default();
        let guard = Self::new(&client, request, acquisition, None, ended, Duration::ZERO);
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
        let watchdog = self.stop_watchdog();
        let unjoined = watchdog.and_then(|watchdog| watchdog.join(budget.io_timeout()));
        let mut release = self.end(LossReason::Downgraded, self.unlock_command(None));
        release.watchdog = unjoined;
        release.departure.cap_at(Some(Instant::now()));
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
            primaries.send(&command, Delivery::NotApplied, budget, hold)
        };
        let reply = release.join_watchdog(Duration::ZERO).and_then(|()| {
            let hold = LeaseKeeper::of_holder(&client.backend, &state, reader.owner);
            hold.send(budget, state.deadline.get(), send)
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
