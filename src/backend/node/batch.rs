//! Pipelines the requests that are waiting for a connection.
//!
//! Requests that arrive while all connections are busy form the next batch, so any number of
//! threads, locks or waiters need few round trips. [`BatchKind`] lists the batchers of a node.
//!
//! The requests of a batch belong to different callers, so the failure of one must not affect the
//! others. No caller can close the socket, and no reply waits for a `WAIT` that it does not need.
//!
//! A batcher with one thread sends its requests in order, except that one whose script is not
//! cached is sent again after the rest of its batch. Results are reported in execution order,
//! unless they have to wait for replicas.
//!
//! Each thread repeats these steps:
//!
//! 1. Wait for a request, and then for a connection.
//! 2. Add the requests that have arrived in the meantime, and let the next thread begin step 1.
//! 3. Open the connection if necessary, write the requests that are still wanted, and read the
//!    replies. Resend those whose script was not cached, with its source.
//! 4. Report the results. Those that need replicas follow after one `WAIT`.
//! 5. If the connection broke, repeat steps 3 and 4 once for the requests that allow it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded};
use parking_lot::Mutex;
use redis::Value;

use super::entry::{Entry, Unreplicated};
use super::pools::{Pooled, Pools};
use crate::backend::budget::Budget;
use crate::backend::failure::{Cause, Failure, Limit};
use crate::backend::in_flight::InFlight;
use crate::error::Delivery;
use crate::protocol::{Command, Route};
use crate::timing::MIN_MEANINGFUL_TIMEOUT;
use crate::util::worker::{Inbox, Worker, recv_parked};

/// The most requests in one pipeline on the main pool. The server serves no other connection while
/// it works through a pipeline, and its first caller waits for the last reply.
pub(crate) const MAX_PIPELINE: usize = 256;

/// The most threads that send the requests for which the main pool had no free connection.
const MAX_OVERFLOW_THREADS: u32 = 8;

/// The requests that a batcher sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchKind {
    Renewals,
    /// The periodic attempts of waiters.
    Polls,
    /// The requests that find every connection of the main pool busy.
    Overflow,
    /// The requests in one of a Redlock node's ordered queues.
    Ordered,
}

impl BatchKind {
    fn route(self) -> Route {
        match self {
            Self::Renewals => Route::Renewals,
            Self::Polls => Route::Polls,
            // A release may join the batch while that is waiting for its connection.
            Self::Overflow => Route::Cleanups,
            Self::Ordered => Route::Main,
        }
    }

    /// Returns the most batches that are in flight at once.
    fn threads(self, pools: &Pools) -> u32 {
        match self {
            Self::Renewals | Self::Polls => pools.size(self.route()),
            Self::Overflow => pools.size(self.route()).min(MAX_OVERFLOW_THREADS),
            Self::Ordered => 1,
        }
    }

    /// Returns the most requests in one batch.
    fn capacity(self) -> usize {
        match self {
            Self::Overflow | Self::Ordered => MAX_PIPELINE,
            // These have few connections, and must keep up with any number of locks.
            Self::Renewals | Self::Polls => usize::MAX,
        }
    }
}

/// The queue of one kind of request to one node, and the threads that send them.
pub(crate) struct Batcher {
    worker: Worker<Entry>,
    pipeliner: Arc<Pipeliner>,
    /// Cloned by every request whose result is outstanding.
    outstanding: Arc<()>,
}

/// The state that the threads of a batcher share.
struct Pipeliner {
    kind: BatchKind,
    pools: Arc<Pools>,
    /// Held by the one thread that waits for a request, and then for a connection. If several did,
    /// each would keep a request out of the next batch, and together they would crowd transactions
    /// out of the pool.
    collecting: Mutex<()>,
    /// When the current batch was collected. Only meaningful if there is one thread.
    busy_since: Mutex<Option<Instant>>,
}

