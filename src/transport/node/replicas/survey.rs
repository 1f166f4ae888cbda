//! Learns from the primary which replicas it has.
//!
//! The first question takes a round trip of its own, because a proxy may hang up on it, which ahead
//! of a write would lose that write's reply. It also answers the check for eviction, which has to
//! ask anyway. Later questions go along with a write or a renewal, so they cost no round trip.
//!
//! If the answer has no real list, a `WAIT` counts the replicas instead. That blocks its
//! connection, so the later counts are left to the prober.

use std::thread;
use std::time::{Duration, Instant};

use redis::{InfoDict, Value};

use super::{Replicas, info, question};
use crate::error::ErrorKind;
use crate::transport::budget::Budget;
use crate::transport::command::Scope;
use crate::transport::connection::{Capability, Connection, Term};
use crate::transport::failure::{Cause, Failure};
use crate::transport::node::optional::{Answer, query_if_allowed};
use crate::transport::node::pool::{Pool, Pooled};
use crate::transport::node::{direct, settings};
use crate::transport::replication::Question;

/// A count waits for more replicas than any primary has. Before Redis 7.2, a `WAIT` for fewer can
/// return as soon as that many have acknowledged, and miss the others.
const MAX_REPLICAS: u32 = 100;
const COUNT_DURATION: Duration = Duration::from_millis(50);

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
        if !self.are_all_awaited() {
            return Ok(budget);
        }
        let (is_unknown, term) = self.with_current(|monitor, term| (monitor.is_unknown(), term));
        if !is_unknown && endpoint.has(Capability::Info).is_some() {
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
    /// the prober's connection, which has to precede a write; see `replication/anchor.rs`.
    ///
    /// Returns the budget for that write. A count restarts it, because with a short TTL on a slow
    /// link, a free lock would otherwise time out although the server answers every request.
    pub(in crate::transport::node) fn ensure_counted(
        &self,
        budget: Budget,
    ) -> Result<Budget, Failure> {
        let endpoint = self.pool.endpoint();
        if !self.needs(endpoint.term(), Question::Count) {
            return Ok(budget);
        }
        let budget = budget.restarted();
        let mut pooled = self.pool.checkout(budget)?;
        let ask = || self.complete_survey(&mut pooled, budget);
        direct::run_idempotent(endpoint, budget, ask)?;
        Ok(budget.restarted())
    }

    fn needs(&self, term: Term, question: Question) -> bool {
        self.with(term, |monitor| monitor.needs(question)) == Some(true)
    }

    fn has_one_address(&self) -> bool {
        self.pool.config.authority.is_none()
    }

    /// Asks for the replicas and whether `WAIT` works, as far as that is not known.
    pub(super) fn ask_primary(
        &self,
        pool: &Pool,
        pooled: &mut Pooled,
        budget: Budget,
    ) -> Result<(), Failure> {
        let term = pool.connect(pooled, budget)?.term();
        // What a server allows is asked again after a few minutes.
        if self.needs(term, Question::Survey) || pool.endpoint().has(Capability::Info).is_none() {
            let asked_at = Instant::now();
            let survey = info::parse(&settings::query(pool, pooled, budget)?);
            self.with(term, |monitor| monitor.on_survey(survey, asked_at));
        }
        if !self.needs(term, Question::Wait) {
            return Ok(());
        }
        let is_hidden = self.with(term, |monitor| monitor.can_count()) == Some(true);
        let answer = query_if_allowed(pool, pooled, redis::cmd("WAIT").arg(0).arg(1), budget)?;
        let works = matches!(answer, Answer::Reply(Value::Int(_)));
        pooled.managed.connection()?.record(Capability::Wait, works);
        // Nothing else announces them. A proxy that knows neither command has no permission to
        // grant.
        let may_have_replicas =
            is_hidden && self.has_one_address() && matches!(answer, Answer::Forbidden);
        let in_sync = self.with(term, |monitor| monitor.in_sync()).flatten();
        if !works && (in_sync > Some(0) || may_have_replicas) {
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
        if self.needs(connection.term(), Question::Count) {
            self.count_hidden(connection, budget)?;
        }
        Ok(())
    }

    /// Counts the replicas on the prober's `connection`, if they are hidden.
    pub(super) fn count_hidden(
        &self,
        connection: &mut Connection,
        budget: Budget,
    ) -> Result<(), Failure> {
        let term = connection.term();
        if self.with(term, |monitor| monitor.can_count()) != Some(true) {
            return Ok(());
        }
        match count(connection, COUNT_DURATION, budget) {
            Ok(count) => {
                self.with(term, |it| it.on_count(count, connection.created_at()));
            }
            Err(failure) if failure.error.kind() == ErrorKind::Unsupported => {
                connection.record(Capability::Wait, false);
                self.warnings.cannot_wait();
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Returns whether the caller has to send the [`question`] ahead of a script for `scope`, and
    /// pass the reply to [`record_answer`](Self::record_answer).
    pub(in crate::transport::node) fn take_survey_for(&self, scope: Scope) -> bool {
        match scope {
            _ if !self.are_all_awaited() => false,
            Scope::All => self.with_current(|monitor, _| monitor.take_survey_for_write()),
            // Elsewhere, a renewal asks the sentinels or is redirected.
            Scope::Minimum => self.has_one_address() && self.take_survey(),
            Scope::None | Scope::Optional => false,
        }
    }

    /// Like [`take_survey_for`](Self::take_survey_for), for a request that no `WAIT` follows.
    pub(in crate::transport::node) fn take_survey(&self) -> bool {
        self.are_all_awaited() && self.with_current(|monitor, _| monitor.take_survey())
    }

    /// Asks the [`question`] on `connection`, in a round trip of its own.
    pub(super) fn ask_again(
        &self,
        connection: &mut Connection,
        budget: Budget,
    ) -> Result<(), Failure> {
        let asked_at = Instant::now();
        let request = question(self.pool.endpoint()).get_packed_command();
        let reply = connection.send(&request, budget);
        self.record_answer(connection.term(), asked_at, reply.as_ref());
        reply.map(drop)
    }

    /// Takes the `reply` to a [`question`] that a server of `term` was `asked_at` that time.
    /// Returns whether it is an answer.
    pub(in crate::transport::node) fn record_answer(
        &self,
        term: Term,
        asked_at: Instant,
        reply: Result<&Value, &Failure>,
    ) -> bool {
        match reply.map(redis::from_redis_value_ref::<InfoDict>) {
            Ok(Ok(info)) => {
                let survey = info::parse(&info);
                self.with(term, |monitor| monitor.on_survey(survey, asked_at));
                return true;
            }
            // The error reply of a busy server says nothing about the question.
            Err(failure)
                if failure.is_transient()
                    && !matches!(failure.cause, Cause::Disconnected | Cause::TimedOut) => {}
            _ => {
                self.with(term, |monitor| monitor.on_failed_survey());
            }
        }
        false
    }
}
