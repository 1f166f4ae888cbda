//! Learns from the primary which replicas it has.
//!
//! The first question takes a round trip of its own, because a proxy may hang up on it, which ahead
//! of a write would lose that write's reply. It also answers the check for eviction, which has to
//! ask anyway. Later questions go along with a write or a renewal, so they cost no round trip.
//!
//! If the answer has no real list, a `WAIT` counts the replicas instead. That blocks its
//! connection, so the later counts are left to the prober.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use redis::{InfoDict, Value};

use super::listing::Listing;
use super::{Replicas, State};
use crate::error::ErrorKind;
use crate::transport::budget::Budget;
use crate::transport::connection::{Capability, Connection, Term};
use crate::transport::failure::{Cause, Failure};
use crate::transport::node::optional::{Answer, query_if_allowed};
use crate::transport::node::pool::{Pool, Pooled};
use crate::transport::node::{direct, settings};
use crate::util::counter::Counted;

/// How long the primary's list of replicas is good for.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// A count waits for more replicas than any primary has. Before Redis 7.2, a `WAIT` for fewer can
/// return as soon as that many have acknowledged, and miss the others.
const MAX_REPLICAS: u32 = 100;
const COUNT_DURATION: Duration = Duration::from_millis(50);

/// Returns the question about the replicas.
pub(crate) fn question() -> redis::Cmd {
    redis::cmd("INFO").arg("replication").clone()
}

/// Returns how many replicas the server of `connection` has, whatever its `INFO` shows. This
/// takes `duration`, in which they must acknowledge what preceded the connection's last request.
pub(crate) fn count(
    connection: &mut Connection,
    duration: Duration,
    budget: Budget,
) -> Result<u32, Failure> {
    let mut wait = redis::cmd("WAIT");
    wait.arg(MAX_REPLICAS).arg(duration.as_millis());
    connection.write(&wait.get_packed_command())?;
    // An idle server looks at the timeout only `hz` times a second, or when a request wakes it.
    thread::sleep(duration + duration / 10);
    connection.write(&redis::cmd("PING").get_packed_command())?;
    let budget = budget.restarted();
    let reply = connection.receive(None, budget);
    if !connection.is_broken() {
        // The connection is closed unless this is a reply, whatever that says.
        let _ = connection.receive(None, budget);
    }
    let count = match reply? {
        Value::Int(count) => Ok(count.try_into().unwrap_or(0)),
        _ => Err(Failure::malformed(&connection.address(), "WAIT")),
    };
    connection.close_if_malformed(count)
}

impl State {
    pub(super) fn is_hidden(&self) -> bool {
        self.listing.as_ref().is_some_and(|it| it.is_hidden)
    }

    /// Whether a missing replica could return at any moment, and hide the promotion of another.
    fn is_urgent(&self) -> bool {
        !self.is_hidden() && (1..self.tally.known()).contains(&self.tally.expected())
    }

    /// `invalidations` is the endpoint's current count.
    fn is_survey_due(&self, invalidations: u64) -> bool {
        // After a connection has failed, the next one may lead to another server.
        let is_current =
            |(at, seen): (Instant, u64)| at.elapsed() < SURVEY_INTERVAL && seen == invalidations;
        self.is_urgent() || !self.surveyed.is_some_and(is_current)
    }
}

impl Replicas {
    /// Finds out how many replicas a write waits for, unless that is known. The questions are asked
    /// on the connection that `checkout` returns, together with its pool.
    ///
    /// Returns the budget for the write, as [`ensure_counted`](Self::ensure_counted) does.
    pub(in crate::transport::node) fn survey<'a>(
        &self,
        checkout: impl FnOnce() -> Result<(&'a Pool, Pooled), Failure>,
        budget: Budget,
    ) -> Result<Budget, Failure> {
        let endpoint = self.pool.endpoint();
        let term = endpoint.term();
        if !self.are_all_awaited() || (!self.lacks_listing(term) && self.expected(term).is_some()) {
            return Ok(budget);
        }
        let (pool, mut pooled) = checkout()?;
        let ask = || self.ask_primary(pool, &mut pooled, budget);
        if let Err(failure) = direct::run_idempotent(endpoint, budget, ask) {
            // A demoted primary rejects `WAIT`, which ends the term. Only the write itself gets the
            // redirect to its successor. If that write succeeds instead, an inquiry makes the
            // survey.
            let is_demoted = failure.cause == Cause::Disconnected && endpoint.term() != term;
            if is_demoted && !self.has_one_address() {
                return Ok(budget);
            }
            return Err(failure);
        }
        drop(pooled);
        self.ensure_counted(budget)
    }

