//! The RAII guard behind every public guard. It joins the watchdog, then releases the lock.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use super::client::ClientHandle;
use super::deadlock;
use super::lease::Lease;
use super::lease_state::{LeaseState, Registrations};
use super::local_queue::QueueHead;
use super::request::{AcquireRequest, Acquisition};
use super::watchdog::WatchdogSlot;
use crate::backend::{Budget, Cleanup, Failure, Route};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::options::LeasePolicy;
use crate::protocol::{
    Crash, Downgrade, Holder, Mode, Outcome, Owner, Ownership, Release, Rollback,
};
use crate::signal::Signal;
use crate::telemetry::EventKind;

/// `acquire.lua` leaves a gap of this many fencing tokens for local handoffs.
const MAX_HANDOFFS: u32 = 31;
/// Shorter than a waiter's poll interval, so that after an outage a late outcome usually arrives
/// before the next acquire.
const CONFIRM_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct RawGuard {
    lease: Lease,
    pub(super) client: ClientHandle,
    /// `None` once the lock has been released.
    watchdog: Option<Arc<WatchdogSlot>>,
    /// A panic that began before the acquire did not interrupt the critical section.
    was_panicking: bool,
    /// What an unlock or a drop records, unless the thread is panicking.
    default_outcome: Outcome,
}

