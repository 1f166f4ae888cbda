//! Which connection does a request use, and when?
//!
//! A [`Node`] is one server, and every topology is built from these. Most requests check out a
//! connection from its r2d2 `pools` and run on the caller's thread, as does a `transaction`. The
//! others take a different path:
//!
//! - A request that finds no free connection becomes an `entry` of the next pipeline, which a
//!   thread in `batch` sends.
//! - Renewals, the polls of waiters and the requests to a Redlock node are pipelined in any case.
//!   On Redlock, `ordered` chooses among several pipelines.
//! - The claim of the next waiter may wait on the server, on a connection from `blocking`.
//! - Notifications arrive through `pubsub`.
//!
//! If a new connection cannot be opened, `fallback` finds one that is still open.

mod batch;
mod blocking;
mod entry;
mod fallback;
mod ordered;
mod pools;
mod pubsub;
mod reply;
mod transaction;

use std::sync::Arc;
use std::time::{Duration, Instant};

use r2d2::Pool;
use redis::Value;

pub(super) use self::batch::MAX_PIPELINE;
pub(super) use self::blocking::{BLOCKING_POOL_SIZE, BlockingConnection};
pub(super) use self::ordered::OrderedQueues;
pub(crate) use self::pubsub::{Notifications, Subscription, Wakeup};
pub(super) use self::reply::resolve_retry;
pub(crate) use self::transaction::Commit;

use self::batch::{BatchKind, Batcher};
use self::blocking::BlockingPool;
use self::pools::{Pooled, Pools, new_pool};
use self::pubsub::Listener;
use self::reply::parse_reply;
use super::budget::Budget;
use super::config::NodeConfig;
use super::connection::{ConnectionManager, Endpoint};
use super::failure::{Cause, Failure};
use crate::error::Delivery;
#[cfg(feature = "serde")]
use crate::error::{Error, ErrorKind};
use crate::protocol::{Command, Invocation, Route, Transaction};

/// The connections to one server.
pub(crate) struct Node {
    pub(super) endpoint: Arc<Endpoint>,
    pools: Arc<Pools>,
    pub(super) blocking: Arc<BlockingPool>,
    pub(super) renewals: Batcher,
    polls: Batcher,
    /// Takes the requests that find every connection of the main pool busy.
    overflow: Batcher,
    pub(super) listener: Listener,
}

/// How a request reaches a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Addressing {
    Direct,
    /// After a cluster's `ASK` redirect, which requires `ASKING` before each command.
    Asking,
}

impl Addressing {
    fn send(
        self,
        connection: &mut Pooled,
        request: &[u8],
        budget: Budget,
    ) -> Result<Value, Failure> {
        if self == Self::Asking {
            connection.send(&redis::cmd("ASKING").get_packed_command(), budget)?;
        }
        connection.send(request, budget)
    }
}

impl Node {
    pub(crate) fn new(endpoint: Endpoint, config: &NodeConfig) -> Self {
        let endpoint = Arc::new(endpoint.with_credentials(config.credentials.clone()));
        let manager = ConnectionManager::new(endpoint);
        let pool = new_pool(manager.clone(), config.pool_size, config);
        Self::with_pool(manager, pool, config)
    }

    /// `main_pool` must have been built from `manager`.
    pub(crate) fn with_pool(
        manager: ConnectionManager,
        main_pool: Pool<ConnectionManager>,
        config: &NodeConfig,
    ) -> Self {
        let pools = Arc::new(Pools::new(manager, main_pool, config));
        let batcher = |kind| Batcher::new(kind, pools.clone());
        Self {
            endpoint: pools.endpoint.clone(),
            blocking: Arc::new(BlockingPool::new(pools.clone(), config)),
            renewals: batcher(BatchKind::Renewals),
            polls: batcher(BatchKind::Polls),
            overflow: batcher(BatchKind::Overflow),
            listener: Listener::new(pools.endpoint.clone()),
            pools,
        }
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.endpoint.address()
    }

