//! One attempt at each of several mutexes, all sent together.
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

use std::collections::VecDeque;
use std::time::Instant;

use super::call::Call;
use super::rollback::{Leftover, Rollbacks};
use super::waiter::Waiter;
use crate::backend::pipeline::Pipeline;
use crate::backend::{Failure, Hazard};
use crate::protocol::MutexSpec;
use crate::raw::client::ClientInner;
use crate::raw::local_queue::Turn;
use crate::raw::request::{AcquireRequest, Acquisition, Admission};

/// Yields the result of each mutex in order, and ends after the first that has had to wait.
/// Dropping it rolls back the attempts that are left, and waits for all of its rollbacks.
pub(super) struct Round<'a> {
    client: &'a ClientInner,
    call: &'a Call,
    waiters: VecDeque<Waiter<'a, MutexSpec>>,
    /// What the mutex that has failed needs to have rolled back.
    failed: Option<Leftover>,
    /// The cutoff of the mutex whose turn it is.
    cutoff: Option<Instant>,
    /// The rollbacks whose replies have not been collected.
    rollbacks: Vec<Rollbacks<'a>>,
}

impl<'a> Round<'a> {
    pub(super) fn begin(
        client: &'a ClientInner,
        requests: &'a [AcquireRequest],
        call: &'a Call,
        turn: &'a Turn,
        mut pipeline: Pipeline,
    ) -> Self {
        let mut waiters = VecDeque::new();
        for request in requests {
            let mut waiter = Waiter::new(client, request, MutexSpec, call, turn);
            waiter.begin(&mut pipeline);
            waiters.push_back(waiter);
        }
        // This sends the attempts.
        drop(pipeline);
        waiters.iter_mut().for_each(Waiter::advance);
        Self {
            client,
            call,
            waiters,
            failed: None,
            cutoff: call.cutoff(),
            rollbacks: Vec::new(),
        }
    }

    /// Ends the round, and sends the rollbacks of its attempts without waiting for their replies.
    pub(super) fn abandon(&mut self) {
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
            let pipeline = Pipeline::eager();
            let rollbacks = Rollbacks::begin(self.client, self.call, leftovers, cutoff, pipeline);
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

impl Iterator for Round<'_> {
    type Item = Result<Acquisition, Failure>;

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
        Some(result.map(|Admission::Granted(acquisition)| acquisition))
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        self.abandon();
    }
}
