//! An r2d2 pool, and how its connections get a socket.
//!
//! Applications reach a connection only through transactions, because a stray `SELECT` could create
//! two holders.
//!
//! # Refused connections
//!
//! A server at its connection limit, a rotated password or an exhausted file descriptor table stops
//! new connections, but not those that are open. Requests then *fall back* on the open ones, even
//! those that are due for replacement. This suspends the bound that replacing connections puts on
//! split brain behind a proxy that moves, so the client logs a warning when it begins.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{FairMutex, Mutex};
use r2d2::PooledConnection;

use crate::backend::budget::Budget;
use crate::backend::config::NodeConfig;
use crate::backend::connection::{ConnectionManager, Endpoint, ManagedConnection, Purpose};
use crate::backend::failure::{Cause, Failure, Limit};
use crate::error::{Delivery, Error};
use crate::timing::MIN_MEANINGFUL_TIMEOUT;
use crate::util::counter::{Counted, Counter};
use crate::util::task::Task;

/// A connection that is checked out.
pub(super) struct Pooled {
    connection: PooledConnection<ConnectionManager>,
    /// Declared last, so that the connection is back in its pool before it counts as free.
    _demand: Counted,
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

/// A pool that serves its callers in FIFO order.
///
/// r2d2 by itself can starve a caller:
///
/// 1. A connection is returned, and r2d2 wakes the caller that has waited longest.
/// 2. A new caller takes that connection before the woken one runs.
/// 3. The woken one finds the pool empty, and goes to the back of the queue.
///
/// Here, only the holder of `turn` may ask r2d2, so the new caller in step 2 has to queue.
pub(super) struct Pool {
    pub(super) manager: ConnectionManager,
    pub(super) config: NodeConfig,
    connections: r2d2::Pool<ConnectionManager>,
    /// Held by the one caller that waits in r2d2, where it performs no I/O. The others wait here.
    turn: FairMutex<()>,
    /// The callers that have a connection, or are waiting for one.
    demand: Counter,
    /// The latest [attempt to connect on another thread](Self::dial_in_background).
    dialing: Mutex<Option<Arc<Task<()>>>>,
}

impl Pool {
    pub(super) fn new(manager: ConnectionManager, size: u32, config: &NodeConfig) -> Self {
        let connections = r2d2::Pool::builder()
            .max_size(size)
            .min_idle(Some(0))
            // Sockets age out by themselves, and r2d2's reaper would outlive the client by 30 s.
            .idle_timeout(None)
            .max_lifetime(None)
            .thread_pool(config.scheduler.0.clone())
            .build_unchecked(manager.clone());
        Self::wrap(manager, connections, config)
    }

    /// `connections` must have been built from `manager`.
    pub(super) fn wrap(
        manager: ConnectionManager,
        connections: r2d2::Pool<ConnectionManager>,
        config: &NodeConfig,
    ) -> Self {
        Self {
            manager,
            config: config.clone(),
            connections,
            turn: FairMutex::default(),
            demand: Counter::default(),
            dialing: Mutex::default(),
        }
    }

    pub(super) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.manager.endpoint
    }

    /// Checks out a connection, which has no socket yet.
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
            Ok(connection) => Ok(Pooled {
                connection,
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
        Failure {
            cause: Cause::TimedOut,
            ..Failure::not_applied(Error::unavailable(message).on_node(&address))
        }
    }

    /// Gives `connection` a socket: a fresh one that is idle, or else a new one, or else any.
    pub(super) fn connect(&self, connection: &mut Pooled, budget: Budget) -> Result<(), Failure> {
        if connection.is_open() || connection.try_take_fresh() {
            return Ok(());
        }
        let health = &self.endpoint().health;
        if !health.claim_dial(Instant::now(), budget.connect_timeout()) {
            return self.borrow_or_dial(connection, budget);
        }
        if self.manager.purpose == Purpose::Renewals && self.manager.has_working_socket() {
            self.dial_in_background(budget);
            return self.borrow_or_dial(connection, budget);
        }
        let result = connection.dial(budget);
        if result.is_err() && self.fall_back(connection, budget) {
            return Ok(());
        }
        result
    }

    /// Leaves connecting to another thread, unless no open socket works.
    fn borrow_or_dial(&self, connection: &mut Pooled, budget: Budget) -> Result<(), Failure> {
        if connection.try_take_fresh() || self.fall_back(connection, budget) {
            return Ok(());
        }
        // The other thread may have connected while a dead socket was being tried.
        if connection.try_take_fresh() {
            return Ok(());
        }
        connection.dial(budget)
    }

    /// Like [`connect`](Self::connect), but pings an idle socket, which the server may have closed.
    ///
    /// Writing to such a socket usually succeeds, and only the read fails. That looks the same as a
    /// server that ran the request and then hung up, so the outcome would be indeterminate.
    pub(super) fn connect_verified(
        &self,
        connection: &mut Pooled,
        budget: Budget,
    ) -> Result<(), Failure> {
        self.connect(connection, budget)?;
        if connection.is_idle()
            && let Err(failure) = connection.ping(budget)
            && failure.cause == Cause::TimedOut
        {
            // Whatever became of the `PING`, the caller's own request has not been sent.
            return Err(failure.with_delivery(Delivery::NotApplied));
        }
        // Any other failure leaves time to replace the socket.
        self.connect(connection, budget)
    }

    /// Adds a new socket to the idle ones, but waits for it only briefly. Renewals must not be held
    /// up by slow DNS or a slow credentials provider while an old socket works.
    fn dial_in_background(&self, budget: Budget) {
        // This pool has one connection, so nobody else can be waiting for this mutex.
        let mut dialing = self.dialing.lock();
        if dialing.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let manager = self.manager.clone();
        let full_budget = self.config.timeouts.budget();
        let task = dialing.insert(Task::new());
        task.start("leasehold-dial", move |_| manager.add_socket(full_budget));
        task.wait(Instant::now() + MIN_MEANINGFUL_TIMEOUT.min(budget.io_timeout() / 4));
    }

    /// Spends at most one I/O timeout on finding an open socket, and returns whether there is one.
    fn fall_back(&self, connection: &mut Pooled, budget: Budget) -> bool {
        let budget = budget.capped_at(Instant::now() + budget.io_timeout());
        let has_socket = connection.try_take_any(budget);
        if has_socket && let Some(error) = self.endpoint().health.take_refusal_error() {
            self.config.reporter.warn(format!(
                "using existing connections to {}, regardless of their age, because new ones \
                 cannot be opened: {error}",
                self.endpoint().address()
            ));
        }
        has_socket
    }
}
