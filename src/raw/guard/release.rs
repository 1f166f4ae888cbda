//! The life of one release, from the end of its lease to the last retry that its caller waits for.
//!
//! 1. [`send_all`] joins the watchdog, and then either hands the lock off to the next local thread
//!    or sends the script.
//! 2. [`interpret`] turns the reply into a [`Verdict`].
//! 3. [`PendingRelease::conclude`] emits the event. It passes a release that has failed, or that a
//!    failover could undo, to the background worker.
//! 4. In its [`Departure`], the client's last guard waits for that worker.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use crate::backend::{FollowUp, Hazard, Origin, follow_up};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::fencing::FencingToken;
use crate::options::LeasePolicy;
use crate::protocol::{Cleanup, Crash, Holder, Outcome, Ownership, Release};
use crate::raw::client::ClientInner;
use crate::raw::exit_state::Unfinished;
use crate::raw::lease::{Lease, LeaseState, Watchdog};
use crate::raw::local_queue::{Offer, QueueHead};
use crate::raw::request::Acquisition;
use crate::raw::value_turn::{Stage, ValueTurn};
use crate::telemetry::EventKind;
use crate::timing::{MAX_HANDOFFS, MAX_VERDICT_WAIT, cap, earliest};
use crate::transport::{Budget, Bundle, Cause, Failure, PendingReply};
use crate::util::counter::{Counted, wait_until};

/// A release whose lease has ended, but whose script has not been sent.
#[must_use]
pub(in crate::raw) struct PendingRelease<'a> {
    pub(super) client: &'a ClientInner,
    pub(super) lease: &'a Lease,
    pub(super) command: Cleanup,
    /// The lease's place in the local queue, or the loss that had already ended it.
    ///
    /// The next thread waits until this is dropped, so that its acquire does not overtake the
    /// release and find the lock busy.
    pub(super) ended: Result<Option<QueueHead>>,
    pub(super) stage: Stage,
    /// `None` once it has been joined.
    pub(super) watchdog: Option<Watchdog>,
    pub(super) unfinished: Unfinished,
    /// Declared last, so that nobody waits for the other fields while this one waits for retries.
    pub(super) departure: Departure<'a>,
}

/// What has become of a release's script.
enum Script<'a> {
    Sent(PendingReply<'a, Ownership>, Budget),
    /// This result stands in for its reply.
    Skipped(Result<Ownership, Failure>),
    /// After a fork, the lock still belongs to the parent.
    Forked,
}

/// Frees the locks of one client's `releases` together. Whatever is unfinished at `cutoff` is left
/// to the background. Returns a loss if there is one, and otherwise the first error.
///
/// Every lease has ended by now. One could otherwise expire while an earlier release waits for its
/// watchdog, and would be recorded as a crash.
pub(in crate::raw) fn send_all(
    mut releases: Vec<PendingRelease<'_>>,
    cutoff: Option<Instant>,
) -> Result<()> {
    depart_together(&mut releases);
    let began_at = Instant::now();
    let begun = Bundle::begin_all(releases, |mut release, bundle| {
        let script = release.begin(began_at, cutoff, bundle);
        (release, script)
    });
    worst(
        begun
            .into_iter()
            .map(|(release, script)| release.finish(script)),
    )
}

/// Like [`send_all`], but one after the other. That needs no multiplexer, whose connection would
/// cost a program that releases two locks once more than a second round trip does.
pub(super) fn send_in_turn(mut releases: Vec<PendingRelease<'_>>) -> Result<()> {
    depart_together(&mut releases);
    worst(releases.into_iter().map(|release| release.send(None)))
}

