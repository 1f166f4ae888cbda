//! A server that loses data while a waiter is watching.

use super::client::State;
use super::{CLIENTS, Kind, SHORT_TTL, Simulation};
use crate::redis::{Redis, Result, Value};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Loss {
    Everything,
    SinceSnapshot,
    /// Somebody deletes the lock's key, and leaves the record.
    Lease,
}

/// Whether a mutex's value or the ID of a lease is the cooldown that protects a forgotten holder.
pub(super) fn is_protective_cooldown(id: &str) -> bool {
    id.ends_with(&"0".repeat(32))
}

impl Simulation<'_> {
    /// Loses data between two polls of a waiter, so exclusion must still hold. It need not if
    /// another caller comes first, which is why no other request is left in flight.
    pub(super) fn lose_data(&mut self, loss: Loss) -> Result {
        // With the long TTL, a cooldown would outlast the liveness check.
        if self.is_reliable || self.ttl != SHORT_TTL || self.server.redis().is_out_of_memory {
            return Ok(());
        }
        self.round_trip()?;
        self.executed.clear();
        let is_waiting = |client: &super::Client| matches!(client.state, State::Waiting { .. });
        let Some(waiter) = self.clients.iter().position(is_waiting) else {
            return Ok(());
        };
        self.poll(waiter);
        self.round_trip()?;
        if !is_waiting(&self.clients[waiter]) || !self.is_protected(loss) {
            return Ok(());
        }

        self.log(format!("the server loses data: {loss:?}"));
        self.has_lost_data = true;
        let mut redis = self.server.redis();
        match loss {
            Loss::Everything => redis.restore(&Redis::default()),
            Loss::SinceSnapshot => redis.restore(&self.snapshot),
            Loss::Lease => drop(redis.call("DEL", &["lock"])),
        }
        redis.elapsed_ms += 1;
        drop(redis);
        self.poll(waiter);
        self.round_trip()
    }

    /// Whether a sighting covers every holder. That of a semaphore describes only one, whose lease
    /// a snapshot may have kept while it has lost the renewal of another.
    fn is_protected(&self, loss: Loss) -> bool {
        let is_holding = |&id: &usize| matches!(self.clients[id].state, State::Holding { .. });
        let holders = (0..CLIENTS).filter(is_holding).count();
        let is_shared = self.kind == Kind::Semaphore && self.leases().len() > 1;
        // A second loss would erase the cooldown, for which a later waiter has seen no reason.
        holders > 0 && !self.has_lost_data && !(is_shared && loss == Loss::SinceSnapshot)
    }

    /// Checks that a server that has lost nothing starts no protective cooldown.
    pub(super) fn check_protection(&self) -> Result {
        let is_protected = match self.server.redis().get("lock") {
            Some(Value::Text(value)) => is_protective_cooldown(value),
            Some(Value::SortedSet(leases)) => leases.keys().any(|id| is_protective_cooldown(id)),
            _ => false,
        };
        if is_protected && !self.has_lost_data {
            return Err("false protection: the server has lost nothing".into());
        }
        Ok(())
    }
}
