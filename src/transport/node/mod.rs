//! Which connection does a request use, and when?
//!
//! A [`Node`] is one server, and every topology is built from these. A `request` reaches it in one
//! of three ways, between which `routing` chooses:
//!
//! | Way | Thread | Requests |
//! |---|---|---|
//! | `direct`, with a connection from the `pool` | The caller's | A `transaction`, a read such as `GET` or `SCAN`, and most scripts while the client is not busy |
//! | Through a `multiplexer` | The multiplexer's | Renewals use one. Polls, bundles, Redlock's scripts and those of a busy client use another, unless they wait for all `replicas`, which takes a third |
//! | As a `blocking` claim | The caller's, except on Redlock | The acquire of the next waiter |
//!
//! Whichever way it takes, an `exchange` writes it with its `replica_wait` and matches its replies,
//! and only `confirmation` can open the result. Its `preparation` may check the server's
//! `settings`. Pub/sub messages arrive through the `listener`, and `status` tells callers how the
//! node is doing.
//!
//! # Connections
//!
//! Connections are opened on first use. Each kind is separate so that it does not wait for another,
//! although the first two stand in for each other while a node accepts no new ones.
//!
//! | Kind | Maximum per node | Used by |
//! |---|---|---|
//! | Requests | `pool_size` + 1 | The callers' threads, and one multiplexer |
//! | Overflow | 24, unless `pool_size` is set | Transactions that find the pool busy, on a server with room for them. They close when they are idle |
//! | Renewals | 1 | Their multiplexer |
//! | Replicas | 2 | The multiplexer that waits for them, and the probes of one that is behind |
//! | Blocking | 2 | Claims that wait on the server, behind a `BLPOP` |
//! | Subscription | 1 | Notifications |

mod blocking;
mod bundle;
mod confirmation;
mod direct;
mod exchange;
mod hold;
mod listener;
mod lookup;
mod multiplexer;
mod optional;
mod overflow;
mod pool;
mod preparation;
mod primacy;
mod replica_wait;
mod replica_warnings;
mod replicas;
mod request;
mod routing;
mod script;
mod settings;
mod status;
mod transaction;

use std::sync::Arc;
use std::time::Duration;

use redis::{ConnectionInfo, Value};

pub(crate) use self::blocking::BlockingConnection;
pub(crate) use self::bundle::{Bundle, PendingReply};
pub(super) use self::direct::send_all;
pub(crate) use self::hold::{Hold, Outlook};
pub(crate) use self::listener::Subscriber;
pub(super) use self::multiplexer::InFlight;
pub(crate) use self::replicas::ReplicaTiming;
pub(super) use self::routing::Addressing;
pub(super) use self::script::resolve_retry;
pub(crate) use self::transaction::{Commit, RoundTrips};

use self::blocking::BlockingPool;
use self::listener::Listener;
use self::multiplexer::Multiplexer;
use self::overflow::Overflow;
use self::pool::Pool;
use self::replicas::Replicas;
use super::budget::Budget;
use super::config::Config;
use super::connection::{Connection, ConnectionManager, Endpoint, parse_voters};
use super::failure::Failure;
use crate::error::{Error, Result};
use crate::transport::Scope;
use crate::transport::command::{Command, KeyGroup};

const DEFAULT_POOL_SIZE: u32 = 8;

/// The connections to one server.
pub(crate) struct Node {
    pub(super) endpoint: Arc<Endpoint>,
    pool: Pool,
    /// For the transactions that find `pool` busy. `None` if the application has sized that.
    overflow: Option<Overflow>,
    requests: Multiplexer,
    /// Separate from `requests`, so that renewals never queue behind acquires.
    renewals: Multiplexer,
    /// Separate from both, so that only requests that need a `WAIT` queue behind one.
    replicated: Multiplexer,
    pub(super) replicas: Arc<Replicas>,
    blocking: Arc<BlockingPool>,
    listener: Listener,
}

impl Node {
    pub(crate) fn open(url: &str, config: &Config) -> Result<Self> {
        Ok(Self::new(Endpoint::parse(url, &config.access.tls)?, config))
    }

    pub(crate) fn with_info(info: ConnectionInfo, config: &Config) -> Result<Self> {
        Ok(Self::new(Endpoint::new(info, &config.access.tls)?, config))
    }

    /// Returns the nodes of a quorum, which must be different servers.
    pub(crate) fn open_voters(urls: &[String], config: &Config) -> Result<Vec<Self>> {
        let endpoints = parse_voters(urls, &config.access.tls)?.into_iter();
        Ok(endpoints.map(|it| Self::new(it, config)).collect())
    }

    /// Returns the node that the client would use if this primary's sentinels named that server.
    pub(crate) fn successor_at(&self, host: &str, port: u16, config: &Config) -> Result<Self> {
        let (host, port) = config.access.map_address(host, port)?;
        Ok(Self::new(self.endpoint.at(&host, port), config))
    }

    pub(super) fn new(mut endpoint: Endpoint, config: &Config) -> Self {
        endpoint.credentials = config.access.credentials.clone();
        let endpoint = Arc::new(endpoint);
        let pool = Pool::new(
            &endpoint,
            config.pool_size.unwrap_or(DEFAULT_POOL_SIZE),
            config,
        );
        Self::from_pools(pool, config.pool_size.is_none().then(Overflow::new))
    }