/// Lets only the last of `releases` wait for retries, so that an outage costs one such wait.
fn depart_together(releases: &mut [PendingRelease<'_>]) {
    for release in releases.iter_mut().rev().skip(1) {
        release.departure.cap_at(Some(Instant::now()));
    }
}

/// Consumes all `results`. Returns a loss if there is one, and otherwise the first error.
fn worst(results: impl Iterator<Item = Result<()>>) -> Result<()> {
    let errors: Vec<_> = results.filter_map(Result::err).collect();
    let loss = errors.iter().find(|error| error.is_lost());
    loss.or(errors.first()).cloned().map_or(Ok(()), Err)
}

impl<'a> PendingRelease<'a> {
    /// Frees this lock alone. See [`send_all`].
    pub(in crate::raw) fn send(self, cutoff: Option<Instant>) -> Result<()> {
        send_all(vec![self], cutoff)
    }

    /// Joins the watchdog, and then hands the lock off or begins the script.
    ///
    /// All releases that have the same `began_at` share the time of one budget.
    fn begin(
        &mut self,
        began_at: Instant,
        cutoff: Option<Instant>,
        bundle: &mut Bundle,
    ) -> Script<'a> {
        let client = self.client;
        let state = &self.lease.state;
        self.departure.cap_at(cutoff);
        if client.context.is_forked() {
            return Script::Forked;
        }
        let deadline = began_at + client.backend.config.timeouts.total();
        let budget = self.budget(cutoff).capped_at(deadline);
        // If the critical section has outlasted its lease, the release reports a crash. The next
        // holder then checks the work, as it would if the lease had simply expired.
        if self.ended.is_err() && matches!(self.command, Cleanup::Release(_)) {
            let crash = Outcome::Crashed(Crash::Expired(state.acquisition.holder.clone()));
            self.command = release_command(state, crash, state.mandatory_cooldown());
        }

        let result = match self.join_watchdog(budget.io_timeout()) {
            // The lock is a later thread's to release.
            _ if self.stage == Stage::HandedOff => Ok(Ownership::Held),
            Err(failure) => Err(failure),
            Ok(()) if self.try_hand_off() => Ok(Ownership::Held),
            Ok(()) if budget.remaining().is_zero() => Err(self.unresponsive()),
            Ok(()) => {
                if let Cleanup::Release(release) = &mut self.command {
                    release.is_last = client.guards.get() == 0;
                }
                let store = &client.backend.store;
                return Script::Sent(store.begin_cleanup(&self.command, budget, bundle), budget);
            }
        };
        self.record_timeout(&result, budget);
        Script::Skipped(result)
    }

    /// Starts the budget that the join and the script share.
    ///
    /// It is empty if the server is known to be unresponsive, so that dropping many guards costs
    /// only one timeout.
    fn budget(&self, cutoff: Option<Instant>) -> Budget {
        let backend = &self.client.backend;
        let now = Instant::now();
        if self.has_expired() || backend.store.is_unresponsive(self.command.keys(), now) {
            return backend.budget().capped_at(now);
        }
        backend.budget().capped_at(cutoff)
    }

    /// Joins the watchdog, so that no renewal follows the release. After a failure, the script must
    /// not be sent. The background worker then joins the thread, and sends it.
    pub(super) fn join_watchdog(&mut self, timeout: Duration) -> Result<(), Failure> {
        if let Some(watchdog) = self.watchdog.take() {
            self.watchdog = watchdog.join(timeout);
        }
        match self.watchdog {
            Some(_) => Err(self.unresponsive()),
            None => Ok(()),
        }
    }

    /// Waits for the reply to `script`, and returns what `unlock` does.
    fn finish(self, script: Script<'_>) -> Result<()> {
        let client = self.client;
        let state = &self.lease.state;
        let loss = self.ended.as_ref().err().cloned();
        let mut hazard = Hazard::None;
        let reply = match script {
            Script::Sent(reply, budget) => {
                let reply = reply(budget);
                self.record_timeout(&reply, budget);
                hazard = client.backend.store.release_hazard(&state.request.keys);
                reply
            }
            Script::Skipped(result) => result,
            Script::Forked => return loss.map_or(Ok(()), Err),
        };
        let revoked = || (!state.remaining().is_zero()).then(|| state.lost(LossReason::Revoked));
        let verdict = self.conclude(interpret(reply, hazard, revoked));
        loss.map_or(verdict.result, Err)
    }

    /// Carries out the follow-up of `verdict`, emits its event, and names the lock in its errors.
    pub(super) fn conclude(mut self, mut verdict: Verdict) -> Verdict {
        let Self { client, lease, .. } = self;
        self.departure.is_retried = verdict.follow_up == FollowUp::Retry && !self.has_expired();
        if verdict.follow_up != FollowUp::Done {
            let unjoined = self.watchdog.map(|watchdog| watchdog.thread);
            client.background.submit(self.command, unjoined);
        }
        client.background.watch();
        let about = |error: Error| error.about(lease.subject());
        verdict.confirmation = verdict.confirmation.map_err(about);
        verdict.result = verdict.result.map_err(about);
        // A loss is a lease's last event.
        if let Ok(queue_head) = self.ended {
            // A logger may block, which must not delay the next thread.
            drop((queue_head, self.unfinished));
            let held = lease.state.held_for();
            lease.state.emit(match &verdict.confirmation {
                Ok(()) => EventKind::Released { held },
                Err(error) => EventKind::ReleaseFailed {
                    error: error.clone(),
                },
            });
        } else {
            // Nor may a logger delay an exit.
            drop(self.unfinished);
            lease.state.report_leftover_loss();
        }
        verdict
    }

    /// Whether the lease was lost and has run out. Its release is then not worth waiting for.
    fn has_expired(&self) -> bool {
        self.ended.is_err() && self.lease.state.remaining().is_zero()
    }

    /// Marks the server as unresponsive if `result` is a timeout that was not merely a short one.
    fn record_timeout(&self, result: &Result<Ownership, Failure>, budget: Budget) {
        let has_timed_out = matches!(result, Err(failure) if failure.cause == Cause::TimedOut);
        if has_timed_out && budget.began_with_full_io_timeout() {
            self.client.backend.record_timeout(self.command.keys());
        }
    }

    fn unresponsive(&self) -> Failure {
        let store = &self.client.backend.store;
        let address = store.node_address(self.command.keys());
        Failure {
            cause: Cause::TimedOut,
            ..Error::unavailable(format!("{address} is unresponsive")).into()
        }
    }
}