impl RawGuard {
    pub(super) fn new(
        client: &ClientHandle,
        request: AcquireRequest,
        acquisition: Acquisition,
        queue_head: Option<QueueHead>,
        ended: Arc<Signal>,
    ) -> Self {
        let state = Arc::new(LeaseState::new(
            client.context.clone(),
            request,
            acquisition,
            ended,
        ));
        // A permit does not belong to a thread.
        let deadlock = (!state.request.mode.is_semaphore()).then(|| {
            let lock = client.lock_id(&state.request.keys);
            deadlock::register_holder(lock, state.request.mode, state.deadline.clone())
        });
        *state.registrations.lock() = Registrations {
            deadlock,
            queue_head,
        };
        #[cfg(all(feature = "testing", unix))]
        client.leases.register(&state);
        Self {
            watchdog: Some(client.starter.watch(state.clone())),
            lease: Lease { state },
            client: client.clone(),
            was_panicking: thread::panicking(),
            default_outcome: Outcome::Clean,
        }
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Excludes the lock from deadlock detection, so that the guard can move to another thread.
    pub(crate) fn unbind(&self) {
        self.lease.state.registrations.lock().deadlock = None;
    }

    pub(crate) fn with_default_outcome(mut self, outcome: Outcome) -> Self {
        self.default_outcome = outcome;
        self
    }

    pub(crate) fn unlock(mut self) -> Result<()> {
        self.release(self.unlock_command(), None)
    }

    /// Releases the lock, and records `outcome`.
    pub(crate) fn finish(mut self, outcome: Outcome) -> Result<()> {
        self.release(self.release_command(outcome, Duration::ZERO), None)
    }

    /// Like [`finish`](Self::finish), for an outcome that is costly to lose. It is retried on this
    /// thread for up to one TTL, because the program may be about to exit. It is sent even if the
    /// lease has ended, so the server must recognize retries and decide whether it still counts.
    pub(crate) fn finish_confirmed(mut self, outcome: Outcome) -> Result<()> {
        if let Err(lost) = self.lease.check()
            && let Some(LossReason::Forked | LossReason::IndeterminateTransaction) =
                lost.loss_reason()
        {
            // Nothing may be done under this lease, which an ordinary release reports.
            return self.finish(outcome);
        }
        let watchdog = self.watchdog.take().expect("a guard is released once");
        let (client, state) = (&self.client, &self.lease.state);
        let ttl = state.policy().ttl();
        let deadline = Instant::now() + ttl;
        let release = self.new_release(outcome, Duration::ZERO);

        let join_timeout = ttl.max(client.backend.config.timeouts.io);
        let unjoined = watchdog.stop_and_join(join_timeout).err();
        let ended = state.finish(LossReason::Released);
        drop(state.unregister());
        let reply = match unjoined {
            None => self.send_until(&release, deadline),
            Some(_) => Err(self.unresponsive()),
        };
        let result = match reply {
            Ok(Ownership::NotHeld) => match &ended {
                Ok(()) => self.check_ownership(Ownership::NotHeld),
                Err(lost) => Err(lost.clone()),
            },
            Ok(Ownership::Held) => Ok(()),
            Err(failure) if failure.is_transient() => {
                let command = Cleanup::Release(release);
                client.background.submit(command, unjoined);
                Err(deferred(failure.error))
            }
            Err(failure) => Err(failure.into_write_error()),
        };
        if ended.is_ok() {
            self.report(result)
        } else {
            // The loss was this lease's last event.
            result.map_err(|error| error.for_lock(self.lease.name()))
        }
    }

    /// Repeats `release` until the server gives a definite answer or `deadline` passes.
    fn send_until(&self, release: &Release, deadline: Instant) -> Result<Ownership, Failure> {
        let backend = &self.client.backend;
        let mut delivery = Delivery::NotApplied;
        loop {
            let failure = match backend.release(release, Route::Main, backend.budget()) {
                Ok(ownership) => return Ok(ownership),
                Err(failure) => failure.after(delivery),
            };
            let may_succeed =
                failure.is_transient() || failure.error.kind() == ErrorKind::Indeterminate;
            let left = deadline.saturating_duration_since(Instant::now());
            if !may_succeed || left.is_zero() {
                return Err(failure);
            }
            delivery = failure.delivery;
            thread::sleep(CONFIRM_RETRY_DELAY.min(left));
        }
    }

    /// Releases a lock that was never used: no cooldown starts, and the predecessor is preserved.
    pub(crate) fn rollback(self) -> Result<()> {
        self.rollback_by(None)
    }

    pub(super) fn rollback_by(mut self, deadline: Option<Instant>) -> Result<()> {
        let acquisition = &self.lease.state.acquisition;
        let command = if acquisition.handoffs == 0 {
            self.rollback_command(acquisition.holder.owner)
        } else {
            // The server has yet to learn how the previous thread's critical section ended.
            let outcome = acquisition
                .previous_crash
                .clone()
                .map_or(Outcome::Clean, Outcome::Crashed);
            self.release_command(outcome, Duration::ZERO)
        };
        self.release(command, deadline)
    }

    /// Turns a writer into a reader. After an error, neither lock is held.
    pub(crate) fn downgrade(mut self) -> Result<Self> {
        self.lease.check()?;
        let (client, state) = (self.client.clone(), self.lease.state.clone());
        // An extension must not move the deadline that the reader inherits.
        let _no_extensions = state.pending_shortening.lock();
        let release_writer = self.unlock_command();
        self.end_lease(
            LossReason::Downgraded,
            &release_writer,
            client.backend.budget(),
        )?;

        let writer = &state.acquisition.holder;
        let reader = Holder {
            owner: Owner::generate(Mode::Read),
            ..writer.clone()
        };
        let command = Downgrade {
            keys: state.request.keys.clone(),
            writer: writer.owner,
            reader,
        };
        let result = match client
            .backend
            .execute(&command, Route::Main, client.backend.budget())
        {
            Ok(ownership) => self.check_ownership(ownership),
            Err(failure) => {
                client.background.submit(release_writer, None);
                client
                    .background
                    .submit(self.rollback_command(command.reader.owner), None);
                Err(failure.into_write_error())
            }
        };
        self.report(result)?;

        let request = AcquireRequest {
            mode: Mode::Read,
            ..state.request.clone()
        };
        let acquisition = Acquisition {
            holder: command.reader,
            previous_crash: None,
            deadline: state.deadline.get(),
            ..state.acquisition
        };
        let guard = Self::new(&client, request, acquisition, None, Arc::default());
        guard.lease.state.emit(EventKind::Acquired {
            waited: Duration::ZERO,
            contended: false,
        });
        guard.lease.check()?;
        Ok(guard)
    }

    fn release(&mut self, command: Cleanup, deadline: Option<Instant>) -> Result<()> {
        // Registered until the end, so that the next local thread finds the lock free.
        let mut registrations =
            self.end_lease(LossReason::Released, &command, self.budget(deadline))?;
        registrations.deadlock = None;
        let is_handed_off = registrations
            .queue_head
            .as_mut()
            .is_some_and(|head| self.try_hand_off(head, &command));
        let result = if is_handed_off {
            Ok(())
        } else {
            self.send(&command, self.budget(deadline))
        };
        drop(registrations);
        self.report(result)
    }

    /// Stops and joins the watchdog, and ends the lease. After an error, the background worker has
    /// taken over and frees the lock once the watchdog has exited.
    fn end_lease(
        &mut self,
        reason: LossReason,
        command: &Cleanup,
        budget: Budget,
    ) -> Result<Registrations> {
        let watchdog = self.watchdog.take().expect("a guard is released once");
        let (client, state) = (&self.client, &self.lease.state);
        if client.context.is_forked() {
            // The lock and its watchdog belong to the parent.
            std::mem::forget((watchdog, state.clone()));
            return Err(state.lost(LossReason::Forked));
        }
        let unjoined = watchdog.stop_and_join(budget.io_timeout()).err();

        if let Err(lost) = state.finish(reason) {
            // The server may still have the lease, for example if only its replies were lost.
            let crash = Outcome::Crashed(Crash::Expired(state.acquisition.holder.clone()));
            let command = match command {
                Cleanup::Release(_) => self.release_command(crash, state.mandatory_cooldown()),
                Cleanup::Rollback(_) => command.clone(),
            };
            if lost.loss_reason() != Some(LossReason::Revoked) || client.backend.is_redlock() {
                client.background.submit(command, unjoined);
            }
            return Err(lost);
        }
        let registrations = state.unregister();
        if unjoined.is_some() {
            client.background.submit(command.clone(), unjoined);
            self.report(Err(deferred(self.unresponsive().error)))?;
        }
        Ok(registrations)
    }

    /// Passes the lock to the next thread of this client without a round trip.
    fn try_hand_off(&self, head: &mut QueueHead, command: &Cleanup) -> bool {
        let state = &self.lease.state;
        let (options, acquisition) = (&state.request.options, &state.acquisition);
        let (
            Cleanup::Release(release),
            LeasePolicy::Renewed {
                ttl,
                max_hold: None,
            },
        ) = (command, options.lease)
        else {
            return false;
        };
        let age = state.context.clock.now().since(acquisition.granted_at);
        options.hold_at_least.is_none()
            && age < self.client.settings.local_handoff
            && acquisition.handoffs < MAX_HANDOFFS
            && state.remaining() > ttl / 2
            && head.try_hand_off(options, || Acquisition {
                holder: Holder {
                    fencing_token: (acquisition.holder.fencing_token.get() + 1).into(),
                    ..acquisition.holder.clone()
                },
                previous_crash: match &release.outcome {
                    Outcome::Crashed(crash) => Some(crash.clone()),
                    _ => None,
                },
                granted_at: acquisition.granted_at,
                deadline: state.deadline.get(),
                handoffs: acquisition.handoffs + 1,
            })
    }

    /// Runs the release script. The background worker retries after a transient failure.
    fn send(&self, command: &Cleanup, budget: Budget) -> Result<()> {
        let backend = &self.client.backend;
        let result = match command {
            _ if budget.remaining().is_zero() => Err(self.unresponsive()),
            Cleanup::Release(release) => backend.release(release, Route::Main, budget),
            Cleanup::Rollback(rollback) => {
                backend.rollback(rollback, budget).map(|()| Ownership::Held)
            }
        };
        match result {
            Ok(ownership) => self.check_ownership(ownership),
            Err(failure) if failure.is_transient() => {
                self.client.background.submit(command.clone(), None);
                Err(deferred(failure.error))
            }
            Err(failure) => Err(failure.into_write_error()),
        }
    }

    /// Allows no time for an unresponsive server, so that dropping many guards costs one timeout.
    fn budget(&self, deadline: Option<Instant>) -> Budget {
        let budget = self.client.backend.budget();
        let keys = &self.lease.state.request.keys;
        if self.client.backend.is_unresponsive(keys) {
            return budget.capped_at(Instant::now());
        }
        deadline.map_or(budget, |deadline| budget.capped_at(deadline))
    }

    fn unlock_command(&self) -> Cleanup {
        let state = &self.lease.state;
        let outcome = if thread::panicking() && !self.was_panicking {
            Outcome::Crashed(Crash::Panicked(state.acquisition.holder.clone()))
        } else {
            self.default_outcome.clone()
        };
        self.release_command(outcome, state.cooldown())
    }

    fn release_command(&self, outcome: Outcome, cooldown: Duration) -> Cleanup {
        Cleanup::Release(self.new_release(outcome, cooldown))
    }

    fn new_release(&self, outcome: Outcome, cooldown: Duration) -> Release {
        let state = &self.lease.state;
        Release {
            keys: state.request.keys.clone(),
            owner: state.acquisition.holder.owner,
            outcome,
            cooldown_until: (!cooldown.is_zero()).then(|| Instant::now() + cooldown),
            fencing_token: self
                .client
                .backend
                .is_redlock()
                .then(|| self.lease.fencing_token()),
        }
    }

    fn rollback_command(&self, owner: Owner) -> Cleanup {
        Cleanup::Rollback(Rollback {
            keys: self.lease.state.request.keys.clone(),
            owner,
        })
    }

    fn check_ownership(&self, ownership: Ownership) -> Result<()> {
        match ownership {
            Ownership::Held => Ok(()),
            Ownership::NotHeld => Err(self.lease.state.lost(LossReason::Revoked)),
        }
    }

    fn unresponsive(&self) -> Failure {
        let keys = &self.lease.state.request.keys;
        self.client.backend.unresponsive(keys)
    }

    /// Emits the event for the result of a release.
    fn report(&self, result: Result<()>) -> Result<()> {
        let state = &self.lease.state;
        let result = result.map_err(|error| error.for_lock(self.lease.name()));
        state.emit(match &result {
            Ok(()) => EventKind::Released {
                held: state.held_for(),
            },
            Err(error) => EventKind::ReleaseFailed(error.clone()),
        });
        result
    }
}

impl Drop for RawGuard {
    fn drop(&mut self) {
        if self.watchdog.is_some() {
            let _ = self.release(self.unlock_command(), None);
        }
    }
}

impl fmt::Debug for RawGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lease.fmt(f)
    }
}

fn deferred(error: Error) -> Error {
    error
        .with_delivery(Delivery::MaybeApplied)
        .with_hint("the release is retried in the background; failing that, the lease expires")
}
