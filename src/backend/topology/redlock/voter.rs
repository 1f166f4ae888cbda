//! One Redlock node, and the requests that are on their way to it.
//!
//! The requests of one lock share an ordered queue. They therefore reach the node in order even
//! when the caller has moved on with the votes of other nodes. A cleanup can still overtake a
//! blocked claim, or a request whose script was not cached. That request then finds its owner ID
//! gone, and is rolled back. Renewals have a queue of their own.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backend::background::{BackgroundWorker, CleanupTarget};
use crate::backend::budget::{Budget, Timeouts};
use crate::backend::config::NodeConfig;
use crate::backend::failure::{Cause, Failure};
use crate::backend::node::{
    Addressing, BLOCKING_POOL_SIZE, BlockingConnection, Node, OrderedQueues,
};
use crate::error::Delivery;
use crate::protocol::{
    Acquire, AcquireReply, Claim, Cleanup, Command, Keys, NoReply, Owner, Ownership, RaiseToken,
    RemoveVote, Renew, RequestVote, RestoreVote, Rollback, YieldVote,
};
use crate::timing::{RECOVERY_DELAY, ROLLBACK_REPEAT_DELAY};
use crate::util::worker::Worker;

/// Receives a node's reply.
pub(super) trait Report<R>: FnOnce(Result<R, Failure>) + Send + 'static {}

impl<R, F: FnOnce(Result<R, Failure>) + Send + 'static> Report<R> for F {}

/// What the requests of one owner ID may have left on the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Trace {
    #[default]
    Nothing,
    /// A vote or a place in the queue.
    Stored,
    /// A request has failed, but may still arrive, even after a cleanup.
    Indeterminate,
}

impl Trace {
    fn of<R>(result: &Result<R, Failure>, is_stored: bool) -> Self {
        match result {
            Ok(_) if is_stored => Self::Stored,
            Err(failure) if failure.delivery == Delivery::MaybeApplied => Self::Indeterminate,
            _ => Self::Nothing,
        }
    }
}

#[derive(Clone, Copy, Default)]
struct OwnerState {
    trace: Trace,
    /// The number of requests whose result is outstanding.
    pending: u32,
    /// Whether one of them is a blocked claim, which a cleanup can overtake.
    is_blocked: bool,
    /// The latest attempt for which the node has voted.
    vote: Option<u32>,
    /// Whether a renewal has since found that vote missing.
    is_missing: bool,
}

/// The result of the most recent request that has one. Results arrive out of order, and the timeout
/// of an old connection must not hide that a newer one works.
#[derive(Default)]
struct LatestResult {
    submitted_at: Option<Instant>,
    /// When and why the request failed, if it did.
    failure: Option<(Instant, Failure)>,
}

impl LatestResult {
    fn record(&mut self, submitted_at: Instant, failure: Option<&Failure>) {
        if Some(submitted_at) >= self.submitted_at {
            self.submitted_at = Some(submitted_at);
            self.failure = failure.map(|failure| (Instant::now(), failure.clone()));
        }
    }
}

/// Every outstanding request holds a reference to its voter.
pub(super) struct Voter {
    pub(super) node: Arc<Node>,
    timeouts: Timeouts,
    queues: OrderedQueues,
    /// The threads that wait for the replies to blocked claims.
    blockers: Worker<Box<dyn FnOnce() + Send>>,
    background: BackgroundWorker<Node>,
    /// The owner IDs that still need a release or a rollback.
    owners: Mutex<HashMap<Owner, OwnerState>>,
    latest: Mutex<LatestResult>,
}

impl Voter {
    pub(super) fn new(node: Node, config: &NodeConfig) -> Self {
        let node = Arc::new(node);
        Self {
            timeouts: config.timeouts,
            queues: node.ordered_queues(config.pool_size),
            blockers: Worker::new("leasehold-block").with_threads(BLOCKING_POOL_SIZE),
            background: BackgroundWorker::new(node.clone(), config),
            owners: Mutex::default(),
            latest: Mutex::default(),
            node,
        }
    }

    pub(super) fn has_pending(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1 || self.background.has_pending()
    }

