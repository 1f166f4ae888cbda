//! Decides whether a reply counts. [`Reply::confirm`] applies every rule about that, and
//! `transport/replication` has those about replicas.
//!
//! A primary does not know that it has been replaced, so it can confirm work that is then lost:
//!
//! 1. The primary freezes, and requests wait in its sockets.
//! 2. A replica is promoted, and other clients use it.
//! 3. The old primary resumes. For a second or two, it grants locks and commits transactions.
//! 4. It learns of the failover, and discards its data to follow the new primary.
//!
//! A node therefore returns a [`Reply`] that only `confirm` can open. That turns one from a replaced
//! server into a lost reply, which each caller already deals with: a grant is rolled back, a renewal
//! fails, a completion or a release is resent, and a commit is indeterminate.
//!
//! The client may not know of the failover by step 3, but there are two signs of one:
//!
//! | Sign | A reply that the caller relies on | Any other |
//! |---|---|---|
//! | A *shortfall*: a promoted replica acknowledges no write, and ends its link | Is *held* until `replicas` has a verdict | Counts, but not what it says about the holder. A release or a rollback is tracked until the replicas have it |
//! | A stall, which `connection/health.rs` measures | If it is durable, is held until a failover would be known. Holding a grant would delay every call after any stall | Counts, but a release is repeated in the background |

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use super::hold::Hold;
use super::replicas::{Inquiry, Replicas};
use crate::error::Delivery;
use crate::transport::command::KeyGroup;
use crate::transport::connection::Term;
use crate::transport::replication::Acks;
use crate::transport::{Budget, Command, Failure, Scope};

/// A reply that does not count yet. Its fields are private, so that nobody can use it regardless.
#[must_use]
pub(crate) struct Reply<T> {
    value: T,
    /// That of the operation.
    budget: Budget,
    /// The term in which the connection to the server was opened.
    term: Term,
    /// `None` unless a `WAIT` has followed the request.
    acks: Option<Result<Acks, Failure>>,
    /// Whether a survey of the replicas has gone ahead of it.
    has_survey: bool,
}

/// What the caller is going to rely on, once it has a reply.
pub(crate) struct Stakes<'a> {
    /// The keys that the request may have changed, or `None` if it has changed nothing.
    pub(crate) written: Option<&'a dyn KeyGroup>,
    /// The replicas that must have that write.
    pub(crate) replicas: Scope,
    /// Whether the caller relies on the reply for good.
    pub(crate) is_durable: bool,
    /// Whether the caller wants the outlook of a write that the replicas may lack.
    pub(crate) is_tracked: bool,
}

/// Anything that has a reply: a script, a transaction or a plain read.
pub(crate) trait Operation {
    type Reply;

    fn stakes(&self, reply: &Self::Reply) -> Stakes<'_>;

    /// See [`Command::vet`].
    fn vet(&self, _reply: &mut Self::Reply, _replicas: &Replicas) {}
}

impl<C: Command> Operation for C {
    type Reply = C::Reply;

    fn stakes(&self, reply: &C::Reply) -> Stakes<'_> {
        let policy = self.policy();
        let has_succeeded = self.has_succeeded(reply);
        let needs_replicas = has_succeeded && policy.replicas != Scope::Optional;
        Stakes {
            written: Some(self.keys()),
            replicas: if needs_replicas {
                policy.replicas
            } else {
                Scope::None
            },
            is_durable: policy.is_durable,
            is_tracked: has_succeeded && policy.is_tracked,
        }
    }

    fn vet(&self, reply: &mut C::Reply, replicas: &Replicas) {
        Command::vet(self, reply, || replicas.source());
    }
}

impl<T> Reply<T> {
    /// Seals `value`, which is what a server of `term` has replied to an operation with `budget`.
    pub(super) fn new(
        value: T,
        term: Term,
        acks: Option<Result<Acks, Failure>>,
        budget: Budget,
    ) -> Self {
        Self {
            value,
            budget,
            term,
            acks,
            has_survey: false,
        }
    }

    /// Whether the server has done the work of `command`, which does not mean that this counts.
    pub(super) fn claims_success(&self, command: &impl Command<Reply = T>) -> bool {
        command.has_succeeded(&self.value)
    }

    pub(super) fn with_survey(self, has_survey: bool) -> Self {
        Self { has_survey, ..self }
    }

    /// Returns the value if it counts. `replicas` are those of the node that has replied, and `hold`
    /// says how the caller waits for a verdict on them.
    pub(in crate::transport) fn confirm(
        mut self,
        operation: &(impl Operation<Reply = T> + ?Sized),
        replicas: &Replicas,
        hold: &dyn Hold,
    ) -> Result<T, Failure> {
        let stakes = operation.stakes(&self.value);
        let primacy = &replicas.primacy;
        let check = || match primacy.check(self.term) {
            Err(failure) if stakes.written.is_none() => {
                Err(failure.with_delivery(Delivery::NotApplied))
            }
            result => result,
        };
        check()?;

        if let Some(Err(failure)) = &self.acks
            && stakes.replicas != Scope::None
        {
            return Err(failure.clone());
        }
        match self.notice_shortfall(operation, replicas) {
            Some(inquiry) if stakes.replicas == Scope::All => inquiry.await_verdict(hold)?,
            None if stakes.replicas == Scope::All => {
                replicas.record_admitted(self.term, self.budget.began_at)
            }
            _ => {}
        }

        if stakes.replicas == Scope::Minimum
            && replicas.are_all_awaited()
            && let Some(keys) = stakes.written
        {
            replicas.check_renewal(self.term, keys, self.has_survey, self.budget);
        }

        if stakes.is_durable
            && let Some(until) = primacy.suspect_until(self.budget.began_at)
        {
            check()?;
            thread::sleep(until.saturating_duration_since(Instant::now()));
            primacy.refresh(primacy.config.timeouts.budget())?;
        }

        operation.vet(&mut self.value, replicas);
        check()?;
        if stakes.is_tracked {
            self.track(replicas, hold);
        }
        Ok(self.value)
    }

    /// Returns the inquiry into the write, if too few replicas have acknowledged it.
    ///
    /// There is one behind a mere refusal too. That is how waiters learn of a dead replica while they
    /// wait, rather than one after another while each holds the lock.
    pub(super) fn notice_shortfall(
        &self,
        operation: &(impl Operation<Reply = T> + ?Sized),
        replicas: &Replicas,
    ) -> Option<Arc<Inquiry>> {
        let stakes = operation.stakes(&self.value);
        let acks = match (&self.acks, stakes.replicas) {
            // A `WAIT` for the minimum says nothing about the others.
            (Some(Err(_)), _) | (_, Scope::Minimum) => return None,
            (Some(Ok(acks)), _) => *acks,
            (None, Scope::All) => Acks::none(Instant::now()),
            (None, _) => return None,
        };
        replicas.judge(self.term, stakes.written?, acks)
    }

    /// Gives `hold` the outlook of the write, unless the replicas are known to have it. If they have,
    /// they also have the earlier ones.
    fn track(&self, replicas: &Replicas, hold: &dyn Hold) {
        let none = Acks::none(Instant::now());
        let acks = match self.acks {
            Some(Ok(acks)) => acks,
            _ => none,
        };
        if replicas.admit(self.term, none) {
            return;
        }
        if replicas.admit(self.term, acks) {
            return replicas.record_admitted(self.term, self.budget.began_at);
        }
        hold.track(replicas.outlook(self.term, acks.written_at));
    }
}
