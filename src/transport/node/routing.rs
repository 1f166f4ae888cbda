//! Chooses the connection for a script.

use super::bundle::Bundle;
use super::confirmation::Reply;
use super::multiplexer::{InFlight, Multiplexer, Outbox};
use super::pool::{Pool, Pooled};
use super::request::Request;
use super::{Node, script};
use crate::transport::budget::Budget;
use crate::transport::command::{Command, Lane, Scope};
use crate::transport::failure::Failure;

/// Whether a request needs a prefix for a cluster node to accept it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Addressing {
    Plain,
    /// After a cluster's `ASK` redirect, which requires `ASKING` before each command.
    Asking,
}

impl Addressing {
    /// Appends what has to precede the command that follows `commands`.
    pub(super) fn prepare(self, commands: &mut redis::Pipeline) {
        if self == Self::Asking {
            commands.cmd("ASKING");
        }
    }
}

impl Node {
    /// Sends `command` by itself, and waits for its reply.
    pub(in crate::transport) fn execute<C: Command>(
        &self,
        addressing: Addressing,
        command: &C,
        budget: Budget,
    ) -> Result<Reply<C::Reply>, Failure> {
        let budget = self.survey_for(command, false, budget)?;
        let multiplexer = self.multiplexer_for(command, false);
        let is_renewal = multiplexer.scope == Scope::Minimum;
        let own_connection = match (addressing, command.policy().lane) {
            // `ASKING` applies only to the next command on its connection.
            (Addressing::Asking, _) => Some(self.pool.checkout(budget)?),
            // After a failover, the lease may not outlast that thread's timeout.
            _ if is_renewal && multiplexer.is_on_former_primary() => {
                self.pool.try_checkout(budget)?
            }
            _ if is_renewal => None,
            (_, Lane::Polls) => None,
            // Joining a busy multiplexer shares its system calls and its `WAIT`. It also keeps a
            // rollback from overtaking an acquire there whose caller has given up, because that
            // acquire is outstanding until it has a reply or its socket is closed. One that has
            // overtaken an acquire elsewhere, such as on the multiplexer that waits for replicas, is
            // repeated; see `backend/follow_up.rs`.
            _ if multiplexer.is_worth_joining() => None,
            _ => self.pool.try_checkout(budget)?,
        };
        if let Some(pooled) = own_connection {
            let mut request = Request::script(command, budget);
            script::add_survey(&mut request, &self.replicas);
            addressing.prepare(&mut request.commands);
            return script::execute(&self.pool, pooled, &self.replicas, command, request);
        }
        let term = self.endpoint.term();
        let in_flight = multiplexer.begin(command.clone(), budget, &mut Outbox::default());
        if is_renewal {
            return in_flight.wait_while_primary(&self.replicas.primacy, term, budget);
        }
        in_flight.wait(&self.endpoint, budget)
    }

    /// Sends `command` after the earlier ones of its lane, and passes the result to `report`.
    /// This is only for a node without replicas, whose replies are never held.
    ///
    /// `report` runs on a multiplexer's thread, so it may submit requests, but must never wait.
    /// A process that is out of threads or descriptors must still renew and release its locks, so
    /// if that thread cannot be started, the request and `report` run on the current one.
    pub(crate) fn submit<C: Command>(
        &self,
        command: C,
        budget: Budget,
        report: impl FnOnce(Result<C::Reply, Failure>) + Send + 'static,
    ) {
        let replicas = self.replicas.clone();
        let confirm = move |command: &C, result: Result<Reply<_>, _>| {
            report(result.and_then(|reply| reply.confirm(command, &replicas, &budget)));
        };
        let multiplexer = self.multiplexer_for(&command, false);
        multiplexer.enqueue(command, budget, &mut Outbox::default(), confirm);
    }

    /// Adds `command` to `bundle`.
    pub(in crate::transport) fn enqueue<C: Command>(
        &self,
        command: &C,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> Result<InFlight<C::Reply>, Failure> {
        let budget = self.survey_for(command, true, budget)?;
        let multiplexer = self.multiplexer_for(command, true);
        Ok(multiplexer.begin(command.clone(), budget, &mut bundle.outbox))
    }

    /// Brings the number of replicas up to date if `command` needs it, and returns its budget.
    fn survey_for(
        &self,
        command: &impl Command,
        is_bundled: bool,
        budget: Budget,
    ) -> Result<Budget, Failure> {
        if command.policy().replicas != Scope::All {
            return Ok(budget);
        }
        self.replicas
            .survey(|| self.checkout_for_survey(is_bundled, budget), budget)
    }

    /// Returns the multiplexer that suits `command`.
    fn multiplexer_for(&self, command: &impl Command, is_bundled: bool) -> &Multiplexer {
        let needs_wait = match command.policy().replicas {
            // The multiplexer for renewals waits for the minimum by itself.
            Scope::None | Scope::Minimum => false,
            // A request that is alone gets its `WAIT` on a pooled connection, or not at all.
            Scope::Optional => is_bundled && self.replicas.are_awaited(),
            Scope::All => self.replicas.are_awaited(),
        };
        if needs_wait {
            &self.replicated
        } else if command.policy().lane == Lane::Renewals {
            &self.renewals
        } else {
            &self.requests
        }
    }

    /// Returns the connection that the request itself will take on a server without replicas, so that
    /// a survey opens no other.
    fn checkout_for_survey(
        &self,
        is_bundled: bool,
        budget: Budget,
    ) -> Result<(&Pool, Pooled), Failure> {
        if !is_bundled && let Some(pooled) = self.pool.try_checkout(budget)? {
            return Ok((&self.pool, pooled));
        }
        Ok((&self.requests.pool, self.requests.pool.checkout(budget)?))
    }
}
