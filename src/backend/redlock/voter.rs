//! Sends one Redlock node its requests, and makes sure that they leave nothing behind.
//!
//! A caller holds a lock once a majority of the nodes, a *quorum*, has granted it. Each grant is a
//! *vote*. If a node refuses a caller that wants to wait, it adds it to the lock's *wait queue*. A
//! caller asks under a random *owner ID*, in numbered *attempts*, and *yields* the votes of an
//! attempt that fails. Every owner ID ends with a *cleanup*, which removes its vote and its place
//! in the wait queue. That is a release if the caller has used the lock, and otherwise a rollback.
//!
//! The caller moves on as soon as a quorum has replied, so it may begin its cleanup while a slow
//! node has yet to see its first request. A vote that is granted after the cleanup belongs to
//! nobody, and keeps the node from voting for anyone else until it expires. To prevent that, a
//! [`Voter`] keeps an [`OwnerState`] for each owner ID, and sends its requests through one
//! multiplexer, which keeps them in order. A cleanup therefore runs last, unless the request is on
//! another connection:
//!
//! | The request | Defense |
//! |---|---|
//! | Is a blocked claim | [`Voter::clean_up`], then [`PendingRequest::settle`] |
//! | Has lost its connection, but is still in the network | [`Trace::Indeterminate`] |
//!
//! A *blocked claim* is an attempt that the next waiter sends in advance. It waits on the node
//! behind a `BLPOP` until the lock is released, so it needs a connection of its own. Renewals have
//! their own connection too, but they never create a vote.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backend::background::{BackgroundWorker, CleanupTarget};
use crate::backend::follow_up::{FollowUp, Hazard, Origin, follow_up};
use crate::error::Delivery;
use crate::protocol::{
    Acquire, AcquireReply, AcquireSpec, Cleanup, Keys, NoReply, Owner, Ownership, RaiseToken,
    RemoveVote, Renew, RequestVote, RestoreVote, Rollback, YieldVote,
};
use crate::timing::RECOVERY_DELAY;
use crate::transport::{
    BlockingConnection, Budget, Bundle, Cause, Command, Failure, Node, PendingReply, Timeouts,
};
use crate::util::counter::{Counted, Counter};
use crate::util::worker::Worker;

/// Callers do not wait for a slow node, so its backlog needs a limit.
const MAX_BACKLOG: usize = 4096;

/// Receives a node's reply.
///
/// It usually runs on another thread, but a request that fails at once calls it on the current one.
/// Never hold a mutex that it needs while submitting a request.
pub(super) trait OnVote<R>: FnOnce(Result<R, Failure>) + Send + 'static {}

impl<R, F: FnOnce(Result<R, Failure>) + Send + 'static> OnVote<R> for F {}

/// What the requests of one owner ID may have left on the node, from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Trace {
    #[default]
    Nothing,
    /// A vote or a place in the wait queue. One confirmed cleanup removes it for good.
    Stored,
    /// A request has failed, but may still arrive, so one confirmed cleanup is not enough:
    ///
    /// 1. An attempt times out or loses its connection while it is still in the network.
    /// 2. The cleanup arrives on a new connection, finds nothing to remove, and is confirmed.
    /// 3. The attempt arrives, and the node grants it.
    ///
    /// No reply tells us of that vote. The background worker therefore follows the cleanup with a
    /// rollback, which it repeats after a delay.
    ///
    /// It would be unsafe to roll back as soon as the request fails. The caller may win on the
    /// other nodes, and a renewal may then count the vote that the rollback is about to remove.
    Indeterminate,
}

impl Trace {
    /// Returns the trace of one request. `is_stored` is whether a reply means that it has left one.
    fn of<R>(result: &Result<R, Failure>, is_stored: bool) -> Self {
        match result {
            Ok(_) if is_stored => Self::Stored,
            Err(failure) if failure.delivery == Delivery::MaybeApplied => Self::Indeterminate,
            _ => Self::Nothing,
        }
    }
}

