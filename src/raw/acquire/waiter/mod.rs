//! The life of one wait, from the local queue to the guard.
//!
//! 1. The threads of a client that want the same mutex wait for *clearance*, so that only one of
//!    them talks to the server. The previous holder may hand the lock off instead.
//! 2. A [`Waiter`] makes an *attempt* under a random *owner ID*. If the lock is busy and the caller
//!    wants to wait, the server adds that ID to the lock's queue. The server may also reply that
//!    the caller is `Done`, and needs no lock.
//! 3. The waiter sleeps until the server notifies it or its next *poll* is due, and makes another
//!    attempt. Polls make up for lost notifications, and show the server that the waiter is alive.
//!    Each attempt carries what the last refusal has said about the holder.
//! 4. The grant becomes a guard. If that is still alive a moment later, a watchdog is spawned.
//!
//! Step 1 is in `clearance`, and the sleep of step 3 in [`pause`]. The special cases are a
//! [`blocked_claim`] that the head of the queue sends in advance, an attempt that a set has
//! [`bundled`] with others, and the [`rollback`] after a failure.

mod blocked_claim;
mod bundled;
mod pause;
mod rollback;

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::blocked_claim::BlockedClaim;
pub(super) use self::rollback::{Leftover, Rollbacks};
use super::call::Call;
use super::clearance::wait_for_clearance;
use super::deadline::{Setback, WaitState, before_rollbacks};
use super::last_seen::Obstacle;
use crate::backend::{Acquirer, Attempt, AttemptResult, Notifications};
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::protocol::{Acquire, AcquireReply, AcquireSpec, Busy, Grant, Holder, Owner, Renew};
use crate::raw::client::ClientInner;
use crate::raw::deadlock;
use crate::raw::guard::RawGuard;
use crate::raw::lease::LeaseKeeper;
use crate::raw::local_queue::{Clearance, Status};
use crate::raw::request::{AcquireRequest, Acquisition, Admission, Queueing, deadline_after};
use crate::raw::value_turn::{Reading, ValueTurn};
use crate::timing::MAX_VERDICT_WAIT;
use crate::transport::{Budget, Cause, Failure, Subscriber};
use crate::util::clock::BootTime;

/// Waits in this process and then on the server. After an error, whatever it has stored there is
/// rolled back, if necessary in the background.
pub(super) fn acquire<S: AcquireSpec>(
    call: &Call,
    request: AcquireRequest,
    spec: S,
    queueing: Queueing,
) -> Result<Admission<RawGuard, S::Done>, Failure> {
    call.check_ready(&request)?;

    // Wait behind this client's other threads. The previous one may hand the lock off.
    let mut clearance = match queueing {
        Queueing::Local => wait_for_clearance(&request, call)?,
        Queueing::Server => Clearance::unqueued(),
    };
    // Otherwise, repeat the acquire script until the server grants the lock.
    let acquisition = match clearance.handoff.take() {
        Some(acquisition) => acquisition,
        None => {
            let mut waiter = Waiter::new(&request, spec, call, clearance);
            let admission = waiter.run()?;
            clearance = waiter.clearance;
            match admission {
                Admission::Granted(acquisition) => acquisition,
                Admission::Done(done) => return Ok(Admission::Done(done)),
            }
        }
    };
    let waited = call.deadline.started_at.elapsed();
    let ended = Arc::default();
    let guard = RawGuard::new(
        call.client,
        request,
        acquisition,
        clearance.head,
        ended,
        waited,
    );
    Ok(Admission::Granted(guard.unless_exiting()?))
}

/// Repeats the acquire script until the server grants the lock or the caller gives up.
pub(super) struct Waiter<'a, S: AcquireSpec> {
    client: &'a ClientInner,
    request: &'a AcquireRequest,
    call: &'a Call<'a>,
    pub(super) clearance: Clearance,
    /// The call's cutoff when this waiter began to run, or its hold ended. Later answers buy time
    /// only for the other mutexes of a set.
    pub(super) cutoff: Option<Instant>,
    /// When a hold began, of this waiter or of an earlier one in its round.
    pub(super) held_since: Option<Instant>,
    command: Acquire<S>,
    state: WaitState,
    acquirer: Box<dyn Acquirer<S> + 'a>,
    /// When a bundle sent the next attempt, and the budget that it got then.
    begun: Option<(BootTime, Budget)>,
    /// `None` if the caller does not wait, and so does not join the queue.
    notifications: Option<Notifications>,
    /// Whether the server may have queued or granted the current owner ID.
    delivery: Delivery,
    blocked_claim: BlockedClaim,
    deadlock_edge: Option<deadlock::Edge>,
}

