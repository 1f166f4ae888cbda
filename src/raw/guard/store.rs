//! A release that writes a shared value in the same script.
//!
//! The watchdog is joined before each attempt, as for any release. But the lease ends only once the
//! script has a result, because a retry may still need it:
//!
//! | The attempts so far | Until the next one | Retried for |
//! |---|---|---|
//! | Have certainly not run, as on a full server | A new watchdog renews the lease | An outage |
//! | May have run | Nothing does, because the script's own release would look like a loss | The rest of the lease, but at least one I/O timeout |
//!
//! The first attempt may overlap with the stores of other threads, as `raw/value_turn.rs` explains.
//! Any further one waits until the earlier stores are confirmed.

use std::sync::Arc;
use std::time::Instant;

use super::RawGuard;
use super::commit::{Retries, end_leases};
use super::release::{can_hand_off, hand_off, interpret};
use crate::backend::{Backend, Hazard};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{
    Change, Expected, Owner, Ownership, Store, StoreReply, holder_beside, mutex_conflict,
};
use crate::raw::local_queue::Offer;
use crate::raw::value_turn::{Fate, Reading, Stage, ValueTurn};
use crate::transport::{Budget, Cause, Command, Failure, Pipeline, Subscriber};

impl RawGuard {
    /// Returns the shared value, if it has come with the lock. Fails if that is already known not
    /// to have been stored.
    pub(crate) fn take_reading(&mut self) -> Result<Option<Reading>> {
        if self.turn.pending_place().is_none() {
            self.catch_up()?;
        }
        // After an ordinary handoff, the next thread needs a transaction to read the value.
        if self.may_be_behind_shards() {
            self.turn.stage = Stage::Closed;
        }
        Ok(self.turn.take_reading())
    }

    /// Blocks until the earlier stores of the turn have a result. Fails if they have failed.
    pub(crate) fn catch_up(&mut self) -> Result<()> {
        let result = self.await_earlier();
        self.lease.delay_error(result)
    }

    /// Whether [`check_shard`](Self::check_shard) could fail.
    pub(crate) fn may_be_behind_shards(&self) -> bool {
        let primaries = self.client.backend.primaries();
        primaries.is_ok_and(|it| it.possible_proxy().is_some())
    }

    /// Fails if a proxy keeps the value at `key` on another server than its lock, because it
    /// ignores hash tags. The lock's scripts would then see a value that nobody else does.
    pub(crate) fn check_shard(&self, key: &str, budget: Budget) -> Result<()> {
        let Some(node) = self.client.backend.primaries()?.possible_proxy() else {
            return Ok(());
        };
        let holder = node.query(&holder_beside(key, self.lease.keys()), budget)?;
        let holder = redis::from_redis_value::<String>(holder).unwrap_or_default();
        if Owner::parse(&holder) == Some(self.lease.state.owner()) {
            return Ok(());
        }
        self.lease.verify()?;
        let message = format!(
            "{} keeps the value and its lock on different servers",
            node.address()
        );
        let hint = "enable hash tags in the proxy, such as hash_tag: \"{}\" in twemproxy";
        Err(Error::new(ErrorKind::Unsupported, message).with_hint(hint))
    }

    /// Ends an update that writes nothing, and offers what it has read to the `next` thread. Fails
    /// if that value is not known to be stored.
    pub(crate) fn leave_unchanged(mut self, next: Option<Reading>) -> Result<()> {
        let lease = self.lease.clone();
        let result = self.try_pass_on(next).and_then(|()| self.await_earlier());
        if self.turn.stage == Stage::HandedOff {
            self.conclude_release();
        }
        drop(self);
        lease.delay_error(result)
    }

    /// Hands the lease off with an unchanged value, if a thread is waiting for it.
    fn try_pass_on(&mut self, next: Option<Reading>) -> Result<()> {
        if let Some(reading) = next
            && self.lease.is_held()
            && self.has_successor(&reading)
        {
            self.join_watchdog()?;
            self.pass_on(self.turn.after_read(reading));
        }
        Ok(())
    }

    /// Applies `change` to the shared value at `key` if that is as `expected`. Releases the lock,
    /// or hands it off with the `next` value. Returns whether a deleted value existed.
    pub(crate) fn store(
        mut self,
        key: Arc<str>,
        change: Change,
        expected: Option<Expected>,
        next: Option<Reading>,
    ) -> Result<bool> {
        let lease = self.lease.clone();
        let mut command = Store {
            keys: lease.keys().clone(),
            owner: lease.state.owner(),
            client: self.client.backend.subscription.channel(),
            key,
            change,
            expected,
            place: lease.state.acquisition.handoffs,
            after: None,
            releases: true,
            is_migrating: false,
        };
        let error = match self.send_overlapping(&mut command, next) {
            Ok(StoreReply::Stored {
                existed,
                is_released,
            }) => {
                self.finish_stored(is_released);
                return Ok(existed);
            }
            Ok(StoreReply::Mutex) => mutex_conflict(&command.key),
            Ok(StoreReply::Changed | StoreReply::Early) => Expected::unmet(),
            Ok(StoreReply::NotHeld) => match lease.check_promptly() {
                Ok(()) => lease.state.lose(LossReason::Revoked),
                Err(loss) => loss,
            },
            Err(error) => error,
        };
        self.finish_failed();
        lease.delay_error(Err(error.or_about(lease.subject())))
    }

