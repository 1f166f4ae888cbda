//! Chooses the connection for a script, and how to wait for its replicas.

use std::time::{Duration, Instant};

use super::Node;
use super::direct::{self, Addressing};
use super::multiplexer::{InFlight, Outbox};
use super::pool::Pooled;
use super::replicas::{ReplicaTiming, Replicas};
use super::replication::OPTIONAL_WAIT;
use super::transaction::Monitor;
use crate::backend::budget::Budget;
use crate::backend::connection::{Acks, Reply};
use crate::backend::failure::Failure;
use crate::error::Delivery;
use crate::protocol::{Command, Keys, Ownership, Renew, Replication, Route};

/// A request of a pipeline, between [`Node::begin`] and [`Node::finish`].
pub(crate) struct Begun<R> {
    in_flight: InFlight<R>,
    /// Whether a `WAIT` follows it.
    is_replicated: bool,
}

impl Node {
    /// Executes `command`, and waits for replicas if its reply needs that.
    pub(in crate::backend) fn execute<C: Command>(
        &self,
        addressing: Addressing,
        command: &C,
        monitor: &dyn Monitor,
        budget: Budget,
    ) -> Result<Reply<C::Reply>, Failure> {
        // A poll is rarely granted, so it waits for replicas only once it has been.
        let is_poll = command.route() == Route::Polls && addressing == Addressing::Plain;
        let replicas = if command.replication().needs_all() && !is_poll {
            self.replicas_to_await(budget)?
        } else {
            None
        };
        let connection = match (addressing, replicas) {
            // `ASKING` applies only to the next command on its connection.
            (Addressing::Asking, _) => Some(self.pool.checkout(budget)?),
            // Joining a busy multiplexer shares its `WAIT`.
            (_, Some(_)) if self.replicated.outstanding() > 0 => None,
            (_, Some(_)) => self.pool.try_checkout(budget)?,
            (_, None) => self.own_connection(command, budget)?,
        };
        match (connection, replicas) {
            (Some(own), _) => {
                direct::execute(&self.pool, own, replicas, addressing, command, budget)
            }
            (None, Some(_)) => self.replicated.execute(command, None, budget),
            (None, None) => self.multiplex(command, monitor, budget),
        }
    }

    /// Adds `command` to `outbox`. It must be one that [can be pipelined](Replication::can_share).
    pub(in crate::backend) fn begin<C: Command>(
        &self,
        command: &C,
        budget: Budget,
        outbox: &mut Outbox,
    ) -> Result<Begun<C::Reply>, Failure> {
        let is_replicated = command.replication().needs_all() && self.needs_wait(budget)?;
        let multiplexer = if is_replicated {
            &self.replicated
        } else {
            &self.requests
        };
        Ok(Begun {
            in_flight: multiplexer.begin(command.clone(), budget, outbox),
            is_replicated,
        })
    }

    /// Returns what [`execute`](Self::execute) would have, for a `command` that has been `begun`.
    pub(in crate::backend) fn finish<C: Command>(
        &self,
        begun: Begun<C::Reply>,
        command: &C,
        monitor: &dyn Monitor,
        budget: Budget,
    ) -> Result<Reply<C::Reply>, Failure> {
        let reply = begun.in_flight.wait(&self.endpoint, budget)?;
        if begun.is_replicated {
            return Ok(reply);
        }
        self.replicate_grant(command, reply, monitor, budget)
    }

    /// Returns the replicas, if a write has to wait for all of them and there are any.
    fn replicas_to_await(&self, budget: Budget) -> Result<Option<&Replicas>, Failure> {
        let Some(replicas) = self.replicas.as_deref() else {
            return Ok(None);
        };
        replicas.survey(&self.pool, budget)?;
        Ok(self.awaits_replicas().then_some(replicas))
    }

    /// Like [`awaits_replicas`](Self::awaits_replicas), but first brings their number up to date.
    fn needs_wait(&self, budget: Budget) -> Result<bool, Failure> {
        self.replicas_to_await(budget)?;
        Ok(self.awaits_replicas())
    }

    /// Whether a grant would wait for any replica now.
    fn awaits_replicas(&self) -> bool {
        let expected = |replicas: &Replicas| replicas.expected(self.endpoint.term());
        self.pool.config.min_replicas > 0 || self.replicas.as_deref().and_then(expected) > Some(0)
    }