    /// Returns the round-trip time, or `None` if the last request failed.
    pub(super) fn latency(&self) -> Option<Duration> {
        let has_failed = self.latest.lock().failure.is_some();
        (!has_failed).then(|| self.node.endpoint.health.latency())
    }

    /// Returns the failure with which the node has just refused a connection, if none is open.
    fn refusal(&self) -> Option<Failure> {
        let (at, failure) = self.latest.lock().failure.clone()?;
        let will_repeat = failure.is_turned_away || !failure.is_transient();
        let is_current = at.elapsed() < RECOVERY_DELAY && self.node.is_unreachable();
        (will_repeat && is_current).then(|| failure.with_delivery(Delivery::NotApplied))
    }

    /// Queues `command`, as [`OrderedQueues::submit`] does.
    pub(super) fn submit<C: Command>(
        self: &Arc<Self>,
        command: C,
        budget: Budget,
        report: impl Report<C::Reply>,
    ) {
        // Locks still succeed on the other nodes, so no caller would slow down the reconnects.
        if let Some(failure) = self.refusal() {
            return report(Err(failure));
        }
        let (voter, submitted_at) = (self.clone(), Instant::now());
        self.queues.submit(command, budget, move |result| {
            voter
                .latest
                .lock()
                .record(submitted_at, result.as_ref().err());
            report(result);
        });
    }

    /// Asks for this node's vote, as a blocked claim if that is wanted and possible. Whatever the
    /// result, [`clean_up`](Self::clean_up) must follow.
    pub(super) fn request_vote<C: Claim>(
        self: &Arc<Self>,
        request: RequestVote<C>,
        may_block: bool,
        budget: Budget,
        report: impl Report<AcquireReply<NoReply>>,
    ) {
        let connection = may_block.then(|| self.prepare_to_block()).flatten();
        let Acquire { keys, owner, .. } = &request.acquire;
        let settle = self.track(keys, *owner, connection.is_some());
        let (joins_queue, attempt) = (request.acquire.channel.is_some(), request.attempt);
        let report = move |result: Result<AcquireReply<NoReply>, Failure>| {
            let is_granted = matches!(result, Ok(AcquireReply::Granted(_)));
            let trace = Trace::of(&result, joins_queue || is_granted);
            settle(trace, is_granted.then_some(attempt));
            report(result);
        };
        match connection {
            Some(connection) => {
                let voter = self.clone();
                let claim = move || report(voter.claim(connection, &request, budget));
                let _ = self.blockers.sender().send(Box::new(claim));
            }
            None => self.submit(request, budget, report),
        }
    }

    /// Sends a yield without waiting for it. If it fails, the next attempt or the cleanup yields.
    pub(super) fn yield_vote<C: Claim>(self: &Arc<Self>, command: YieldVote<C>) {
        let acquire = &command.0.acquire;
        let settle = self.track(&acquire.keys, acquire.owner, false);
        let joins_queue = acquire.channel.is_some();
        let report = move |result| settle(Trace::of(&result, joins_queue), None);
        self.submit(command, self.timeouts.budget(), report);
    }

    /// Sends the second round of an attempt. It counts as a request of its owner ID, because the
    /// cleanup would otherwise mistake it for a backlog and not wait for this node.
    pub(super) fn raise_token(
        self: &Arc<Self>,
        command: RaiseToken,
        budget: Budget,
        report: impl Report<Ownership>,
    ) {
        let settle = self.track(&command.keys, command.owner.without_attempt(), false);
        self.submit(command, budget, move |result| {
            settle(Trace::Nothing, None);
            report(result);
        });
    }

    /// Sends a renewal, and notes whether the node has the vote, even if the reply comes too late
    /// for the caller.
    pub(super) fn renew(
        self: &Arc<Self>,
        renew: Renew,
        budget: Budget,
        report: impl Report<Ownership>,
    ) {
        let (voter, owner) = (Arc::downgrade(self), renew.owner);
        self.node.renewals.submit(renew, budget, move |result| {
            if let (Ok(ownership), Some(voter)) = (&result, voter.upgrade())
                && let Some(state) = voter.owners.lock().get_mut(&owner.without_attempt())
            {
                state.is_missing = *ownership == Ownership::NotHeld;
                if !state.is_missing {
                    state.vote = owner.attempt;
                }
            }
            report(result);
        });
    }