/// Returns the command that releases the lease of `state`, and records its `outcome`.
pub(super) fn release_command(state: &LeaseState, outcome: Outcome, cooldown: Duration) -> Cleanup {
    let keys = state.request.keys.clone();
    let holder = &state.acquisition.holder;
    let mut release = Release::new(keys, holder, outcome, cooldown);
    release.testimony = state.testimony().map(Box::new);
    Cleanup::Release(release)
}

/// How a release has ended.
pub(super) struct Verdict {
    /// Whether the server has confirmed the release. This decides which event is emitted.
    pub(super) confirmation: Result<()>,
    /// What `unlock` returns. A release that is merely unconfirmed is a success, because the
    /// critical section was protected to its end. A caller that saw an error would repeat its work.
    pub(super) result: Result<()>,
    pub(super) follow_up: FollowUp,
}

/// Decides what `reply` means. A release that was never sent counts as a transient failure.
///
/// `revoked` is the error for a lock that the server no longer has. It returns `None` if the lease
/// has run out by now. The release may then have waited in a frozen server until the lock expired
/// there, which says nothing about the critical section.
pub(super) fn interpret(
    reply: Result<Ownership, Failure>,
    hazard: Hazard,
    revoked: impl FnOnce() -> Option<Error>,
) -> Verdict {
    let mut follow_up = follow_up(Origin::Guard, &reply, hazard);
    let unconfirmed = |error| (Err(error), Ok(()));
    let failed = |error: Error| (Err(error.clone()), Err(error));
    let expired = || {
        let message = "the lease expired before the server confirmed its release";
        unconfirmed(Error::new(ErrorKind::Indeterminate, message))
    };
    let (confirmation, result) = match reply {
        Ok(Ownership::Held) => (Ok(()), Ok(())),
        Ok(Ownership::NotHeld) => revoked().map_or_else(expired, failed),
        Err(failure) if failure.cause == Cause::LostVote => {
            // The other nodes may still have their votes.
            follow_up = FollowUp::Retry;
            match revoked() {
                Some(_) => failed(failure.into_write_error()),
                None => expired(),
            }
        }
        Err(failure) if follow_up == FollowUp::Retry => {
            let hint = "the release is retried in the background; failing that, the lease expires";
            let error = failure.error.with_delivery(Delivery::MaybeApplied);
            unconfirmed(error.with_hint(hint))
        }
        // A retry has found the lock gone, which its own first attempt may have done.
        Err(failure) if failure.error.kind() == ErrorKind::Indeterminate => {
            unconfirmed(failure.into_write_error())
        }
        Err(failure) => failed(failure.into_write_error()),
    };
    Verdict {
        confirmation,
        result,
        follow_up,
    }
}

/// A release that passes the lock to the next thread of the same client, without a round trip.
///
/// The server does not learn of a handoff. The next thread continues the same lease, with the same
/// owner ID and deadline, but gets a fencing token, a guard and a watchdog of its own.
impl PendingRelease<'_> {
    /// Returns whether the oldest thread in the local queue has taken the lock over.
    fn try_hand_off(&mut self) -> bool {
        let (Ok(Some(head)), Cleanup::Release(release)) = (&mut self.ended, &self.command) else {
            return false;
        };
        let lease = &self.lease.state;
        // No release records a crash on the server, so the next thread is told directly.
        let crash = release.outcome.crash().cloned();
        self.stage == Stage::Open
            && can_hand_off(lease, self.client.settings.local_handoff)
            && hand_off(head, lease, crash, ValueTurn::default())
    }
}

/// Passes `lease` to the oldest thread behind `head`. Returns whether there was one to take it.
pub(super) fn hand_off(
    head: &mut QueueHead,
    lease: &LeaseState,
    previous_crash: Option<Crash>,
    turn: ValueTurn,
) -> bool {
    let previous = &lease.acquisition;
    let offer = Offer {
        options: &lease.request.options,
        as_of: turn.as_of(),
    };
    head.try_hand_off(offer, |identity| Acquisition {
        holder: Holder {
            // The server leaves a gap after each token, with room for `MAX_HANDOFFS` of these.
            fencing_token: FencingToken::new(previous.holder.fencing_token.get() + 1),
            owner: previous.holder.owner,
            identity,
        },
        previous_crash,
        was_contended: true,
        deadline: lease.deadline.get(),
        handoffs: previous.handoffs + 1,
        turn,
        ..*previous
    })
}

