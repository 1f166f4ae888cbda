//! Repeats the acquire script until the server grants the lock or the caller gives up.
//!
//! A [`Waiter`] makes *attempts* under a random *owner ID*. If the lock is busy and the caller
//! wants to wait, the server adds that ID to the lock's queue. The waiter then sleeps until the
//! server notifies it or its next *poll* is due, and makes another attempt. Polls make up for lost
//! notifications, and show the server that the waiter is alive. `pause` covers the time between two
//! attempts, and `cleanup` removes what the attempts of an owner ID have left on the server.
//!
//! At the head of the queue, one attempt can be a [`BlockedClaim`], which is sent in advance.
//!
//! Each attempt carries what the last refusal has said about the holder. See [`Sightings`].
//!
//! [`Sightings`]: super::sightings::Sightings

mod cleanup;
mod pause;

use std::mem;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::blocked_claim::BlockedClaim;
use super::call::Call;
use super::cutoff::before_rollbacks;
use super::last_seen::Obstacle;
use super::wait_state::{Setback, WaitState};
use crate::backend::pipeline::Pipeline;
use crate::backend::{
    Acquirer, Attempt, AttemptResult, Budget, Cause, Failure, Hold, Notifications,
};
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::protocol::{Acquire, AcquireReply, AcquireSpec, Busy, Grant, Owner, Renew};
use crate::raw::client::ClientInner;
use crate::raw::deadlock;
use crate::raw::lease::HeldLease;
use crate::raw::local_queue::{Status, Turn};
use crate::raw::request::{AcquireRequest, Acquisition, Admission};
use crate::timing::{MAX_BLOCK, MAX_OVERRUN, MAX_VERDICT_WAIT};
use crate::util::clock::BootTime;

pub(super) struct Waiter<'a, S: AcquireSpec> {
    client: &'a ClientInner,
    request: &'a AcquireRequest,
    call: &'a Call,
    turn: &'a Turn,
    /// The call's cutoff when this waiter began to run, or its hold ended. Later answers buy time
    /// only for the other mutexes of a set.
    pub(super) cutoff: Option<Instant>,
    /// When a hold began, of this waiter or of an earlier one in its round.
    pub(super) held_since: Option<Instant>,
    command: Acquire<S>,
    state: WaitState,
    acquirer: Box<dyn Acquirer<S> + 'a>,
    /// When a pipeline sent the next attempt, and the budget that it got then.
    begun: Option<(BootTime, Budget)>,
    /// `None` if the caller does not wait, and so does not join the queue.
    notifications: Option<Notifications>,
    /// Whether the server may have queued or granted the current owner ID.
    delivery: Delivery,
    blocked_claim: BlockedClaim,
    deadlock_edge: Option<deadlock::Edge>,
}

impl<'a, S: AcquireSpec> Waiter<'a, S> {
    /// Sends the first attempt as part of a `pipeline`. [`acquire`](Self::acquire) or
    /// [`withdraw`](Self::withdraw) must follow.
    pub(super) fn begin(&mut self, pipeline: &mut Pipeline) {
        let (sent_at, budget) = self.prepare_attempt();
        let attempt = Attempt::new(&self.command, &self.notifications, budget);
        self.acquirer.begin(&attempt, pipeline);
        self.begun = Some((sent_at, budget));
    }

    /// See [`Acquirer::advance`].
    pub(super) fn advance(&mut self) {
        if let Some((_, budget)) = self.begun {
            let attempt = Attempt::new(&self.command, &self.notifications, budget);
            self.acquirer.advance(&attempt);
        }
    }

    /// Waits for the lock. Before it returns an error, it rolls back.
    ///
    /// Without a rollback, a grant whose reply was lost would keep everybody out for a TTL. A place
    /// in the queue would delay the next waiter, because the server reserves the lock for the head
    /// of the queue.
    pub(super) fn run(mut self) -> Result<Admission<Acquisition, S::Done>, Failure> {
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
        self.turn.report(Status::Held);
        Ok(admission)
    }