/// What one owner ID has on the node, and on its way there.
///
/// The first three fields, and whether [`Voter::owners`] has an entry at all, decide what a cleanup
/// has to do:
///
/// | State | `pending` | `trace` | `is_blocked` | [`Voter::clean_up`] removes the entry |
/// |---|---|---|---|---|
/// | Untouched | 0 | `Nothing` | `false` | At once, and may skip a rollback |
/// | Settled | 0 | Any other | `false` | When the cleanup has a result |
/// | In flight | 1 or more | Any | `false` | When the cleanup has a result |
/// | Blocked | 1 or more | Any | `true` | At once |
/// | Absent | | | | There is none. It acts as for Untouched. |
///
/// These are the transitions:
///
/// | From | Event | To |
/// |---|---|---|
/// | Absent, Untouched, Settled | A request is submitted | In flight |
/// | Any but Blocked | A blocked claim is sent | Blocked |
/// | Blocked | The claim has a result, and other requests are pending | In flight |
/// | In flight, Blocked | The last pending request has a result | Untouched or Settled |
/// | Any | The cleanup removes the entry | Absent |
/// | Absent | A request has a result | Absent, with a rollback if it has left a trace |
///
/// An owner ID is absent before its first request and after its cleanup, and it is never used
/// again. A result that finds no entry therefore knows that the cleanup has not waited for it.
///
/// The last two fields do not affect what a cleanup sends. They say whether a holder has this
/// node's vote:
///
/// | `vote` | `is_missing` | Meaning |
/// |---|---|---|
/// | The attempt that won | `false` | The node has the vote, as far as we know. |
/// | The attempt that won | `true` | The node has lost the vote, for example in a restart. |
/// | An earlier one, or `None` | Any | The node has never confirmed the vote. |
#[derive(Clone, Copy, Default)]
struct OwnerState {
    /// The worst trace of any request so far. Not even a yield lowers it.
    trace: Trace,
    /// The number of requests whose result is outstanding, other than renewals and cleanups.
    pending: u32,
    /// Whether one of them is a blocked claim. A caller makes at most one.
    is_blocked: bool,
    /// The latest attempt for which the node has voted.
    vote: Option<u32>,
    /// Whether a renewal has since found the holder's vote missing.
    is_missing: bool,
}

impl OwnerState {
    /// Whether the owner ID has nothing on the node, and nothing on its way there.
    fn is_untouched(&self) -> bool {
        self.pending == 0 && self.trace == Trace::Nothing
    }

    /// Whether the node should be asked to restore the vote of a holder that won with `attempt`.
    ///
    /// A pending request may be about to win that vote. Waiting for its result also keeps the
    /// watchdog from adding to the backlog of a slow node in every round.
    fn needs_restore(&self, attempt: Option<u32>) -> bool {
        let has_vote = self.vote == attempt && !self.is_missing;
        !has_vote && self.pending == 0
    }

    fn record_renewal(&mut self, attempt: Option<u32>, ownership: Ownership) {
        if ownership == Ownership::NotHeld {
            self.is_missing = true;
        } else {
            self.is_missing = false;
            // This is news if the reply that granted the vote was lost.
            self.vote = attempt;
        }
    }
}

/// A request that [`OwnerState::pending`] counts until it is [settled](Self::settle).
#[must_use]
struct PendingRequest {
    voter: Arc<Voter>,
    keys: Arc<Keys>,
    owner: Owner,
    is_blocked: bool,
    _unfinished: Counted,
}

impl PendingRequest {
    /// Records the `trace` that the request has left, and the attempt for which it won the `vote`.
    ///
    /// Call this before reporting the result, so that a caller that acts on it finds it recorded.
    fn settle(self, trace: Trace, vote: Option<u32>) {
        if let Some(state) = self.voter.owners.lock().get_mut(&self.owner) {
            state.trace = state.trace.max(trace);
            // The result of a blocked claim can follow that of a later attempt.
            state.vote = state.vote.max(vote);
            if vote.is_some() {
                state.is_missing = false;
            }
            state.pending -= 1;
            if self.is_blocked {
                state.is_blocked = false;
            }
            return;
        }

        // The entry is gone, so the cleanup may have overtaken a blocked claim:
        //
        // 1. The claim is waiting on this node, and the caller wins or gives up without it.
        // 2. The cleanup finds nothing to remove.
        // 3. The claim wakes up, and the node grants it or adds it to the wait queue.
        //
        // Nobody else would remove what it has left, so it sends a rollback of its own. That cannot
        // take a vote from a holder, because an owner ID ends with its cleanup.
        if trace != Trace::Nothing {
            let rollback = Cleanup::Rollback(Rollback {
                keys: self.keys,
                owner: self.owner,
            });
            self.voter.send_cleanup(rollback, trace, drop);
        }
    }
}

