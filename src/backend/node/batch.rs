//! Pipelines the requests that are waiting for a connection.
//!
//! Requests that arrive while all connections are busy form the next batch, so any number of locks
//! or waiters need few round trips. Renewals and polls never share a batch or a connection.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;
use redis::Value;

use super::pools::{Pooled, Pools, WATCHDOG_POOL_SIZE};
use crate::backend::budget::Budget;
use crate::backend::failure::{Cause, Failure};
use crate::error::Delivery;
use crate::protocol::{Invocation, Route};
use crate::signal::Signal;
use crate::timing::MIN_MEANINGFUL_TIMEOUT;
use crate::worker::Worker;

/// One script call, and the function that receives its result.
pub(super) struct Entry {
    pub(super) invocation: Invocation,
    pub(super) budget: Budget,
    pub(super) is_retry_safe: bool,
    /// Sent once the caller no longer wants the request to be sent.
    pub(super) withdrawn: Option<Arc<Signal>>,
    pub(super) report: Box<dyn FnOnce(Result<Reply, Failure>) + Send>,
}

pub(super) struct Reply {
    pub(super) value: Value,
    /// The result of the `WAIT` that followed the batch.
    pub(super) replicated: Result<(), Failure>,
}

/// The queue of one kind of request to one node. It has a thread per connection.
pub(super) struct Batcher {
    worker: Worker<Entry>,
    pipeliner: Pipeliner,
}

/// Sends batches over the connections of one route.
#[derive(Clone)]
struct Pipeliner {
    route: Route,
    pools: Arc<Pools>,
}

impl Batcher {
    pub(super) fn new(route: Route, pools: Arc<Pools>) -> Self {
        let threads = match route {
            Route::Renewals => WATCHDOG_POOL_SIZE,
            Route::Main | Route::Polls => 1,
        };
        let worker = Worker::new("leasehold-batch").with_threads(threads);
        let pipeliner = Pipeliner { route, pools };
        Self { worker, pipeliner }
    }

    /// Adds `entry` to the next batch.
    pub(super) fn submit(&self, entry: Entry) {
        let pipeliner = self.pipeliner.clone();
        if self
            .worker
            .start(move |inbox| pipeliner.run(&inbox.messages))
            .is_ok()
        {
            let _ = self.worker.sender().send(entry);
        } else {
            // A process that has run out of threads must still renew its leases.
            self.pipeliner.serve(entry, &crossbeam_channel::never());
        }
    }
}

impl Pipeliner {
    fn run(&self, queue: &Receiver<Entry>) {
        while let Ok(first) = queue.recv() {
            self.serve(first, queue);
        }
    }

    /// Sends `first` and everything that is queued behind it.
    fn serve(&self, first: Entry, queue: &Receiver<Entry>) {
        let mut batch = self.discard_unwanted(vec![first]);
        let Some(first) = batch.first() else { return };
        let connection = self.connect(first.budget);
        // Connecting can be slow, so the batch is collected afterward.
        batch.extend(queue.try_iter());

        // A connection may have been closed while it was idle, so a new one gets a second attempt.
        let mut retries = Vec::new();
        let mut earlier = Delivery::NotApplied;
        for (entry, result) in self.attempt(connection, batch) {
            match result {
                Err(failure) if entry.can_retry(&failure) => {
                    earlier = earlier.max(failure.delivery);
                    retries.push(entry);
                }
                result => (entry.report)(result),
            }
        }
        let Some(first) = retries.first() else { return };
        for (entry, result) in self.attempt(self.connect(first.budget), retries) {
            (entry.report)(result.map_err(|failure| failure.after(earlier)));
        }
    }

    /// Starts `budget` over, because other entries depend on the connection too.
    fn connect(&self, budget: Budget) -> Result<Pooled, Failure> {
        let max_round_trip = budget.max_round_trip.max(self.min_shared_timeout());
        let budget = self.pools.timeouts.budget_within(max_round_trip);
        let mut connection = self.pools.checkout(self.route, budget)?;
        if self.route == Route::Polls {
            connection.validate(budget)?;
        }
        self.pools.connect(&mut connection, budget)?;
        Ok(connection)
    }

    /// Returns the time that a batch gets, however urgent one of its entries is.
    fn min_shared_timeout(&self) -> Duration {
        MIN_MEANINGFUL_TIMEOUT + 2 * self.pools.endpoint.health.latency()
    }

