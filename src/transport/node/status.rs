//! How a node is doing, by what recent requests have revealed. `connection/health.rs` defines the
//! terms.

use std::time::{Duration, Instant};

use super::Node;
use crate::error::Delivery;
use crate::transport::budget::Budget;
use crate::transport::command::KeyGroup;
use crate::transport::failure::Failure;

impl Node {
    /// Estimates the round-trip time, ignoring a single slow reply. Zero before the first reply.
    pub(crate) fn latency(&self) -> Duration {
        self.endpoint.health.latency()
    }

    pub(crate) fn last_round_trip(&self) -> Duration {
        self.endpoint.health.last_round_trip()
    }

    /// Returns how many [submitted](Self::submit) requests have no result, apart from renewals.
    pub(crate) fn backlog(&self) -> usize {
        self.requests.outstanding()
    }

    pub(crate) fn is_subscribed(&self) -> bool {
        self.listener.is_subscribed()
    }

    /// Whether a write would wait for any replica now.
    pub(crate) fn awaits_replicas(&self) -> bool {
        self.replicas.are_awaited()
    }

    /// Whether it has stalled so recently that it may have been replaced unnoticed.
    pub(crate) fn has_just_stalled(&self) -> bool {
        let primacy = &self.replicas.primacy;
        primacy.suspect_until(Instant::now()).is_some()
    }

    /// Returns the failure of a request whose caller has stopped waiting for it.
    pub(crate) fn timed_out(&self, delivery: Delivery) -> Failure {
        self.endpoint.timed_out(delivery)
    }

    pub(crate) fn record_timeout(&self) {
        self.endpoint.health.record_timeout();
    }

    pub(crate) fn has_timed_out(&self) -> bool {
        self.endpoint.health.has_timed_out()
    }

    pub(crate) fn is_unresponsive(&self, now: Instant) -> bool {
        self.endpoint.health.is_unresponsive(now)
    }

    /// Whether no connection is open, and the last attempt to open one failed.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.endpoint.lockout.is_active() && self.pool.working_pools().next().is_none()
    }

    #[cfg(feature = "serde")]
    pub(in crate::transport) fn may_be_proxy(&self) -> bool {
        self.endpoint
            .has(crate::transport::connection::Capability::KnowsInfo)
            == Some(false)
    }

    /// Whether a blocked claim is likely to save time.
    pub(crate) fn favors_blocking(&self) -> bool {
        let latency = self.endpoint.health.latency();
        self.blocking.is_worthwhile(latency, Instant::now())
    }

    /// Returns how long a grant of `keys` takes on an open connection, by the latest measurements.
    pub(crate) fn grant_time(&self, keys: &dyn KeyGroup, budget: Budget) -> Duration {
        self.endpoint.health.last_round_trip() + self.replicas.delay(&self.pool, keys, budget)
    }

    /// Returns the clock by which its connections and their open transactions age.
    #[cfg(all(feature = "testing", unix))]
    pub(crate) fn connection_clock(&self) -> &crate::util::clock::Clock {
        &self.endpoint.clock
    }
}
