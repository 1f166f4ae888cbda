//! Blocked claims, which hand a lock off in one round trip instead of two.
//!
//! A release reserves the lock for the first waiter, and notifies it. The acquire with which that
//! waiter then takes the lock is its *claim*. To save that round trip, the waiter can send its
//! claim in advance, pipelined behind a `BLPOP` on its wake key. A script that notifies the
//! waiter also pushes to that key, so the server runs the claim right afterward.
//!
//! To the protocol, this is an ordinary acquire that arrived late. It is only an optimization, and
//! is skipped whenever it would have to wait for something or might not work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redis::Value;

use super::hold::Hold;
use super::pool::{Pool, Pooled};
use super::preparation::prepare;
use super::replicas::Replicas;
use super::request::Request;
use super::script;
use crate::error::Delivery;
use crate::timing::{BLOCK_TIMEOUT, SUSPENSION};
use crate::transport::{Budget, Command, Failure};

/// Below this round-trip time, the additional commands cost more than the round trip that they
/// save.
const MIN_LATENCY: Duration = Duration::from_micros(400);

/// The connections that may block. Nothing else uses them, so nothing else is delayed.
pub(crate) struct BlockingPool {
    connections: Pool,
    replicas: Arc<Replicas>,
    /// When blocking last failed to work. Waiters then do without it for [`SUSPENSION`].
    suspended_at: Mutex<Option<Instant>>,
}

impl BlockingPool {
    /// `connections` must have [`BlockingConnection::MAX`] of them.
    pub(super) fn new(connections: Pool, replicas: Arc<Replicas>) -> Self {
        Self {
            connections,
            replicas,
            suspended_at: Mutex::default(),
        }
    }

    /// Whether a blocked claim is likely to save time on a link with this `latency`.
    pub(super) fn is_worthwhile(&self, latency: Duration, now: Instant) -> bool {
        let suspended_at = *self.suspended_at.lock();
        latency >= MIN_LATENCY && suspended_at.is_none_or(|at| now >= at + SUSPENSION)
    }

    /// Returns a connection, which may not be open yet, unless all of them are in use.
    pub(super) fn try_get(self: &Arc<Self>, budget: Budget) -> Option<BlockingConnection> {
        let pooled = self.connections.try_checkout(budget).ok().flatten()?;
        Some(BlockingConnection {
            pool: self.clone(),
            pooled,
        })
    }

    fn suspend(&self) {
        *self.suspended_at.lock() = Some(Instant::now());
    }
}

/// A connection for one blocked claim.
pub(crate) struct BlockingConnection {
    pool: Arc<BlockingPool>,
    pooled: Pooled,
}

impl BlockingConnection {
    /// How many claims of one client can be blocked on a node at once.
    pub(crate) const MAX: u32 = 2;

    /// Returns `None` if the connection cannot be opened, or its server may evict keys.
    pub(crate) fn open(mut self, budget: Budget) -> Option<Self> {
        let pool = &self.pool.connections;
        let mut is_open = false;
        let eviction_check = || {
            is_open = true;
            Some(budget)
        };
        // An ordinary acquire reports a failure of that check.
        let is_fit = prepare(pool, &mut self.pooled, true, eviction_check, budget).is_ok();
        if !is_open {
            self.pool.suspend();
        }
        is_fit.then_some(self)
    }

    /// Sends `acquire`, to be run when `wake_key` is pushed to or the block times out.
    ///
    /// `is_queued` says whether the waiter could still expect a wakeup when the reply has arrived.
    ///
    /// This neither loads a missing script nor follows a redirect. It returns `None` if the claim was
    /// not applied, and the caller should then send an ordinary acquire.
    pub(crate) fn claim<C: Command>(
        mut self,
        acquire: &C,
        wake_key: &str,
        is_queued: impl FnOnce() -> bool,
        budget: Budget,
        hold: &dyn Hold,
    ) -> Option<Result<C::Reply, Failure>> {
        let mut request = Request::script(acquire, budget);
        request
            .commands
            .blpop(wake_key, BLOCK_TIMEOUT.as_secs_f64());
        request.is_slow = true;
        let replicas = self.pool.replicas.clone();
        let connection = self.pooled.managed.connection().ok()?;
        script::send(connection, &replicas, &mut request);
        let wakeup = request.replies.remove(0);
        let reply = script::conclude(&replicas, acquire, request);

        let is_broken = match &wakeup {
            // The block timed out. If the lock was granted all the same, it became free without a
            // push, for example because its last holder is not allowed to push. Blocking then only
            // delays the claim.
            Ok(Value::Nil) => {
                reply.as_ref().is_ok_and(|it| it.claims_success(acquire)) && is_queued()
            }
            Ok(_) => false,
            // A redirect concerns this lock's slot, and says nothing about blocking on this node.
            Err(failure) => !failure.is_redirect(),
        };
        if is_broken {
            self.pool.suspend();
        }
        let reply = connection.close_if_malformed(reply);
        // Another claim may have the connection while this reply is held.
        drop(self);
        match reply {
            Err(failure) if failure.delivery == Delivery::NotApplied => None,
            reply => Some(reply.and_then(|reply| reply.confirm(acquire, &replicas, hold))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::Reporter;
    use crate::transport::{Access, Config, Node, Timeouts};

    #[test]
    fn blocking_needs_a_slow_link_and_resumes_after_a_suspension() -> crate::Result<()> {
        let timeouts = Timeouts {
            connect: SUSPENSION,
            io: SUSPENSION,
        };
        let config = Config::new(
            timeouts,
            Access::default(),
            Reporter::new(&Default::default()),
        )?;
        let pool = Node::open("redis://127.0.0.1:1/", &config)?.blocking;
        let start = Instant::now();
        assert!(pool.is_worthwhile(MIN_LATENCY, start));
        assert!(!pool.is_worthwhile(MIN_LATENCY / 2, start));
        pool.suspend();
        assert!(!pool.is_worthwhile(MIN_LATENCY, start + SUSPENSION / 2));
        assert!(pool.is_worthwhile(MIN_LATENCY, Instant::now() + SUSPENSION));
        Ok(())
    }
}
