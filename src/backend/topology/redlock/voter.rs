//! One Redlock node, and the requests that are on their way to it.
//!
//! Requests share one ordered queue, whose backlog is sent as one pipeline. They therefore reach
//! the node in order even when the caller has moved on with the votes of other nodes. A cleanup can
//! still overtake a blocked claim, or a request whose script was not cached. That request then
//! finds its owner ID gone, and is rolled back. Renewals have a queue of their own.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backend::background::{BackgroundWorker, CleanupTarget, Progress};
use crate::backend::budget::{Budget, Timeouts};
use crate::backend::config::NodeConfig;
use crate::backend::failure::{Cause, Failure};
use crate::backend::node::{BLOCKING_POOL_SIZE, Batcher, BlockingConnection, Node};
use crate::error::Delivery;
use crate::protocol::{
    Acquire, AcquireReply, Claim, Cleanup, Command, Keys, NoReply, Owner, Ownership, RemoveVote,
    RequestVote, Rollback, YieldVote,
};
use crate::timing::RECOVERY_DELAY;
use crate::worker::Worker;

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
}

/// Every outstanding request holds a reference to its voter.
pub(super) struct Voter {
    pub(super) node: Arc<Node>,
    timeouts: Timeouts,
    queue: Batcher,
    /// The threads that wait for the replies to blocked claims.
    blockers: Worker<Box<dyn FnOnce() + Send>>,
    background: BackgroundWorker<Node>,
    /// The owner IDs that still need a release or a rollback.
    owners: Mutex<HashMap<Owner, OwnerState>>,
    /// When and why the last request failed, if it did.
    last_failure: Mutex<Option<(Instant, Failure)>>,
}

impl Voter {
    pub(super) fn new(node: Node, config: &NodeConfig) -> Self {
        let node = Arc::new(node);
        Self {
            timeouts: config.timeouts,
            queue: node.ordered_queue(),
            blockers: Worker::new("leasehold-block").with_threads(BLOCKING_POOL_SIZE),
            background: BackgroundWorker::new(node.clone(), config),
            owners: Mutex::default(),
            last_failure: Mutex::default(),
            node,
        }
    }

    pub(super) fn has_pending(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1 || self.background.has_pending()
    }

    /// Returns the round-trip time, or `None` if the last request failed.
    pub(super) fn latency(&self) -> Option<Duration> {
        let has_failed = self.last_failure.lock().is_some();
        (!has_failed).then(|| self.node.endpoint.health.latency())
    }

    /// Returns the failure with which the node has just refused a connection, if none is open.
    fn refusal(&self) -> Option<Failure> {
        let (at, failure) = self.last_failure.lock().clone()?;
        let will_repeat = failure.is_turned_away || !failure.is_transient();
        let is_current = at.elapsed() < RECOVERY_DELAY && self.node.is_unreachable();
        (will_repeat && is_current).then(|| failure.with_delivery(Delivery::NotApplied))
    }

    /// Queues `command`, as [`Batcher::submit`] does.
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
        let voter = self.clone();
        self.queue.submit(command, budget, move |result| {
            let failure = result.as_ref().err().cloned();
            *voter.last_failure.lock() = failure.map(|failure| (Instant::now(), failure));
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
        let settle = self.track(&request.acquire, connection.is_some());
        let joins_queue = request.acquire.channel.is_some();
        let report = move |result: Result<AcquireReply<NoReply>, Failure>| {
            let is_granted = matches!(result, Ok(AcquireReply::Granted(_)));
            settle(Trace::of(&result, joins_queue || is_granted));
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
        let settle = self.track(&command.0.acquire, false);
        let joins_queue = command.0.acquire.channel.is_some();
        let report = move |result| settle(Trace::of(&result, joins_queue));
        self.submit(command, self.timeouts.budget(), report);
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
        self.node.execute(request, budget)
    }

    /// Records that a request is about to be sent. The returned function records what it has left.
    fn track<C>(
        self: &Arc<Self>,
        acquire: &Acquire<C>,
        is_blocked: bool,
    ) -> impl FnOnce(Trace) + Send + use<C> {
        let (voter, keys, owner) = (self.clone(), acquire.keys.clone(), acquire.owner);
        let mut owners = self.owners.lock();
        let state = owners.entry(owner).or_default();
        state.pending += 1;
        state.is_blocked |= is_blocked;
        move |trace| {
            if let Some(state) = voter.owners.lock().get_mut(&owner) {
                state.trace = state.trace.max(trace);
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

    /// Whether `cleanup` is needed here and likely to be confirmed soon.
    pub(super) fn is_worth_awaiting(&self, cleanup: &Cleanup) -> bool {
        let owner = cleanup.owner().without_attempt();
        let state = self.owners.lock().get(&owner).copied().unwrap_or_default();
        let is_expected = state.pending > 0 && !self.queue.has_backlog();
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

    fn send_cleanup(&self, cleanup: &Cleanup, budget: Budget) -> Result<Progress, Failure> {
        self.execute(&RemoveVote(cleanup.clone()), budget)?;
        // Even if this has removed a vote, another attempt may still be on its way.
        Ok(Progress::NeedsRepeat)
    }
}
