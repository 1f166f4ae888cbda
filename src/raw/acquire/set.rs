//! Locks all of several mutexes, in order.
//!
//! The call proceeds in *rounds*. A [`Round`] makes one attempt at each of the remaining mutexes,
//! and sends them all together.
//!
//! The caller keeps the grants up to the first mutex that is not granted, and waits for that one.
//! Before it does, it rolls back the attempts at all later ones. Keeping their grants would risk a
//! deadlock:
//!
//! 1. Two callers want the mutexes `a` and `b`. The first gets `a`, and the second gets `b`.
//! 2. Each waits for the mutex that the other holds.
//!
//! A grant that is rolled back never gets a guard. It therefore emits no event and starts no
//! cooldown, and the next holder sees the predecessor that this one would have seen.
//!
//! The last mutex can go through the local queue, so that threads hand it to each other. A thread
//! waits in that queue only while it holds all the others, which keeps the order of the locks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;
use std::{iter, mem};

use crossbeam_channel::Receiver;

use super::RawLock;
use super::call::Call;
use super::clearance::wait_for_clearance;
use super::deadline::{before_rollbacks, hurried};
use super::last_seen::Obstacle;
use super::waiter::{Leftover, Rollbacks, Waiter};
use crate::backend::{Hazard, TopologyKind};
use crate::error::{Error, ErrorKind, LossReason, Result};
use crate::protocol::{AcquireSpec, Inspect, Question};
use crate::raw::client::ClientInner;
use crate::raw::guard::RawGuard;
use crate::raw::guard::release::{PendingRelease, send_all};
use crate::raw::lease::Lease;
use crate::raw::local_queue::{Clearance, QueueHead};
use crate::raw::request::{AcquireRequest, Acquisition, Admission, Queueing};
use crate::timing::RETRY_DELAY;
use crate::transport::{Bundle, Failure};
use crate::util::signal::Signal;
use crate::util::slot::slot_of;
use crate::wait::Wait;

/// The guards of a set of mutexes that are held together.
#[derive(Default)]
pub(crate) struct RawMultiGuard {
    guards: Vec<RawGuard>,
    /// The leases of `guards`, which callers borrow as a slice.
    leases: Vec<Lease>,
    /// Shared by all leases, so it fires when the first one ends.
    ended: Arc<Signal>,
}

impl RawMultiGuard {
    /// Acquires `locks` in order, or none of them. There must be at least one.
    ///
    /// Each lock is held during the wait for the next, so all callers must use the same order.
    /// Otherwise, two of them could each hold the lock that the other is waiting for.
    ///
    /// `spec` is given the index of a lock, and `queueing` applies only to the last one.
    pub(crate) fn acquire<S: AcquireSpec<Done = !>>(
        locks: &[RawLock],
        spec: impl Fn(usize) -> S,
        queueing: Queueing,
        wait: &Wait,
    ) -> Result<Self> {
        let (mut call, requests) = RawLock::start_all(locks, wait)?;
        let client = call.client;
        let mut all = Self::default();
        call.spans_shards = spans_slots(client, &requests);
        // Losing an earlier lock interrupts the wait for the next.
        call.cancellations.push(all.ended.clone());
        call.run(|call| {
            for request in &requests {
                let ready = call.check_ready(request);
                ready.map_err(|error| call.report_failure(&request.keys, error))?;
            }
            let waits =
                call.deadline.waits_for_holder() && !call.deadline.has_passed(Instant::now());
            while all.guards.len() < locks.len() {
                let held = all.guards.len();
                let next = if waits {
                    &requests[held..]
                } else {
                    next_without_waiting(client, &requests, held)
                };
                let mut round = Round::new(call);
                let is_queued = queueing == Queueing::Local && held + next.len() == locks.len();
                let result =
                    take_clearance(next, is_queued, call).and_then(|(next, mut clearance)| {
                        if let Some(acquisition) = clearance.handoff.take() {
                            return all.add(acquisition, clearance.head, &requests, call);
                        }
                        // After a wait, even a single mutex goes through the multiplexer, which the
                        // polls have kept busy. A pooled connection has been idle, and may need a
                        // `PING`.
                        let bundle = if waits && held > 0 {
                            Bundle::eager()
                        } else {
                            Bundle::new(next.len())
                        };
                        round.begin(next, (held..).map(&spec), clearance, bundle);
                        round.try_for_each(|result| {
                            let (acquisition, head) = result?;
                            all.add(acquisition, head, &requests, call)
                        })
                    });
                // The loss of an earlier lock cancels the wait. The caller needs to hear of the
                // loss, rather than of a cancellation that it never asked for. A plain `check`
                // would wait for an exit, which in turn waits for this call.
                let check = all.leases.iter().try_for_each(Lease::check_promptly);
                if let Err(error) = check.and(result) {
                    let request = &requests[all.guards.len().min(locks.len() - 1)];
                    all.roll_back_with(round, &error, call);
                    return Err(call.report_failure(&request.keys, error));
                }
            }
            Ok(all)
        })
    }

