//! The state of a held lock, shared by its guard, its watchdog and clones of its `Lease`.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::predecessor::Predecessor;
use crate::backend::{Backend, Failure};
use crate::error::{Error, LossReason, Result};
use crate::fencing::FencingToken;
use crate::options::LeasePolicy;
use crate::protocol::{Crash, Owner, Ownership, Renew};
use crate::raw::deadlock;
use crate::raw::exit::{Exit, Unfinished};
use crate::raw::local_queue::QueueHead;
use crate::raw::request::{AcquireRequest, Acquisition, deadline_after};
use crate::telemetry::{Event, EventKind, Telemetry};
use crate::util::clock::{AtomicBootTime, BootTime, Clock};
use crate::util::signal::Signal;

/// The part of a client that a lease needs. It keeps no connection open.
pub(crate) struct LeaseContext {
    pub(crate) backend: Weak<Backend>,
    pub(crate) clock: Clock,
    pub(crate) telemetry: Telemetry,
    pub(in crate::raw) exit: Exit,
    /// The process that created the client.
    pub(crate) pid: u32,
}

impl LeaseContext {
    pub(crate) fn is_forked(&self) -> bool {
        std::process::id() != self.pid
    }
}

pub(crate) struct LeaseState {
    pub(crate) context: Arc<LeaseContext>,
    pub(crate) request: AcquireRequest,
    pub(crate) acquisition: Acquisition,
    pub(crate) predecessor: Predecessor,
    acquired_at: BootTime,
    /// The server's lease lasts at least until then, unless an exit shortens it.
    pub(crate) deadline: Arc<AtomicBootTime>,
    /// Why renewals are failing, if they are.
    pub(super) renewal_failure: Mutex<Option<Failure>>,
    /// The crash that an ordinary release leaves on record. By default, it leaves none.
    pub(crate) unrepaired: Mutex<Option<Crash>>,
    /// Replaces the lease's token in errors and events. The CLI presents two leases as one lock.
    pub(crate) shared_token: OnceLock<FencingToken>,
    end_reason: OnceLock<LossReason>,
    /// Delays an exit. It is taken by the thread that shortens or releases the lease.
    unshortened: Mutex<Option<Unfinished>>,
    pub(crate) ended: Arc<Signal>,
    pub(crate) registrations: Mutex<Registrations>,
    /// Created along with the watchdog.
    pub(super) stop_watchdog: OnceLock<Arc<Signal>>,
}

/// A lease's entries in process-local tables. They are dropped on loss, even if the guard lives on.
#[derive(Default)]
pub(crate) struct Registrations {
    pub(crate) deadlock: Option<deadlock::Entry>,
    pub(crate) queue_head: Option<QueueHead>,
}

impl LeaseState {
    pub(crate) fn new(
        context: Arc<LeaseContext>,
        request: AcquireRequest,
        acquisition: Acquisition,
        ended: Arc<Signal>,
    ) -> Self {
        Self {
            predecessor: Predecessor::new(acquisition.previous_crash.as_ref(), request.keys.kind),
            acquired_at: context.clock.now(),
            deadline: Arc::new(AtomicBootTime::new(acquisition.deadline)),
            unshortened: Mutex::new(Some(context.exit.unfinished())),
            context,
            request,
            acquisition,
            renewal_failure: Mutex::default(),
            unrepaired: Mutex::default(),
            shared_token: OnceLock::new(),
            end_reason: OnceLock::new(),
            ended,
            registrations: Mutex::default(),
            stop_watchdog: OnceLock::new(),
        }
    }

    pub(crate) fn owner(&self) -> Owner {
        self.acquisition.holder.owner
    }

    pub(crate) fn policy(&self) -> LeasePolicy {
        self.request.options.lease
    }

    /// Makes the next holder see the same predecessor, because this one has repaired nothing.
    pub(crate) fn keep_predecessor(&self) {
        *self.unrepaired.lock() = self.acquisition.previous_crash.clone();
    }

    /// Returns the backend, which the guard keeps alive.
    pub(crate) fn backend(&self) -> Result<Arc<Backend>> {
        self.context
            .backend
            .upgrade()
            .ok_or_else(|| self.lost(LossReason::Released))
    }

    pub(crate) fn remaining(&self) -> Duration {
        let deadline = self.deadline.get();
        // The clock is read before the exit. If that has not begun, the server's lease was still long
        // at `now`. In the other order, this thread could find no exit, be paused until the shortened
        // lease has expired, and then compare the time with the old deadline.
        let now = self.context.clock.now();
        let exit = self.context.exit.deadline();
        exit.map_or(deadline, |exit| exit.min(deadline)).since(now)
    }

    pub(crate) fn is_lost_and_unshortened(&self) -> bool {
        self.end_reason.get().is_some() && self.unshortened.lock().is_some()
    }

    /// Returns `None` if another thread has already undertaken to shorten or release the lease.
    pub(in crate::raw) fn take_unshortened(&self) -> Option<Unfinished> {
        self.unshortened.lock().take()
    }

    pub(crate) fn held_for(&self) -> Duration {
        self.context.clock.now().since(self.acquired_at)
    }

    /// Returns what is left of `hold_at_least`.
    pub(crate) fn cooldown(&self) -> Duration {
        self.request
            .options
            .hold_at_least
            .unwrap_or_default()
            .saturating_sub(self.held_for())
    }

    /// Returns what is left of the cooldown that applies even after a loss.
    pub(crate) fn mandatory_cooldown(&self) -> Duration {
        let cooldown = self.request.mandatory_cooldown().unwrap_or_default();
        cooldown.saturating_sub(self.held_for())
    }