    /// Measures how long the replicas take to acknowledge a write next to `keys`.
    pub(crate) fn time_replicas(
        &self,
        keys: &Keys,
        budget: Budget,
    ) -> Result<ReplicaTiming, Failure> {
        match &self.replicas {
            Some(replicas) => replicas.time(&self.pool, keys, budget),
            None => Ok(ReplicaTiming::Unknown),
        }
    }

    /// Returns how long a grant of `keys` takes on an open connection, by the latest measurements.
    pub(in crate::backend) fn grant_time(&self, keys: &Keys, budget: Budget) -> Duration {
        let health = &self.endpoint.health;
        let round_trip = health.last_round_trip();
        if health.replica_wait().is_none() {
            // This client has not written yet. Without a result, the time is merely too short.
            let briefly = budget.capped_at(Instant::now() + 2 * OPTIONAL_WAIT);
            let _ = self.time_replicas(keys, briefly);
        }
        let replica_wait = health.replica_wait().filter(|_| self.awaits_replicas());
        round_trip + replica_wait.unwrap_or_default()
    }

    /// Returns a connection if `command` should run on the caller's thread.
    fn own_connection<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<Option<Pooled>, Failure> {
        let replication = match self.pool.config.min_replicas {
            0 => Replication::None,
            _ => command.replication(),
        };
        match (command.route(), replication) {
            // After a failover, the lease may not outlast that thread's timeout.
            (Route::Renewals, _) if self.renewals.is_on_former_primary() => {
                self.pool.try_checkout(budget)
            }
            (Route::Renewals | Route::Polls, _) => Ok(None),
            // A `WAIT` would hold up the other requests of the multiplexer.
            (_, Replication::Minimum { .. } | Replication::Wait { .. }) => {
                self.pool.checkout(budget).map(Some)
            }
            // On its own connection, a grant can use `WAIT`, and needs no renewal to confirm it.
            (_, Replication::Renewal { .. }) => self.pool.try_checkout(budget),
            // Joining a busy multiplexer shares its system calls. It also keeps a rollback from
            // overtaking an acquire there whose caller has given up, because that acquire is
            // outstanding until it has a reply or its socket is closed. One that has overtaken an
            // acquire on another connection is repeated; see `Hazard::LateAcquire`.
            _ if self.requests.outstanding() > 0 => Ok(None),
            _ => self.pool.try_checkout(budget),
        }
    }

    fn multiplex<C: Command>(
        &self,
        command: &C,
        monitor: &dyn Monitor,
        budget: Budget,
    ) -> Result<Reply<C::Reply>, Failure> {
        if command.route() == Route::Renewals {
            return self.renewals.execute(command, Some(monitor), budget);
        }
        let reply = self.requests.execute(command, None, budget)?;
        self.replicate_grant(command, reply, monitor, budget)
    }

    /// Waits for replicas if `reply`, which no `WAIT` has followed, is a grant.
    fn replicate_grant<C: Command>(
        &self,
        command: &C,
        mut reply: Reply<C::Reply>,
        monitor: &dyn Monitor,
        budget: Budget,
    ) -> Result<Reply<C::Reply>, Failure> {
        if let Replication::Renewal {
            when,
            keys,
            owner,
            ttl,
        } = command.replication()
            && when(&reply.value)
        {
            let confirmed = self.confirm_grant(&Renew::new(keys, owner, ttl), monitor, budget);
            // Whatever became of the renewal, the grant needs a rollback.
            reply.acks =
                confirmed.map_err(|failure| failure.with_delivery(Delivery::MaybeApplied))?;
        }
        Ok(reply)
    }

    /// Waits until the replicas have a lock that was granted without a `WAIT`. The renewal writes
    /// the lock again, so the `WAIT` behind it covers the grant too.
    fn confirm_grant(
        &self,
        renew: &Renew,
        monitor: &dyn Monitor,
        budget: Budget,
    ) -> Result<Option<Acks>, Failure> {
        if !self.needs_wait(budget)? {
            return Ok(None);
        }
        match self.execute(Addressing::Plain, renew, monitor, budget) {
            Ok(reply) if reply.value == Ownership::Held => Ok(reply.acks),
            Err(failure) if !failure.is_redirect() => Err(failure),
            _ => Err(Failure::unreplicated_grant_is_gone()),
        }
    }
}
