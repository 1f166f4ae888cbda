//! The steps of a release: ending the lease, sending the script, and judging its reply.

use std::mem;
use std::time::{Duration, Instant};

use super::departure::Departure;
use super::verdict::{Verdict, interpret};
use super::{RawGuard, handoff};
use crate::backend::pipeline::{PendingReply, Pipeline, begin_all};
use crate::backend::{Budget, Cause, Failure, FollowUp, Hazard};
use crate::error::{Error, LossReason, Result};
use crate::protocol::{Cleanup, Crash, Outcome, Ownership};
use crate::raw::exit_state::Unfinished;
use crate::raw::lease::Watchdog;
use crate::raw::local_queue::QueueHead;
use crate::telemetry::EventKind;

/// A release whose lease has ended, but whose script has not been sent.
#[must_use]
pub(in crate::raw) struct PendingRelease<'a> {
    guard: &'a RawGuard,
    pub(super) command: Cleanup,
    /// The lease's place in the local queue, or the loss that had already ended it.
    ///
    /// The next thread waits until this is dropped, so that its acquire does not overtake the
    /// release and find the lock busy.
    pub(super) ended: Result<Option<QueueHead>>,
    /// `None` once it has been joined.
    pub(super) watchdog: Option<Watchdog>,
    _unfinished: Unfinished,
    /// Declared last, so that nobody waits for the other fields while this one waits for retries.
    pub(super) departure: Departure<'a>,
}

/// A release that has been begun as part of a pipeline.
struct BegunRelease<'a> {
    release: PendingRelease<'a>,
    budget: Budget,
    script: Script<'a>,
}

/// What has become of a release's script.
enum Script<'a> {
    Sent(PendingReply<'a, Ownership>),
    /// This result stands in for its reply.
    Skipped(Result<Ownership, Failure>),
    /// After a fork, the lock still belongs to the parent.
    Forked,
}

impl RawGuard {
    /// Ends the lease, so that nobody in this process trusts it any longer. The critical section
    /// has ended, so it does not matter if the lease expires after this.
    ///
    /// This sends nothing. If the starter is renewing in place of the watchdog, it first waits for
    /// that renewal, which only the renewal's own timeouts limit.
    pub(super) fn end(&mut self, reason: LossReason, command: Cleanup) -> PendingRelease<'_> {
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
            guard: self,
            command,
            ended: self.lease.state.finish(reason),
            watchdog,
            _unfinished: unfinished,
            departure: Departure::new(&self.client),
        }
    }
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
    let begun = begin_all(releases, |release, pipeline| {
        release.begin(began_at, cutoff, pipeline)
    });
    worst(begun.into_iter().map(BegunRelease::finish))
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
        release.departure.cap_at(Instant::now());
    }
}

/// Consumes all `results`. Returns a loss if there is one, and otherwise the first error.
fn worst(results: impl Iterator<Item = Result<()>>) -> Result<()> {
    let errors: Vec<_> = results.filter_map(Result::err).collect();
    let loss = errors.iter().find(|error| error.is_lost());
    loss.or(errors.first()).cloned().map_or(Ok(()), Err)
}

impl BegunRelease<'_> {
    fn finish(self) -> Result<()> {
        let release = self.release;
        let RawGuard { client, lease, .. } = release.guard;
        let state = &lease.state;
        let loss = release.ended.as_ref().err().cloned();
        let mut hazard = Hazard::None;
        let reply = match self.script {
            Script::Sent(reply) => {
                let reply = reply(self.budget);
                release.record_timeout(&reply, self.budget);
                hazard = client.backend.store.release_hazard(&state.request.keys);
                reply
            }
            Script::Skipped(result) => result,
            Script::Forked => return loss.map_or(Ok(()), Err),
        };
        let revoked = || (!state.remaining().is_zero()).then(|| state.lost(LossReason::Revoked));
        let verdict = release.conclude(interpret(reply, hazard, revoked));
        loss.map_or(verdict.result, Err)
    }
}

impl<'a> PendingRelease<'a> {
    /// Frees this lock alone. See [`send_all`].
    pub(in crate::raw) fn send(self, cutoff: Option<Instant>) -> Result<()> {
        send_all(vec![self], cutoff)
    }