    fn attempt(
        &self,
        connection: Result<Pooled, Failure>,
        batch: Vec<Entry>,
    ) -> Vec<(Entry, Result<Reply, Failure>)> {
        let batch = self.discard_unwanted(batch);
        let results = match connection {
            Ok(mut connection) => self.exchange(&mut connection, &batch),
            Err(failure) => batch.iter().map(|_| Err(failure.clone())).collect(),
        };
        batch.into_iter().zip(results).collect()
    }

    fn exchange(&self, connection: &mut Pooled, batch: &[Entry]) -> Vec<Result<Reply, Failure>> {
        let timeouts = batch.iter().map(|entry| entry.budget.max_round_trip);
        let Some(timeout) = shared_timeout(timeouts, self.min_shared_timeout()) else {
            return Vec::new();
        };
        let budget = || self.pools.timeouts.budget_within(timeout);
        let requests: Vec<_> = batch.iter().map(|e| e.invocation.evalsha()).collect();
        let mut results = connection.send_batch(&requests, budget());

        let mut unknown = Vec::new();
        for (index, entry) in batch.iter().enumerate() {
            match &results[index] {
                Err(failure) if failure.cause != Cause::NoScript => {}
                Err(_) if entry.is_wanted() => unknown.push(index),
                Err(_) => results[index] = Err(self.expired()),
                Ok(_) => {}
            }
        }
        if !unknown.is_empty() {
            let eval = |&index: &usize| batch[index].invocation.eval();
            let requests: Vec<_> = unknown.iter().map(eval).collect();
            let resent = connection.send_batch(&requests, budget());
            for (index, result) in unknown.into_iter().zip(resent) {
                results[index] = result;
            }
        }

        // `WAIT` covers only earlier commands on its connection, so it comes last. Polls skip it,
        // because it would block their only connection.
        let mut replicated = Ok(());
        if self.route == Route::Renewals && results.iter().any(Result::is_ok) {
            replicated = self.pools.wait_for_replicas(connection, budget());
        }
        let reply = |value| Reply {
            value,
            replicated: replicated.clone(),
        };
        results
            .into_iter()
            .map(|result| result.map(reply))
            .collect()
    }

    /// Fails the entries that nobody is waiting for. Sending a poll could acquire the lock for an
    /// abandoned owner ID.
    fn discard_unwanted(&self, batch: Vec<Entry>) -> Vec<Entry> {
        let (wanted, unwanted) = batch.into_iter().partition::<Vec<_>, _>(Entry::is_wanted);
        for entry in unwanted {
            (entry.report)(Err(self.expired()));
        }
        wanted
    }

    fn expired(&self) -> Failure {
        Failure::timed_out(&self.pools.endpoint.address(), Delivery::MaybeApplied)
    }
}

/// Returns the time limit for sending a batch.
///
/// The most urgent entry sets the limit, so that it can still retry if the connection is dead. The
/// limit is raised toward `floor`, so that one nearly expired lease does not fail the whole batch.
fn shared_timeout(
    timeouts: impl Iterator<Item = Duration> + Clone,
    floor: Duration,
) -> Option<Duration> {
    let (shortest, longest) = (timeouts.clone().min()?, timeouts.max()?);
    Some(floor.clamp(shortest, longest))
}

impl Entry {
    fn is_wanted(&self) -> bool {
        let is_withdrawn = self
            .withdrawn
            .as_ref()
            .is_some_and(|signal| signal.is_sent());
        !is_withdrawn && !self.budget.remaining().is_zero()
    }

    fn can_retry(&self, failure: &Failure) -> bool {
        failure.cause == Cause::Disconnected && self.is_retry_safe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_gets_the_shortest_timeout_that_does_not_fail_the_others() {
        let ms = Duration::from_millis;
        let shared = |entries: &[u64]| {
            let timeouts = entries.iter().copied().map(ms);
            shared_timeout(timeouts, ms(300)).map(|timeout| timeout.as_millis())
        };
        assert_eq!(shared(&[5000, 500]), Some(500));
        assert_eq!(shared(&[5000, 5]), Some(300));
        assert_eq!(shared(&[50, 5]), Some(50));
        assert_eq!(shared(&[]), None);
    }
}