    /// Asks the node to restore a holder's vote, unless it has it or may be about to grant it.
    ///
    /// Only the watchdog calls this. It is joined before the cleanup begins, so the cleanup follows
    /// this request in the queue.
    pub(super) fn restore_vote(self: &Arc<Self>, command: &RestoreVote) {
        let (owner, attempt) = (
            command.holder.owner.without_attempt(),
            command.holder.owner.attempt,
        );
        let lacks_vote =
            |state: &OwnerState| (state.vote != attempt || state.is_missing) && state.pending == 0;
        if !self.owners.lock().get(&owner).is_some_and(lacks_vote) {
            return;
        }
        let settle = self.track(&command.keys, owner, false);
        self.submit(command.clone(), self.timeouts.budget(), move |result| {
            let is_held = matches!(result, Ok(Ownership::Held));
            settle(Trace::of(&result, is_held), attempt.filter(|_| is_held));
        });
    }

    /// Returns a connection for a blocked claim. A thread is free whenever a connection is.
    fn prepare_to_block(&self) -> Option<BlockingConnection> {
        if self.latency().is_none() || !self.node.favors_blocking() {
            return None;
        }
        let started = self.blockers.start(|inbox| {
            while let Ok(claim) = inbox.messages.recv() {
                claim();
            }
        });
        started.ok().and_then(|()| self.node.blocking.try_get())
    }

    /// Sends a blocked claim, or an ordinary request if that does not work.
    fn claim<C: Claim>(
        &self,
        connection: BlockingConnection,
        request: &RequestVote<C>,
        budget: Budget,
    ) -> Result<AcquireReply<NoReply>, Failure> {
        // The caller may win on other nodes, and release before this claim has arrived.
        let is_queued = || self.owners.lock().contains_key(&request.acquire.owner);
        if let (Some(connection), Some(wake_key)) = (connection.open(budget), request.wake_key()) {
            match connection.claim(request, &wake_key, is_queued, budget) {
                Err(failure) if failure.delivery == Delivery::NotApplied => {}
                result => return result,
            }
        }
        // A cleanup does not wait for this request, so a timeout has to close its socket.
        self.node.execute_alone(Addressing::Direct, request, budget)
    }

    /// Records that a request is about to be sent. The returned function records what it has left,
    /// and the attempt for which it has won the vote.
    fn track(
        self: &Arc<Self>,
        keys: &Arc<Keys>,
        owner: Owner,
        is_blocked: bool,
    ) -> impl FnOnce(Trace, Option<u32>) + Send + use<> {
        let (voter, keys) = (self.clone(), keys.clone());
        let mut owners = self.owners.lock();
        let state = owners.entry(owner).or_default();
        state.pending += 1;
        state.is_blocked |= is_blocked;
        move |trace, vote| {
            if let Some(state) = voter.owners.lock().get_mut(&owner) {
                state.trace = state.trace.max(trace);
                state.vote = state.vote.max(vote);
                state.is_missing &= vote.is_none();
                state.pending -= 1;
                if is_blocked {
                    state.is_blocked = false;
                }
                return;
            }
            // The cleanup may have overtaken this request. No holder counts on its vote, because an
            // owner ID ends with its cleanup.
            if trace != Trace::Nothing {
                voter.send_cleanup(Cleanup::Rollback(Rollback { keys, owner }), trace, drop);
            }
        }
    }

    /// Whether the node has ever voted for the attempt with which `holder` won.
    pub(super) fn has_voted_for(&self, holder: Owner) -> bool {
        let owners = self.owners.lock();
        owners
            .get(&holder.without_attempt())
            .is_some_and(|state| state.vote == holder.attempt)
    }