    /// Counts hidden replicas, unless that has been done since a connection last failed. This opens
    /// the prober's connection, which has to precede a write; see `switch`.
    ///
    /// Returns the budget for that write. A count restarts it, because with a short TTL on a slow
    /// link, a free lock would otherwise time out although the server answers every request.
    pub(in crate::transport::node) fn ensure_counted(
        &self,
        budget: Budget,
    ) -> Result<Budget, Failure> {
        let endpoint = self.pool.endpoint();
        if !self.lacks_count(endpoint.term()) {
            return Ok(budget);
        }
        let budget = budget.restarted();
        let mut pooled = self.pool.checkout(budget)?;
        let ask = || self.complete_survey(&mut pooled, budget);
        direct::run_idempotent(endpoint, budget, ask)?;
        Ok(budget.restarted())
    }

    /// Whether the primary of `term` has yet to list its replicas, or to say that it does not.
    fn lacks_listing(&self, term: Term) -> bool {
        let is_listed = self
            .state(term)
            .is_some_and(|state| state.is_hidden() || state.surveyed.is_some());
        !is_listed || self.pool.endpoint().has(Capability::Info).is_none()
    }

    pub(super) fn is_survey_due(&self, term: Term) -> bool {
        let invalidations = self.pool.endpoint().invalidations();
        self.state(term)
            .is_some_and(|state| state.is_survey_due(invalidations))
    }

    fn lacks_count(&self, term: Term) -> bool {
        self.state(term)
            .is_some_and(|state| self.lacks_count_in(&state))
    }

    /// Whether the replicas are hidden, and have yet to be counted although that may be possible.
    pub(super) fn lacks_count_in(&self, state: &State) -> bool {
        let invalidations = self.pool.endpoint().invalidations();
        state.is_hidden() && state.counted_in != Some(invalidations) && self.may_wait()
    }

    pub(super) fn may_wait(&self) -> bool {
        self.pool.endpoint().has(Capability::Wait) != Some(false)
    }

    /// Asks for the replicas and whether `WAIT` works, as far as that is not known.
    fn ask_primary(&self, pool: &Pool, pooled: &mut Pooled, budget: Budget) -> Result<(), Failure> {
        let term = pool.connect(pooled, budget)?.term();
        if self.lacks_listing(term) {
            self.record_info(term, &settings::query(pool, pooled, budget)?);
        }
        let is_hidden = self.state(term).is_some_and(|state| state.is_hidden());
        let is_needed = is_hidden || self.known(term) > 0;
        if !is_needed || self.pool.endpoint().has(Capability::Wait).is_some() {
            return Ok(());
        }
        let answer = query_if_allowed(pool, pooled, redis::cmd("WAIT").arg(0).arg(1), budget)?;
        let works = matches!(answer, Answer::Reply(Value::Int(_)));
        pooled.managed.connection()?.record(Capability::Wait, works);
        // Nothing else announces them. A proxy that knows neither command has no permission to
        // grant.
        let may_have_replicas =
            is_hidden && self.has_one_address() && matches!(answer, Answer::Forbidden);
        if !works && (self.in_sync(term) > Some(0) || may_have_replicas) {
            self.warnings.cannot_wait();
        }
        Ok(())
    }

    /// Like [`survey`](Self::survey), on the prober's connection.
    pub(super) fn complete_survey(
        &self,
        pooled: &mut Pooled,
        budget: Budget,
    ) -> Result<(), Failure> {
        self.ask_primary(&self.pool, pooled, budget)?;
        let connection = pooled.managed.connection()?;
        if self.lacks_count(connection.term()) {
            self.recount(connection, budget)?;
        }
        Ok(())
    }

    /// Makes a survey that [`needs_survey`](Self::needs_survey) has left to the prober.
    ///
    /// An open connection is not checked with a `PING` first. Before Redis 7.2, the replicas would
    /// have to catch up with that, instead of with the previous count, so a distant one never
    /// would.
    pub(super) fn make_requested_survey(&self) -> Result<(), Failure> {
        let budget = self.pool.config.timeouts.budget();
        let mut pooled = self.pool.checkout(budget)?;
        direct::run_idempotent(self.pool.endpoint(), budget, || {
            self.ask_primary(&self.pool, &mut pooled, budget)?;
            self.recount(pooled.managed.connection()?, budget)
        })
    }