    /// Whether no connection is open, and the last attempt to open one failed.
    pub(super) fn is_unreachable(&self) -> bool {
        self.pools.is_unreachable()
    }

    #[cfg(all(feature = "testing", unix))]
    pub(crate) fn pipelined(&self) -> usize {
        self.overflow.outstanding()
    }

    /// Whether a blocked claim is likely to save time.
    pub(super) fn favors_blocking(&self) -> bool {
        let latency = self.endpoint.health.latency();
        self.blocking.is_worthwhile(latency, Instant::now())
    }

    pub(crate) fn ping(&self, budget: Budget) -> Result<Duration, Failure> {
        self.run_idempotent(Route::Main, budget, |connection| connection.ping(budget))
    }

    /// Sends a packed, idempotent request that is not a lock command.
    pub(crate) fn query(&self, request: &[u8], budget: Budget) -> Result<Value, Failure> {
        self.run_idempotent(Route::Main, budget, |connection| {
            connection.send(request, budget)
        })
    }

    /// Like [`query`](Self::query), for discovery on behalf of a command that has this `route`.
    /// The `optional` request goes first in the same pipeline, and the server may reject it.
    pub(super) fn query_with_optional(
        &self,
        route: Route,
        optional: &[u8],
        request: &[u8],
        budget: Budget,
    ) -> Result<(Option<Value>, Value), Failure> {
        let requests = [optional.to_vec(), request.to_vec()];
        self.run_idempotent(route, budget, |connection| {
            let mut replies = connection.send_batch(&requests, budget);
            let reply = replies.remove(1)?;
            Ok((replies.remove(0).ok(), reply))
        })
    }

    /// Reads the string at `key`.
    #[cfg(feature = "serde")]
    pub(super) fn get(
        &self,
        addressing: Addressing,
        key: &str,
        budget: Budget,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let request = redis::Cmd::get(key).get_packed_command();
        let get = |connection: &mut Pooled| addressing.send(connection, &request, budget);
        match self.run_idempotent(Route::Main, budget, get)? {
            Value::Nil => Ok(None),
            Value::BulkString(data) => Ok(Some(data)),
            _ => {
                let message = format!("{} sent an unexpected reply to GET", self.address());
                Err(Failure::not_applied(Error::new(ErrorKind::Script, message)))
            }
        }
    }

    /// Calls `request` with an open connection. It gets a second attempt if that connection turns
    /// out to be broken, or if it times out and the host has another address.
    fn run_idempotent<T>(
        &self,
        route: Route,
        budget: Budget,
        request: impl Fn(&mut Pooled) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut connection = self.pools.checkout(route, budget)?;
        let mut attempt = || {
            self.pools.connect(&mut connection, budget)?;
            request(&mut connection)
        };
        match attempt() {
            Err(failure) if failure.cause == Cause::Disconnected => attempt(),
            Err(failure) if self.endpoint.may_work_elsewhere(&failure, budget) => attempt(),
            reply => reply,
        }
    }

    /// Makes one attempt at a fenced transaction.
    pub(super) fn transact(
        &self,
        transaction: &Transaction,
        await_until: Instant,
        budget: Budget,
    ) -> Result<Commit, Failure> {
        transaction::attempt(&self.pools, transaction, await_until, budget)
    }