    pub(crate) fn with_pool(pool: &r2d2::Pool<ConnectionManager>, config: &Config) -> Result<Self> {
        // r2d2 does not expose its manager, so the endpoint comes from a connection.
        let connection = pool.get_timeout(config.timeouts.connect).map_err(|error| {
            Error::unavailable(format!("the pool has no free connection: {error}"))
        })?;
        let pool = Pool::wrap(connection.manager().clone(), pool.clone(), config);
        Ok(Self::from_pools(pool, None))
    }

    fn from_pools(pool: Pool, overflow: Option<Overflow>) -> Self {
        let endpoint = pool.endpoint().clone();
        let requests = Pool::new(&endpoint, 1, &pool.config);
        let renewals = Pool::new(&endpoint, 1, &pool.config);
        let extra = || Pool::new(&endpoint, 1, &pool.config).falling_back_on([&pool, &requests]);
        let replicas = Replicas::new(extra());
        let multiplexer = |pool, scope| Multiplexer::new(pool, &replicas, scope);
        let blocking = Pool::new(&endpoint, BlockingConnection::MAX, &pool.config);
        Self {
            pool: pool.falling_back_on([&requests, &renewals]),
            overflow,
            requests: multiplexer(requests.falling_back_on([&pool, &renewals]), Scope::None),
            renewals: multiplexer(renewals.falling_back_on([&requests, &pool]), Scope::Minimum),
            replicated: multiplexer(extra(), Scope::All),
            blocking: Arc::new(BlockingPool::new(blocking, replicas.clone())),
            replicas,
            listener: Listener::new(endpoint.clone(), pool.config.timeouts),
            endpoint,
        }
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.endpoint.address()
    }

    /// Sends `command` as part of a `bundle`, and to no other node whatever happens.
    pub(crate) fn begin<C: Command>(
        &self,
        command: C,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> PendingReply<'_, C::Reply> {
        let in_flight = self.enqueue(&command, budget, bundle);
        Box::new(move |budget| {
            let reply = in_flight?.wait(&self.endpoint, budget)?;
            reply.confirm(&command, &self.replicas, &budget)
        })
    }

    /// Returns a connection for a blocked claim, which may not be open yet, unless all are in use.
    pub(crate) fn blocking_connection(&self, budget: Budget) -> Option<BlockingConnection> {
        self.blocking.try_get(budget)
    }

    /// Starts the multiplexer for renewals, unless it is running. This opens no connection.
    pub(crate) fn prepare_for_renewals(&self) {
        // If this fails, each request tries again.
        let _ = self.renewals.start();
    }

    /// Subscribes in the background, or stays subscribed for a while longer.
    pub(crate) fn listen(&self, subscriber: &Arc<impl Subscriber + 'static>) {
        self.listener.listen(Arc::downgrade(subscriber) as _);
    }

    pub(crate) fn ping(&self, budget: Budget) -> Result<Duration, Failure> {
        self.run_idempotent(budget, |connection| connection.ping(budget))
    }

    /// Sends a packed, idempotent request that is not a lock command.
    pub(crate) fn query(&self, request: &[u8], budget: Budget) -> Result<Value, Failure> {
        self.run_idempotent(budget, |connection| connection.send(request, budget))
    }

    /// Measures how long the replicas take to acknowledge a write next to `keys`.
    pub(crate) fn time_replicas(
        &self,
        keys: &dyn KeyGroup,
        budget: Budget,
    ) -> Result<ReplicaTiming, Failure> {
        self.replicas.time(&self.pool, keys, budget)
    }

    /// Counts the replicas that acknowledge within `duration`.
    pub(crate) fn count_replicas(
        &self,
        duration: Duration,
        budget: Budget,
    ) -> Result<u32, Failure> {
        self.run_idempotent(budget, |connection| {
            replicas::count(connection, duration, budget)
        })
    }

    /// Calls `request` with an open connection that it has to itself. After a failure, it may be
    /// called once more on another socket.
    pub(super) fn run_idempotent<T>(
        &self,
        budget: Budget,
        request: impl Fn(&mut Connection) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut pooled = self.pool.checkout(budget)?;
        let attempt = || request(self.pool.connect(&mut pooled, budget)?);
        direct::run_idempotent(&self.endpoint, budget, attempt)
    }

    /// Returns whether `WATCH` works. Unless that is known, this probes with a key next to `keys`.
    pub(crate) fn honors_watch(
        &self,
        keys: &dyn KeyGroup,
        budget: Budget,
    ) -> Result<bool, Failure> {
        self.run_idempotent(budget, |connection| {
            transaction::honors_watch(connection, keys, budget)
        })
    }

    /// Subscribes and publishes to the client's channel. The message names no waiter, so it wakes
    /// none.
    pub(crate) fn probe_channel(&self, subscriber: &dyn Subscriber) -> Result<(), Failure> {
        // This goes first, so that a proxy without pub/sub closes no pooled connection.
        self.listener.probe(subscriber)?;
        let publish = redis::Cmd::publish(&*subscriber.channel(), "").get_packed_command();
        self.query(&publish, self.pool.config.timeouts.budget())?;
        Ok(())
    }
}