impl<'a, S: AcquireSpec> Waiter<'a, S> {
    pub(super) fn new(
        request: &'a AcquireRequest,
        spec: S,
        call: &'a Call<'a>,
        clearance: Clearance,
    ) -> Self {
        let client = call.client;
        let config = &client.backend.config;
        let owner = Owner::generate(request.mode);
        let waits = call.deadline.waits_for_holder();
        let subscription = &client.backend.subscription;
        // Register before the first attempt, because a notification can overtake its reply.
        let notifications = waits.then(|| subscription.register(owner));
        let sighting = call.sightings.get(&request.keys);
        let sighting = sighting.or_else(|| clearance.sighting());
        Self {
            client,
            request,
            call,
            clearance,
            cutoff: call.cutoff(),
            held_since: None,
            command: Acquire {
                keys: request.keys.clone(),
                owner,
                identity: client.identity(&request.options),
                ttl: request.server_ttl(config.timeouts.io),
                channel: waits.then(|| subscription.channel()),
                wants_wake_push: false,
                quarantine: client.backend.quarantine(),
                is_poll: false,
                sighting,
                spec,
            },
            state: WaitState::new(call.deadline),
            acquirer: client.backend.acquirer(waits),
            begun: None,
            notifications,
            delivery: Delivery::NotApplied,
            blocked_claim: BlockedClaim::Unused,
            deadlock_edge: None,
        }
    }

    /// Waits for the lock. Before it returns an error, it rolls back.
    ///
    /// Without a rollback, a grant whose reply was lost would keep everybody out for a TTL. A place
    /// in the queue would delay the next waiter, because the server reserves the lock for the head
    /// of the queue.
    fn run(&mut self) -> Result<Admission<Acquisition, S::Done>, Failure> {
        self.acquire(|| ()).inspect_err(|_| self.roll_back())
    }

    /// Waits for the lock, and calls `before_retry` whenever an attempt has not got it and another
    /// will follow. After an error, the caller must roll back the [`leftover`](Self::leftover).
    pub(super) fn acquire(
        &mut self,
        before_retry: impl FnMut(),
    ) -> Result<Admission<Acquisition, S::Done>, Failure> {
        self.cutoff = self.call.cutoff();
        let admission = self.repeat_attempts(before_retry)?;
        self.call.missing_ttls.forget(&self.request.keys);
        self.call.sightings.set(&self.request.keys, None);
        self.call.seen.borrow_mut().on_grant(self.command.is_poll);
        self.clearance.report(Status::Held);
        Ok(admission)
    }

    fn repeat_attempts(
        &mut self,
        mut before_retry: impl FnMut(),
    ) -> Result<Admission<Acquisition, S::Done>, Failure> {
        let mut has_followed_failover = false;
        loop {
            let (asked_at, round_trip, reply) =
                self.attempt(&mut has_followed_failover, &mut before_retry)?;
            let setback = match reply {
                Ok(AcquireReply::Granted(grant)) => {
                    match self.accept(grant, asked_at, round_trip) {
                        Ok(acquisition) => return Ok(Admission::Granted(acquisition)),
                        Err(failure) => self.on_failure(failure)?,
                    }
                }
                Ok(AcquireReply::Done(reply)) => {
                    return Ok(Admission::Done(self.command.spec.conclude(reply)?));
                }
                Ok(AcquireReply::Busy(busy)) => self.on_busy(busy)?,
                Ok(AcquireReply::Again) => {
                    self.on_again()?;
                    continue;
                }
                Err(failure) => self.on_failure(failure)?,
            };
            self.wait(setback, &mut before_retry)?;
        }
    }

