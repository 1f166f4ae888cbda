//! Ordered locking of several mutexes.

use std::mem;
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::Receiver;

use super::call::Call;
use super::cutoff::hurried;
use super::lock::RawLock;
use super::recheck::recheck;
use super::round::Round;
use crate::backend::pipeline::Pipeline;
use crate::error::{Error, ErrorKind, Result};
use crate::protocol::{Keys, Mode};
use crate::raw::client::ClientInner;
use crate::raw::guard::RawGuard;
use crate::raw::guard::release::{PendingRelease, send_all};
use crate::raw::lease::Lease;
use crate::raw::local_queue::Turn;
use crate::raw::request::AcquireRequest;
use crate::util::signal::Signal;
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
    pub(crate) fn acquire(locks: &[RawLock], wait: &Wait) -> Result<Self> {
        let requests = locks
            .iter()
            .map(|lock| lock.request(Mode::Exclusive))
            .collect::<Result<Vec<_>>>()?;
        let mut all = Self::default();
        let client = &locks[0].client;
        let mut call = locks[0].start(&requests[0], wait);
        call.spans_shards = spans_slots(client, &requests);
        // Losing an earlier lock interrupts the wait for the next.
        call.cancellations.push(all.ended.clone());
        locks[0].run(call, |call| {
            for (lock, request) in locks.iter().zip(&requests) {
                let ready = lock.check_ready(request, call);
                ready.map_err(|error| lock.report_failure(error, call))?;
            }
            let waits =
                call.deadline.waits_for_holder() && !call.deadline.has_passed(Instant::now());
            let turn = Turn::unqueued();
            while all.guards.len() < locks.len() {
                let held = all.guards.len();
                let next = if waits {
                    &requests[held..]
                } else {
                    next_without_waiting(client, &requests, held)
                };
                // After a wait, even a single mutex goes through the multiplexer, which the polls
                // have kept busy. A pooled connection has been idle, and may need a `PING` first.
                let pipeline = if waits && held > 0 {
                    Pipeline::eager()
                } else {
                    Pipeline::new(next.len())
                };
                let mut round = Round::begin(client, next, call, &turn, pipeline);
                if let Err(error) = all.add(&mut round, locks, &requests, call) {
                    let lock = &locks[all.guards.len().min(locks.len() - 1)];
                    all.roll_back_with(round, &error, call);
                    return Err(lock.report_failure(error, call));
                }
            }
            Ok(all)
        })
    }

    /// Adds the mutexes that `round` acquires, and checks that the earlier ones are still held.
    fn add(
        &mut self,
        round: &mut Round<'_>,
        locks: &[RawLock],
        requests: &[AcquireRequest],
        call: &Call,
    ) -> Result<()> {
        let result = round.try_for_each(|acquisition| {
            let index = self.guards.len();
            let request = requests[index].clone();
            let guard = locks[index].guard(request, acquisition?, None, call, self.ended.clone());
            self.leases.push(guard.lease().clone());
            self.guards.push(guard);
            if call.seen.borrow().suspects_data_loss {
                recheck(&locks[index].client, &self.leases[..index], call)?;
            }
            if self.guards.len() < locks.len() {
                call.check_cancelled()
            } else {
                locks[index].client.context.exit.check_not_requested()
            }
        });
        // The loss of an earlier lock cancels the wait. The caller needs to hear of the loss,
        // rather than of a cancellation that it never asked for.
        self.check_promptly().and(result)
    }

    /// A plain `check` would wait for an exit, which in turn waits for the call that acquires.
    fn check_promptly(&self) -> Result<()> {
        self.leases.iter().try_for_each(Lease::check_promptly)
    }

    /// Rolls back the locks of a call that has failed, and the attempts of its last `round`. They
    /// share one round trip, because an exit may not leave time for a second.
    fn roll_back_with(mut self, mut round: Round<'_>, error: &Error, call: &Call) {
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

/// Whether `requests` are for different slots of a cluster, and so perhaps for different shards.
fn spans_slots(client: &ClientInner, requests: &[AcquireRequest]) -> bool {
    let slot = |request: &AcquireRequest| Keys::slot_of(&request.keys.lock);
    let is_elsewhere = |request| slot(request) != slot(&requests[0]);
    client.backend.cluster().is_some() && requests.iter().any(is_elsewhere)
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
