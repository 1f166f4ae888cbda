//! The r2d2 pools of one node.
//!
//! Watchdogs have a pool of their own, so that renewals never queue behind acquires. Applications
//! reach a connection only through transactions, because a stray `SELECT` could create two holders.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use parking_lot::FairMutex;
use r2d2::{Builder, Pool, PooledConnection};

use super::fallback;
use crate::backend::budget::{Budget, Timeouts};
use crate::backend::config::NodeConfig;
use crate::backend::connection::{ConnectionManager, Endpoint, ManagedConnection};
use crate::backend::failure::{Cause, Failure, Limit};
use crate::error::{Delivery, Error, ErrorKind};
use crate::protocol::Route;
use crate::telemetry::Reporter;

const WATCHDOG_POOL_SIZE: u32 = 3;

/// A connection that is checked out.
pub(super) struct Pooled {
    connection: PooledConnection<ConnectionManager>,
    /// Declared last, so that the connection is back in its pool before it counts as free.
    _demand: Demand,
}

impl Deref for Pooled {
    type Target = ManagedConnection;

    fn deref(&self) -> &ManagedConnection {
        &self.connection
    }
}

impl DerefMut for Pooled {
    fn deref_mut(&mut self) -> &mut ManagedConnection {
        &mut self.connection
    }
}

/// Counts one caller that has a connection, or is waiting for one.
struct Demand(Arc<AtomicU32>);

impl Drop for Demand {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(super) struct Pools {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) timeouts: Timeouts,
    manager: ConnectionManager,
    reporter: Reporter,
    min_replicas: u32,
    main: FairPool,
    watchdog: FairPool,
    poll: FairPool,
}

/// A pool that serves its callers in FIFO order, except that cleanups go first.
///
/// r2d2 by itself can starve a caller:
///
/// 1. A connection is returned, and r2d2 wakes the caller that has waited longest.
/// 2. A new caller takes that connection before the woken one runs.
/// 3. The woken one finds the pool empty, and goes to the back of the queue.
///
/// Here, only the holder of `turn` may ask r2d2, so the new caller in step 2 has to queue.
struct FairPool {
    pool: Pool<ConnectionManager>,
    /// Held by the one caller that waits in r2d2, where it performs no I/O. The others wait here.
    turn: FairMutex<()>,
    /// Admits one caller at a time to `turn`. Cleanups and the pipelines that may contain them skip
    /// it, so that a crowd of transactions does not delay the releases that others wait for. They
    /// cannot starve the rest, because `turn` is fair too.
    backlog: FairMutex<()>,
    /// The number of live [`Demand`]s. It only selects a path, and r2d2 enforces the limit.
    demand: Arc<AtomicU32>,
}

impl FairPool {
    fn new(pool: Pool<ConnectionManager>) -> Self {
        Self {
            pool,
            turn: FairMutex::default(),
            backlog: FairMutex::default(),
            demand: Arc::default(),
        }
    }

    fn add_demand(&self) -> Demand {
        self.demand.fetch_add(1, Ordering::Relaxed);
        Demand(self.demand.clone())
    }

    /// Like [`add_demand`](Self::add_demand), unless every connection is already spoken for.
    fn try_add_demand(&self) -> Option<Demand> {
        let size = self.pool.max_size();
        let add = |demand| {
            if demand < size {
                Some(demand + 1)
            } else {
                None
            }
        };
        self.demand
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        Some(Demand(self.demand.clone()))
    }

    /// Waits until `deadline` for a connection.
    ///
    /// A caller whose turn has not come by `deadline` still takes an idle connection, because the
    /// one ahead may merely have been preempted.
    fn get(&self, route: Route, deadline: Instant) -> Option<PooledConnection<ConnectionManager>> {
        let _backlog = if route == Route::Cleanups {
            None
        } else {
            self.backlog.try_lock_until(deadline)
        };
        let _turn = self.turn.try_lock_until(deadline);
        let remaining = deadline.saturating_duration_since(Instant::now());
        self.pool.get_timeout(remaining).ok()
    }
}