/// One client's view of one node, shared by all of its locks.
pub(super) struct Voter {
    pub(super) node: Arc<Node>,
    timeouts: Timeouts,
    /// The threads that wait for the replies to blocked claims.
    blockers: Worker<Box<dyn FnOnce() + Send>>,
    /// Retries cleanups on this node alone.
    pub(super) background: Arc<BackgroundWorker>,
    /// The owner IDs that still need a cleanup. They are stored without an attempt number.
    owners: Mutex<HashMap<Owner, OwnerState>>,
    /// When and why the node failed, unless it has replied since. Renewals and blocked claims do
    /// not count.
    failure: Mutex<Option<(Instant, Failure)>>,
    /// The requests whose result has not been handled yet, other than renewals.
    unfinished: Counter,
}

impl Voter {
    pub(super) fn new(node: Node, timeouts: Timeouts, max_ttl: Option<Duration>) -> Self {
        let node = Arc::new(node);
        Self {
            timeouts,
            blockers: Worker::new("leasehold-block").with_threads(BlockingConnection::MAX),
            background: BackgroundWorker::new(node.clone(), Arc::default(), timeouts, max_ttl),
            owners: Mutex::default(),
            failure: Mutex::default(),
            unfinished: Counter::default(),
            node,
        }
    }

    /// Whether a request or a background cleanup is unfinished, so that `Client::flush` must wait.
    ///
    /// A request hands its cleanup to the background worker while it still counts as unfinished, so
    /// that count has to be read first.
    pub(super) fn has_pending(&self) -> bool {
        self.unfinished.get() > 0 || self.background.has_pending()
    }

    /// Returns the round-trip time, or `None` if the latest request has failed.
    pub(super) fn latency(&self) -> Option<Duration> {
        if self.failure.lock().is_some() {
            return None;
        }
        Some(self.node.latency())
    }

    /// Fails if the node has a full backlog, or if it has just turned a connection away and would do so
    /// again, as with a wrong password or a connection limit.
    ///
    /// Locks still succeed on the other nodes, so no caller backs off. Without this check, the
    /// backlog would keep growing, or the node would be dialed for every request.
    fn check_ready(&self) -> Result<(), Failure> {
        if self.node.backlog() >= MAX_BACKLOG {
            return Err(self.node.timed_out(Delivery::NotApplied));
        }
        if let Some((failed_at, failure)) = &*self.failure.lock()
            && (failure.is_turned_away || !failure.is_transient())
            && failed_at.elapsed() < RECOVERY_DELAY
            && self.node.is_unreachable()
        {
            return Err(failure.clone().with_delivery(Delivery::NotApplied));
        }
        Ok(())
    }

    /// Sends `command` after the earlier requests, without waiting for the result. It fails at once
    /// unless the node is [ready](Self::check_ready).
    pub(super) fn submit<C: Command>(
        self: &Arc<Self>,
        command: C,
        budget: Budget,
        on_vote: impl OnVote<C::Reply>,
    ) {
        match self.check_ready() {
            Ok(()) => self.send(command, budget, on_vote),
            Err(failure) => on_vote(Err(failure)),
        }
    }

    fn send<C: Command>(
        self: &Arc<Self>,
        command: C,
        budget: Budget,
        on_vote: impl OnVote<C::Reply>,
    ) {
        let voter = self.clone();
        let unfinished = self.unfinished.add();
        self.node.submit(command, budget, move |result| {
            voter.record_result(&result);
            on_vote(result);
            drop(unfinished);
        });
    }

    fn record_result<R>(&self, result: &Result<R, Failure>) {
        let mut latest = self.failure.lock();
        match result {
            Ok(_) => *latest = None,
            // The multiplexer reports a timeout for a request that it discards instead of resending
            // it. If that replaced a lockout, `check_ready` would let the next requests dial again.
            Err(failure) if latest.is_some() && !failure.is_informative() => {}
            Err(failure) => *latest = Some((Instant::now(), failure.clone())),
        }
    }

