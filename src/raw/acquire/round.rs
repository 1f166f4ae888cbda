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
//!
//! If the wait is a blocked claim, new attempts at the later mutexes follow it, and run only once
//! the block has ended. If the claim is refused, they are rolled back like the first ones.

use std::collections::VecDeque;
use std::time::Instant;

use super::call::Call;
use super::rollback::{Leftover, Rollbacks};
use super::waiter::Waiter;
use crate::backend::Failure;
use crate::backend::pipeline::Pipeline;
use crate::protocol::MutexSpec;
use crate::raw::client::ClientInner;
use crate::raw::local_queue::Turn;
use crate::raw::request::{AcquireRequest, Acquisition, Admission};

/// Yields the result of each mutex in order, and ends early if a wait has left the later ones
/// without an attempt.
///
/// Dropping it rolls back the attempts that are left, and waits for all of its rollbacks.
pub(super) struct Round<'a> {
    client: &'a ClientInner,
    call: &'a Call,
    turn: &'a Turn,
    /// The mutexes whose turn has not come yet.
    later: &'a [AcquireRequest],
    /// Has an attempt for each of `later`, or is empty.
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
    ) -> Self {
        let mut round = Self {
            client,
            call,
            turn,
            later: requests,
            waiters: VecDeque::new(),
            failed: None,
            cutoff: call.cutoff(),
            rollbacks: Vec::new(),
        };
        round.begin_attempts(&mut Pipeline::new(requests.len()));
        round.waiters.iter_mut().for_each(Waiter::advance);
        round
    }

    fn begin_attempts(&mut self, pipeline: &mut Pipeline) {
        for request in self.later {
            let mut waiter = Waiter::new(self.client, request, MutexSpec, self.call, self.turn);
            waiter.begin(pipeline);
            self.waiters.push_back(waiter);
        }
    }

    /// Ends the round, and sends the rollbacks of its attempts without waiting for their replies.
    pub(super) fn abandon(&mut self) {
        self.begin_rollbacks(&mut Pipeline::eager());
    }

    fn begin_rollbacks(&mut self, pipeline: &mut Pipeline) {
        let later = self.waiters.drain(..).filter_map(Waiter::withdraw);
        let leftovers: Vec<_> = self.failed.take().into_iter().chain(later).collect();
        if !leftovers.is_empty() {
            let rollbacks =
                Rollbacks::begin(self.client, self.call, leftovers, self.cutoff, pipeline);
            self.rollbacks.push(rollbacks);
        }
    }

    /// Prepares for a wait, which is a blocked claim if it has a `claim_pipeline`.
    ///
    /// The first wait overlaps with the rollbacks, whose replies would only delay a handoff. Any
    /// that has failed goes to the background worker before the second, so it cannot cause a
    /// deadlock. A claim that follows a pause is such a second wait, so its attempts cannot overtake
    /// the rollbacks.
    fn before_retry(&mut self, claim_pipeline: Option<&mut Pipeline>) {
        self.rollbacks.clear();
        match claim_pipeline {
            Some(pipeline) => {
                self.begin_rollbacks(pipeline);
                self.begin_attempts(pipeline);
            }
            None => self.abandon(),
        }
    }
}

impl Iterator for Round<'_> {
    type Item = Result<Acquisition, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut waiter = self.waiters.pop_front()?;
        self.later = &self.later[1..];
        // What the call has seen so far concerns the earlier mutexes.
        self.call.seen.take();
        self.cutoff = self.call.cutoff();
        let result = waiter.acquire(|pipeline| self.before_retry(pipeline));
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