    /// Makes an attempt, and awaits the verdict if its reply is held. Returns when it was sent, the
    /// round trip of the request from which its lease counts, and its reply.
    fn attempt(
        &mut self,
        has_followed_failover: &mut bool,
        before_retry: &mut impl FnMut(),
    ) -> Result<(BootTime, Range<BootTime>, AttemptResult<S>), Failure> {
        let (asked_at, mut reply, hold) = self.send_attempt();
        let mut sent_at = asked_at;
        if let Some(since) = hold.held_since() {
            self.held_since = Some(since);
            self.delivery = Delivery::MaybeApplied;
            self.cutoff = self.call.extend_cutoff();
            self.call.check_cancelled()?;
            reply = reply.and_then(|reply| {
                sent_at = hold.finish()?;
                Ok(reply)
            });
            // The lock was free, and the call's time has gone into ruling on a failover.
            if let Err(failure) = &reply
                && failure.cause != Cause::Unreplicated
                && !mem::replace(has_followed_failover, true)
            {
                self.on_failure(failure.clone())?;
                before_retry();
                self.restart();
                self.cutoff = self.call.extend_cutoff();
                return self.attempt(has_followed_failover, before_retry);
            }
        } else {
            self.check_timeout_during_block(&reply, sent_at)?;
        }
        let round_trip = sent_at..self.client.context.clock.now();
        self.check_cancelled_during_block(&reply)?;
        Ok((asked_at, round_trip, reply))
    }

    /// Sends the acquire script once, unless a bundle has. Returns when it was sent, its reply, and
    /// how that was held.
    fn send_attempt(&mut self) -> (BootTime, AttemptResult<S>, LeaseKeeper<'a>) {
        if let Some((sent_at, _)) = self.begun {
            let hold = self.hold(sent_at);
            if let Some(reply) = self.collect(&hold) {
                if matches!(reply, Ok(AcquireReply::Granted(_))) {
                    hold.inherit(self.held_since);
                }
                return (sent_at, reply, hold);
            }
        }
        let (sent_at, budget) = self.prepare_attempt();
        let hold = self.hold(sent_at);
        let reply = self.call.request(budget, |budget| {
            let attempt = Attempt::new(&self.command, &self.notifications, budget);
            self.acquirer.attempt(&attempt, &hold)
        });
        (sent_at, reply, hold)
    }

    /// Returns the time and the budget of an attempt that is about to be sent.
    fn prepare_attempt(&mut self) -> (BootTime, Budget) {
        self.blocked_claim = self.blocked_claim.next(self.favors_blocking());
        self.command.wants_wake_push = self.blocked_claim == BlockedClaim::Announced;
        (self.client.context.clock.now(), self.budget())
    }

    /// Starts the budget for one attempt.
    fn budget(&self) -> Budget {
        let mut cutoff = self.cutoff;
        if self.call.spans_shards || self.blocked_claim == BlockedClaim::Sent {
            cutoff = before_rollbacks(cutoff);
        }
        self.unlimited_budget().capped_at(cutoff)
    }

    /// Starts the budget that an attempt would get if the call had no timeout.
    fn unlimited_budget(&self) -> Budget {
        let timeouts = self.client.backend.config.timeouts;
        timeouts.budget_within(self.request.options.lease.max_round_trip())
    }

