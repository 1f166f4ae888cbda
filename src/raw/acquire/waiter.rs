//! Repeats the acquire script until the server grants the lock or the caller gives up.
//!
//! A [`Waiter`] makes *attempts* under a random *owner ID*. If the lock is busy and the caller
//! wants to wait, the server adds that ID to the lock's queue. The waiter then sleeps until the
//! server notifies it or its next *poll* is due, and makes another attempt. Polls make up for lost
//! notifications, and show the server that the waiter is alive. `wait_state` decides how long to
//! sleep and when to give up.
//!
//! Near the head of the queue, an attempt can be a *blocked claim*: it is sent in advance, and the
//! server runs it as soon as the lock is released. That saves one round trip.
//!
//! # Leaving nothing behind
//!
//! A request that fails after it was sent may still have been granted or queued, or may be so
//! later. The waiter removes whatever an owner ID has left with a *rollback*, and never uses that
//! ID again. It keeps its ID after a refusal, and after a request that is known not to have run.
//!
//! Two fields decide what the rollback has to do. `delivery` says whether any request of the owner
//! ID may have left something. `retry.outage` is set during an *outage*, which lasts from a
//! transient failure, such as a timeout, until the server next refuses the lock as busy.
//!
//! | `delivery` | `retry.outage` | The server may have | The rollback is |
//! |---|---|---|---|
//! | `NotApplied` | Any | Nothing | Skipped |
//! | `MaybeApplied` | `None` | A grant, or a place in the queue | Sent once, unless it fails |
//! | `MaybeApplied` | `Some` | Those, or a request that has yet to arrive | Repeated in the background |

use std::time::{Duration, Instant};

use super::call::{CONTENDED_LOCALLY, Call, SET_IS_BUSY, hurried};
use super::retry::Retry;
use super::wait_state::{Action, Setback};
use crate::backend::{
    Acquirer, Budget, Failure, FollowUp, Hazard, Notifications, Origin, Wakeup, follow_up,
};
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::options::LeasePolicy;
use crate::protocol::{
    Acquire, AcquireReply, AcquireSpec, Busy, Cleanup, Holder, Mode, Occupant, Owner, Rollback,
};
use crate::raw::client::ClientInner;
use crate::raw::deadlock;
use crate::raw::local_queue::{Outage, Status, Turn};
use crate::raw::request::{AcquireRequest, Acquisition, Admission};
use crate::timing::{FAST_POLL_INTERVAL, MAX_BLOCK};

pub(super) struct Waiter<'a, S: AcquireSpec> {
    client: &'a ClientInner,
    request: &'a AcquireRequest,
    call: &'a Call,
    turn: &'a Turn,
    /// When every attempt and every rollback must have ended.
    cutoff: Option<Instant>,
    command: Acquire<S>,
    retry: Retry<'a>,
    acquirer: Box<dyn Acquirer<S> + 'a>,
    /// `None` if the caller does not wait, and so does not join the queue.
    notifications: Option<Notifications>,
    /// Whether the server may have queued or granted the current owner ID.
    delivery: Delivery,
    block: Block,
    /// The server's latest refusal. It is stale during an outage.
    last_busy: Option<Busy>,
    deadlock_edge: Option<deadlock::Edge>,
}

/// A waiter makes at most one blocked claim. A longer wait gains little from saving a round trip.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Block {
    Unused,
    /// The next attempt is the blocked claim.
    Ready,
    Spent,
}

impl<'a, S: AcquireSpec> Waiter<'a, S> {
    pub(super) fn new(
        client: &'a ClientInner,
        request: &'a AcquireRequest,
        spec: S,
        call: &'a Call,
        turn: &'a Turn,
    ) -> Self {
        let config = &client.backend.config;
        let owner = Owner::generate(request.mode);
        let waits = !call.deadline.is_immediate;
        let subscription = &client.backend.subscription;
        // Register before the first attempt, because a notification can overtake its reply.
        let notifications = waits.then(|| subscription.register(owner));
        let mut retry = Retry::new(client, &request.keys, call);
        retry.state.was_busy = turn.has_waited;
        retry.state.unavailable_since = turn.outage().map(|outage| outage.since);
        Self {
            client,
            request,
            call,
            turn,
            cutoff: call.cutoff(),
            command: Acquire {
                keys: request.keys.clone(),
                owner,
                identity: client.identity(&request.options),
                ttl: request.server_ttl(config.timeouts.io),
                channel: waits.then(|| subscription.channel()),
                wants_wake_push: false,
                quarantine: config.quarantine(),
                is_poll: false,
                spec,
            },
            retry,
            acquirer: client.backend.acquirer(waits),
            notifications,
            delivery: Delivery::NotApplied,
            block: Block::Unused,
            last_busy: None,
            deadlock_edge: None,
        }
    }