    /// Executes `command` on a free connection, or else in the next pipeline.
    pub(super) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        let route = command.route();
        match route {
            Route::Renewals => self.renewals.execute(command, budget),
            Route::Polls => {
                // A waiter with little time must not shorten the timeout of the whole batch.
                let deadline = Instant::now() + budget.io_timeout();
                let budget = self.pools.timeouts.budget().capped_at(deadline);
                self.polls.execute(command, budget)
            }
            Route::Main | Route::Cleanups => {
                let connection = self.pools.try_checkout(route, budget)?;
                self.watch_for_timeout(route, budget, || match connection {
                    Some(free) => self.execute_on(free, Addressing::Direct, command, budget),
                    None => self.overflow.execute(command, budget),
                })
            }
        }
    }

    /// Executes `command` on a connection that it has to itself. A timeout closes that socket, so
    /// the request is never left [in flight](Failure::in_flight).
    pub(super) fn execute_alone<C: Command>(
        &self,
        addressing: Addressing,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        let route = command.route();
        let connection = self.pools.checkout(route, budget)?;
        self.watch_for_timeout(route, budget, || {
            self.execute_on(connection, addressing, command, budget)
        })
    }

    /// Calls `request`, and marks the node as unresponsive if it is a cleanup that times out.
    ///
    /// A shortened timeout says nothing about the node. Neither should a dead connection that some
    /// other request ran into keep a release from being sent. Time spent waiting for a pipeline
    /// does count: a pipeline gets one of the next two connections that are returned, so a cleanup
    /// can spend its whole budget that way only if all of them are stuck.
    fn watch_for_timeout<T>(
        &self,
        route: Route,
        budget: Budget,
        request: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        // Decide this first, because the request uses up the budget.
        let tests_health = route == Route::Cleanups && budget.has_full_io_timeout();
        let result = request();
        if tests_health && matches!(&result, Err(failure) if failure.cause == Cause::TimedOut) {
            self.endpoint.health.record_timeout();
        }
        result
    }

    /// Executes `command` on `connection`, and waits for replicas if its reply needs that.
    ///
    /// The command gets at most one more attempt, on another socket:
    ///
    /// | The first attempt | It was not applied | It may have been applied |
    /// |---|---|---|
    /// | Was disconnected | Retried | Retried if the command [allows it](Command::is_retry_safe) |
    /// | Timed out | Retried if the host has another address, and time is left | Fails |
    /// | Failed in another way | Fails | Fails |
    fn execute_on<C: Command>(
        &self,
        mut connection: Pooled,
        addressing: Addressing,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        // A blind command must be written even if no reply arrives, so it cannot wait for a `PING`.
        if !command.is_blind() {
            connection.validate(budget)?;
        }
        let mut attempt = || {
            self.pools.connect(&mut connection, budget)?;
            self.run_script(command, |request| {
                addressing.send(&mut connection, request, budget)
            })
        };
        let reply = match attempt() {
            Err(Failure {
                cause: Cause::Disconnected,
                delivery,
                ..
            }) if delivery == Delivery::NotApplied || command.is_retry_safe() => {
                resolve_retry(&self.endpoint, command, delivery, attempt())?
            }
            Err(failure)
                if failure.delivery == Delivery::NotApplied
                    && self.endpoint.may_work_elsewhere(&failure, budget) =>
            {
                attempt()?
            }
            reply => reply?,
        };
        if command.needs_replication(&reply) {
            self.pools.wait_for_replicas(&mut connection, budget)?;
        }
        Ok(reply)
    }

    /// Returns `count` new queues, each of which uses one connection of the main pool at a time.
    pub(super) fn ordered_queues(&self, count: u32) -> OrderedQueues {
        OrderedQueues::new(self.pools.clone(), count)
    }

    /// Pipelines idempotent scripts, and returns how many succeeded before the first failure.
    pub(super) fn pipeline(
        &self,
        scripts: impl Iterator<Item = Invocation>,
        budget: Budget,
    ) -> usize {
        let requests: Vec<_> = scripts.map(|script| script.evalsha()).collect();
        let replies = self.run_idempotent(Route::Cleanups, budget, |connection| {
            Ok(connection.send_batch(&requests, budget))
        });
        let replies = replies.unwrap_or_default();
        replies.iter().take_while(|reply| reply.is_ok()).count()
    }

    /// Sends the script of `command`, and again with its source if the server has not cached it.
    fn run_script<C: Command>(
        &self,
        command: &C,
        mut send: impl FnMut(&[u8]) -> Result<Value, Failure>,
    ) -> Result<C::Reply, Failure> {
        let invocation = command.invocation();
        let reply = match send(&invocation.request(command.is_blind())) {
            Err(failure) if failure.cause == Cause::NoScript => send(&invocation.eval()),
            reply => reply,
        };
        parse_reply(&self.endpoint, command, reply)
    }
}
