//! A release that writes shared values in the same script.
//!
//! Each watchdog is joined before each attempt, as for any release. But the lease ends only once
//! the script has a result, because a retry may still need it:
//!
//! | The attempts so far | Until the next one | Retried for |
//! |---|---|---|
//! | Have certainly not run, as on a full server | A new watchdog renews the lease | An outage |
//! | May have run | Nothing does, because the script's own release would look like a loss | The rest of the lease, but at least one I/O timeout |
//!
//! The first attempt may overlap with the stores of other threads, as `raw/value_turn.rs` explains.
//! Any further one waits until the earlier stores are confirmed.

use std::iter;
use std::time::Instant;

use super::RawGuard;
use super::commit::{Retries, end_leases, fence_of};
use super::release::{can_hand_off, hand_off, interpret, send_all};
use crate::backend::{Backend, Hazard};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{
    Change, Expected, Owner, Ownership, Store, StoreReply, ValueSpec, Write, holder_beside,
    mutex_conflict,
};
use crate::raw::local_queue::Offer;
use crate::raw::value_turn::{Fate, Reading, Stage, ValueTurn};
use crate::raw::{Lease, Queueing, RawLock, RawMultiGuard};
use crate::transport::{Budget, Bundle, Cause, Command, Failure, Subscriber};
use crate::wait::Wait;

/// The locks of one update. Dropping this releases those that are still held, in one round trip.
pub(crate) struct ValueGuard {
    /// The last lock that was taken. It carries the turn and the receipt, as if it were alone.
    anchor: RawGuard,
    others: Vec<RawGuard>,
}

impl Drop for ValueGuard {
    fn drop(&mut self) {
        let held = self.guards_mut().filter(|guard| guard.held.is_some());
        let releases: Vec<_> = held.map(|guard| guard.end_used(None)).collect();
        if !releases.is_empty() {
            let _ = send_all(releases, None);
        }
    }
}

impl ValueGuard {
    /// Acquires `locks`, from the last to the first. That one is the anchor, and every list of an
    /// update has this order.
    pub(crate) fn acquire(locks: &[(&RawLock, ValueSpec)], wait: &Wait) -> Result<Self> {
        if let [(lock, spec)] = locks {
            return Ok(Self {
                anchor: lock.lock(spec.clone(), Queueing::Local, wait)?,
                others: Vec::new(),
            });
        }
        let in_order: Vec<_> = locks.iter().rev().map(|it| it.0.clone()).collect();
        let spec = |index: usize| locks[locks.len() - 1 - index].1.clone();
        let set = RawMultiGuard::acquire(&in_order, spec, Queueing::Local, wait)?;
        let mut guards = set.into_guards().into_iter().rev();
        Ok(Self {
            anchor: guards.next().expect("an update has a value"),
            others: guards.collect(),
        })
    }

    fn guards_mut(&mut self) -> impl Iterator<Item = &mut RawGuard> {
        iter::once(&mut self.anchor).chain(&mut self.others)
    }

    pub(crate) fn leases(&self) -> Vec<&Lease> {
        let guards = iter::once(&self.anchor).chain(&self.others);
        guards.map(RawGuard::lease).collect()
    }

    /// Returns each value, if it has come with its lock. Fails if that of the anchor is already
    /// known not to have been stored.
    pub(crate) fn take_readings(&mut self) -> Result<Vec<Option<Reading>>> {
        if self.anchor.turn.pending_place().is_none() {
            self.catch_up()?;
        }
        // After an ordinary handoff, the next thread needs a transaction to read the value.
        if self.may_be_behind_shards() {
            self.anchor.turn.stage = Stage::Closed;
        }
        Ok(self
            .guards_mut()
            .map(|guard| guard.turn.take_reading())
            .collect())
    }

    /// Blocks until the earlier stores of the turn have a result. Fails if they have failed.
    pub(crate) fn catch_up(&mut self) -> Result<()> {
        let result = self.anchor.await_earlier();
        self.anchor.lease.delay_error(result)
    }

    /// Whether [`check_shard`](Self::check_shard) could fail.
    pub(crate) fn may_be_behind_shards(&self) -> bool {
        let primaries = self.anchor.client.backend.primaries();
        primaries.is_ok_and(|it| it.possible_proxy().is_some())
    }