    /// Ends the guard after its store. If the lock has been neither released nor handed off, this
    /// releases it.
    fn finish_stored(mut self, is_released: bool) {
        // The earlier stores have been applied, whatever their own threads find out.
        self.turn.await_earlier();
        self.turn.decide(Fate::Stored);
        if is_released || self.turn.stage == Stage::HandedOff {
            self.conclude_release();
        }
    }

    /// Ends the guard after its store has failed. The fate comes first, because the end of a guard
    /// calls the logger, which may block.
    fn finish_failed(mut self) {
        if self.turn.stage != Stage::HandedOff {
            return;
        }
        let _ = self.await_earlier();
        if let Some(watchdog) = self.stop_watchdog() {
            watchdog.join(self.client.backend.config.timeouts.io);
        }
        let loss = self.lease.check_promptly().err();
        let reason = loss.and_then(|loss| loss.loss_reason());
        self.turn.decide(reason.map_or(Fate::Failed, Fate::Lost));
    }

    /// Sends `command`, and overlaps it with the stores before and after it where there is room.
    fn send_overlapping(
        &mut self,
        command: &mut Store,
        next: Option<Reading>,
    ) -> Result<StoreReply> {
        self.lease.check_promptly()?;
        let len = command.sent_len();
        if self.turn.has_room_for(len) {
            command.after = self.turn.pending_place();
        }
        if command.after.is_none() {
            self.await_earlier()?;
        }
        self.turn.stage = Stage::Closed;
        // The next thread's store will probably be about as long.
        let next = next.filter(|next| self.turn.has_room_for(2 * len) && self.has_successor(next));
        if next.is_none() && command.after.is_none() {
            return self.send_store(command);
        }

        let result = self.submit(command, len, next)?;
        // Any retry follows the earlier store's confirmation. It must not ask for the receipt too,
        // because a store during a slot migration leaves none.
        command.after = None;
        match result {
            Ok(reply @ StoreReply::Stored { .. }) => Ok(reply),
            Err(failure) if failure.delivery == Delivery::MaybeApplied => {
                if self.await_earlier().is_err() {
                    return Err(end_leases(&[&self.lease], &failure));
                }
                // Nothing renews the lease now, and pauses would add up along the turn. This
                // attempt therefore has none.
                let give_up_at = Retries::during_outage(&self.lease.state).give_up_at;
                let backend = &self.client.backend;
                let budget = backend.budget();
                let primaries = backend.primaries()?;
                let result = primaries.send(command, failure.delivery, budget, &budget);
                result.or_else(|failure| self.settle(command, failure, give_up_at))
            }
            Ok(StoreReply::Early) | Err(_) => {
                self.restart_watchdog();
                self.await_earlier()?;
                self.send_store(command)
            }
            Ok(refusal) => {
                // Losing the lease starts the client's next turn, so that has to wait too.
                let _ = self.await_earlier();
                Ok(refusal)
            }
        }
    }

    /// Makes one attempt at `command`, which sends `len` bytes, and hands off the `next` value
    /// before awaiting the reply. The stores of a turn take one multiplexer, so they normally stay
    /// in order.
    fn submit(
        &mut self,
        command: &mut Store,
        len: usize,
        next: Option<Reading>,
    ) -> Result<Result<StoreReply, Failure>> {
        self.join_watchdog()?;
        let backend = self.client.backend.clone();
        let budget = self.budget_for_store();
        command.releases = next.is_none();
        let primaries = backend.primaries()?;
        let reply = primaries.begin(command.clone(), budget, &mut Pipeline::eager());
        if let Some(reading) = next {
            let turn = self.turn.after_store(command.place, len, reading);
            self.pass_on(turn);
        }
        Ok(reply(budget))
    }

    /// Whether the next waiting thread can take over the lease together with `reading`.
    fn has_successor(&self, reading: &Reading) -> bool {
        let state = &self.lease.state;
        let offer = Offer {
            options: &state.request.options,
            as_of: Some(reading.as_of),
        };
        let registrations = state.registrations.lock();
        let head = registrations.queue_head.as_ref();
        head.is_some_and(|head| head.has_successor(offer))
            && can_hand_off(state, self.client.settings.local_handoff)
    }

    /// Hands the lease off with `turn`, unless the next thread has given up in the meantime. Unlike
    /// an ordinary handoff, this keeps the guard, because a retry may still need the lease.
    fn pass_on(&mut self, turn: ValueTurn) {
        // The next thread must not find this one in the wait-for graph.
        self.unbind();
        let state = &self.lease.state;
        if let Some(head) = &mut state.registrations.lock().queue_head
            && hand_off(head, state, None, turn)
        {
            self.turn.stage = Stage::HandedOff;
        }
    }