    /// Asks for this node's vote, as a blocked claim if that is wanted and possible. Whatever the
    /// result, [`clean_up`](Self::clean_up) must follow.
    pub(super) fn request_vote<S: AcquireSpec>(
        self: &Arc<Self>,
        request: RequestVote<S>,
        wants_to_block: bool,
        budget: Budget,
        on_vote: impl OnVote<AcquireReply<NoReply>>,
    ) {
        let connection = if wants_to_block {
            self.prepare_to_block(budget)
        } else {
            None
        };
        let Acquire { keys, owner, .. } = &request.acquire;
        let pending = self.track(keys, *owner, connection.is_some());
        let joins_queue = request.acquire.channel.is_some();
        let attempt = request.attempt;
        let on_vote = move |result: Result<AcquireReply<NoReply>, Failure>| {
            if matches!(result, Ok(AcquireReply::Granted(_))) {
                pending.settle(Trace::Stored, Some(attempt));
            } else {
                pending.settle(Trace::of(&result, joins_queue), None);
            }
            on_vote(result);
        };
        match connection {
            Some(connection) => {
                let voter = self.clone();
                let claim = move || voter.claim(connection, request, budget, on_vote);
                let _ = self.blockers.sender().send(Box::new(claim));
            }
            None => self.submit(request, budget, on_vote),
        }
    }

    /// Gives back the vote of an attempt that has lost, without waiting for the result. If that
    /// fails, the next attempt replaces the vote, or the cleanup removes it.
    pub(super) fn yield_vote<S: AcquireSpec>(self: &Arc<Self>, command: YieldVote<S>) {
        let acquire = &command.0.acquire;
        let pending = self.track(&acquire.keys, acquire.owner, false);
        // A yield puts a waiter back in the wait queue, so it can leave a trace too.
        let joins_queue = acquire.channel.is_some();
        let on_vote = move |result| pending.settle(Trace::of(&result, joins_queue), None);
        self.submit(command, self.timeouts.budget(), on_vote);
    }

    /// Sends the second round of an attempt that has won, which stores the agreed fencing token.
    ///
    /// It leaves nothing to clean up, but must count as pending all the same:
    ///
    /// 1. This node's vote is late, and the second round is queued behind it.
    /// 2. The caller gets the lock from the other nodes, and releases it.
    /// 3. [`is_worth_awaiting`](Self::is_worth_awaiting) finds more requests outstanding than the
    ///    owner ID has pending, and mistakes that for a backlog.
    ///
    /// The release would return without this node, and a program that then exits would leave the
    /// late vote behind.
    pub(super) fn raise_token(
        self: &Arc<Self>,
        command: RaiseToken,
        budget: Budget,
        on_vote: impl OnVote<Ownership>,
    ) {
        let pending = self.track(&command.keys, command.owner.without_attempt(), false);
        self.submit(command, budget, move |result| {
            pending.settle(Trace::Nothing, None);
            on_vote(result);
        });
    }

    /// Sends a renewal, and records whether the node has the vote.
    ///
    /// That has to happen here, because the caller stops listening once a quorum has replied. If
    /// this node has lost the vote and nobody records it, the vote is never restored, and the lock
    /// survives one failure fewer.
    pub(super) fn renew(
        self: &Arc<Self>,
        renew: Renew,
        budget: Budget,
        on_vote: impl OnVote<Ownership>,
    ) {
        let voter = self.clone();
        let owner = renew.owner;
        self.node.submit(renew, budget, move |result| {
            if let Ok(ownership) = &result
                && let Some(state) = voter.owners.lock().get_mut(&owner.without_attempt())
            {
                state.record_renewal(owner.attempt, *ownership);
            }
            on_vote(result);
        });
    }

    /// Asks the node to restore a holder's vote, unless it has it or may be about to grant it.
    ///
    /// Only the watchdog, the thread that renews the lease, calls this. It is joined before the
    /// cleanup begins, so the cleanup follows this request in the multiplexer. For the same
    /// reason, the entry cannot disappear between the check and `track`, which would recreate it.
    pub(super) fn restore_vote(self: &Arc<Self>, command: &RestoreVote) {
        let owner = command.holder.owner.without_attempt();
        let attempt = command.holder.owner.attempt;
        let state = self.owners.lock().get(&owner).copied();
        if !state.is_some_and(|state| state.needs_restore(attempt)) {
            return;
        }
        let pending = self.track(&command.keys, owner, false);
        self.submit(command.clone(), self.timeouts.budget(), move |result| {
            if matches!(result, Ok(Ownership::Held)) {
                pending.settle(Trace::Stored, attempt);
            } else {
                pending.settle(Trace::of(&result, false), None);
            }
        });
    }