    /// Waits for the lock. Before it returns an error, it rolls back.
    pub(super) fn run(mut self) -> Result<Admission<Acquisition, S::Done>, Failure> {
        let result = self.poll();
        match &result {
            Ok(_) => {
                self.call.missing_ttls.forget(&self.request.keys);
                self.turn.report(Status::Held);
            }
            // Without a rollback, a grant whose reply was lost would keep everybody out for a TTL.
            // A place in the queue would delay the next waiter, because the server reserves the
            // lock for the head of the queue.
            Err(_) => self.roll_back(),
        }
        result
    }

    fn poll(&mut self) -> Result<Admission<Acquisition, S::Done>, Failure> {
        let clock = &self.client.context.clock;
        let lease = self.request.options.lease;
        loop {
            let budget = self.budget();
            let blocks = self.block == Block::Ready;
            let sent_at = clock.now();
            let reply = self.send(budget);
            if blocks {
                self.check_cancelled_during_block(&reply)?;
            }
            let latency = clock.now().since(sent_at);
            let setback = match reply {
                // The lease began on the server at some time after the request was sent. If the
                // reply took most of the TTL, the caller would enter its critical section with a
                // lease that is about to expire, or that has already passed to somebody else. The
                // request's timeout does not prevent that if this process was paused. Such a grant
                // counts as a transient failure, so a caller that waits rolls back and tries again.
                Ok(AcquireReply::Granted(_)) if latency >= lease.initial_ttl() * 9 / 10 => {
                    self.on_failure(late_grant(lease.initial_ttl()))?
                }
                Ok(AcquireReply::Granted(grant)) => {
                    let who = (self.command.owner, self.command.identity.clone());
                    let when = sent_at..clock.now();
                    let was_busy = self.retry.state.was_busy;
                    let acquisition = Acquisition::new(self.request, who, grant, when, was_busy);
                    return Ok(Admission::Granted(acquisition));
                }
                Ok(AcquireReply::Done(reply)) => {
                    return Ok(Admission::Done(self.command.spec.conclude(reply)?));
                }
                Ok(AcquireReply::Busy(busy)) => self.on_busy(busy)?,
                Err(failure) => self.on_failure(failure)?,
            };
            // Redlock's nodes can split their votes so that nobody wins. A caller that does not
            // wait then tries again a few times, because all contenders would otherwise report a
            // free lock as busy. A queued caller takes the ordinary path.
            if let Some(pause) = self.acquirer.retry_in()
                && !self.call.deadline.has_passed(Instant::now())
            {
                self.recv(Instant::now() + pause)?;
            } else {
                self.prepare_retry(setback)?;
            }
        }
    }

    /// Makes one attempt.
    fn send(&mut self, budget: Budget) -> Result<AcquireReply<S::Reply>, Failure> {
        self.command.wants_wake_push = self.can_block_now();
        if self.block == Block::Ready {
            self.block = Block::Spent;
        }
        let notifications = self.notifications.as_ref();
        self.acquirer.attempt(&self.command, notifications, budget)
    }

