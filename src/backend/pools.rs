//! The r2d2 pools of one node.
//!
//! Watchdogs have a pool of their own, so that renewals never queue behind acquires. Applications
//! reach a connection only through transactions, because a stray `SELECT` could create two holders.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{iter, thread};

use r2d2::{Builder, Pool, PooledConnection};

use super::config::{Budget, NodeConfig};
use super::connection::{ConnectionManager, ManagedConnection};
use super::endpoint::Endpoint;
use super::failure::{Cause, Failure, Limit};
use super::fallback::Fallback;
use crate::error::{Delivery, Error, ErrorKind};
use crate::protocol::Route;

pub(super) const WATCHDOG_POOL_SIZE: u32 = 3;
/// How often to look for an open connection while other threads are using the candidates.
const FALLBACK_INTERVAL: Duration = Duration::from_millis(2);

pub(super) type Pooled = PooledConnection<ConnectionManager>;

#[derive(Debug)]
pub(super) struct Pools {
    pub(super) endpoint: Arc<Endpoint>,
    fallback: Arc<Fallback>,
    min_replicas: u32,
    main: Pool<ConnectionManager>,
    watchdog: Pool<ConnectionManager>,
    poll: Pool<ConnectionManager>,
}

impl Pools {
    /// `main` must have been built from `manager`.
    pub(super) fn new(
        manager: ConnectionManager,
        main: Pool<ConnectionManager>,
        config: &NodeConfig,
    ) -> Self {
        let endpoint = manager.endpoint.clone();
        Self {
            fallback: manager.fallback.clone(),
            min_replicas: config.min_replicas,
            main,
            watchdog: new_pool(manager, WATCHDOG_POOL_SIZE, config),
            // Holders never fall back to this connection, so it has a manager of its own.
            poll: new_pool(ConnectionManager::new(endpoint.clone()), 1, config),
            endpoint,
        }
    }

    /// Whether no connection is open, and the last attempt to open one failed.
    pub(super) fn is_unreachable(&self) -> bool {
        self.fallback.is_in_outage() && !self.fallback.has_candidates()
    }

    /// Checks out a connection for a request that is not part of a batch.
    pub(super) fn checkout(&self, route: Route, budget: Budget) -> Result<Pooled, Failure> {
        if route == Route::Renewals {
            self.get(&self.watchdog, budget)
        } else {
            self.get(&self.main, budget)
        }
    }

    /// Returns an open connection for a batch of renewals.
    pub(super) fn connect_for_renewals(&self, budget: Budget) -> Result<Pooled, Failure> {
        let mut connection = self.get(&self.watchdog, budget)?;
        self.connect_holder(&mut connection, budget)?;
        Ok(connection)
    }

    /// Returns an open connection for a batch of polls.
    pub(super) fn connect_for_polls(&self, budget: Budget) -> Result<Pooled, Failure> {
        let mut connection = self.get(&self.poll, budget)?;
        connection.validate(budget)?;
        connection.ensure_connected(budget)?;
        Ok(connection)
    }

    fn get(&self, pool: &Pool<ConnectionManager>, budget: Budget) -> Result<Pooled, Failure> {
        let timeout = budget.checkout_timeout();
        let mut connection = pool.get_timeout(timeout).map_err(|_| {
            let address = self.endpoint.address();
            let limit = Limit::Total(timeout);
            let message = format!("timed out waiting for a pooled connection to {address}{limit}");
            Failure {
                cause: Cause::TimedOut,
                ..Failure::not_applied(Error::unavailable(message).on_node(&address))
            }
        })?;
        connection.end_fallback();
        Ok(connection)
    }

    /// Prepares `connection` for a request about a lease that is already held. If no new connection
    /// can be opened, exchanges it for one that is still open.
    pub(super) fn connect_holder(
        &self,
        connection: &mut Pooled,
        budget: Budget,
    ) -> Result<(), Failure> {
        let now = Instant::now();
        if connection.is_usable(now) {
            return Ok(());
        }
        let dials_first = self.fallback.claim_dial(now, budget.connect_timeout());
        if !dials_first && self.fall_back(connection, budget) {
            return Ok(());
        }
        match connection.ensure_connected(budget) {
            Err(_) if dials_first && self.fall_back(connection, budget) => Ok(()),
            result => result,
        }
    }

    /// Looks for a working connection of any age, in either pool. Returns whether it found one.
    fn fall_back(&self, connection: &mut Pooled, budget: Budget) -> bool {
        let budget = budget.capped_at(Instant::now() + budget.io_timeout());
        while self.fallback.has_candidates() && !budget.remaining().is_zero() {
            if connection.try_fall_back(budget) {
                return true;
            }
            // The pools are LIFO, so an open connection may be hidden below closed ones.
            let idle: Vec<_> = [&self.watchdog, &self.main]
                .into_iter()
                .flat_map(|pool| iter::from_fn(|| pool.try_get()))
                .collect();
            let open = idle.into_iter().find(|other| other.is_open());
            match open {
                Some(open) => *connection = open,
                None => thread::sleep(FALLBACK_INTERVAL),
            }
        }
        false
    }

    /// Waits until `min_replicas` replicas have acknowledged the writes made on `connection`.
    pub(super) fn wait_for_replicas(
        &self,
        connection: &mut ManagedConnection,
        budget: Budget,
    ) -> Result<(), Failure> {
        let required = self.min_replicas;
        if required == 0 {
            return Ok(());
        }
        let timeout = (budget.io_timeout() / 2).as_millis().max(1);
        let wait = redis::cmd("WAIT")
            .arg(required)
            .arg(timeout)
            .get_packed_command();
        let reply = connection
            .send_follow_up(&wait, budget)
            .map_err(|failure| failure.with_delivery(Delivery::MaybeApplied))?;
        let acknowledged: u32 = redis::from_redis_value(reply).unwrap_or(0);
        if acknowledged >= required {
            return Ok(());
        }
        let address = self.endpoint.address();
        let message = format!(
            "{acknowledged} of the {required} required replicas of {address} acknowledged \
             within {timeout} ms"
        );
        Err(Failure::maybe_applied(
            Error::new(ErrorKind::Replication, message).on_node(&address),
        ))
    }
}

pub(super) fn new_pool(
    manager: ConnectionManager,
    size: u32,
    config: &NodeConfig,
) -> Pool<ConnectionManager> {
    pool_builder(size, config).build_unchecked(manager)
}

pub(super) fn pool_builder(size: u32, config: &NodeConfig) -> Builder<ConnectionManager> {
    Pool::builder()
        .max_size(size)
        .min_idle(Some(0))
        .test_on_check_out(false)
        // Connections age out by themselves, and r2d2's reaper would outlive the client by 30 s.
        .idle_timeout(None)
        .max_lifetime(None)
        .thread_pool(config.scheduler.0.clone())
}
