//! The state of a held lock, shared by its guard, its watchdog and clones of its `Lease`.
//!
//! A lease is in one of four states, which follow from `end_reason` and the time that remains:
//!
//! | State | `end_reason` | Meaning | Next state |
//! |---|---|---|---|
//! | Held | Unset | Time remains, so `check` succeeds | Any other |
//! | Lapsed | Unset | No time remains, but no thread has noticed | Lost, unless a renewal or a release has just passed its `check` |
//! | Finished | `Released` or `Downgraded` | The guard gave the lease up while it was held | None |
//! | Lost | Any other reason | The lease ended while its guard was alive | None |
//!
//! The deadline counts from the time a request was sent. Renewals only move it forward, and only an
//! exit caps it. Besides passing its deadline, a lease is lost when the server denies having it,
//! its own client revokes it, a transaction under it is indeterminate, or its holder abandons it.
//!
//! Any thread can end a lease, and several may try at once. The one that sets `end_reason` signals
//! `ended`, and the others return its reason. Nothing clears `end_reason`, so a late reply never
//! revives a lease.
//!
//! `LossReason::Forked` is not a state, and is never stored. In a forked child, a mutex may have
//! been locked by a thread that no longer exists, so the child must not try to end the lease.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::backend::Backend;
use crate::error::{Error, LossReason, Result};
use crate::fencing::FencingToken;
use crate::options::LeasePolicy;
use crate::protocol::{Crash, Owner, Ownership, Renew, Testimony};
use crate::raw::deadlock;
use crate::raw::exit_state::{Exit, Unfinished};
use crate::raw::local_queue::QueueHead;
use crate::raw::request::{AcquireRequest, Acquisition, Predecessor, deadline_after};
use crate::telemetry::{Event, EventKind, Telemetry};
use crate::transport::Failure;
use crate::util::clock::{AtomicBootTime, BootTime, Clock};
use crate::util::signal::Signal;

/// How a thread that notices a loss passes it to the logger: [`LeaseState::report_now`], or
/// [`LeaseState::report_later`] if it must not block.
pub(super) type Report = fn(&LeaseState, Event);

/// The part of a client that a lease needs. It keeps no connection open.
pub(crate) struct LeaseContext {
    pub(crate) backend: Weak<Backend>,
    pub(crate) clock: Clock,
    pub(crate) telemetry: Telemetry,
    pub(in crate::raw) exit: Exit,
    pub(in crate::raw) cancellation: Option<Arc<Signal>>,
    /// The process that created the client.
    pub(crate) pid: u32,
    /// Set by `testing::lose_next_reply`.
    pub(crate) loses_next_reply: AtomicBool,
}

impl LeaseContext {
    /// Returns the failure that replaces the reply to a committed write, if a test has asked for
    /// one.
    pub(in crate::raw) fn take_lost_reply(&self) -> Option<Failure> {
        if !cfg!(feature = "testing") || !self.loses_next_reply.swap(false, Ordering::Relaxed) {
            return None;
        }
        Some(Error::unavailable("the test has dropped the reply").into())
    }

    /// Returns the signals that end every wait of the client.
    pub(crate) fn cancellations(&self) -> impl Iterator<Item = &Arc<Signal>> {
        self.cancellation.iter().chain([&self.exit.requested])
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancellations().any(|signal| signal.is_sent())
    }

    pub(crate) fn is_forked(&self) -> bool {
        std::process::id() != self.pid
    }
}