    fn repeat_attempts(
        &mut self,
        mut before_retry: impl FnMut(),
    ) -> Result<Admission<Acquisition, S::Done>, Failure> {
        let clock = &self.client.context.clock;
        let mut has_followed_failover = false;
        loop {
            let (mut sent_at, mut reply, hold) = self.attempt();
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
                    && !mem::replace(&mut has_followed_failover, true)
                {
                    self.on_failure(failure.clone())?;
                    before_retry();
                    self.restart();
                    self.cutoff = self.call.extend_cutoff();
                    continue;
                }
            } else {
                self.check_timeout_during_block(&reply, sent_at)?;
            }
            let round_trip = sent_at..clock.now();
            self.check_cancelled_during_block(&reply)?;
            let setback = match reply {
                Ok(AcquireReply::Granted(grant)) => match self.accept(grant, round_trip) {
                    Ok(acquisition) => return Ok(Admission::Granted(acquisition)),
                    Err(failure) => self.on_failure(failure)?,
                },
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

    /// Sends the acquire script once, unless a pipeline has. Returns when it was sent, its reply, and
    /// how that was held.
    fn attempt(&mut self) -> (BootTime, AttemptResult<S>, HeldLease<'a>) {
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

    /// Waits for the attempt that a pipeline has sent, if there is one that has reached its server.
    fn collect(&mut self, hold: &dyn Hold) -> Option<AttemptResult<S>> {
        let (_, budget) = self.begun.take()?;
        let collect = |budget| {
            let attempt = Attempt::new(&self.command, &self.notifications, budget);
            self.acquirer.collect(&attempt, hold).transpose()
        };
        self.call.request(budget, collect).transpose()
    }

    /// Returns the time and the budget of an attempt that is about to be sent.
    fn prepare_attempt(&mut self) -> (BootTime, Budget) {
        self.blocked_claim = self.blocked_claim.next(self.favors_blocking());
        self.command.wants_wake_push = self.blocked_claim == BlockedClaim::Announced;
        (self.client.context.clock.now(), self.budget())
    }

    /// Returns how an attempt from `sent_at` waits if its grant is held.
    fn hold(&self, sent_at: BootTime) -> HeldLease<'a> {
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
        HeldLease::of_grant(backend, clock, renew, sent_at, limit, cancellations)
    }

    /// Accepts a grant, unless its reply took most of the TTL.
    ///
    /// The lease began on the server at some time after the request was sent. The caller would
    /// otherwise enter its critical section with a lease that is about to expire, or that has
    /// already passed to somebody else. The request's timeout does not prevent that if this process
    /// was paused. The failure is transient, so a caller that waits rolls back and tries again.
    fn accept(&self, grant: Grant, round_trip: Range<BootTime>) -> Result<Acquisition, Failure> {
        let ttl = self.request.options.lease.initial_ttl();
        if round_trip.end.since(round_trip.start) >= ttl * 9 / 10 {
            let message = format!("the lease of {ttl:?} had nearly expired when the reply arrived");
            let error = Error::new(ErrorKind::LeaseTooShort, message);
            return Err(Failure::maybe_applied(error));
        }
        let who = (self.command.owner, self.command.identity.clone());
        let was_busy = self.call.seen.borrow().was_busy;
        let acquisition = Acquisition::new(self.request, who, grant, round_trip, was_busy);
        Ok(acquisition)
    }

    /// Fails if the call was cancelled while it waited for the `reply` to a blocked claim, even if
    /// that has granted the lock. The rollback then frees it.
    ///
    /// A cancellation does not interrupt the block itself. If it did, the claim would stay on the
    /// server, and could be granted after its rollback.
    fn check_cancelled_during_block(
        &mut self,
        reply: &Result<AcquireReply<S::Reply>, Failure>,
    ) -> Result<()> {
        if self.blocked_claim != BlockedClaim::Sent {
            return Ok(());
        }
        let Err(cancelled) = self.call.check_cancelled() else {
            return Ok(());
        };
        // A claim that has timed out or lost its connection may still be granted. Recording the
        // failure makes `roll_back` repeat the rollback, which may have come too early.
        if let Err(failure) = reply {
            self.on_failure(failure.clone())?;
        }
        Err(cancelled)
    }

    /// Fails if the call has run out of time while its claim was still blocked. An idle server can
    /// end a block late, so the missing `reply` is no sign of an outage, and the last refusal stands.
    fn check_timeout_during_block(
        &mut self,
        reply: &Result<AcquireReply<S::Reply>, Failure>,
        sent_at: BootTime,
    ) -> Result<(), Failure> {
        if self.blocked_claim != BlockedClaim::Sent
            || !reply.as_ref().is_err_and(Failure::is_transient)
            || !self.call.deadline.has_passed(Instant::now())
        {
            return Ok(());
        }
        // A claim that has waited for longer was sent early enough to get its reply.
        if self.client.context.clock.now().since(sent_at) > MAX_BLOCK + MAX_OVERRUN {
            return Ok(());
        }
        self.blocked_claim = BlockedClaim::Abandoned;
        self.delivery = Delivery::MaybeApplied;
        self.call.check_cancelled()?;
        Err(self.call.give_up())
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
        self.turn.report(Status::Refused(busy, Instant::now()));
        self.check_deadlock()?;
        Ok(setback)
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
        // outage from us. Otherwise, each would begin to count it only when its turn came.
        if let Some(outage) = self.call.seen.borrow().outage() {
            self.turn.report(Status::Failing(outage.clone()));
        }
        Ok(setback)
    }

    pub(super) fn new(
        client: &'a ClientInner,
        request: &'a AcquireRequest,
        spec: S,
        call: &'a Call,
        turn: &'a Turn,
    ) -> Self {
        let config = &client.backend.config;
        let owner = Owner::generate(request.mode);
        let waits = call.deadline.waits_for_holder();
        let subscription = &client.backend.subscription;
        // Register before the first attempt, because a notification can overtake its reply.
        let notifications = waits.then(|| subscription.register(owner));
        Self {
            client,
            request,
            call,
            turn,
            cutoff: call.cutoff(),
            held_since: None,
            command: Acquire {
                keys: request.keys.clone(),
                owner,
                identity: client.identity(&request.options),
                ttl: request.server_ttl(config.timeouts.io),
                channel: waits.then(|| subscription.channel()),
                wants_wake_push: false,
                quarantine: config.quarantine(),
                is_poll: false,
                sighting: call
                    .sightings
                    .get(&request.keys)
                    .or_else(|| turn.sighting()),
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

    /// Enters this thread into the process's wait-for graph, and fails if that closes a cycle.
    fn check_deadlock(&mut self) -> Result<()> {
        // A permit does not belong to a thread.
        if self.deadlock_edge.is_some() || self.request.mode.is_semaphore() {
            return Ok(());
        }
        self.deadlock_edge = Some(self.call.register_waiter(self.client, self.request)?);
        Ok(())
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
        let turn = Turn::unqueued();
        let waiter = Waiter::new(&client.inner, &request, MutexSpec, &call, &turn);
        test(waiter);
        Ok(())
    }
}