impl Batcher {
    pub(super) fn new(kind: BatchKind, pools: Arc<Pools>) -> Self {
        Self {
            worker: Worker::new("leasehold-batch").with_threads(kind.threads(&pools)),
            pipeliner: Arc::new(Pipeliner {
                kind,
                pools,
                collecting: Mutex::default(),
                busy_since: Mutex::default(),
            }),
            outstanding: Arc::default(),
        }
    }

    /// Adds `command` to the next batch, and waits for its result until `budget` runs out.
    ///
    /// If the request has been sent by then, the failure says that it is still
    /// [in flight](Failure::in_flight).
    pub(super) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        let limit = Limit::Total(budget.remaining());
        let (sender, results) = bounded(1);
        let report = move |result| drop(sender.send(result));
        let request = self.submit(command.clone(), budget, report);
        if let Some(result) = recv_parked(&results, Some(budget.deadline())) {
            return result;
        }

        let timed_out = self.pipeliner.timed_out().with_limit(limit);
        if request.try_withdraw() {
            return Err(timed_out);
        }
        // The request may have finished since the deadline.
        if let Ok(result) = results.try_recv() {
            return result;
        }
        Err(Failure {
            delivery: Delivery::MaybeApplied,
            in_flight: Some(request),
            ..timed_out
        })
    }

    /// Adds `command` to the next batch, and passes the result to `report`. That happens on
    /// another thread, unless no thread can be spawned.
    pub(crate) fn submit<C: Command>(
        &self,
        command: C,
        budget: Budget,
        report: impl FnOnce(Result<C::Reply, Failure>) + Send + 'static,
    ) -> InFlight {
        let endpoint = self.pipeliner.pools.endpoint.clone();
        let outstanding = self.outstanding.clone();
        let entry = Entry::new(endpoint, command, budget, move |result| {
            // Stop counting first. The caller may submit its next request as soon as it has this
            // result, and would otherwise start a thread that it does not need.
            drop(outstanding);
            report(result);
        });
        let request = entry.in_flight();

        // No more threads can be busy than there are requests.
        let threads = self.outstanding();
        let pipeliner = self.pipeliner.clone();
        let run = move |inbox: Inbox<Entry>| pipeliner.run(&inbox.messages);
        if self.worker.start_up_to(threads, run).is_ok() {
            let _ = self.worker.sender().send(entry);
        } else {
            // A process that has run out of threads must still renew and release its locks.
            self.pipeliner.run_once(entry);
        }
        request
    }

    /// Returns the number of requests that have no result yet.
    pub(super) fn outstanding(&self) -> usize {
        Arc::strong_count(&self.outstanding) - 1
    }

    /// Returns when the current batch was collected, for a batcher with one thread.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        *self.pipeliner.busy_since.lock()
    }
}

impl Pipeliner {
    /// Sends one batch after another, until the batcher has been dropped and `queue` is empty.
    fn run(&self, queue: &Receiver<Entry>) {
        loop {
            let collecting = self.collecting.lock();
            let Some(first) = recv_parked(queue, None) else {
                return;
            };
            let Some((connection, mut batch)) = self.check_out(first) else {
                continue;
            };
            self.fill(&mut batch, queue);
            drop(collecting);

            *self.busy_since.lock() = Some(Instant::now());
            self.serve(connection, batch, queue);
            *self.busy_since.lock() = None;
        }
    }

    /// Sends a batch of one entry on the current thread.
    fn run_once(&self, entry: Entry) {
        if let Some((connection, batch)) = self.check_out(entry) {
            self.serve(connection, batch, &crossbeam_channel::never());
        }
    }

    /// Starts a batch with `first`, or fails that entry. Those behind it have not waited as long,
    /// so they get another chance.
    fn check_out(&self, first: Entry) -> Option<(Pooled, Vec<Entry>)> {
        if !first.is_wanted() {
            first.fail(self.timed_out());
            return None;
        }
        // The connection is for the whole batch, so the budget of `first` does not limit the wait.
        let budget = self.pools.timeouts.budget();
        match self.pools.checkout(self.kind.route(), budget) {
            Ok(connection) => Some((connection, vec![first])),
            Err(failure) => {
                first.fail(failure);
                None
            }
        }
    }