    fn max_hold_deadline(&self) -> Option<BootTime> {
        Some(deadline_after(
            self.acquisition.sent_at,
            self.policy().max_hold()?,
        ))
    }

    /// Returns why the lease will end at its current deadline. Only `Expired` can be averted by a
    /// renewal.
    pub(super) fn reason_at_deadline(&self) -> LossReason {
        let exit = self.context.exit.deadline();
        if exit.is_some_and(|exit| self.deadline.get() >= exit) {
            return LossReason::Exiting;
        }
        match (self.policy(), self.max_hold_deadline()) {
            (LeasePolicy::Fixed(_), _) => LossReason::FixedLeaseExpired,
            (_, Some(max)) if self.deadline.get() >= max => LossReason::MaxHoldExceeded,
            _ => LossReason::Expired,
        }
    }

    /// Returns a renewal for `ttl` that is about to be sent, and the deadline that it would set.
    /// Neither goes past the maximum hold time or the deadline of an exit.
    pub(super) fn renewal(&self, mut ttl: Duration) -> (Renew, BootTime) {
        let mut deadline = deadline_after(self.context.clock.now(), ttl);
        let limits = [self.max_hold_deadline(), self.context.exit.deadline()];
        if let Some(limit) = limits.into_iter().flatten().min() {
            // The thread may have stalled past `limit` since it checked the lease.
            ttl = ttl.saturating_sub(deadline.since(limit));
            deadline = deadline.min(limit);
        }
        let renew = Renew::new(self.request.keys.clone(), self.owner(), ttl);
        (renew, deadline)
    }

    /// Moves the deadline to `deadline` if the server has confirmed a renewal in time.
    pub(super) fn accept_renewal(&self, reply: Ownership, deadline: BootTime) -> Result<()> {
        if reply == Ownership::NotHeld {
            return Err(self.lose(LossReason::Revoked));
        }
        // A reply that arrives after the old deadline must not revive the lease.
        self.check()?;
        self.deadline.raise(deadline);
        Ok(())
    }

    /// Fails once the lease has ended or passed its deadline, whatever the server replies later.
    pub(crate) fn check(&self) -> Result<()> {
        self.check_with(Telemetry::report)
    }

    /// Like [`check`](Self::check), but reports a newly detected loss through `report`.
    pub(super) fn check_with(&self, report: fn(&Telemetry, Event)) -> Result<()> {
        match self.end_reason.get() {
            Some(reason) => Err(self.lost(*reason)),
            None if self.remaining().is_zero() => {
                Err(self.lose_with(self.reason_at_deadline(), report))
            }
            None => Ok(()),
        }
    }

    /// Marks the lock as lost. If the lease has already ended, the earlier reason stands.
    pub(crate) fn lose(&self, reason: LossReason) -> Error {
        self.lose_with(reason, Telemetry::report)
    }

    fn lose_with(&self, reason: LossReason, report: fn(&Telemetry, Event)) -> Error {
        // Unregister first, so that a thread that learns of the loss can lock again.
        if self.end_reason.get().is_none() {
            drop(self.unregister());
        }
        if let Err(earlier) = self.set_end_reason(reason) {
            return earlier;
        }
        let event = self.event(EventKind::Lost(self.lost(reason)));
        if let Some(event) = &event {
            self.context.telemetry.record(event);
        }
        // A logger that blocks must not delay the signal.
        self.ended.send();
        if let Some(stop) = self.stop_watchdog.get() {
            stop.send();
        }
        if let Some(event) = event {
            report(&self.context.telemetry, event);
        }
        self.lost(reason)
    }

    /// Ends the lease voluntarily, and returns its position in the local queue. Fails if the lease
    /// has been lost.
    pub(crate) fn finish(&self, reason: LossReason) -> Result<Option<QueueHead>> {
        if self.context.is_forked() {
            return Err(self.lost(LossReason::Forked));
        }
        self.check()?;
        self.set_end_reason(reason)?;
        self.ended.send();
        Ok(self.unregister().queue_head)
    }

    fn set_end_reason(&self, reason: LossReason) -> Result<()> {
        self.end_reason
            .set(reason)
            .map_err(|_| self.lost(*self.end_reason.wait()))
    }

    fn unregister(&self) -> Registrations {
        std::mem::take(&mut self.registrations.lock())
    }

    pub(crate) fn renewal_error(&self) -> Option<Error> {
        self.renewal_failure.lock().clone().map(Error::from)
    }

    fn reported_token(&self) -> FencingToken {
        let own = self.acquisition.holder.fencing_token;
        self.shared_token.get().copied().unwrap_or(own)
    }

    pub(crate) fn lost(&self, reason: LossReason) -> Error {
        let renewal_error = match reason {
            LossReason::Expired | LossReason::Revoked => self.renewal_error(),
            _ => None,
        };
        Error::lost(reason, self.reported_token(), renewal_error).about(self.request.keys.subject())
    }

    /// Returns `None` if the lease is internal, and therefore not reported.
    pub(crate) fn event(&self, kind: EventKind) -> Option<Event> {
        if self.request.is_internal {
            return None;
        }
        Some(Event {
            name: self.request.keys.name.clone(),
            fencing_token: Some(self.reported_token()),
            kind,
        })
    }

    pub(crate) fn emit(&self, kind: EventKind) {
        if let Some(event) = self.event(kind) {
            self.context.telemetry.emit(event);
        }
    }
}
