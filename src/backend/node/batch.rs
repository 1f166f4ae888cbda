//! Pipelines the requests that are waiting for a connection.
//!
//! Requests that arrive while all connections are busy form the next batch, so any number of locks
//! or waiters need few round trips. Renewals and polls never share a batch or a connection.
//!
//! A batcher with one thread sends its requests in order, except that one whose script is not
//! cached is sent again after the rest of its batch. Results are reported in execution order.

use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;
use redis::Value;

use super::pools::{Pooled, Pools, WATCHDOG_POOL_SIZE};
use super::reply::{parse_reply, resolve_retry};
use crate::backend::budget::Budget;
use crate::backend::connection::Endpoint;
use crate::backend::failure::{Cause, Failure};
use crate::error::Delivery;
use crate::protocol::{Command, Invocation, Route};
use crate::timing::MIN_MEANINGFUL_TIMEOUT;
use crate::util::signal::Signal;
use crate::util::worker::{Inbox, Worker, recv_parked};

/// One script call, and the function that receives its result.
struct Entry {
    invocation: Invocation,
    budget: Budget,
    is_retry_safe: bool,
    is_blind: bool,
    /// The delivery of an earlier copy, whose connection broke.
    earlier: Delivery,
    /// Sent once the caller no longer wants the request to be sent.
    withdrawn: Option<Arc<Signal>>,
    report: Box<dyn FnOnce(Delivery, Result<Reply, Failure>) + Send>,
}

struct Reply {
    value: Value,
    /// The result of the `WAIT` that followed the batch.
    replicated: Result<(), Failure>,
}

/// The queue of one kind of request to one node. It has a thread per connection.
pub(crate) struct Batcher {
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
            Route::Main | Route::Cleanups | Route::Polls => 1,
        };
        let worker = Worker::new("leasehold-batch").with_threads(threads);
        let pipeliner = Pipeliner { route, pools };
        Self { worker, pipeliner }
    }

    /// Adds `command` to the next batch, and passes the result to `report`. That happens on
    /// another thread, unless no thread can be spawned.
    pub(crate) fn submit<C: Command>(
        &self,
        command: C,
        budget: Budget,
        report: impl FnOnce(Result<C::Reply, Failure>) + Send + 'static,
    ) {
        let endpoint = self.pipeliner.pools.endpoint.clone();
        let entry = Entry {
            invocation: command.invocation(),
            budget,
            is_retry_safe: command.is_retry_safe(),
            is_blind: command.is_blind(),
            earlier: Delivery::NotApplied,
            withdrawn: command.withdrawn(),
            report: Box::new(move |earlier, result| {
                let result = parse_batched(&endpoint, &command, result);
                report(resolve_retry(&endpoint, &command, earlier, result));
            }),
        };
        let pipeliner = self.pipeliner.clone();
        let run = move |inbox: Inbox<Entry>| pipeliner.run(&inbox.messages);
        if self.worker.start(run).is_err() {
            // A process that has run out of threads must still renew its leases.
            self.pipeliner.serve(entry, &crossbeam_channel::never());
        } else {
            let _ = self.worker.sender().send(entry);
        }
    }
}

impl Pipeliner {
    fn run(&self, queue: &Receiver<Entry>) {
        while let Some(first) = recv_parked(queue, None) {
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
        for (mut entry, result) in self.attempt(connection, batch) {
            match result {
                Err(failure) if entry.can_retry(&failure) => {
                    entry.earlier = failure.delivery;
                    retries.push(entry);
                }
                result => entry.finish(result),
            }
        }
        let Some(first) = retries.first() else { return };
        for (entry, result) in self.attempt(self.connect(first.budget), retries) {
            entry.finish(result);
        }
    }

    /// Starts `budget` over, because other entries depend on the connection too.
    fn connect(&self, budget: Budget) -> Result<Pooled, Failure> {
        let max_round_trip = budget.max_round_trip.max(self.min_shared_timeout());
        let budget = self.pools.timeouts.budget_within(max_round_trip);
        let mut connection = self.pools.checkout(self.route, budget)?;
        // A renewal can simply be repeated if the connection turns out to be closed.
        if self.route != Route::Renewals {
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
        match connection {
            Ok(mut connection) => self.exchange(&mut connection, batch),
            Err(failure) => Vec::from_iter(batch.into_iter().map(|e| (e, Err(failure.clone())))),
        }
    }

    fn exchange(
        &self,
        connection: &mut Pooled,
        batch: Vec<Entry>,
    ) -> Vec<(Entry, Result<Reply, Failure>)> {
        let timeouts = batch.iter().map(|entry| entry.budget.max_round_trip);
        let Some(timeout) = shared_timeout(timeouts, self.min_shared_timeout()) else {
            return Vec::new();
        };
        let budget = || self.pools.timeouts.budget_within(timeout);
        let request = |entry: &Entry| entry.invocation.request(entry.is_blind);
        let replies = connection.send_batch(&Vec::from_iter(batch.iter().map(request)), budget());

        let (mut results, mut uncached) = (Vec::new(), Vec::new());
        for (entry, reply) in batch.into_iter().zip(replies) {
            match reply {
                Err(failure) if failure.cause == Cause::NoScript => uncached.push(entry),
                reply => results.push((entry, reply)),
            }
        }
        let uncached = self.discard_unwanted(uncached);
        if !uncached.is_empty() {
            let requests = Vec::from_iter(uncached.iter().map(|entry| entry.invocation.eval()));
            results.extend(
                uncached
                    .into_iter()
                    .zip(connection.send_batch(&requests, budget())),
            );
        }

        // `WAIT` covers only earlier commands on its connection, so it comes last. Polls skip it,
        // because it would block their only connection.
        let mut replicated = Ok(());
        if self.route == Route::Renewals && results.iter().any(|(_, result)| result.is_ok()) {
            replicated = self.pools.wait_for_replicas(connection, budget());
        }
        let reply = |value| Reply {
            value,
            replicated: replicated.clone(),
        };
        results
            .into_iter()
            .map(|(entry, result)| (entry, result.map(reply)))
            .collect()
    }

    /// Fails the entries that nobody is waiting for. Sending a poll could acquire the lock for an
    /// abandoned owner ID.
    fn discard_unwanted(&self, batch: Vec<Entry>) -> Vec<Entry> {
        let (wanted, unwanted) = batch.into_iter().partition::<Vec<_>, _>(Entry::is_wanted);
        for entry in unwanted {
            let address = self.pools.endpoint.address();
            entry.finish(Err(Failure::timed_out(&address, Delivery::NotApplied)));
        }
        wanted
    }
}

fn parse_batched<C: Command>(
    endpoint: &Endpoint,
    command: &C,
    result: Result<Reply, Failure>,
) -> Result<C::Reply, Failure> {
    let batched = match result {
        Ok(batched) => batched,
        Err(failure) => return parse_reply(endpoint, command, Err(failure)),
    };
    let reply = parse_reply(endpoint, command, Ok(batched.value))?;
    if command.needs_replication(&reply) {
        batched.replicated?;
    }
    Ok(reply)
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
    fn finish(self, result: Result<Reply, Failure>) {
        (self.report)(self.earlier, result);
    }

    fn is_wanted(&self) -> bool {
        let is_withdrawn = self
            .withdrawn
            .as_ref()
            .is_some_and(|signal| signal.is_sent());
        !is_withdrawn && !self.budget.remaining().is_zero()
    }

    fn can_retry(&self, failure: &Failure) -> bool {
        let is_safe = self.is_retry_safe || failure.delivery == Delivery::NotApplied;
        failure.cause == Cause::Disconnected && is_safe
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
