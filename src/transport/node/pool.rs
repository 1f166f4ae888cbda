//! An r2d2 pool, and what a request does if its connection cannot be opened.
//!
//! Applications reach a connection only through transactions, because a stray `SELECT` could create
//! two holders.
//!
//! # Lockouts
//!
//! A server at its connection limit, a rotated password or an exhausted file descriptor table stops
//! new connections, but not those that are open. A request then *falls back*: it checks out an open
//! one instead, from its own pool or another of the node's, even if that is due for replacement.
//! This suspends the bound that replacing connections puts on split brain behind a proxy that
//! moves, so the client logs a warning when it begins.

use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::FairMutex;
use r2d2::PooledConnection;

use crate::error::Error;
use crate::transport::budget::Budget;
use crate::transport::config::Config;
use crate::transport::connection::{Connection, ConnectionManager, Endpoint};
use crate::transport::failure::{Cause, Failure, Limit};
use crate::util::counter::{Counted, Counter};

/// A connection that is checked out.
pub(super) struct Pooled {
    pub(super) managed: PooledConnection<ConnectionManager>,
    /// Declared last, so that the connection is back in its pool before it counts as free.
    _demand: Counted,
}

/// A pool that serves its callers in FIFO order.
///
/// r2d2 by itself can starve a caller:
///
/// 1. A connection is returned, and r2d2 wakes the caller that has waited longest.
/// 2. A new caller takes that connection before the woken one runs.
/// 3. The woken one finds the pool empty, and goes to the back of the queue.
///
/// Here, only the holder of `turn` may ask r2d2, so the new caller in step 2 has to queue.
#[derive(Clone)]
pub(super) struct Pool {
    manager: ConnectionManager,
    pub(super) config: Config,
    connections: r2d2::Pool<ConnectionManager>,
    /// Held by the one caller that waits in r2d2, where it performs no I/O. The others wait here.
    turn: Arc<FairMutex<()>>,
    /// The callers that have a connection, or are waiting for one.
    demand: Counter,
    /// The pools to fall back on, in order.
    others: Vec<Pool>,
}

impl Pool {
    pub(super) fn new(endpoint: &Arc<Endpoint>, size: u32, config: &Config) -> Self {
        Self::with_idle_timeout(endpoint, size, None, config)
    }

    pub(super) fn with_idle_timeout(
        endpoint: &Arc<Endpoint>,
        size: u32,
        timeout: Option<Duration>,
        config: &Config,
    ) -> Self {
        let manager = ConnectionManager::new(endpoint.clone());
        let connections = r2d2::Pool::builder()
            .max_size(size)
            .min_idle(Some(0))
            .idle_timeout(timeout)
            // Sockets age out by themselves.
            .max_lifetime(None)
            .thread_pool(config.scheduler.clone())
            .build_unchecked(manager.clone());
        Self::wrap(manager, connections, config)
    }

    /// `connections` must have been built from `manager`.
    pub(super) fn wrap(
        manager: ConnectionManager,
        connections: r2d2::Pool<ConnectionManager>,
        config: &Config,
    ) -> Self {
        Self {
            manager,
            config: config.clone(),
            connections,
            turn: Arc::default(),
            demand: Counter::default(),
            others: Vec::new(),
        }
    }

    /// Returns a handle to the same pool that falls back on `others`.
    pub(super) fn falling_back_on(&self, others: [&Pool; 2]) -> Self {
        Self {
            others: others.map(Pool::clone).into(),
            ..self.clone()
        }
    }

    /// Returns those of this pool and the others that have a working connection.
    pub(super) fn working_pools(&self) -> impl Iterator<Item = &Pool> {
        let pools = iter::once(self).chain(&self.others);
        pools.filter(|pool| pool.manager.working.get() > 0)
    }

    /// Returns how many callers have a connection of this pool, or are waiting for one.
    pub(super) fn demand(&self) -> usize {
        self.demand.get()
    }