    /// Adds the guard of the next mutex. Fails if the call must not continue.
    fn add(
        &mut self,
        acquisition: Acquisition,
        head: Option<QueueHead>,
        requests: &[AcquireRequest],
        call: &Call,
    ) -> Result<()> {
        let index = self.guards.len();
        let request = requests[index].clone();
        let ended = self.ended.clone();
        let waited = call.deadline.started_at.elapsed();
        let guard = RawGuard::new(call.client, request, acquisition, head, ended, waited);
        self.leases.push(guard.lease().clone());
        self.guards.push(guard);
        if call.seen.borrow().suspects_data_loss {
            recheck(&self.leases[..index], call)?;
        }
        if self.guards.len() < requests.len() {
            call.check_cancelled()
        } else {
            call.client.context.exit.check_not_requested()
        }
    }

    /// Returns the guards, in the order of their locks.
    #[cfg(feature = "serde")]
    pub(crate) fn into_guards(mut self) -> Vec<RawGuard> {
        mem::take(&mut self.guards)
    }

    /// Rolls back the locks of a call that has failed, and the attempts of its last `round`. They
    /// share one round trip, because an exit may not leave time for a second.
    fn roll_back_with(mut self, mut round: Round<impl AcquireSpec>, error: &Error, call: &Call) {
        round.abandon();
        let cutoff = match error.kind() {
            ErrorKind::Cancelled => Some(hurried(call.cutoff())),
            _ => call.cutoff(),
        };
        let _ = self.release(RawGuard::end_unused, cutoff);
    }

    /// Ends every lease with `end`, and frees the locks together.
    fn release(
        &mut self,
        end: fn(&mut RawGuard) -> PendingRelease<'_>,
        cutoff: Option<Instant>,
    ) -> Result<()> {
        let mut guards = mem::take(&mut self.guards);
        send_all(guards.iter_mut().map(end).collect(), cutoff)
    }

    pub(crate) fn leases(&self) -> &[Lease] {
        &self.leases
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.leases.iter().try_for_each(Lease::check)
    }

    pub(crate) fn ended(&self) -> &Receiver<!> {
        &self.ended.receiver
    }

    pub(crate) fn unbind(&self) {
        self.guards.iter().for_each(RawGuard::unbind);
    }

    pub(crate) fn unlock(mut self) -> Result<()> {
        let result = self.release(|guard| guard.end_used(None), None);
        self.leases[0].delay_error(result)
    }

    pub(crate) fn rollback(mut self) -> Result<()> {
        self.release(RawGuard::end_unused, None)
    }
}

impl Drop for RawMultiGuard {
    fn drop(&mut self) {
        if !self.guards.is_empty() {
            let _ = self.release(|guard| guard.end_used(None), None);
        }
    }
}

/// Returns the mutexes of the next round, and the clearance for the last of them.
///
/// If the last of `next` `is_queued` and its local queue is in use, it is left to a later round,
/// unless it is the only one. Likewise, a round that has to wait for an earlier one drops it.
fn take_clearance<'a>(
    next: &'a [AcquireRequest],
    is_queued: bool,
    call: &Call,
) -> Result<(&'a [AcquireRequest], Clearance)> {
    match next {
        [last] if is_queued => Ok((next, wait_for_clearance(last, call)?)),
        [earlier @ .., last] if is_queued => {
            match call.client.local_queues.try_enter(&last.keys.lock) {
                Some(clearance) => Ok((next, clearance)),
                None => Ok((earlier, Clearance::unqueued())),
            }
        }
        _ => Ok((next, Clearance::unqueued())),
    }
}

/// Whether `requests` are for different slots of a cluster, and so perhaps for different shards.
fn spans_slots(client: &ClientInner, requests: &[AcquireRequest]) -> bool {
    let slot = |request: &AcquireRequest| slot_of(&*request.keys.lock);
    let is_elsewhere = |request| slot(request) != slot(&requests[0]);
    client.backend.store.kind() == TopologyKind::Cluster && requests.iter().any(is_elsewhere)
}

/// Returns the mutexes that a call that does not wait tries next, if it has the first `held`.
///
/// Two such callers must not each get a part of what they have in common, because both would fail.
/// The first mutex therefore goes alone, which decides between callers of the same set. The others
/// go to one shard at a time, because two shards can see the callers in a different order.
fn next_without_waiting<'a>(
    client: &ClientInner,
    requests: &'a [AcquireRequest],
    held: usize,
) -> &'a [AcquireRequest] {
    if held == 0 {
        return &requests[..1];
    }
    let shard = |request: &AcquireRequest| client.backend.store.node_address(&request.keys);
    let mut runs = requests[held..].chunk_by(|a, b| shard(a) == shard(b));
    runs.next().expect("a mutex is left")
}

/// Yields the result of each mutex in order, and ends after the first that has had to wait.
/// Dropping it rolls back the attempts that are left, and waits for all of its rollbacks.
struct Round<'a, S: AcquireSpec> {
    call: &'a Call<'a>,
    waiters: VecDeque<Waiter<'a, S>>,
    /// What the mutex that has failed needs to have rolled back.
    failed: Option<Leftover>,
    /// The cutoff of the mutex whose turn it is.
    cutoff: Option<Instant>,
    /// The rollbacks whose replies have not been collected.
    rollbacks: Vec<Rollbacks<'a>>,
}