    /// Ends the lease, whose lock the script has released or a later thread holds.
    ///
    /// The lock was held until then, but the reply may have waited for replicas past the deadline.
    /// Moving that avoids the report of a loss. It is safe because nothing uses the lease any longer.
    fn conclude_release(&mut self) {
        let state = &self.lease.state;
        let now = state.context.clock.now();
        state.deadline.raise(now + state.policy().ttl());
        let verdict = interpret(Ok(Ownership::Held), Hazard::None, || None);
        self.end_used(None).conclude(verdict);
    }

    /// Sends `command`, and rides out an outage as a transaction does.
    fn send_store(&mut self, command: &mut Store) -> Result<StoreReply> {
        let state = self.lease.state.clone();
        let backend = self.client.backend.clone();
        let mut retries = Retries::during_outage(&state);
        loop {
            self.join_watchdog()?;
            let failure = match attempt(&backend, command, self.budget_for_store()) {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            if failure.delivery == Delivery::MaybeApplied {
                return self.settle(command, failure, retries.give_up_at);
            }
            if !failure.is_transient() || !retries.has_time_at(Instant::now()) {
                return Err(failure.error);
            }
            self.restart_watchdog();
            retries.pause()?;
        }
    }

    /// Nothing renews the lease during a store, so a dead connection must leave time for another.
    fn budget_for_store(&self) -> Budget {
        let timeouts = self.client.backend.config.timeouts;
        timeouts.budget_within(self.lease.state.remaining() / 2)
    }

    fn restart_watchdog(&mut self) {
        if let Some((slot, _)) = &mut self.held {
            *slot = self.client.starter.watch(self.lease.state.clone());
        }
    }

    /// Stops and joins the watchdog. Fails if the lease is lost.
    fn join_watchdog(&mut self) -> Result<()> {
        self.lease.check_promptly()?;
        let state = self.lease.state.clone();
        let watchdog = self.stop_watchdog();
        // A renewal times out before the lease does, so only a stalled thread stays unjoined.
        if let Some(unjoined) = watchdog.and_then(|watchdog| watchdog.join(state.remaining())) {
            let loss = state.lose(LossReason::Expired);
            let mut release = self.end_used(None);
            release.watchdog = Some(unjoined);
            let _ = release.send(None);
            return Err(loss);
        }
        self.lease.check_promptly()
    }

    /// Resends `command` after a `failure` that leaves its outcome unknown. The script either finds
    /// its receipt, or still holds the lock and writes for the first time. A receipt outlasts the
    /// lease, and the copy that finds it waits for the replicas again.
    fn settle(
        &self,
        command: &Store,
        mut failure: Failure,
        give_up_at: Instant,
    ) -> Result<StoreReply> {
        let state = &self.lease.state;
        let backend = &self.client.backend;
        let timeout = state.remaining().max(backend.config.timeouts.io);
        let mut retries = Retries::during_outage(state);
        retries.give_up_at = give_up_at.min(Instant::now() + timeout);
        let is_unreplicated = |failure: &Failure| failure.error.kind() == ErrorKind::Replication;
        loop {
            // A stalled server runs the first copy as soon as it resumes. The next one should be
            // waiting for it by then, before other clients push the receipt out. The same goes for
            // a stalled replica, which holds up their writes.
            let mut retry_at = Instant::now();
            if failure.cause != Cause::TimedOut && !is_unreplicated(&failure) {
                retry_at = retries.next_at();
            }
            let may_retry = failure.is_transient() && command.policy().is_retry_safe;
            if !may_retry
                || !retries.has_time_at(retry_at)
                || retries.pause_until(retry_at).is_err()
            {
                break;
            }
            failure = match backend.primaries()?.execute(command, backend.budget()) {
                Ok(reply @ StoreReply::Stored { .. }) => return Ok(reply),
                // This says nothing about the earlier copy, whose receipt may be gone.
                Ok(_) => break,
                Err(next) => next.after(Delivery::MaybeApplied),
            };
        }
        if is_unreplicated(&failure) {
            // The primary has the write, but `min_replicas` is not met.
            return Err(failure.into_write_error());
        }
        Err(end_leases(&[&self.lease], &failure))
    }
}

/// Sends `command`, and again without its release if the slot is migrating.
fn attempt(backend: &Backend, command: &mut Store, budget: Budget) -> Result<StoreReply, Failure> {
    command.is_migrating = false;
    let failure = match backend.primaries()?.execute(command, budget) {
        Err(failure) if failure.cause == Cause::Migrating => failure,
        result => return result,
    };
    if failure.delivery == Delivery::MaybeApplied {
        return Err(failure);
    }
    command.is_migrating = true;
    match backend.primaries()?.execute(command, backend.budget()) {
        // Only the whole script can look for a receipt, so only its reply proves a loss.
        Ok(StoreReply::NotHeld) => Err(failure),
        result => result,
    }
}