    /// Whether `cleanup` is needed here and likely to be confirmed soon.
    pub(super) fn is_worth_awaiting(&self, cleanup: &Cleanup) -> bool {
        let owner = cleanup.owner().without_attempt();
        let state = self.owners.lock().get(&owner).copied().unwrap_or_default();
        // A node that is still busy with other requests has fallen behind the quorum.
        let is_expected = state.pending > 0 && self.queues.outstanding() <= state.pending as usize;
        self.latency().is_some() && (state.trace == Trace::Stored || is_expected)
    }

    /// Sends a release or a rollback, and continues in the background if anything may remain.
    pub(super) fn clean_up(self: &Arc<Self>, cleanup: Cleanup, report: impl Report<Ownership>) {
        let owner = cleanup.owner().without_attempt();
        let mut owners = self.owners.lock();
        let state = owners.get(&owner).copied().unwrap_or_default();
        let is_untouched = state.pending == 0 && state.trace == Trace::Nothing;
        // A blocked claim may run after this cleanup, so it must find its owner gone.
        if is_untouched || state.is_blocked {
            owners.remove(&owner);
        }
        drop(owners);
        // After a plain refusal, as for most failures of `try_lock`, there is nothing to roll back.
        if is_untouched && self.latency().is_some() && matches!(cleanup, Cleanup::Rollback(_)) {
            report(Ok(Ownership::NotHeld));
        } else {
            self.send_cleanup(cleanup, state.trace, report);
        }
    }

    /// Sends `cleanup`, given the `trace` that its owner ID is known to have left.
    ///
    /// The reply removes the owner ID from `owners`. By then, the requests ahead of it in the queue
    /// have added their traces, so the entry tells whether to continue in the background. Where no
    /// such request matters, [`clean_up`](Self::clean_up) has already removed the entry.
    fn send_cleanup(
        self: &Arc<Self>,
        cleanup: Cleanup,
        trace: Trace,
        report: impl Report<Ownership>,
    ) {
        let (voter, command) = (self.clone(), RemoveVote(cleanup.clone()));
        // The request continues if the caller has less time.
        self.submit(command, self.timeouts.budget(), move |result| {
            let (keys, owner) = (cleanup.keys().clone(), cleanup.owner().without_attempt());
            let state = voter.owners.lock().remove(&owner).unwrap_or_default();
            if matches!(&result, Err(failure) if failure.cause == Cause::TimedOut) {
                voter.node.endpoint.health.record_timeout();
            }
            match (trace.max(state.trace), &result) {
                (Trace::Nothing, _) | (Trace::Stored, Ok(_)) => {}
                (_, Err(_)) => voter.background.submit(cleanup, None),
                (Trace::Indeterminate, Ok(_)) => {
                    let rollback = Cleanup::Rollback(Rollback { keys, owner });
                    voter.background.submit(rollback, None);
                }
            }
            report(result);
        });
    }
}

impl CleanupTarget for Node {
    fn node_address(&self, _: &Keys) -> Arc<str> {
        self.address()
    }

    fn send_cleanup(&self, cleanup: &Cleanup, budget: Budget) -> Result<(), Failure> {
        let command = RemoveVote(cleanup.clone());
        self.execute_alone(Addressing::Direct, &command, budget)
            .map(drop)
    }

    fn pipeline_cleanups(&self, cleanups: &[&Cleanup], budget: Budget) -> usize {
        let script = |cleanup: &&Cleanup| RemoveVote(Cleanup::clone(cleanup)).invocation();
        self.pipeline(cleanups.iter().map(script), budget)
    }

    /// Even if a cleanup has removed a vote, another attempt may still be on its way.
    fn repeat_after(&self, _: &Cleanup) -> Option<Duration> {
        Some(ROLLBACK_REPEAT_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_of_an_older_request_is_ignored() {
        let (mut latest, old) = (LatestResult::default(), Instant::now());
        let (new, timeout) = (
            old + RECOVERY_DELAY,
            Failure::timed_out("a", Delivery::MaybeApplied),
        );
        latest.record(new, None);
        latest.record(old, Some(&timeout));
        assert!(latest.failure.is_none());
        latest.record(new, Some(&timeout));
        latest.record(old, None);
        assert!(latest.failure.is_some());
    }
}