impl<'a, S: AcquireSpec> Round<'a, S> {
    fn new(call: &'a Call<'a>) -> Self {
        Self {
            call,
            waiters: VecDeque::new(),
            failed: None,
            cutoff: call.cutoff(),
            rollbacks: Vec::new(),
        }
    }

    /// `clearance` is that of the last of `requests`.
    fn begin(
        &mut self,
        requests: &'a [AcquireRequest],
        specs: impl Iterator<Item = S>,
        clearance: Clearance,
        mut bundle: Bundle,
    ) {
        let unqueued = iter::repeat_with(Clearance::unqueued).take(requests.len() - 1);
        let clearances = unqueued.chain([clearance]);
        for ((request, spec), clearance) in requests.iter().zip(specs).zip(clearances) {
            let mut waiter = Waiter::new(request, spec, self.call, clearance);
            waiter.begin(&mut bundle);
            self.waiters.push_back(waiter);
        }
        // This sends the attempts.
        drop(bundle);
        self.waiters.iter_mut().for_each(Waiter::advance);
        self.cutoff = self.call.cutoff();
    }

    /// Ends the round, and sends the rollbacks of its attempts without waiting for their replies.
    fn abandon(&mut self) {
        let later = self.waiters.drain(..).filter_map(Waiter::withdraw);
        let leftovers = self.failed.take().into_iter().chain(later);
        let (answered, unanswered) = leftovers.partition(|left| left.hazard == Hazard::None);
        // A shard that has answered goes first, and gets the time that its answer has bought. It
        // must not wait while the client looks for the successor of one that has not.
        self.begin_rollbacks(answered, self.call.cutoff());
        self.begin_rollbacks(unanswered, self.cutoff);
    }

    fn begin_rollbacks(&mut self, leftovers: Vec<Leftover>, cutoff: Option<Instant>) {
        if !leftovers.is_empty() {
            let bundle = Bundle::eager();
            let rollbacks = Rollbacks::begin(self.call, leftovers, cutoff, bundle);
            self.rollbacks.push(rollbacks);
        }
    }

    /// Prepares for a wait. The first wait overlaps with the rollbacks, whose replies would only
    /// delay a handoff. Any that has failed goes to the background worker before the second, so it
    /// cannot cause a deadlock.
    fn before_retry(&mut self) {
        self.rollbacks.clear();
        self.abandon();
    }
}

impl<S: AcquireSpec<Done = !>> Iterator for Round<'_, S> {
    type Item = Result<(Acquisition, Option<QueueHead>), Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut waiter = self.waiters.pop_front()?;
        // What the call has seen so far concerns the earlier mutexes.
        self.call.seen.take();
        self.cutoff = self.call.cutoff();
        let result = waiter.acquire(|| self.before_retry());
        self.cutoff = waiter.cutoff;
        // The later grants have aged during a hold, and need the same renewal.
        if let Some(next) = self.waiters.front_mut() {
            next.held_since = waiter.held_since;
        }
        if result.is_err() {
            self.failed = waiter.leftover();
        }
        Some(result.map(|Admission::Granted(acquisition)| (acquisition, waiter.clearance.head)))
    }
}

impl<S: AcquireSpec> Drop for Round<'_, S> {
    fn drop(&mut self) {
        self.abandon();
    }
}

/// Ends those of a set's earlier `leases` that the server no longer has. An outage is retried as in
/// any wait.
///
/// Their watchdogs would find out only at the next renewal:
///
/// 1. The set has `a`, and waits for `b`.
/// 2. The server restarts without its data, and grants `a` to somebody else.
/// 3. The set gets `b`, and its caller begins to work under both.
///
/// A check after every wait would add a round trip to each handoff, so a set makes one only if the
/// wait has shown a sign of such a loss.
fn recheck(leases: &[Lease], call: &Call) -> Result<()> {
    let backend = &call.client.backend;
    // A Redlock node that has lost its data grants nothing until its leases have expired.
    if leases.is_empty() || backend.is_redlock() {
        return Ok(());
    }
    call.poll(
        leases[0].keys(),
        Obstacle::Set,
        |_| RETRY_DELAY,
        || {
            let budget = backend.budget().capped_at(before_rollbacks(call.cutoff()));
            let replies = Bundle::begin_all(leases, |lease, bundle| {
                let inspect =
                    Inspect::new(lease.keys().clone(), Question::Lease(lease.state.owner()));
                backend.store.begin_inspect(inspect, budget, bundle)
            });
            for (lease, reply) in leases.iter().zip(replies) {
                let owner = Some(lease.state.owner());
                let snapshot = call.request(budget, reply)?;
                if !snapshot.leases.iter().any(|entry| entry.owner() == owner) {
                    lease.state.lose(LossReason::Revoked);
                }
            }
            Ok(Some(()))
        },
    )
}