    /// Counts hidden replicas on the prober's `connection`.
    fn recount(&self, connection: &mut Connection, budget: Budget) -> Result<(), Failure> {
        let term = connection.term();
        if !self.state(term).is_some_and(|state| state.is_hidden()) || !self.may_wait() {
            return Ok(());
        }
        let count = match count(connection, COUNT_DURATION, budget) {
            Err(failure) if failure.error.kind() == ErrorKind::Unsupported => {
                connection.record(Capability::Wait, false);
                self.warnings.cannot_wait();
                return Ok(());
            }
            result => result?,
        };
        let Some(mut state) = self.state(term) else {
            return Ok(());
        };
        if state.complete_at.is_none() || count >= state.tally.expected() {
            if state.complete_at < Some(connection.opened_at()) {
                state.anchored_at = Some(Instant::now());
            }
            state.complete_at = Some(self.pool.endpoint().clock.now());
        }
        state.counted_in = Some(self.pool.endpoint().invalidations());
        self.record_listing(&mut state, Listing::counted(count));
        // A write that finds the count done must also find the term ended, if it is going to be.
        self.check_anchor(&state, connection, Instant::now());
        Ok(())
    }

    /// Returns whether the caller should send the [`question`] along with its request, and pass the
    /// reply to [`record_answer`](Self::record_answer). A survey that cannot go along is left to
    /// the prober.
    ///
    /// Only an answer ends that. An attempt on a dead socket would otherwise use the survey up, and
    /// a commit on the next socket would learn of a new server only after its `EXEC`.
    pub(in crate::transport::node) fn needs_survey(self: &Arc<Self>) -> bool {
        if !self.are_all_awaited() {
            return false;
        }
        let endpoint = self.pool.endpoint();
        let Some(mut state) = self.state(endpoint.term()) else {
            return false;
        };
        if !state.is_survey_due(endpoint.invalidations()) {
            return false;
        }
        if state.is_hidden() {
            state.surveyed = Some((Instant::now(), endpoint.invalidations()));
            if !self.may_wait() {
                return false;
            }
        } else if state.surveyed.is_some() {
            return true;
        }
        drop(state);
        self.request_survey();
        false
    }

    /// Like [`needs_survey`](Self::needs_survey), for a script. Thousands of those can be on their
    /// way at once, so normally only one of them asks, for as long as it keeps the result.
    pub(in crate::transport::node) fn take_survey(self: &Arc<Self>) -> Option<Counted> {
        if !self.needs_survey() {
            return None;
        }
        let state = self.state(self.pool.endpoint().term())?;
        if state.is_urgent() {
            return Some(self.surveys.add());
        }
        self.surveys.try_add(1)
    }

    /// Asks the [`question`] on `connection`, in a round trip of its own.
    pub(super) fn ask_again(
        &self,
        connection: &mut Connection,
        budget: Budget,
    ) -> Result<(), Failure> {
        let term = connection.term();
        if self.state(term).is_some_and(|state| state.is_hidden()) {
            return Ok(());
        }
        let reply = connection.send(&question().get_packed_command(), budget)?;
        self.record_answer(term, Some(&reply));
        Ok(())
    }

    /// Takes the `reply` to the [`question`] from a server of `term`, unless that has failed.
    pub(in crate::transport::node) fn record_answer(&self, term: Term, reply: Option<&Value>) {
        if let Some(info) = reply.and_then(|reply| redis::from_redis_value_ref(reply).ok()) {
            return self.record_info(term, &info);
        }
        // The question may have been the cause, so the next one goes by itself.
        self.pool.endpoint().capabilities.forget(Capability::Info);
        if let Some(mut state) = self.state(term) {
            state.surveyed = None;
        }
    }

    fn record_info(&self, term: Term, info: &InfoDict) {
        let Some(mut state) = self.state(term) else {
            return;
        };
        let listing = Listing::parse(info);
        // A server that has just lost a replica can count it without listing it.
        let is_known = state
            .listing
            .as_ref()
            .is_some_and(|old| old.has_history_of(info));
        if !listing.is_hidden {
            self.record_listing(&mut state, listing);
        } else if !state.is_hidden() && !is_known {
            // This does not mean that the replicas have gone. They have yet to be counted.
            state.listing = Some(listing);
            state.counted_in = None;
            state.complete_at = None;
        }
    }

    fn record_listing(&self, state: &mut State, listing: Listing) {
        let endpoint = self.pool.endpoint();
        let old = state.listing.take().unwrap_or_default();
        let expected = state.tally.expected();
        // Behind one address, nothing else reveals a failover. The replicas that we expect are not
        // this server's own, and if we expect none, it may be one that we have left behind.
        if listing.has_another_history_than(&old) && (expected > 0 || listing.succeeds(&old)) {
            endpoint.begin_term();
            return;
        }
        if listing.connected < expected || listing.has_lost_any_of(expected, &old) {
            state.tally.on_departure();
        }
        state.tally.on_connected(listing.connected);
        if listing.has_swapped_since(&old) {
            state.tally.raise(listing.online + 1, Instant::now());
        }
        state.listing = Some(listing);
        state.surveyed = Some((Instant::now(), endpoint.invalidations()));
    }
}