    /// Fails if a proxy keeps the value at `key` on another server than the lock with `index`.
    /// The lock's scripts would then see a value that nobody else does.
    pub(crate) fn check_shard(&self, key: &str, index: usize, budget: Budget) -> Result<()> {
        let lease = self.leases()[index];
        let Some(node) = self.anchor.client.backend.primaries()?.possible_proxy() else {
            return Ok(());
        };
        let holder = node.query(&holder_beside(key, lease.keys()), budget)?;
        let holder = redis::from_redis_value::<String>(holder).unwrap_or_default();
        if Owner::parse(&holder) == Some(lease.state.owner()) {
            return Ok(());
        }
        lease.verify()?;
        let message = format!(
            "{} keeps a value and its lock on different servers",
            node.address()
        );
        let hint = "enable hash tags in the proxy, such as hash_tag: \"{}\" in twemproxy, and give \
                    the values of one update the same tag";
        Err(Error::new(ErrorKind::Unsupported, message).with_hint(hint))
    }

    /// Ends an update that writes nothing, and offers what it has read to the `next` thread. Fails
    /// if that value is not known to be stored.
    pub(crate) fn leave_unchanged(mut self, next: Option<Reading>) -> Result<()> {
        let lease = self.anchor.lease.clone();
        let result = self
            .try_pass_on(next)
            .and_then(|()| self.anchor.await_earlier());
        if self.anchor.turn.stage == Stage::HandedOff {
            self.anchor.conclude_release();
        }
        drop(self);
        lease.delay_error(result)
    }

    /// Hands the lease off with an unchanged value, if a thread is waiting for it.
    fn try_pass_on(&mut self, next: Option<Reading>) -> Result<()> {
        if let Some(reading) = next
            && self.anchor.lease.is_held()
            && self.has_successor(&reading)
        {
            self.join_watchdogs()?;
            self.pass_on(self.anchor.turn.after_read(reading));
        }
        Ok(())
    }

    /// Applies `writes`, which has one for each lock, if all values are as expected. Releases the
    /// locks, or hands the anchor off with its `next` value. Returns whether a deleted value
    /// existed.
    pub(crate) fn store(mut self, writes: Vec<Write>, next: Option<Reading>) -> Result<bool> {
        let lease = self.anchor.lease.clone();
        let mut command = Store {
            locks: self.leases().into_iter().map(fence_of).collect(),
            writes,
            client: self.anchor.client.backend.subscription.channel(),
            place: lease.state.acquisition.handoffs,
            after: None,
            releases: true,
            is_migrating: false,
        };
        let result = self.send_overlapping(&mut command, next);
        let lease_at = |index: usize| self.leases().get(index).copied().unwrap_or(&lease);
        let error = match result {
            Ok(StoreReply::Stored {
                existed,
                is_released,
                are_others_released,
            }) => {
                self.finish_stored(is_released, are_others_released);
                let is_change = |write: &Write| !matches!(write.change, Change::Keep);
                if command.writes.iter().any(is_change)
                    && let Some(failure) = lease.state.context.take_lost_reply()
                {
                    return Err(end_leases(&[], &failure).about(lease.subject()));
                }
                return Ok(existed);
            }
            Ok(StoreReply::Mutex) => mutex_conflict(&command.writes[0].key),
            Ok(StoreReply::Early) => Expected::unmet(),
            Ok(StoreReply::Changed(index)) => Expected::unmet().about(lease_at(index).subject()),
            Ok(StoreReply::NotHeld(index)) => match lease_at(index).check_promptly() {
                Ok(()) => lease_at(index).state.lose(LossReason::Revoked),
                Err(loss) => loss,
            },
            Err(error) => error,
        };
        self.finish_failed();
        lease.delay_error(Err(error.or_about(lease.subject())))
    }

    /// Ends the guard after its store. This releases any lock that has been neither released nor
    /// handed off.
    fn finish_stored(mut self, is_released: bool, are_others_released: bool) {
        // The earlier stores have been applied, whatever their own threads find out.
        self.anchor.turn.await_earlier();
        self.anchor.turn.decide(Fate::Stored);
        if is_released || self.anchor.turn.stage == Stage::HandedOff {
            self.anchor.conclude_release();
        }
        if are_others_released {
            self.others.iter_mut().for_each(RawGuard::conclude_release);
        }
    }

    /// Ends the guard after its store has failed. The fate comes first, because the end of a guard
    /// calls the logger, which may block.
    fn finish_failed(mut self) {
        if self.anchor.turn.stage != Stage::HandedOff {
            return;
        }
        let _ = self.anchor.await_earlier();
        if let Some(watchdog) = self.anchor.stop_watchdog() {
            watchdog.join(self.anchor.client.backend.config.timeouts.io);
        }
        let loss = self.anchor.lease.check_promptly().err();
        let reason = loss.and_then(|loss| loss.loss_reason());
        self.anchor
            .turn
            .decide(reason.map_or(Fate::Failed, Fate::Lost));
    }

