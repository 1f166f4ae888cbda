//! Learns from the primary which replicas it has.
//!
//! The first question takes a round trip of its own, because a proxy may hang up on it, which ahead
//! of a write would lose that write's reply. It also answers the check for eviction, which has to
//! ask anyway. Later questions go along with a write, so they cost no round trip.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use redis::{InfoDict, Value};

use super::Replicas;
use crate::backend::budget::Budget;
use crate::backend::connection::{Capability, Connection, Term};
use crate::backend::failure::Failure;
use crate::backend::node::optional::query_if_allowed;
use crate::backend::node::pool::{Pool, Pooled};
use crate::backend::node::{direct, settings};

/// How long the primary's list of replicas is good for.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// A replica that works reports to its primary every second.
const MAX_SILENT_SECONDS: u64 = 2;

/// What a server says about its replicas.
#[derive(Clone, Default)]
pub(super) struct Listing {
    /// The number of those that have finished their initial sync.
    connected: u32,
    /// The number of those that also keep reporting.
    pub(super) online: u32,
    /// How much of the history each has acknowledged, by its address.
    offsets: BTreeMap<String, u64>,
    /// The ID of the server's history, which a promotion or a restart changes. A replica has none.
    history: Option<String>,
}

impl Listing {
    fn parse(info: &InfoDict) -> Self {
        let mut listing = Self::default();
        if info.get::<String>("role").as_deref() == Some("slave") {
            return listing;
        }
        listing.history = info.get("master_replid");
        let replicas = (0..).map_while(|index: u32| info.get::<String>(&format!("slave{index}")));
        for replica in replicas.filter(|replica| replica.contains("state=online")) {
            let number = |name: &str| {
                let value = replica.split(',').find_map(|it| it.strip_prefix(name));
                value.and_then(|value| value.parse().ok()).unwrap_or(0)
            };
            let address = replica.split(",state=").next().unwrap_or_default();
            listing.offsets.insert(address.into(), number("offset="));
            listing.connected += 1;
            listing.online += u32::from(number("lag=") <= MAX_SILENT_SECONDS);
        }
        listing
    }

    /// Whether one replica has gone since `old`, and another has come that could answer for it.
    pub(super) fn has_swapped_since(&self, old: &Self) -> bool {
        self.offsets_not_in(old).next().is_some() && old.offsets_not_in(self).next().is_some()
    }

    /// Whether one of the `count` replicas that were furthest ahead in `old` has gone.
    fn has_lost_any_of(&self, count: u32, old: &Self) -> bool {
        old.offsets_not_in(self).any(|gone| {
            let ahead = old.offsets.values().filter(|&&offset| offset > gone);
            ahead.count() < count as usize
        })
    }

    fn offsets_not_in(&self, other: &Self) -> impl Iterator<Item = u64> {
        let replicas = self.offsets.iter();
        replicas.filter_map(|(address, &offset)| {
            (!other.offsets.contains_key(address)).then_some(offset)
        })
    }
}

/// Returns the question about the replicas.
pub(crate) fn question() -> redis::Cmd {
    redis::cmd("INFO").arg("replication").clone()
}

impl Replicas {
    /// Finds out how many replicas a write waits for, unless that is known. The questions are asked
    /// on the connection that `checkout` returns, together with its pool.
    pub(in crate::backend::node) fn survey<'a>(
        &self,
        checkout: impl FnOnce() -> Result<(&'a Pool, Pooled), Failure>,
        budget: Budget,
    ) -> Result<(), Failure> {
        let endpoint = self.pool.endpoint();
        let term = endpoint.term();
        if !self.are_all_awaited() || (!self.lacks_listing(term) && self.expected(term).is_some()) {
            return Ok(());
        }
        let (pool, mut pooled) = checkout()?;
        let ask = || self.ask_primary(pool, &mut pooled, budget);
        direct::run_idempotent(endpoint, budget, ask)
    }

    /// Whether the primary of `term` has yet to list its replicas, or to say that it does not.
    fn lacks_listing(&self, term: Term) -> bool {
        let is_listed = self
            .state(term)
            .is_some_and(|state| state.listing.is_some());
        !is_listed || self.pool.endpoint().has(Capability::Info).is_none()
    }