    /// Moves waiting entries from `queue` to `batch`.
    fn fill(&self, batch: &mut Vec<Entry>, queue: &Receiver<Entry>) {
        while batch.len() < self.kind.capacity()
            && let Ok(entry) = queue.try_recv()
        {
            if entry.is_wanted() {
                batch.push(entry);
            } else {
                entry.fail(self.timed_out());
            }
        }
    }

    /// Sends `batch`, and reports the result of every entry.
    fn serve(&self, mut connection: Pooled, batch: Vec<Entry>, queue: &Receiver<Entry>) {
        // A connection may have been closed while it was idle, so a new one gets a second attempt.
        let mut retries = Vec::new();
        for (entry, failure) in self.attempt(&mut connection, batch, queue) {
            if entry.can_retry(&failure) {
                retries.push(entry.into_retry(&failure));
            } else {
                entry.fail(failure);
            }
        }
        if retries.is_empty() {
            return;
        }
        // No new entry may join the last attempt, because it would not get a retry of its own.
        let no_more = crossbeam_channel::never();
        for (entry, failure) in self.attempt(&mut connection, retries, &no_more) {
            entry.fail(failure);
        }
    }

    /// Sends `batch` once, together with any entries that reach `queue` while it connects.
    ///
    /// Returns the failed entries whose callers have not been told yet, so that they can be
    /// retried.
    fn attempt(
        &self,
        connection: &mut Pooled,
        mut batch: Vec<Entry>,
        queue: &Receiver<Entry>,
    ) -> Vec<(Entry, Failure)> {
        if let Err(failure) = self.connect(connection, &batch) {
            return batch
                .into_iter()
                .map(|entry| (entry, failure.clone()))
                .collect();
        }
        // Connecting can be slow, so more entries may have arrived.
        self.fill(&mut batch, queue);
        let timeout = self.timeout(&batch);

        let mut unreplicated = Vec::new();
        let mut failed = Vec::new();
        for (entry, reply) in self.run_scripts(connection, batch, timeout) {
            match reply {
                Err(failure) if entry.can_retry(&failure) => failed.push((entry, failure)),
                reply => {
                    if let Some(pending) = entry.finish(reply) {
                        unreplicated.push(pending);
                    }
                }
            }
        }
        self.replicate(connection, unreplicated, timeout);
        failed
    }

    /// Returns the replies in the order in which the server has run the scripts.
    fn run_scripts(
        &self,
        connection: &mut Pooled,
        batch: Vec<Entry>,
        timeout: Duration,
    ) -> Vec<(Entry, Result<Value, Failure>)> {
        let mut replies = Vec::with_capacity(batch.len());
        let mut uncached = Vec::new();
        let preferred = |entry: &Entry| entry.invocation.request(entry.is_blind);
        for (entry, reply) in self.exchange(connection, batch, preferred, timeout) {
            match reply {
                Err(failure) if failure.cause == Cause::NoScript => uncached.push(entry),
                reply => replies.push((entry, reply)),
            }
        }
        let with_source = |entry: &Entry| entry.invocation.eval();
        replies.extend(self.exchange(connection, uncached, with_source, timeout));
        replies
    }

    /// Sends one `WAIT` for all `replies`. It covers every earlier command on its connection.
    fn replicate(&self, connection: &mut Pooled, replies: Vec<Unreplicated>, timeout: Duration) {
        // A `WAIT` would block the only connection for polls, so their callers replicate a grant.
        let result = if replies.is_empty() || self.kind == BatchKind::Polls {
            Ok(())
        } else {
            let budget = self.pools.timeouts.budget_within(timeout);
            self.pools.wait_for_replicas(connection, budget)
        };
        for report in replies {
            report(result.clone());
        }
    }