impl Pools {
    /// `main` must have been built from `manager`.
    pub(super) fn new(
        manager: ConnectionManager,
        main: Pool<ConnectionManager>,
        config: &NodeConfig,
    ) -> Self {
        Self {
            endpoint: manager.endpoint.clone(),
            timeouts: config.timeouts,
            reporter: config.reporter.clone(),
            min_replicas: config.min_replicas,
            main: FairPool::new(main),
            watchdog: FairPool::new(new_pool(manager.clone(), WATCHDOG_POOL_SIZE, config)),
            poll: FairPool::new(new_pool(manager.clone(), 1, config)),
            manager,
        }
    }

    /// Whether no connection is open, and the last attempt to open one failed.
    pub(super) fn is_unreachable(&self) -> bool {
        self.endpoint.health.is_refusing() && !self.manager.has_working_connection()
    }

    /// Returns the most connections that `route` can use at once.
    pub(super) fn size(&self, route: Route) -> u32 {
        self.pool(route).pool.max_size()
    }

    fn pool(&self, route: Route) -> &FairPool {
        match route {
            Route::Main | Route::Cleanups => &self.main,
            Route::Renewals => &self.watchdog,
            Route::Polls => &self.poll,
        }
    }

    /// Checks out a connection, which may not be open yet.
    pub(super) fn checkout(&self, route: Route, budget: Budget) -> Result<Pooled, Failure> {
        self.checkout_for(self.pool(route).add_demand(), route, budget)
    }

    /// Like [`checkout`](Self::checkout), but returns `None` instead of waiting for another request.
    pub(super) fn try_checkout(
        &self,
        route: Route,
        budget: Budget,
    ) -> Result<Option<Pooled>, Failure> {
        let Some(demand) = self.pool(route).try_add_demand() else {
            return Ok(None);
        };
        self.checkout_for(demand, route, budget).map(Some)
    }

    fn checkout_for(
        &self,
        demand: Demand,
        route: Route,
        budget: Budget,
    ) -> Result<Pooled, Failure> {
        let pool = self.pool(route);
        let timeout = budget.checkout_timeout();
        let Some(mut connection) = pool.get(route, Instant::now() + timeout) else {
            return Err(self.checkout_timed_out(Limit::Total(timeout)));
        };
        connection.check_out();
        Ok(Pooled {
            connection,
            _demand: demand,
        })
    }

    fn checkout_timed_out(&self, limit: Limit) -> Failure {
        // If the requests that have the connections are waiting for DNS, that is the real cause.
        if let Some(failure) = self.endpoint.stalled_lookup() {
            return failure.with_limit(limit);
        }
        let address = self.endpoint.address();
        let message = format!("timed out waiting for a pooled connection to {address}{limit}");
        Failure {
            cause: Cause::TimedOut,
            ..Failure::not_applied(Error::unavailable(message).on_node(&address))
        }
    }

    /// Opens `connection` if necessary.
    pub(super) fn connect(&self, connection: &mut Pooled, budget: Budget) -> Result<(), Failure> {
        fallback::connect(connection, budget, &self.reporter)
    }

    /// Waits until `min_replicas` replicas have acknowledged the writes made on `connection`.
    ///
    /// The primary already has those writes, so every failure says that they may have been applied.
    pub(super) fn wait_for_replicas(
        &self,
        connection: &mut ManagedConnection,
        budget: Budget,
    ) -> Result<(), Failure> {
        let required = self.min_replicas;
        if required == 0 {
            return Ok(());
        }
        // The server should give up before the socket does, because a timeout closes the socket.
        // To `WAIT`, zero means forever.
        let round_trip = budget.io_timeout();
        let margin = round_trip.min(self.timeouts.io) / 2;
        let timeout = (round_trip - margin).as_millis().max(1);
        let wait = redis::cmd("WAIT")
            .arg(required)
            .arg(timeout)
            .get_packed_command();
        let [reply] = connection.send_blocking([wait], budget);
        let acknowledged: u32 = match reply {
            Ok(count) => redis::from_redis_value(count).unwrap_or(0),
            // The primary has just replied, and checks the timeout of `WAIT` only now and then.
            Err(failure) if failure.cause == Cause::TimedOut => 0,
            Err(failure) => return Err(failure.with_delivery(Delivery::MaybeApplied)),
        };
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
        // Connections age out by themselves, and r2d2's reaper would outlive the client by 30 s.
        .idle_timeout(None)
        .max_lifetime(None)
        .thread_pool(config.scheduler.0.clone())
}