    /// Sends `command`, and overlaps it with the stores before and after it where there is room.
    fn send_overlapping(
        &mut self,
        command: &mut Store,
        next: Option<Reading>,
    ) -> Result<StoreReply> {
        self.leases()
            .into_iter()
            .try_for_each(Lease::check_promptly)?;
        let len = command.sent_len();
        if self.anchor.turn.has_room_for(len) {
            command.after = self.anchor.turn.pending_place();
        }
        if command.after.is_none() {
            self.anchor.await_earlier()?;
        }
        self.anchor.turn.stage = Stage::Closed;
        // The next thread's store will probably be about as long.
        let next =
            next.filter(|next| self.anchor.turn.has_room_for(2 * len) && self.has_successor(next));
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
                if self.anchor.await_earlier().is_err() {
                    return Err(end_leases(&self.leases(), &failure));
                }
                // Nothing renews the lease now, and pauses would add up along the turn. This
                // attempt therefore has none.
                let give_up_at = Retries::during_outage(&self.anchor.lease.state).give_up_at;
                let backend = &self.anchor.client.backend;
                let budget = backend.budget();
                let primaries = backend.primaries()?;
                let result = primaries.send(command, failure.delivery, budget, &budget);
                result.or_else(|failure| self.settle(command, failure, give_up_at))
            }
            Ok(StoreReply::Early) | Err(_) => {
                self.guards_mut().for_each(RawGuard::restart_watchdog);
                self.anchor.await_earlier()?;
                self.send_store(command)
            }
            Ok(refusal) => {
                // Losing the lease starts the client's next turn, so that has to wait too.
                let _ = self.anchor.await_earlier();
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
        self.join_watchdogs()?;
        let backend = self.anchor.client.backend.clone();
        let budget = self.budget_for_store();
        command.releases = next.is_none();
        let primaries = backend.primaries()?;
        let reply = primaries.begin(command.clone(), budget, &mut Bundle::eager());
        if let Some(reading) = next {
            let turn = self.anchor.turn.after_store(command.place, len, reading);
            self.pass_on(turn);
        }
        Ok(reply(budget))
    }

    /// Whether the next waiting thread can take over the lease together with `reading`.
    fn has_successor(&self, reading: &Reading) -> bool {
        let state = &self.anchor.lease.state;
        let offer = Offer {
            options: &state.request.options,
            as_of: Some(reading.as_of),
        };
        let registrations = state.registrations.lock();
        let head = registrations.queue_head.as_ref();
        head.is_some_and(|head| head.has_successor(offer))
            && can_hand_off(state, self.anchor.client.settings.local_handoff)
    }

    /// Hands the lease off with `turn`, unless the next thread has given up in the meantime. Unlike
    /// an ordinary handoff, this keeps the guard, because a retry may still need the lease.
    fn pass_on(&mut self, turn: ValueTurn) {
        // The next thread must not find this one in the wait-for graph.
        self.anchor.unbind();
        let state = &self.anchor.lease.state;
        if let Some(head) = &mut state.registrations.lock().queue_head
            && hand_off(head, state, None, turn)
        {
            self.anchor.turn.stage = Stage::HandedOff;
        }
    }

    /// Sends `command`, and rides out an outage as a transaction does.
    fn send_store(&mut self, command: &mut Store) -> Result<StoreReply> {
        let state = self.anchor.lease.state.clone();
        let backend = self.anchor.client.backend.clone();
        let mut retries = Retries::during_outage(&state);
        loop {
            self.join_watchdogs()?;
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
            self.guards_mut().for_each(RawGuard::restart_watchdog);
            retries.pause()?;
        }
    }

    /// Nothing renews the lease during a store, so a dead connection must leave time for another.
    fn budget_for_store(&self) -> Budget {
        let timeouts = self.anchor.client.backend.config.timeouts;
        let remaining = self.leases().into_iter().map(|it| it.state.remaining());
        timeouts.budget_within(remaining.min().unwrap_or_default() / 2)
    }

    fn join_watchdogs(&mut self) -> Result<()> {
        self.guards_mut().try_for_each(RawGuard::join_watchdog)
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
        let state = &self.anchor.lease.state;
        let backend = &self.anchor.client.backend;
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
        Err(end_leases(&self.leases(), &failure))
    }
}

/// The steps of a store that concern one lock.
impl RawGuard {
    /// Ends the lease, whose lock the script has released or a later thread holds.
    ///
    /// The lock was held until then, but the reply may have waited for replicas past the deadline.
    /// Moving that avoids the report of a loss. It is safe because nothing uses the lease any
    /// longer.
    fn conclude_release(&mut self) {
        let state = &self.lease.state;
        let now = state.context.clock.now();
        state.deadline.raise(now + state.policy().ttl());
        let verdict = interpret(Ok(Ownership::Held), Hazard::None, || None);
        self.end_used(None).conclude(verdict);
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
        Ok(StoreReply::NotHeld(_)) => Err(failure),
        result => result,
    }
}