    /// All releases that have the same `began_at` share the time of one budget.
    fn begin(
        mut self,
        began_at: Instant,
        cutoff: Option<Instant>,
        pipeline: &mut Pipeline,
    ) -> BegunRelease<'a> {
        self.departure.cap_at(cutoff);
        let backend = &self.guard.client.backend;
        let (budget, script) = if self.guard.client.context.is_forked() {
            (backend.budget(), Script::Forked)
        } else {
            let deadline = began_at + backend.config.timeouts.total();
            let budget = self.budget(cutoff).capped_at(deadline);
            (budget, self.begin_script(budget, pipeline))
        };
        BegunRelease {
            release: self,
            budget,
            script,
        }
    }

    /// Joins the watchdog, and then hands the lock off or begins the script.
    fn begin_script(&mut self, budget: Budget, pipeline: &mut Pipeline) -> Script<'a> {
        let guard = self.guard;
        let state = &guard.lease.state;
        // If the critical section has outlasted its lease, the release reports a crash. The next
        // holder then checks the work, as it would if the lease had simply expired.
        if self.ended.is_err() && matches!(self.command, Cleanup::Release(_)) {
            let crash = Outcome::Crashed(Crash::Expired(state.acquisition.holder.clone()));
            self.command = guard.release_command(crash, state.mandatory_cooldown());
        }

        let result = match self.join_watchdog(budget.io_timeout()) {
            Err(failure) => Err(failure),
            Ok(()) if self.try_hand_off() => Ok(Ownership::Held),
            Ok(()) if budget.remaining().is_zero() => Err(self.unresponsive()),
            Ok(()) => {
                if let Cleanup::Release(release) = &mut self.command {
                    release.is_last = guard.client.guards.get() == 0;
                }
                let store = &guard.client.backend.store;
                return Script::Sent(store.begin_cleanup(&self.command, budget, pipeline));
            }
        };
        self.record_timeout(&result, budget);
        Script::Skipped(result)
    }

    /// Marks the server as unresponsive if `result` is a timeout that was not merely a short one.
    fn record_timeout(&self, result: &Result<Ownership, Failure>, budget: Budget) {
        let has_timed_out = matches!(result, Err(failure) if failure.cause == Cause::TimedOut);
        if has_timed_out && budget.began_with_full_io_timeout() {
            self.guard
                .client
                .backend
                .record_timeout(self.command.keys());
        }
    }

    /// Whether the lease was lost and has run out. Its release is then not worth waiting for.
    fn has_expired(&self) -> bool {
        self.ended.is_err() && self.guard.lease.state.remaining().is_zero()
    }

    /// Starts the budget that the join and the script share.
    ///
    /// It is empty if the server is known to be unresponsive, so that dropping many guards costs
    /// only one timeout.
    fn budget(&self, cutoff: Option<Instant>) -> Budget {
        let backend = &self.guard.client.backend;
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

    /// Returns whether the next local thread has taken the lock over, so that no script is needed.
    fn try_hand_off(&mut self) -> bool {
        let (Ok(Some(head)), Cleanup::Release(release)) = (&mut self.ended, &self.command) else {
            return false;
        };
        let window = self.guard.client.settings.local_handoff;
        handoff::try_hand_off(head, &self.guard.lease.state, &release.outcome, window)
    }

    /// Carries out the follow-up of `verdict`, emits its event, and names the lock in its errors.
    pub(super) fn conclude(mut self, mut verdict: Verdict) -> Verdict {
        let RawGuard { client, lease, .. } = self.guard;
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
            drop((queue_head, self._unfinished));
            let held = lease.state.held_for();
            lease.state.emit(match &verdict.confirmation {
                Ok(()) => EventKind::Released { held },
                Err(error) => EventKind::ReleaseFailed {
                    error: error.clone(),
                },
            });
        } else {
            // Nor may a logger delay an exit.
            drop(self._unfinished);
            lease.state.report_leftover_loss();
        }
        verdict
    }

    fn unresponsive(&self) -> Failure {
        let store = &self.guard.client.backend.store;
        let address = store.node_address(self.command.keys());
        Failure {
            cause: Cause::TimedOut,
            ..Error::unavailable(format!("{address} is unresponsive")).into()
        }
    }
}
