//! A single Redis node. Every other topology is built from these.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use r2d2::Pool;
use redis::Value;

use super::batch::{BatchKind, Batcher, Entry, Reply};
use super::blocking::BlockingPool;
use super::config::{Budget, NodeConfig, Timeouts};
use super::connection::ConnectionManager;
use super::endpoint::Endpoint;
use super::failure::{Cause, Failure, Limit};
use super::pools::{Pooled, Pools, new_pool};
use crate::error::{Delivery, Error, ErrorKind};
use crate::protocol::{Command, Ownership, Renew, Route};

/// The connections to one server.
#[derive(Debug)]
pub(crate) struct Node {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) pools: Arc<Pools>,
    pub(super) blocking: BlockingPool,
    timeouts: Timeouts,
    renewals: Batcher,
    polls: Batcher,
}

/// How a request reaches a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Addressing {
    Direct,
    /// After a cluster's `ASK` redirect, which requires `ASKING` before each command.
    Asking,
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
        Self {
            endpoint: pools.endpoint.clone(),
            blocking: BlockingPool::new(pools.endpoint.clone(), config),
            timeouts: config.timeouts,
            renewals: Batcher::new(BatchKind::Renewals, pools.clone()),
            polls: Batcher::new(BatchKind::Polls, pools.clone()),
            pools,
        }
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.endpoint.address()
    }

    pub(crate) fn ping(&self, budget: Budget) -> Result<Duration, Failure> {
        self.pools.checkout(Route::Main, budget)?.ping(budget)
    }

    /// Sends a packed, idempotent request that is not a lock command.
    pub(crate) fn query(&self, request: &[u8], budget: Budget) -> Result<Value, Failure> {
        self.pools
            .checkout(Route::Main, budget)?
            .send_idempotent(request, budget)
    }

    /// Reads the string at `key`.
    #[cfg(feature = "serde")]
    pub(super) fn get(
        &self,
        addressing: Addressing,
        key: &str,
        budget: Budget,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let mut connection = self.pools.checkout(Route::Main, budget)?;
        if addressing == Addressing::Asking {
            connection.send_idempotent(&redis::cmd("ASKING").get_packed_command(), budget)?;
        }
        match connection.send_idempotent(&redis::Cmd::get(key).get_packed_command(), budget)? {
            Value::Nil => Ok(None),
            Value::BulkString(data) => Ok(Some(data)),
            _ => {
                let message = format!("{} sent an unexpected reply to GET", self.address());
                Err(Failure::not_applied(Error::new(ErrorKind::Script, message)))
            }
        }
    }

    /// Like [`query`](Self::query), for the discovery that renewals and releases depend on.
    pub(super) fn query_topology(
        &self,
        request: &[u8],
        route: Route,
        budget: Budget,
    ) -> Result<Value, Failure> {
        let mut connection = self.pools.checkout(route, budget)?;
        let mut attempt = || {
            self.pools.connect_holder(&mut connection, budget)?;
            connection.send(request, budget)
        };
        match attempt() {
            Err(failure) if failure.cause == Cause::Disconnected => attempt(),
            reply => reply,
        }
    }

    pub(super) fn execute<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        self.execute_as(Addressing::Direct, command, budget)
    }

    pub(super) fn execute_as<C: Command>(
        &self,
        addressing: Addressing,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        let route = command.route();
        match (addressing, route) {
            (Addressing::Direct, Route::Renewals) => {
                return self.execute_in_batch(&self.renewals, command, budget);
            }
            (Addressing::Direct, Route::Polls) => {
                // A waiter with little time must not shorten the timeout of the whole batch.
                let deadline = Instant::now() + budget.io_timeout();
                let budget = self.timeouts.budget().capped_at(deadline);
                return self.execute_in_batch(&self.polls, command, budget);
            }
            _ => {}
        }
        let connection = self.pools.checkout(route, budget)?;
        // A busy pool or a shortened timeout says nothing about the node. Neither should a dead
        // connection that some other request ran into keep a release from being sent.
        let tests_health = C::IS_CLEANUP && budget.has_full_io_timeout();
        let result = self.execute_on(connection, addressing, command, budget);
        if tests_health && matches!(&result, Err(failure) if failure.cause == Cause::TimedOut) {
            self.endpoint.health.record_timeout();
        }
        result
    }

    fn execute_on<C: Command>(
        &self,
        mut connection: Pooled,
        addressing: Addressing,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        if !command.is_blind() {
            connection.validate(budget)?;
        }
        let mut attempt = || {
            if command.is_from_holder() {
                self.pools.connect_holder(&mut connection, budget)?;
            }
            self.run_script(command, |request| {
                if addressing == Addressing::Asking {
                    connection.send(&redis::cmd("ASKING").get_packed_command(), budget)?;
                }
                connection.send(request, budget)
            })
        };
        let reply = match attempt() {
            Err(Failure {
                cause: Cause::Disconnected,
                delivery,
                ..
            }) if delivery == Delivery::NotApplied || command.is_retry_safe() => {
                self.resolve_retry(command, delivery, attempt())?
            }
            reply => reply?,
        };
        if command.needs_replication(&reply) {
            self.pools.wait_for_replicas(&mut connection, budget)?;
        }
        Ok(reply)
    }

    fn execute_in_batch<C: Command>(
        &self,
        batcher: &Batcher,
        command: &C,
        budget: Budget,
    ) -> Result<C::Reply, Failure> {
        let (sender, result) = bounded(1);
        let report = move |result| drop(sender.send(result));
        batcher.submit(self.entry(command.clone(), budget, report));
        let limit = Limit::Total(budget.remaining());
        result.recv_deadline(budget.deadline()).unwrap_or_else(|_| {
            Err(Failure::timed_out(&self.address(), Delivery::MaybeApplied).with_limit(limit))
        })
    }

    /// Adds `renew` to the next batch, and passes the result to `report` on another thread.
    pub(super) fn submit_renewal(
        &self,
        renew: Renew,
        budget: Budget,
        report: impl FnOnce(Result<Ownership, Failure>) + Send + 'static,
    ) {
        self.renewals.submit(self.entry(renew, budget, report));
    }

    fn entry<C: Command>(
        &self,
        command: C,
        budget: Budget,
        report: impl FnOnce(Result<C::Reply, Failure>) + Send + 'static,
    ) -> Entry {
        let endpoint = self.endpoint.clone();
        Entry {
            invocation: command.invocation(),
            budget,
            is_retry_safe: command.is_retry_safe(),
            withdrawn: command.withdrawn(),
            report: Box::new(move |result| report(parse_batched(&endpoint, &command, result))),
        }
    }

    /// Interprets the result of a retry, given the delivery of the `earlier` attempts.
    pub(super) fn resolve_retry<C: Command>(
        &self,
        command: &C,
        earlier: Delivery,
        result: Result<C::Reply, Failure>,
    ) -> Result<C::Reply, Failure> {
        let reply = result.map_err(|failure| failure.after(earlier))?;
        if earlier == Delivery::NotApplied || !command.is_ambiguous_after_retry(&reply) {
            return Ok(reply);
        }
        let address = self.address();
        let message = format!(
            "connection to {address} broke, and the retry found the lease or value gone; it was \
             either removed by the first attempt or already lost"
        );
        Err(Failure::maybe_applied(
            Error::new(ErrorKind::Indeterminate, message).on_node(&address),
        ))
    }

    fn run_script<C: Command>(
        &self,
        command: &C,
        mut send: impl FnMut(&[u8]) -> Result<Value, Failure>,
    ) -> Result<C::Reply, Failure> {
        let invocation = command.invocation();
        let request = if command.is_blind() {
            invocation.eval()
        } else {
            invocation.evalsha()
        };
        let reply = match send(&request) {
            Err(failure) if failure.cause == Cause::NoScript => send(&invocation.eval()),
            reply => reply,
        };
        parse_reply(&self.endpoint, command, reply)
    }
}

