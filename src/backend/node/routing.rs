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
use crate::backend::connection::Reply;
use crate::backend::failure::Failure;
use crate::protocol::{Command, Keys, Lane, Replication};

impl Node {
    /// Executes `command`, and waits for replicas if its reply needs that.
    pub(in crate::backend) fn execute<C: Command>(
        &self,
        addressing: Addressing,
        command: &C,
        monitor: &dyn Monitor,
        budget: Budget,
    ) -> Result<Reply<C::Reply>, Failure> {
        let is_replicated = command.replication().needs_all() && self.needs_wait(budget)?;
        let lane = command.lane();
        let connection = match addressing {
            // `ASKING` applies only to the next command on its connection.
            Addressing::Asking => Some(self.pool.checkout(budget)?),
            _ if !is_replicated => self.own_connection(command, budget)?,
            // Joining a busy multiplexer shares its `WAIT`.
            _ if lane == Lane::Polls || self.replicated.outstanding() > 0 => None,
            _ => self.pool.try_checkout(budget)?,
        };
        match connection {
            Some(own) => {
                let replicas = self.replicas.as_deref().filter(|_| is_replicated);
                direct::execute(&self.pool, own, replicas, addressing, command, budget)
            }
            None if is_replicated => self.replicated.execute(command, None, budget),
            None if lane == Lane::Renewals => self.renewals.execute(command, Some(monitor), budget),
            None => self.requests.execute(command, None, budget),
        }
    }

    /// Adds `command` to `outbox`.
    pub(in crate::backend) fn begin<C: Command>(
        &self,
        command: &C,
        budget: Budget,
        outbox: &mut Outbox,
    ) -> Result<InFlight<C::Reply>, Failure> {
        let is_replicated = command.replication().needs_all() && self.needs_wait(budget)?;
        let multiplexer = if is_replicated {
            &self.replicated
        } else {
            &self.requests
        };
        Ok(multiplexer.begin(command.clone(), budget, outbox))
    }

    /// Like [`awaits_replicas`](Self::awaits_replicas), but first brings their number up to date.
    fn needs_wait(&self, budget: Budget) -> Result<bool, Failure> {
        if let Some(replicas) = &self.replicas {
            replicas.survey(&self.pool, budget)?;
        }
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
        match (command.lane(), replication) {
            // After a failover, the lease may not outlast that thread's timeout.
            (Lane::Renewals, _) if self.renewals.is_on_former_primary() => {
                self.pool.try_checkout(budget)
            }
            (Lane::Renewals | Lane::Polls, _) => Ok(None),
            // A `WAIT` would hold up the other requests of the multiplexer.
            (_, Replication::Minimum { .. } | Replication::Wait { .. }) => {
                self.pool.checkout(budget).map(Some)
            }
            // Joining a busy multiplexer shares its system calls. It also keeps a rollback from
            // overtaking an acquire there whose caller has given up, because that acquire is
            // outstanding until it has a reply or its socket is closed. One that has overtaken an
            // acquire on another connection is repeated; see `Hazard::LateAcquire`.
            _ if self.requests.outstanding() > 0 => Ok(None),
            _ => self.pool.try_checkout(budget),
        }
    }
}