    /// Fails if the call was cancelled while it waited for the `reply` to a blocked spec, even if
    /// that has granted the lock. The rollback then frees it.
    ///
    /// A cancellation does not interrupt the block itself. If it did, the claim would stay on the
    /// server, and could be granted after its rollback.
    fn check_cancelled_during_block(
        &mut self,
        reply: &Result<AcquireReply<S::Reply>, Failure>,
    ) -> Result<()> {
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

    fn on_busy(&mut self, busy: Busy) -> Result<Setback> {
        // A refusal needs a rollback too if it has put the caller in the queue. On Redlock,
        // every refusal needs one, because a minority of the nodes may have granted the lock.
        if self.notifications.is_some() || self.acquirer.refusal_needs_rollback() {
            self.delivery = Delivery::MaybeApplied;
        }
        let setback = self.retry.on_busy();
        let keys = &self.request.keys;
        self.call.missing_ttls.check(keys, &busy, Instant::now())?;
        self.command.spec.on_busy(&busy);
        self.call.notice.on_busy(Instant::now());
        self.turn.report(Status::Refused(busy.clone()));
        self.last_busy = Some(busy);
        self.check_deadlock()?;
        Ok(setback)
    }

    /// Returns an error only if retrying cannot help.
    fn on_failure(&mut self, failure: Failure) -> Result<Setback> {
        // A request that was never sent does not undo what an earlier one has left.
        self.delivery = self.delivery.max(failure.delivery);
        self.retry.on_failure(failure)
    }

    /// Enters this thread into the process's wait-for graph, and fails if that closes a cycle.
    fn check_deadlock(&mut self) -> Result<()> {
        // A permit does not belong to a thread.
        if self.deadlock_edge.is_some() || self.request.mode.is_semaphore() {
            return Ok(());
        }
        let lock = self.client.lock_id(&self.request.keys);
        let now = self.client.context.clock.now();
        self.deadlock_edge = Some(self.call.register_waiter(lock, self.request.mode, now)?);
        Ok(())
    }

    /// Blocks until the next attempt is due, or fails if there will be none.
    fn prepare_retry(&mut self, setback: Setback) -> Result<(), Failure> {
        let action = self.retry.state.on(setback, Instant::now());
        // The threads that wait behind this one never contact the server, so they learn of an
        // outage from us. Otherwise, each would begin to count it only when its turn came.
        if let Some(outage) = self.outage() {
            self.turn.report(Status::Failing(outage));
        }
        let delay = match action {
            Action::Pause(delay) => delay,
            Action::Restart(delay) => {
                self.restart();
                delay
            }
            Action::RestartNow => {
                self.restart();
                return Ok(());
            }
            Action::GiveUp(reason) => return Err(self.retry.give_up(reason, || self.busy_error())),
        };
        self.retry.report_outage();
        let wakeup = self.wait_for_next_attempt(delay)?;
        // A notified waiter is likely to get the lock, so its attempt may use a pooled connection.
        self.command.is_poll = matches!(wakeup, None | Some(Wakeup::Resubscribed));
        match self.retry.state.expired(Instant::now()) {
            Some(reason) => Err(self.retry.give_up(reason, || self.busy_error())),
            None => Ok(()),
        }
    }

    /// Returns the outage to report to the threads behind this one.
    fn outage(&self) -> Option<Outage> {
        let since = self.retry.state.outage_start()?;
        let error = self.retry.outage.as_ref()?.error.clone();
        Some(Outage { since, error })
    }

    /// Sleeps for at most `delay`. Returns `Next` only after preparing a blocked claim.
    ///
    /// `Next` says that this waiter is at the head of the queue, while somebody else still holds
    /// the lock. An ordinary attempt would be refused, so it goes back to sleep if it cannot block.
    fn wait_for_next_attempt(&mut self, delay: Duration) -> Result<Option<Wakeup>> {
        let is_subscribed = self.client.backend.is_subscribed(&self.request.keys);
        let until = Instant::now() + self.shorten(delay, is_subscribed);
        let mut wakeup = if self.awaits_only_a_release() {
            Some(Wakeup::Next)
        } else {
            self.recv(until)?
        };
        while wakeup == Some(Wakeup::Next) && !self.prepare_to_block() {
            wakeup = self.recv(until)?;
        }
        Ok(wakeup)
    }

    /// Returns how much of `delay` can pass without missing a chance to get the lock.
    fn shorten(&self, mut delay: Duration, is_subscribed: bool) -> Duration {
        if let Some(expiry) = self.time_until_expiry() {
            delay = delay.min(expiry);
        }
        // Only a poll can discover a release without a subscription, or one by another library.
        if (!is_subscribed || self.awaits_another_library()) && self.retry.outage.is_none() {
            delay = delay.min(FAST_POLL_INTERVAL);
        }
        delay
    }

    /// Whether this waiter depends on another library's release or `EXPIRE`, which notify nobody.
    fn awaits_another_library(&self) -> bool {
        self.last_busy.as_ref().is_some_and(|busy| {
            let is_foreign =
                self.request.mode == Mode::Exclusive && busy.occupant == Some(Occupant::Anonymous);
            (is_foreign && busy.is_head) || busy.lacks_ttl()
        })
    }

    /// Waits for a wakeup, and returns the most important one that has arrived.
    fn recv(&self, until: Instant) -> Result<Option<Wakeup>> {
        let Some(notifications) = &self.notifications else {
            return self.call.recv(&crossbeam_channel::never(), Some(until));
        };
        self.client.backend.listen(&self.request.keys);
        let wakeups = &notifications.receiver;
        let mut first = None;
        // The `Waiting` event interrupts the pause without causing a poll. During an outage, the
        // last reply is stale, so the event is left until the server refuses the lock again.
        if let Some(due) = self.call.notice.due()
            && let Some(busy) = &self.last_busy
            && due < until
            && self.retry.outage.is_none()
        {
            first = self.call.recv(wakeups, Some(due))?;
            let keys = &self.request.keys;
            let reason = || describe_busy(busy, self.request);
            self.call.notice.emit_if_due(self.client, keys, reason);
        }
        if first.is_none() {
            first = self.call.recv(wakeups, Some(until))?;
        }
        // One attempt answers all the wakeups so far, so none of them may cause another.
        let others = wakeups.try_iter().max();
        Ok(first.max(others))
    }

    /// Whether the last reply says that only a release stands between this waiter and the lock.
    fn awaits_only_a_release(&self) -> bool {
        self.last_busy.as_ref().is_some_and(|busy| {
            let is_held = matches!(busy.occupant, Some(Occupant::Holder(_)));
            busy.is_head && is_held && busy.expires_in > MAX_BLOCK
        })
    }

    /// Whether this waiter could send its claim in advance, once it is at the head of the queue.
    fn can_block_now(&self) -> bool {
        let lease = self.request.options.lease;
        let timeout = self.budget().capped_at(self.call.deadline.at).io_timeout();
        self.block == Block::Unused
            && self.client.backend.favors_blocking(&self.request.keys)
            && can_afford_block(lease, timeout)
    }

    /// Makes the next attempt a blocked spec, and returns `true`, if that is possible.
    fn prepare_to_block(&mut self) -> bool {
        let backend = &self.client.backend;
        // A blocked claim waits behind a `BLPOP`, which a release ends only if the last request has
        // asked for that. A server that refuses subscriptions may be a proxy, which would hang up
        // on `BLPOP`.
        let is_ready = self.command.wants_wake_push
            && self.retry.outage.is_none()
            && backend.is_subscribed(&self.request.keys);
        if !is_ready || !self.can_block_now() {
            return false;
        }
        let budget = self.budget();
        if !self.acquirer.prepare_to_block(&self.request.keys, budget) {
            return false;
        }
        // Connecting may have used up the time.
        if !self.can_block_now() {
            self.acquirer.cancel_block();
            return false;
        }
        self.block = Block::Ready;
        true
    }

    /// Returns when to poll for the end of the current lease or cooldown, which the server does not
    /// announce. That time is unknown after a failure.
    fn time_until_expiry(&self) -> Option<Duration> {
        if self.retry.outage.is_some() {
            return None;
        }
        let busy = self.last_busy.as_ref()?;
        let expiry = busy.expires_in.checked_add(Duration::from_millis(1))?;
        // Only the head can get the lock, so a short lease must not make the whole queue poll fast.
        if busy.is_head {
            Some(expiry)
        } else {
            Some(expiry.max(FAST_POLL_INTERVAL))
        }
    }

    /// Rolls back, and continues with a new owner ID.
    ///
    /// The old ID cannot be used again, because its rollback may still be on its way:
    ///
    /// 1. An attempt times out. Its rollback is delayed, or is due to be repeated.
    /// 2. The next attempt uses the same ID, and the server grants it.
    /// 3. The rollback arrives, finds that ID in the lock, and frees it.
    ///
    /// Another caller could then acquire the lock while this one still trusts its lease.
    fn restart(&mut self) {
        self.roll_back();
        self.delivery = Delivery::NotApplied;
        self.command.spec.on_restart(self.command.owner);
        self.command.owner = Owner::generate(self.request.mode);
        if let Some(notifications) = &mut self.notifications {
            let subscription = &self.client.backend.subscription;
            *notifications = subscription.register(self.command.owner);
        }
    }

    /// Removes whatever the current owner ID may have left on the server.
    fn roll_back(&mut self) {
        if self.delivery == Delivery::NotApplied {
            return;
        }
        let rollback = Cleanup::Rollback(Rollback {
            keys: self.request.keys.clone(),
            owner: self.command.owner,
        });
        let store = self.client.backend.store();
        let result = store.clean_up(&rollback, self.rollback_budget());
        // After a transient failure, even a confirmed rollback may have overtaken the request:
        //
        // 1. The request is delayed in the network, and times out.
        // 2. The rollback arrives on another connection, and finds nothing to remove.
        // 3. The request arrives, and the server grants the lock.
        //
        // Nobody would release that lock, so the background worker repeats the rollback later.
        let hazard = if self.retry.outage.is_some() {
            Hazard::LateAcquire
        } else {
            Hazard::None
        };
        if follow_up(Origin::Unattended, &result, hazard) != FollowUp::Done {
            self.client.background.submit(rollback, None);
        }
    }

    /// Starts the budget for one attempt.
    fn budget(&self) -> Budget {
        let timeouts = self.client.backend.config.timeouts;
        let max_round_trip = self.request.options.lease.max_round_trip();
        timeouts
            .budget_within(max_round_trip)
            .capped_at(self.cutoff)
    }

    /// Starts the budget for a rollback. During an outage, it is unlikely to succeed soon, and a
    /// cancelled caller does not want to wait.
    fn rollback_budget(&self) -> Budget {
        let budget = self.client.backend.budget();
        if self.retry.outage.is_some() || self.call.check_cancelled().is_err() {
            budget.capped_at(hurried(self.cutoff))
        } else {
            budget.capped_at(self.cutoff)
        }
    }

    fn busy_error(&self) -> Error {
        let Some(busy) = &self.last_busy else {
            return self.call.busy_error(CONTENDED_LOCALLY);
        };
        let error = self.call.busy_error(&describe_busy(busy, self.request));
        match busy.occupant {
            Some(Occupant::Cooldown) => error.with_hint(None),
            _ => error,
        }
    }
}

/// Says what stands between `request` and its lock.
pub(super) fn describe_busy(busy: &Busy, request: &AcquireRequest) -> String {
    // Whoever holds the gate of `lock_any` is only an earlier waiter.
    if request.is_internal {
        return SET_IS_BUSY.into();
    }
    if busy.lacks_ttl() {
        return "its key has no TTL".into();
    }
    let left = busy.expires_in;
    match (&busy.occupant, request.mode) {
        (Some(Occupant::Holder(Holder { identity, .. })), _) => {
            format!("held by {identity} with {left:.0?} left on its lease")
        }
        (Some(Occupant::Cooldown), _) => format!("in cooldown for another {left:.0?}"),
        (Some(Occupant::Reserved), _) => "reserved for the next waiter".into(),
        (Some(Occupant::Anonymous), Mode::Exclusive) => "held through another library".into(),
        (None, Mode::Exclusive) => "contended".into(),
        (_, Mode::Read) => "a writer holds it or is waiting for it".into(),
        (_, Mode::Write) => "held by readers or a writer".into(),
        (_, Mode::Permits(_)) => "not enough permits are available".into(),
    }
}

/// Whether the longest block fits into a request's `timeout`, which already reflects the TTL and
/// the caller's deadline.
///
/// A lease counts from before the block, so the caller loses that time. Renewals make up for it,
/// but not under a `max_hold`, which counts from the same moment.
fn can_afford_block(lease: LeasePolicy, timeout: Duration) -> bool {
    matches!(lease, LeasePolicy::Renewed { max_hold: None, .. }) && timeout > MAX_BLOCK
}

fn late_grant(ttl: Duration) -> Failure {
    let message = format!("the lease of {ttl:?} had nearly expired when the reply arrived");
    Failure::maybe_applied(Error::new(ErrorKind::LeaseTooShort, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::LockKind;
    use crate::protocol::MutexSpec;
    use crate::raw::RawLock;
    use crate::timing::{MAX_OVERRUN, POLL_INTERVAL, ROLLBACK_TIMEOUT};
    use crate::{Client, Wait};

    #[test]
    fn expiry_shortens_the_delay_only_if_it_is_known() -> Result<()> {
        let client = Client::open("redis://127.0.0.1/")?;
        let lock = RawLock::new(&client.inner, "a".into(), LockKind::Mutex);
        let request = lock.request(Mode::Exclusive)?;
        let call = lock.start(&request, &Wait::default());
        let turn = Turn::unqueued();
        let cooldown = || Some(Occupant::Cooldown);
        let failure = Error::unavailable("outage");
        for (occupant, is_head, last_error, expected) in [
            (cooldown(), true, None, Some(Duration::from_millis(8))),
            (cooldown(), false, None, Some(FAST_POLL_INTERVAL)),
            (cooldown(), true, Some(failure), None),
        ] {
            let mut waiter = Waiter::new(&client.inner, &request, MutexSpec, &call, &turn);
            waiter.retry.outage = last_error.map(Failure::from);
            waiter.last_busy = Some(Busy {
                occupant,
                is_head,
                expires_in: Duration::from_millis(7),
                queued_at: None,
            });
            assert_eq!(waiter.time_until_expiry(), expected);
        }
        Ok(())
    }

    /// Runs `test` on a waiter that has not contacted the server.
    fn with_waiter(wait: Wait, test: impl FnOnce(Waiter<'_, MutexSpec>)) -> Result<()> {
        let client = Client::open("redis://127.0.0.1/")?;
        let lock = RawLock::new(&client.inner, "a".into(), LockKind::Mutex);
        let request = lock.request(Mode::Exclusive)?;
        let call = lock.start(&request, &wait);
        let turn = Turn::unqueued();
        test(Waiter::new(
            &client.inner,
            &request,
            MutexSpec,
            &call,
            &turn,
        ));
        Ok(())
    }

    #[test]
    fn rollback_is_hurried_during_an_outage() -> Result<()> {
        with_waiter(Wait::default(), |mut waiter| {
            assert!(waiter.rollback_budget().began_with_full_io_timeout());
            waiter.retry.outage = Some(Error::unavailable("outage").into());
            assert!(waiter.rollback_budget().remaining() <= ROLLBACK_TIMEOUT);
        })
    }

    #[test]
    fn attempt_and_rollback_share_the_time_after_the_timeout() -> Result<()> {
        with_waiter(Duration::ZERO.into(), |waiter| {
            let cutoff = waiter.call.deadline.started_at + MAX_OVERRUN;
            assert_eq!(waiter.budget().deadline(), cutoff);
            assert_eq!(waiter.rollback_budget().deadline(), cutoff);
        })
    }

    #[test]
    fn only_the_head_polls_fast_behind_another_library() -> Result<()> {
        with_waiter(Wait::immediate(), |mut waiter| {
            for (occupant, is_head, expected) in [
                (Occupant::Anonymous, true, FAST_POLL_INTERVAL),
                (Occupant::Anonymous, false, POLL_INTERVAL),
                (Occupant::Cooldown, true, POLL_INTERVAL),
            ] {
                waiter.last_busy = Some(Busy {
                    occupant: Some(occupant),
                    is_head,
                    expires_in: Duration::from_secs(60),
                    queued_at: None,
                });
                assert_eq!(waiter.shorten(POLL_INTERVAL, true), expected);
            }
        })
    }

    #[test]
    fn pause_ends_at_the_delay_or_the_expiry_whichever_is_first() -> Result<()> {
        let ms = Duration::from_millis;
        with_waiter(Wait::immediate(), |mut waiter| {
            waiter.last_busy = Some(Busy {
                occupant: Some(Occupant::Anonymous),
                is_head: true,
                expires_in: ms(7),
                queued_at: None,
            });
            assert_eq!(waiter.shorten(ms(3), true), ms(3));
            assert_eq!(waiter.shorten(POLL_INTERVAL, true), ms(8));

            // This would hang if the pause ignored the expiry.
            let day = Duration::from_secs(86_400);
            assert!(matches!(waiter.wait_for_next_attempt(day), Ok(None)));
        })
    }

    #[test]
    fn block_needs_a_renewed_lease_and_time_for_an_overshoot() {
        let ttl = Duration::from_secs(30);
        let renewed = |max_hold| LeasePolicy::Renewed { ttl, max_hold };
        assert!(can_afford_block(renewed(None), 2 * MAX_BLOCK));
        assert!(!can_afford_block(renewed(None), MAX_BLOCK));
        assert!(!can_afford_block(renewed(Some(ttl)), 2 * MAX_BLOCK));
        assert!(!can_afford_block(LeasePolicy::Fixed(ttl), 2 * MAX_BLOCK));
    }
}