/// Whether `lease` is as good as a new one to the next thread. The server must have granted the
/// lock less than `window` ago, so that other clients get their turn.
pub(super) fn can_hand_off(lease: &LeaseState, window: Duration) -> bool {
    let options = &lease.request.options;
    let acquisition = &lease.acquisition;
    // A fixed lease or a maximum hold time counts from the grant, so part of it is used up.
    let LeasePolicy::Renewed {
        ttl,
        max_hold: None,
    } = options.lease
    else {
        return false;
    };
    // A cooldown is enforced by the server, which needs a release to start it.
    if options.hold_at_least.is_some() {
        return false;
    }
    let since_grant = lease.context.clock.now().since(acquisition.received_at);
    if since_grant >= window || acquisition.handoffs >= MAX_HANDOFFS {
        return false;
    }
    // No renewal may be due. One that was in flight during the release may have found the lease
    // revoked, and the next thread would not hear of that.
    lease.remaining() > ttl * 2 / 3
}

/// The end of a guard. If no other guard is left, dropping this waits until a failover cannot undo
/// the releases, and gives the retries one I/O timeout, whether they are its own or those of an
/// earlier guard.
///
/// The program may end after its last guard, and the worker with it. If every guard waited, an
/// outage would cost a timeout for each, while the other leases ran out. Waiting when the client is
/// dropped would not work either, because a Ctrl-C handler often keeps a clone.
///
/// Every release contains one, so a new way to end a guard cannot forget that wait.
pub(super) struct Departure<'a> {
    client: &'a ClientInner,
    /// Whether this guard has left its release to the background.
    is_retried: bool,
    cutoff: Option<Instant>,
    counted: Option<Counted>,
}

impl<'a> Departure<'a> {
    pub(super) fn new(client: &'a ClientInner) -> Self {
        Self {
            client,
            is_retried: false,
            cutoff: None,
            counted: Some(client.departures.add()),
        }
    }

    /// Ends the wait by `cutoff`, and leaves whatever is unanswered by then to the next departure.
    pub(super) fn cap_at(&mut self, cutoff: Option<Instant>) {
        self.cutoff = earliest(self.cutoff, cutoff);
    }
}

impl Drop for Departure<'_> {
    fn drop(&mut self) {
        let client = self.client;
        let has_retries = &client.background.has_retries;
        // The flag is set before the count is read, so a guard that ends later cannot miss it.
        has_retries.fetch_or(self.is_retried, SeqCst);
        drop(self.counted.take());
        // After a fork, the worker belongs to the parent.
        if client.guards.get() > 0 || client.context.is_forked() {
            return;
        }
        // A release that is still on its way will do this, and its `WAIT` may settle the others.
        if client.departures.get() == 0 {
            let now = Instant::now();
            let timeout = cap(MAX_VERDICT_WAIT, now, self.cutoff);
            wait_until(timeout, || client.background.settle(now));
        }
        // Two guards that leave together may both get here, and only one of them finds the flag.
        if !(has_retries.swap(false, SeqCst) || self.is_retried) {
            return;
        }
        let budget = client.backend.budget().capped_at(self.cutoff);
        let is_answered = client.background.await_answers(budget.io_timeout());
        if !is_answered && !budget.began_with_full_io_timeout() {
            has_retries.store(true, SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ErrorKind::{AccessDenied, Indeterminate, Lost, Quorum, Unavailable};
    use super::FollowUp::{Done, Retry};
    use super::*;

    #[test]
    fn unlock_fails_only_for_a_lost_lock_or_a_lasting_rejection() {
        let failure = |kind| Failure::from(Error::new(kind, "failed"));
        let lost_vote = || Failure {
            cause: Cause::LostVote,
            ..failure(Quorum)
        };
        for (reply, has_expired, error, follow_up) in [
            (Ok(Ownership::Held), true, None, Done),
            (Ok(Ownership::NotHeld), false, Some(Lost), Done),
            (Ok(Ownership::NotHeld), true, None, Done),
            (Err(lost_vote()), false, Some(Quorum), Retry),
            (Err(lost_vote()), true, None, Retry),
            (Err(failure(Unavailable)), false, None, Retry),
            (Err(failure(Indeterminate)), false, None, Done),
            (Err(failure(AccessDenied)), false, Some(AccessDenied), Done),
        ] {
            let is_confirmed = matches!(reply, Ok(Ownership::Held));
            let revoked = || (!has_expired).then(|| failure(Lost).error);
            let verdict = interpret(reply, Hazard::None, revoked);
            assert_eq!(verdict.confirmation.is_ok(), is_confirmed);
            assert_eq!(verdict.result.err().map(|error| error.kind()), error);
            assert_eq!(verdict.follow_up, follow_up);
        }
    }
}