    pub(super) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.manager.endpoint
    }

    /// Checks out a connection, which may not be open.
    pub(super) fn checkout(&self, budget: Budget) -> Result<Pooled, Failure> {
        self.checkout_for(self.demand.add(), budget)
    }

    /// Like [`checkout`](Self::checkout), but returns `None` instead of waiting for another request.
    pub(super) fn try_checkout(&self, budget: Budget) -> Result<Option<Pooled>, Failure> {
        // r2d2's own `try_get` never grows a pool.
        match self.demand.try_add(self.connections.max_size() as usize) {
            Some(demand) => self.checkout_for(demand, budget).map(Some),
            None => Ok(None),
        }
    }

    fn checkout_for(&self, demand: Counted, budget: Budget) -> Result<Pooled, Failure> {
        let timeout = budget.checkout_timeout();
        let deadline = Instant::now() + timeout;
        // A caller whose turn has not come by the deadline still takes an idle connection, because
        // the one ahead may merely have been preempted.
        let _turn = self.turn.try_lock_until(deadline);
        let remaining = deadline.saturating_duration_since(Instant::now());
        match self.connections.get_timeout(remaining) {
            Ok(managed) => Ok(Pooled {
                managed,
                _demand: demand,
            }),
            Err(_) => Err(self.checkout_timed_out(Limit::Total(timeout))),
        }
    }

    fn checkout_timed_out(&self, limit: Limit) -> Failure {
        // If the requests that have the connections are waiting for DNS, that is the real cause.
        if let Some(failure) = self.endpoint().stalled_lookup() {
            return failure.with_limit(limit);
        }
        let address = self.endpoint().address();
        let message = format!("timed out waiting for a pooled connection to {address}{limit}");
        let hint =
            "check that the server responds; if many threads run transactions, raise pool_size";
        let error = Error::unavailable(message).with_hint(hint);
        Failure::not_applied(error.on_node(&address)).with_cause(Cause::PoolBusy)
    }

    /// Returns a fresh connection if `pooled` has one or can open one, and falls back otherwise.
    pub(super) fn connect<'a>(
        &self,
        pooled: &'a mut Pooled,
        budget: Budget,
    ) -> Result<&'a mut Connection, Failure> {
        let usable = pooled.managed.keep_if_usable();
        if usable.is_some_and(|connection| connection.is_fresh()) {
            return pooled.managed.connection();
        }
        // Another attempt to connect would probably fail too, and could take a whole timeout.
        let has_just_locked_out = self.endpoint().lockout.is_recent(Instant::now());
        if has_just_locked_out && self.fall_back(pooled, budget) {
            return pooled.managed.connection();
        }
        // If new connections are silently dropped, the attempt takes all the time that it is given.
        let attempt = if self.working_pools().next().is_some() {
            budget.leaving_time_to_fall_back()
        } else {
            budget
        };
        if let Err(failure) = pooled.managed.reopen(attempt)
            && !self.fall_back(pooled, budget)
        {
            // A rotated password is not final while an open connection works and is merely busy.
            if !failure.is_transient() && self.working_pools().next().is_some() {
                let mut busy = self.checkout_timed_out(Limit::Total(self.config.timeouts.io));
                let cause = format!(", and cannot open another: {}", failure.error.message());
                busy.error = busy.error.with_suffix(&cause).with_hint_of(&failure.error);
                return Err(busy);
            }
            return Err(failure);
        }
        pooled.managed.connection()
    }

    /// Like [`connect`](Self::connect), but pings a socket that the server may have closed.
    ///
    /// Writing to such a socket usually succeeds, and only the read fails. That looks the same as a
    /// server that ran the request and then hung up, so the outcome would be indeterminate.
    pub(super) fn connect_verified<'a>(
        &self,
        pooled: &'a mut Pooled,
        budget: Budget,
    ) -> Result<&'a mut Connection, Failure> {
        let connection = self.connect(pooled, budget)?;
        if !connection.may_be_closed() {
            return pooled.managed.connection();
        }
        match connection.check_alive(budget) {
            Ok(()) => pooled.managed.connection(),
            Err(failure) if failure.cause == Cause::TimedOut => Err(failure),
            // Any other failure leaves time to replace the socket.
            Err(_) => self.connect(pooled, budget),
        }
    }

    /// Exchanges `pooled` until it has a connection that answers, for at most one I/O timeout.
    /// Returns whether it has one.
    fn fall_back(&self, pooled: &mut Pooled, budget: Budget) -> bool {
        let budget = budget.capped_at(Instant::now() + budget.io_timeout());
        while !budget.remaining().is_zero() {
            // On a dead socket, a release would be indeterminate.
            if let Some(connection) = pooled.managed.keep_if_usable()
                && connection.check_alive(budget).is_ok()
            {
                self.warn_about_lockout();
                return true;
            }
            let Some(other) = self.checkout_any_open(budget.deadline()) else {
                break;
            };
            *pooled = other;
        }
        false
    }

    /// Checks out an open connection from this pool or another. It waits for one until `deadline`,
    /// but only if no pool has one that is idle.
    fn checkout_any_open(&self, deadline: Instant) -> Option<Pooled> {
        let find = |deadline| {
            self.working_pools()
                .find_map(|pool| pool.checkout_open(deadline))
        };
        find(Instant::now()).or_else(|| find(deadline))
    }

    /// Checks out a connection that is open, and waits for one until `deadline` if all are in use.
    fn checkout_open(&self, deadline: Instant) -> Option<Pooled> {
        let demand = self.demand.add();
        let _turn = self.turn.try_lock_until(deadline)?;
        // r2d2 cannot be asked for a particular connection. Keeping the closed ones makes it hand
        // out the rest, and then wait for one to be returned.
        let mut closed = Vec::new();
        while self.manager.working.get() > 0 {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let mut managed = self.connections.get_timeout(remaining).ok()?;
            if managed.keep_if_usable().is_some() {
                return Some(Pooled {
                    managed,
                    _demand: demand,
                });
            }
            closed.push(managed);
        }
        None
    }

    fn warn_about_lockout(&self) {
        if let Some(error) = self.endpoint().lockout.take_error() {
            self.config.reporter.warn(format!(
                "using existing connections to {}, regardless of their age, because new ones \
                 cannot be opened: {error}",
                self.endpoint().address()
            ));
        }
    }
}