    /// Opens `connection` if necessary. The budget starts over, because the whole batch depends on
    /// it, and so may later ones.
    fn connect(&self, connection: &mut Pooled, batch: &[Entry]) -> Result<(), Failure> {
        let timeout = self.timeout(batch).max(self.min_shared_timeout());
        let budget = self.pools.timeouts.budget_within(timeout);
        // A renewal can simply be repeated if the connection turns out to be closed, and a blind
        // request must not depend on a reply.
        if self.kind != BatchKind::Renewals && !batch.iter().all(|entry| entry.is_blind) {
            connection.validate(budget)?;
        }
        self.pools.connect(connection, budget)
    }

    /// Writes the `request` of each entry that is still wanted, and reads the replies.
    fn exchange(
        &self,
        connection: &mut Pooled,
        batch: Vec<Entry>,
        request: impl Fn(&Entry) -> Vec<u8>,
        timeout: Duration,
    ) -> Vec<(Entry, Result<Value, Failure>)> {
        // Mark the entries as late as possible. Until then, a caller that gives up can withdraw its
        // request, and knows that it was not applied.
        let mut outgoing = Vec::with_capacity(batch.len());
        for entry in batch {
            if entry.try_mark_sent() {
                outgoing.push(entry);
            } else {
                entry.fail(self.timed_out());
            }
        }
        if outgoing.is_empty() {
            return Vec::new();
        }
        let requests: Vec<_> = outgoing.iter().map(request).collect();
        let budget = self.pools.timeouts.budget_within(timeout);
        let replies = connection.send_batch(&requests, budget);
        outgoing.into_iter().zip(replies).collect()
    }

    /// Returns the time limit for each round trip of `batch`.
    fn timeout(&self, batch: &[Entry]) -> Duration {
        let timeouts = batch.iter().map(|entry| entry.budget.max_round_trip);
        shared_timeout(self.kind, timeouts, self.min_shared_timeout())
    }

    /// Returns the time that a batch gets, however urgent one of its entries is.
    fn min_shared_timeout(&self) -> Duration {
        MIN_MEANINGFUL_TIMEOUT + 2 * self.pools.endpoint.health.latency()
    }

    /// Returns the failure of a request that was not sent in time.
    fn timed_out(&self) -> Failure {
        self.pools.endpoint.timed_out(Delivery::NotApplied)
    }
}

/// Returns the time limit for a round trip of a batch whose entries have these `timeouts`.
///
/// That is the longest of them, because a caller with less time can stop waiting by itself.
/// Renewals are different: if the connection is dead, the most urgent one needs it to be replaced
/// in time for a retry. That renewal sets the limit, which is raised toward `floor` so that one
/// nearly expired lease does not fail the whole batch.
fn shared_timeout(
    kind: BatchKind,
    timeouts: impl Iterator<Item = Duration> + Clone,
    floor: Duration,
) -> Duration {
    let longest = timeouts.clone().max().unwrap_or_default();
    if kind != BatchKind::Renewals {
        return longest;
    }
    let shortest = timeouts.min().unwrap_or_default();
    floor.clamp(shortest, longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(kind: BatchKind, millis: &[u64]) -> u128 {
        let timeouts = millis.iter().copied().map(Duration::from_millis);
        shared_timeout(kind, timeouts, Duration::from_millis(300)).as_millis()
    }

    #[test]
    fn renewals_get_the_shortest_timeout_that_does_not_fail_the_others() {
        assert_eq!(shared(BatchKind::Renewals, &[5000, 500]), 500);
        assert_eq!(shared(BatchKind::Renewals, &[5000, 5]), 300);
        assert_eq!(shared(BatchKind::Renewals, &[50, 5]), 50);
    }

    #[test]
    fn other_batches_get_their_longest_timeout() {
        assert_eq!(shared(BatchKind::Overflow, &[5, 5000, 500]), 5000);
        assert_eq!(shared(BatchKind::Ordered, &[50, 5]), 50);
    }
}