fn parse_batched<C: Command>(
    endpoint: &Endpoint,
    command: &C,
    result: Result<Reply, Failure>,
) -> Result<C::Reply, Failure> {
    let Reply { value, replicated } = match result {
        Ok(reply) => reply,
        Err(failure) => return parse_reply(endpoint, command, Err(failure)),
    };
    let reply = parse_reply(endpoint, command, Ok(value))?;
    if command.needs_replication(&reply) {
        replicated?;
    }
    Ok(reply)
}

pub(super) fn parse_reply<C: Command>(
    endpoint: &Endpoint,
    command: &C,
    reply: Result<Value, Failure>,
) -> Result<C::Reply, Failure> {
    match reply {
        // The parser's error is dropped because it quotes the reply, which may hold a secret.
        Ok(value) => redis::from_redis_value(value).map_err(|_| {
            let address = endpoint.address();
            let message = format!("{address} sent an unexpected reply to a script");
            Failure::maybe_applied(Error::new(ErrorKind::Script, message).on_node(&address))
        }),
        Err(failure) if failure.error.kind() == ErrorKind::KeyConflict => {
            command.on_key_conflict().ok_or_else(|| {
                let (address, keys) = (endpoint.address(), command.keys());
                let message = format!(
                    "key {:?} or {:?} on {address} holds other data",
                    keys.lock, keys.record
                );
                Failure::not_applied(Error::new(ErrorKind::KeyConflict, message).on_node(&address))
            })
        }
        Err(failure) => Err(failure),
    }
}