/// One acquisition of a lock. The module's documentation lists its states.
pub(crate) struct LeaseState {
    pub(in crate::raw) context: Arc<LeaseContext>,
    pub(in crate::raw) request: AcquireRequest,
    pub(in crate::raw) acquisition: Acquisition,
    pub(in crate::raw) predecessor: Predecessor,
    acquired_at: BootTime,
    /// The server's lease lasts at least until then, unless an exit shortens it.
    pub(in crate::raw) deadline: Arc<AtomicBootTime>,
    /// When the server last confirmed the lease. For a renewal, this is when it was sent.
    confirmed_at: AtomicBootTime,
    /// Why renewals are failing, if they are.
    pub(super) renewal_failure: Mutex<Option<Failure>>,
    /// The crash that an ordinary release leaves on record. By default, it leaves none.
    pub(in crate::raw) unrepaired: Mutex<Option<Crash>>,
    /// Replaces the lease's own token in errors and events.
    pub(super) reported_token: OnceLock<FencingToken>,
    /// Set once, by the thread that finishes the lease or first notices its loss.
    end_reason: OnceLock<LossReason>,
    /// A loss that the release has to report, because no thread could be spawned for that.
    unreported_loss: Mutex<Option<Event>>,
    /// Whether a transaction may or may not have committed. `end_reason` does not always say so,
    /// because the lease can expire while the transaction waits for its reply.
    pub(in crate::raw) has_indeterminate_write: AtomicBool,
    /// Delays an exit. It is taken by the thread that shortens or releases the lease.
    unshortened: Mutex<Option<Unfinished>>,
    /// Sent after `end_reason` has been set, so a thread that it wakes finds the reason.
    pub(in crate::raw) ended: Arc<Signal>,
    pub(in crate::raw) registrations: Mutex<Registrations>,
    /// Lets a loss stop the watchdog. It is created just before the watchdog is spawned, so a loss
    /// that does not find it is seen by the watchdog's first `check` instead.
    stop_watchdog: Mutex<Option<Arc<Signal>>>,
}

/// The time for which one renewal secures a lease.
pub(super) struct Extension {
    sent_at: BootTime,
    pub(super) deadline: BootTime,
}