    /// Returns a connection for a blocked claim, or `None` if the attempt should be an ordinary
    /// request. There are as many threads as connections, so a claim does not wait for another.
    fn prepare_to_block(&self, budget: Budget) -> Option<BlockingConnection> {
        if self.latency().is_none() || !self.node.favors_blocking() {
            return None;
        }
        let started = self.blockers.start(|inbox| {
            while let Ok(claim) = inbox.messages.recv() {
                claim();
            }
        });
        if started.is_err() {
            return None;
        }
        self.node.blocking_connection(budget)
    }

    /// Sends a blocked claim, and waits for the reply. If blocking does not work, it sends the same
    /// attempt as an ordinary request.
    fn claim<S: AcquireSpec>(
        self: &Arc<Self>,
        connection: BlockingConnection,
        request: RequestVote<S>,
        budget: Budget,
        on_vote: impl OnVote<AcquireReply<NoReply>>,
    ) {
        // If a claim is granted although nothing ended its `BLPOP`, the connection concludes that
        // wakeups do not work on this node, and suspends blocked claims. `is_queued` rules out a
        // harmless cause:
        //
        // 1. The caller wins on the other nodes, and releases before this claim has arrived.
        // 2. The release takes it out of this node's wait queue, so nobody will wake it.
        // 3. The `BLPOP` times out, and the claim finds the lock free.
        let is_queued = || self.owners.lock().contains_key(&request.acquire.owner);
        let claim = |connection: BlockingConnection| {
            connection.claim(&request, &request.wake_key(), is_queued, budget, &budget)
        };
        match connection.open(budget).and_then(claim) {
            Some(result) => on_vote(result),
            None => self.submit(request, budget, on_vote),
        }
    }

    /// Counts a request of `owner` as pending. Call this before sending the request, because a
    /// result that finds no entry takes the owner ID to have ended, and rolls back its vote.
    fn track(self: &Arc<Self>, keys: &Arc<Keys>, owner: Owner, is_blocked: bool) -> PendingRequest {
        let mut owners = self.owners.lock();
        let state = owners.entry(owner).or_default();
        state.pending += 1;
        if is_blocked {
            state.is_blocked = true;
        }
        PendingRequest {
            voter: self.clone(),
            keys: keys.clone(),
            owner,
            is_blocked,
            _unfinished: self.unfinished.add(),
        }
    }

    /// Whether the node has ever voted for the attempt with which `holder` won, even if it has
    /// lost that vote since.
    pub(super) fn has_voted_for(&self, holder: Owner) -> bool {
        let owners = self.owners.lock();
        owners
            .get(&holder.without_attempt())
            .is_some_and(|state| state.vote == holder.attempt)
    }

    /// Whether `cleanup` is needed here and likely to be confirmed soon.
    ///
    /// The caller waits briefly for such a node even after a quorum has confirmed, because the
    /// program may exit next, before the cleanup has been sent here. If it waited for every node,
    /// one that is down or frozen would slow down each release.
    pub(super) fn is_worth_awaiting(&self, cleanup: &Cleanup) -> bool {
        let owner = cleanup.owner().without_attempt();
        let state = self.owners.lock().get(&owner).copied().unwrap_or_default();
        // A pending request may be a vote that is only slightly late. If the node is still busy
        // with the requests of others too, it has fallen behind the quorum.
        let is_expected = state.pending > 0 && self.node.backlog() <= state.pending as usize;
        self.latency().is_some() && (state.trace == Trace::Stored || is_expected)
    }