    /// Asks for the replicas and whether `WAIT` works, as far as that is not known.
    pub(super) fn ask_primary(
        &self,
        pool: &Pool,
        pooled: &mut Pooled,
        budget: Budget,
    ) -> Result<(), Failure> {
        let term = pool.connect(pooled, budget)?.term();
        if self.lacks_listing(term) {
            self.record_listing(term, &settings::query(pool, pooled, budget)?);
        }
        if self.expected(term).is_none() {
            let reply = query_if_allowed(pool, pooled, redis::cmd("WAIT").arg(0).arg(1), budget)?;
            let works = matches!(reply, Some(Value::Int(_)));
            pooled.managed.connection()?.record(Capability::Wait, works);
        }
        Ok(())
    }

    /// Returns whether the caller should send the [`question`] along with its request, and pass the
    /// reply to [`record_answer`](Self::record_answer). That is normally one caller in each interval.
    pub(in crate::backend::node) fn take_survey(&self) -> bool {
        let endpoint = self.pool.endpoint();
        let now = Instant::now();
        let Some(mut state) = self.state(endpoint.term()) else {
            return false;
        };
        // A missing replica could return and hide a promotion at any moment.
        let is_urgent = (1..state.tally.known()).contains(&state.tally.expected());
        let is_due = |at: Instant| is_urgent || now >= at + SURVEY_INTERVAL;
        if !state.surveyed_at.is_some_and(is_due) {
            return false;
        }
        state.surveyed_at = Some(now);
        endpoint.has(Capability::Info) == Some(true)
    }

    /// Asks the [`question`] on `connection`, in a round trip of its own.
    pub(super) fn ask_again(
        &self,
        connection: &mut Connection,
        budget: Budget,
    ) -> Result<(), Failure> {
        if self.pool.endpoint().has(Capability::Info) != Some(false) {
            let reply = connection.send(&question().get_packed_command(), budget)?;
            self.record_answer(connection.term(), Some(&reply));
        }
        Ok(())
    }

    /// Takes the `reply` to the [`question`] from a server of `term`, unless that has failed.
    pub(in crate::backend::node) fn record_answer(&self, term: Term, reply: Option<&Value>) {
        match reply.and_then(|reply| redis::from_redis_value_ref(reply).ok()) {
            Some(info) => self.record_listing(term, &info),
            // The question may have been the cause, so the next one goes by itself.
            None => self.pool.endpoint().capabilities.forget(Capability::Info),
        }
    }

    fn record_listing(&self, term: Term, info: &InfoDict) {
        let Some(mut state) = self.state(term) else {
            return;
        };
        let listing = Listing::parse(info);
        if !info.is_empty() {
            let old = state.listing.clone().unwrap_or_default();
            let expected = state.tally.expected();
            if listing.connected < expected || listing.has_lost_any_of(expected, &old) {
                state.tally.on_departure();
            }
            state.tally.on_connected(listing.connected);
            // This is another server, or the same one in another role, so the replicas that we expect
            // are not its own. Behind one address, nothing else reveals a failover.
            if old.history.is_some() && old.history != listing.history && expected > 0 {
                self.pool.endpoint().begin_term();
                return;
            }
            if listing.has_swapped_since(&old) {
                state.tally.raise(listing.online + 1, Instant::now());
            }
        }
        state.listing = Some(listing);
        state.surveyed_at = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists a replica for each port and offset.
    fn listing(replicas: &[(u16, u64)]) -> Listing {
        let lines = replicas.iter().enumerate().map(|(index, (port, offset))| {
            format!("slave{index}:ip=::1,port={port},state=online,offset={offset},lag=0\r\n")
        });
        Listing::parse(&InfoDict::new(&lines.collect::<String>()))
    }

    #[test]
    fn replica_that_was_left_behind_goes_without_a_second_pause() {
        let old = listing(&[(1, 200), (2, 100)]);
        assert!(!listing(&[(1, 200)]).has_lost_any_of(1, &old));
        assert!(listing(&[(1, 200)]).has_lost_any_of(2, &old));
        assert!(listing(&[(2, 100)]).has_lost_any_of(1, &old));
    }

    #[test]
    fn either_of_two_equal_replicas_may_be_the_expected_one() {
        let old = listing(&[(1, 200), (2, 200)]);
        assert!(!old.has_lost_any_of(1, &old));
        assert!(listing(&[(1, 200)]).has_lost_any_of(1, &old));
        assert!(listing(&[(2, 200)]).has_lost_any_of(1, &old));
    }
}