/// A lease's entries in process-local tables.
///
/// They are dropped on loss, even if the guard lives on. Otherwise, a thread that is stuck with a
/// lost lock would keep the other threads of its client from acquiring it.
#[derive(Default)]
pub(crate) struct Registrations {
    pub(crate) deadlock: Option<deadlock::Edge>,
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
            confirmed_at: AtomicBootTime::new(acquisition.received_at),
            unshortened: Mutex::new(Some(context.exit.unfinished.add())),
            context,
            request,
            acquisition,
            renewal_failure: Mutex::default(),
            unrepaired: Mutex::default(),
            reported_token: OnceLock::new(),
            end_reason: OnceLock::new(),
            unreported_loss: Mutex::default(),
            has_indeterminate_write: AtomicBool::new(false),
            ended,
            registrations: Mutex::default(),
            stop_watchdog: Mutex::default(),
        }
    }

    pub(crate) fn owner(&self) -> Owner {
        self.acquisition.holder.owner
    }

    pub(crate) fn policy(&self) -> LeasePolicy {
        self.request.options.lease
    }

    /// Returns a new signal with which a loss stops whatever is about to renew the lease.
    pub(super) fn new_stop_signal(&self) -> Arc<Signal> {
        self.stop_watchdog.lock().insert(Arc::default()).clone()
    }

    /// Returns the backend, which the guard keeps alive.
    pub(crate) fn backend(&self) -> Result<Arc<Backend>> {
        self.context
            .backend
            .upgrade()
            .ok_or_else(|| self.lost(LossReason::Released))
    }

    /// Returns the time until the deadline, whether or not the lease has ended for another reason.
    pub(crate) fn remaining(&self) -> Duration {
        let deadline = self.deadline.get();
        // The clock must be read before the exit. In the other order:
        //
        // 1. This thread finds no exit, and is paused.
        // 2. An exit begins and shortens the lease, which then expires on the server.
        // 3. This thread reads the clock, and finds that the old deadline is still far away.
        //
        // In this order, finding no exit proves that the server's lease was still long at `now`.
        let now = self.context.clock.now();
        match self.context.exit.deadline() {
            Some(exit) => deadline.min(exit).since(now),
            None => deadline.since(now),
        }
    }

    /// Whether an exit has to shorten this lease without the help of a watchdog. A release takes
    /// `unshortened` before it finishes the lease, so only a lost lease can have ended with it.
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
        let cooldown = self.request.options.hold_at_least.unwrap_or_default();
        cooldown.saturating_sub(self.held_for())
    }

    /// Returns what is left of the cooldown that applies even after a loss.
    pub(crate) fn mandatory_cooldown(&self) -> Duration {
        let cooldown = self.request.mandatory_cooldown().unwrap_or_default();
        cooldown.saturating_sub(self.held_for())
    }

    fn max_hold_deadline(&self) -> Option<BootTime> {
        let max_hold = self.policy().max_hold()?;
        Some(deadline_after(self.acquisition.sent_at, max_hold))
    }

    /// Returns why the lease will end at its current deadline. Only `Expired` can be averted by a
    /// renewal.
    pub(super) fn reason_at_deadline(&self) -> LossReason {
        if let Some(exit) = self.context.exit.deadline()
            && self.deadline.get() >= exit
        {
            return LossReason::Exiting;
        }
        if let LeasePolicy::Fixed(_) = self.policy() {
            return LossReason::FixedLeaseExpired;
        }
        if let Some(max) = self.max_hold_deadline()
            && self.deadline.get() >= max
        {
            return LossReason::MaxHoldExceeded;
        }
        LossReason::Expired
    }

    /// Returns what this holder knows of its lease. On Redlock, a node that lacks the lease is
    /// normal, and one that has restarted is in quarantine.
    pub(in crate::raw) fn testimony(&self) -> Option<Testimony> {
        if self.owner().attempt.is_some() {
            return None;
        }
        let acquisition = &self.acquisition;
        let confirmed_at = self.confirmed_at.get();
        // Each local handoff has added one to the token.
        let token = acquisition.holder.fencing_token.get() - u64::from(acquisition.handoffs);
        Some(Testimony {
            token: FencingToken::new(token),
            confirmed_after: confirmed_at.since(acquisition.received_at),
            left: self.deadline.get().since(confirmed_at),
        })
    }

    /// Returns a renewal for `ttl` that is about to be sent, and what its success would mean.
    /// Neither goes past the maximum hold time or the deadline of an exit.
    ///
    /// The deadline counts from now rather than from the reply. The server starts the TTL at some
    /// point in between, so only the earlier time is certain not to outlast the server's lease.
    pub(super) fn renewal(&self, mut ttl: Duration) -> (Renew, Extension) {
        let sent_at = self.context.clock.now();
        let mut deadline = deadline_after(sent_at, ttl);
        let limits = [self.max_hold_deadline(), self.context.exit.deadline()];
        if let Some(limit) = limits.into_iter().flatten().min() {
            // The excess can be more than `ttl`, if the thread has stalled past `limit` since it
            // checked the lease.
            let excess = deadline.since(limit);
            ttl = ttl.saturating_sub(excess);
            deadline = deadline.min(limit);
        }
        let holder = self.acquisition.holder.clone();
        let renew = Renew {
            witness: self.testimony().map(|testimony| (holder, testimony)),
            ..Renew::new(self.request.keys.clone(), self.owner(), ttl)
        };
        (renew, Extension { sent_at, deadline })
    }

    /// Moves the deadline to that of `extension` if the server has confirmed a renewal in time.
    pub(super) fn accept_renewal(
        &self,
        reply: Ownership,
        extension: Extension,
        report_loss: Report,
    ) -> Result<()> {
        if reply == Ownership::NotHeld {
            return Err(self.lose_with(LossReason::Revoked, report_loss));
        }
        // A reply that arrives after the old deadline must not revive the lease, even if no other
        // thread has noticed the expiry yet.
        self.check_with(report_loss)?;
        self.apply(extension);
        Ok(())
    }

    /// Two threads can extend a lease at once, and handle their replies in either order. The server
    /// keeps the later expiry, so the client keeps the later deadline.
    pub(super) fn apply(&self, extension: Extension) {
        self.deadline.raise(extension.deadline);
        self.confirmed_at.raise(extension.sent_at);
    }

    /// Fails once the lease has ended or passed its deadline, whatever the server replies later.
    pub(crate) fn check(&self) -> Result<()> {
        self.check_with(Self::report_now)
    }

    /// Like [`check`](Self::check), but reports a newly detected loss through `report`.
    pub(super) fn check_with(&self, report: Report) -> Result<()> {
        if let Some(reason) = self.end_reason.get() {
            return Err(self.lost(*reason));
        }
        if self.remaining().is_zero() {
            return Err(self.lose_with(self.reason_at_deadline(), report));
        }
        Ok(())
    }

    /// Marks the lock as lost, and returns the error that says so. If the lease has already ended,
    /// the earlier reason stands.
    pub(crate) fn lose(&self, reason: LossReason) -> Error {
        self.lose_with(reason, Self::report_now)
    }

    fn lose_with(&self, reason: LossReason, report: Report) -> Error {
        // The registrations are dropped before the loss becomes visible. In the other order:
        //
        // 1. This thread sets `end_reason`.
        // 2. The holder's `check` fails, so it tries to acquire the lock again.
        // 3. It finds its own entry in the wait-for graph, and fails with `Deadlock`.
        //
        // If the lease has already ended, they are left alone, because `finish` may be about to
        // take the queue head for its release.
        if self.end_reason.get().is_none() {
            drop(self.unregister());
        }
        // The holder may see the loss and call `flush` before this thread has queued the event.
        let _undelivered = self.context.telemetry.undelivered.add();
        if let Err(earlier) = self.set_end_reason(reason) {
            return earlier;
        }
        // The server's lease ends about now too. An exit would otherwise spend a thread and a
        // request on each lease that the program has ever left to expire.
        if let LossReason::FixedLeaseExpired | LossReason::MaxHoldExceeded = reason {
            drop(self.take_unshortened());
        }
        let error = self.lost(reason);
        let event = self.event(EventKind::Lost { error });
        if let Some(event) = &event {
            self.context.telemetry.record(event);
        }
        // The signals come after `record`, so that a thread that they wake finds the loss in the
        // metrics. They come before `report`, because that may call a logger that blocks.
        self.ended.send();
        if let Some(stop) = &*self.stop_watchdog.lock() {
            stop.send();
        }
        if let Some(event) = event {
            report(self, event);
        }
        self.lost(reason)
    }

    /// Calls the logger and the metrics recorder on the current thread.
    pub(super) fn report_now(&self, loss: Event) {
        self.context.telemetry.report(loss);
    }

    /// Leaves that to the reporter's thread, or else to the release. Only the starter calls this,
    /// while it holds the watchdog's slot, so the release cannot have looked yet.
    pub(super) fn report_later(&self, loss: Event) {
        let telemetry = &self.context.telemetry;
        if telemetry.reporter.start().is_ok() {
            telemetry.report_deferred(loss);
        } else {
            *self.unreported_loss.lock() = Some(loss);
        }
    }

    /// Reports a loss that [`report_later`](Self::report_later) has left to the release.
    pub(in crate::raw) fn report_leftover_loss(&self) {
        let loss = self.unreported_loss.lock().take();
        if let Some(loss) = loss {
            self.report_now(loss);
        }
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

    /// Ends the lease, or fails with the earlier reason if it has already ended.
    fn set_end_reason(&self, reason: LossReason) -> Result<()> {
        if self.end_reason.set(reason).is_err() {
            // The cell is full, so this does not block.
            let earlier = *self.end_reason.wait();
            return Err(self.lost(earlier));
        }
        Ok(())
    }

    fn unregister(&self) -> Registrations {
        std::mem::take(&mut self.registrations.lock())
    }

    pub(crate) fn renewal_error(&self) -> Option<Error> {
        self.renewal_failure.lock().clone().map(Error::from)
    }

    fn reported_token(&self) -> FencingToken {
        let own = self.acquisition.holder.fencing_token;
        self.reported_token.get().copied().unwrap_or(own)
    }

    /// Returns the error for a lease that ended for `reason`. Unlike [`lose`](Self::lose), this
    /// changes nothing.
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
            lock_kind: self.request.keys.kind,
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