    /// Returns how an attempt from `sent_at` waits if its grant is held.
    fn hold(&self, sent_at: BootTime) -> LeaseKeeper<'a> {
        let command = &self.command;
        let renew = Renew::new(command.keys.clone(), command.owner, command.ttl);
        // The timeout itself limits only the wait for other holders. If it ended this one, a
        // replica would make a free lock look busy.
        let limit = match self.call.cutoff() {
            Some(_) => MAX_VERDICT_WAIT,
            None => Duration::MAX,
        };
        let backend = &self.client.backend;
        let clock = &self.client.context.clock;
        let cancellations = &self.call.cancellations;
        LeaseKeeper::of_grant(backend, clock, renew, sent_at, limit, cancellations)
    }

    /// Accepts a grant, unless its reply took most of the TTL.
    ///
    /// The lease began on the server at some time after the request was sent. The caller would
    /// otherwise enter its critical section with a lease that is about to expire, or that has
    /// already passed to somebody else. The request's timeout does not prevent that if this process
    /// was paused. The failure is transient, so a caller that waits rolls back and tries again.
    ///
    /// The `round_trip` starts at `asked_at`, unless a hold has renewed the lease since.
    fn accept(
        &self,
        grant: Grant,
        asked_at: BootTime,
        round_trip: Range<BootTime>,
    ) -> Result<Acquisition, Failure> {
        let ttl = self.request.options.lease.initial_ttl();
        if round_trip.end.since(round_trip.start) >= ttl * 9 / 10 {
            let message = format!("the lease of {ttl:?} had nearly expired when the reply arrived");
            let error = Error::new(ErrorKind::LeaseTooShort, message);
            return Err(Failure::maybe_applied(error));
        }
        let mut owner = self.command.owner;
        owner.attempt = grant.attempt;
        let holder = Holder {
            fencing_token: grant.fencing_token,
            owner,
            identity: self.command.identity.clone(),
        };
        // Permits are independent of each other, so they have no predecessor.
        let has_predecessor = !self.request.mode.is_semaphore();
        let reading = grant.value.map(|value| Reading {
            value,
            as_of: asked_at,
        });
        Ok(Acquisition {
            holder,
            previous_crash: grant.past.crash.filter(|_| has_predecessor),
            was_contended: self.call.seen.borrow().was_busy,
            sent_at: round_trip.start,
            received_at: round_trip.end,
            // The server may have granted the lock at any time between the request and the reply.
            deadline: deadline_after(round_trip.start, ttl),
            handoffs: 0,
            turn: ValueTurn::new(reading),
        })
    }

    fn on_busy(&mut self, busy: Busy) -> Result<Setback> {
        if self.refusal_needs_rollback() {
            self.delivery = Delivery::MaybeApplied;
        }
        let refusal = Obstacle::Refusal(busy.clone(), self.request.mode);
        let setback = self.call.on_busy(refusal);
        let keys = &self.request.keys;
        self.call.missing_ttls.check(keys, &busy, Instant::now())?;
        self.command.spec.on_busy(&busy);
        self.command.sighting = busy.sighting.clone();
        self.call.sightings.set(keys, busy.sighting.clone());
        self.clearance.report(Status::Refused(busy, Instant::now()));
        self.check_deadlock()?;
        Ok(setback)
    }

    /// Enters this thread into the process's wait-for graph, and fails if that closes a cycle.
    fn check_deadlock(&mut self) -> Result<()> {
        // A permit does not belong to a thread.
        if self.deadlock_edge.is_some() || self.request.mode.is_semaphore() {
            return Ok(());
        }
        self.deadlock_edge = Some(self.call.register_waiter(self.request)?);
        Ok(())
    }

    /// Fails unless the call has time for another step of the server's cleanup. One that does not
    /// wait has, because it could otherwise report a free lock as busy.
    fn on_again(&mut self) -> Result<(), Failure> {
        if self.notifications.is_some() {
            self.delivery = Delivery::MaybeApplied;
        }
        self.call.check_cancelled()?;
        if self.call.deadline.has_passed(Instant::now()) {
            self.call.on_busy(Obstacle::Backlog);
            return Err(self.call.give_up());
        }
        Ok(())
    }

    /// Returns an error only if retrying cannot help.
    fn on_failure(&mut self, failure: Failure) -> Result<Setback> {
        // A request that was never sent does not undo what an earlier one has left.
        self.delivery = self.delivery.max(failure.delivery);
        let setback = self.call.on_failure(failure)?;
        // The threads that wait behind this one never contact the server, so they learn of an
        // outage from us. Otherwise, each would begin to count it only as the head.
        if let Some(outage) = self.call.seen.borrow().outage() {
            self.clearance.report(Status::Failing(outage.clone()));
        }
        Ok(setback)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{LockKind, Mode, MutexSpec};
    use crate::raw::RawLock;
    use crate::{Client, Wait};

    /// Runs `test` on a waiter that has not contacted the server.
    pub(super) fn with_waiter(wait: Wait, test: impl FnOnce(Waiter<'_, MutexSpec>)) -> Result<()> {
        let client = Client::open("redis://127.0.0.1/")?;
        let lock = RawLock::new(&client.inner, "a", LockKind::Mutex);
        let request = lock.request(Mode::Exclusive)?;
        let call = lock.start(&request, &wait);
        let clearance = Clearance::unqueued();
        let waiter = Waiter::new(&request, MutexSpec, &call, clearance);
        test(waiter);
        Ok(())
    }
}