    /// Ends an owner ID with a release or a rollback, and continues in the background if anything
    /// may remain. [`OwnerState`] lists the cases.
    pub(super) fn clean_up(self: &Arc<Self>, cleanup: Cleanup, on_vote: impl OnVote<Ownership>) {
        let owner = cleanup.owner().without_attempt();
        let mut owners = self.owners.lock();
        let state = owners.get(&owner).copied().unwrap_or_default();
        // The cleanup may be skipped below, and then no result would ever remove this entry.
        if state.is_untouched() {
            owners.remove(&owner);
        }
        // A blocked claim has its own connection and thread, so its result can be handled before
        // that of a cleanup that ran first:
        //
        // 1. The cleanup arrives, and finds no vote to remove. Its reply is delayed.
        // 2. The claim wakes up, and the node grants it. The entry records `Trace::Stored`.
        // 3. The cleanup's reply arrives, and seems to confirm that this vote is gone.
        //
        // Nobody would remove that vote. Removing the entry now makes the claim find its owner ID
        // gone in step 2, and send a rollback of its own.
        if state.is_blocked {
            owners.remove(&owner);
        }
        drop(owners);

        // After a plain refusal, as for most failures of `try_lock`, there is nothing to roll back.
        // A node whose last request failed is not skipped, so that it counts toward the quorum only
        // if it replies. Nor is a release ever skipped, because it reports whether the node had the
        // vote, and tells the node how the lease ended.
        let is_rollback = matches!(cleanup, Cleanup::Rollback(_));
        if state.is_untouched() && self.latency().is_some() && is_rollback {
            on_vote(Ok(Ownership::NotHeld));
        } else if state.is_untouched()
            && let Err(failure) = self.check_ready()
        {
            // Only a cleanup that has nothing to remove is ever turned away.
            on_vote(Err(failure));
        } else {
            self.send_cleanup(cleanup, state.trace, on_vote);
        }
    }

    /// Sends `cleanup`, given the `trace` that its owner ID is known to have left.
    ///
    /// `trace` is incomplete while requests are ahead of the cleanup in the multiplexer:
    ///
    /// 1. The cleanup is queued behind an attempt that has no result yet, so `trace` is `Nothing`.
    /// 2. The node grants that attempt, or the attempt times out.
    /// 3. The cleanup fails, or overtakes the attempt that timed out.
    ///
    /// Going by `trace` alone, nothing would be sent again, and the vote would stay. An entry that
    /// is in flight therefore remains in `owners` until the cleanup has a result, and collects
    /// those traces.
    ///
    /// The caller may have its quorum by then and never see a failure, so it is up to this voter to
    /// hand the cleanup to the background worker.
    fn send_cleanup(
        self: &Arc<Self>,
        cleanup: Cleanup,
        trace: Trace,
        on_vote: impl OnVote<Ownership>,
    ) {
        let voter = self.clone();
        let command = RemoveVote(cleanup.clone());
        // The cleanup gets a full budget, so that it still reaches a slow node after a caller with
        // less time has stopped waiting.
        self.send(command, self.timeouts.budget(), move |result| {
            let owner = cleanup.owner().without_attempt();
            let state = voter.owners.lock().remove(&owner).unwrap_or_default();
            // If too many nodes time out, further releases go straight to the background. Without
            // this record, a program that drops many guards would wait out a timeout for each.
            if matches!(&result, Err(failure) if failure.cause == Cause::TimedOut) {
                voter.node.record_timeout();
            }
            voter.defer_if_needed(cleanup, trace.max(state.trace), &result);
            on_vote(result);
        });
    }

    /// Hands `cleanup` to the background worker, unless its `result` settles the `trace`.
    fn defer_if_needed(&self, cleanup: Cleanup, trace: Trace, result: &Result<Ownership, Failure>) {
        let hazard = match trace {
            // The node has no vote to remove, and a pending request rolls itself back. If the node
            // has missed a release, it merely lacks the record of a lease that it never granted.
            Trace::Nothing => return,
            Trace::Stored => Hazard::None,
            Trace::Indeterminate => Hazard::LateAcquire,
        };
        if follow_up(Origin::Unattended, result, hazard) == FollowUp::Done {
            return;
        }
        if result.is_err() {
            self.background.submit(cleanup, None);
            return;
        }
        // The node has recorded how the lease ended, so only a late vote remains to be removed.
        let rollback = Rollback {
            keys: cleanup.keys().clone(),
            owner: cleanup.owner().without_attempt(),
        };
        self.background.submit(Cleanup::Rollback(rollback), None);
    }
}

impl CleanupTarget for Node {
    fn node_address(&self, _: &Keys) -> Arc<str> {
        self.address()
    }

    fn begin_cleanup(
        &self,
        cleanup: &Cleanup,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> PendingReply<'_, Ownership> {
        self.begin(RemoveVote(cleanup.clone()), budget, bundle)
    }

    /// Even if a cleanup has removed a vote, another attempt may still be on its way, as described
    /// at [`Trace::Indeterminate`]. One that arrives after the repetition too is left to expire.
    fn deferred_hazard(&self, _: &Cleanup) -> Hazard {
        Hazard::LateAcquire
    }
}
