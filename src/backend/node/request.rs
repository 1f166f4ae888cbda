//! What every request has in common, whichever thread sends it: when it is sent again, and what its
//! reply means.

use redis::Value;

use super::eviction;
use crate::backend::budget::Budget;
use crate::backend::connection::{Connection, Endpoint, Reply, Term};
use crate::backend::failure::{Cause, Failure};
use crate::error::{Delivery, Error, ErrorKind, KeyProblem};
use crate::protocol::{Command, Invocation, Lane};

/// Gives a request at most one more attempt, on another socket to the same node.
#[derive(Default)]
pub(super) struct Resend {
    /// See [`Command::is_retry_safe`].
    is_safe: bool,
    /// The delivery of the first attempt, once the second has been granted.
    earlier: Option<Delivery>,
}

impl Resend {
    /// Returns whether to try again after `failure`.
    ///
    /// | The first attempt | It was not applied | It may have been applied |
    /// |---|---|---|
    /// | Was disconnected | Retried | Retried if that is safe |
    /// | Timed out | Retried if the host has another address, and time is left | Fails |
    /// | Failed in another way | Fails | Fails |
    ///
    /// Another address helps because a socket that was open when its machine died just times out.
    /// A watchdog's renewal does without that retry; see `Driver::fail_unwritten`.
    pub(super) fn try_use(
        &mut self,
        endpoint: &Endpoint,
        failure: &Failure,
        budget: Budget,
    ) -> bool {
        let may_help = match (&failure.cause, failure.delivery) {
            (Cause::Disconnected, Delivery::NotApplied) => true,
            (Cause::Disconnected, Delivery::MaybeApplied) => self.is_safe,
            (Cause::TimedOut, Delivery::NotApplied) => {
                endpoint.has_several_addresses() && !budget.remaining().is_zero()
            }
            _ => false,
        };
        if !may_help || self.earlier.is_some() {
            return false;
        }
        self.earlier = Some(failure.delivery);
        true
    }
}

/// One call of a script, without the type of its command.
pub(super) struct Request {
    pub(super) budget: Budget,
    /// Whether to check an idle socket with a `PING` first.
    pub(super) needs_ping: bool,
    pub(super) needs_eviction_check: bool,
    invocation: Invocation,
    /// See [`Command::is_blind`].
    is_blind: bool,
    /// Whether to send the script itself rather than its hash.
    includes_source: bool,
    resend: Resend,
    /// The term of the connection on which the request was last sent.
    term: Term,
}

impl Request {
    pub(super) fn new(command: &impl Command, budget: Budget) -> Self {
        Self {
            budget,
            // A blind command must be written even if no reply arrives, and a renewal can simply
            // be repeated.
            needs_ping: !command.is_blind() && command.lane() != Lane::Renewals,
            needs_eviction_check: eviction::applies_to(command),
            invocation: command.invocation(),
            is_blind: command.is_blind(),
            includes_source: command.is_blind(),
            resend: Resend {
                is_safe: command.is_retry_safe(),
                earlier: None,
            },
            term: Term::default(),
        }
    }

    /// Omits the script if the `previous` request on the same connection has just loaded it.
    pub(super) fn follow(&mut self, previous: &Self) {
        if previous.is_blind && self.invocation.has_script_of(&previous.invocation) {
            self.includes_source = false;
        }
    }

    /// Returns the bytes to write to `connection`, from which the reply is then expected.
    pub(super) fn encode_for(&mut self, connection: &Connection) -> Vec<u8> {
        self.term = connection.term();
        if self.includes_source {
            self.invocation.eval()
        } else {
            self.invocation.evalsha()
        }
    }

    /// Returns whether to send the request again after `failure`, and prepares it for that.
    pub(super) fn prepare_resend(&mut self, endpoint: &Endpoint, failure: &Failure) -> bool {
        if failure.cause == Cause::NoScript && !self.includes_source {
            self.includes_source = true;
            return true;
        }
        self.resend.try_use(endpoint, failure, self.budget)
    }

    /// Turns the `reply` to the last attempt into the result of `command`.
    pub(super) fn conclude<C: Command>(
        &self,
        endpoint: &Endpoint,
        command: &C,
        reply: Result<Value, Failure>,
    ) -> Result<Reply<C::Reply>, Failure> {
        let earlier = self.resend.earlier.unwrap_or(Delivery::NotApplied);
        let result = parse_reply(endpoint, command, reply);
        Ok(Reply {
            value: resolve_retry(endpoint, command, earlier, result)?,
            term: self.term,
            acks: None,
        })
    }
}

/// Converts `reply` to the command's type, and adds the command's keys to an error about them.
pub(super) fn parse_reply<C: Command>(
    endpoint: &Endpoint,
    command: &C,
    reply: Result<Value, Failure>,
) -> Result<C::Reply, Failure> {
    match reply {
        Ok(value) => redis::from_redis_value(value)
            .map_err(|_| Failure::malformed(&endpoint.address(), "a script")),
        Err(failure) if failure.error.kind() == ErrorKind::KeyConflict => {
            command.on_key_conflict().ok_or_else(|| {
                let address = endpoint.address();
                let keys = command.keys();
                let message = format!(
                    "key {:?} or {:?} on {address} holds other data",
                    keys.lock, keys.record
                );
                Failure::not_applied(Error::new(ErrorKind::KeyConflict, message).on_node(&address))
            })
        }
        Err(mut failure) if failure.error.key_problem() == Some(KeyProblem::Denied) => {
            let patterns = command.invocation().key_patterns(command.keys()).join(" ");
            let suffix = format!("; the user needs the key patterns {patterns}");
            failure.error = failure.error.with_suffix(&suffix);
            Err(failure)
        }
        Err(failure) => Err(failure),
    }
}

/// Interprets the result of a retry, given the delivery of the `earlier` attempts.
///
/// A retry can find the effect of its own first attempt:
///
/// 1. A release deletes the lock, and the connection breaks before the reply arrives.
/// 2. The retry finds no lock, and replies that it is not held.
///
/// Passing that on would report a lost lease to a caller that held it to the end. The lease may
/// also really have been lost, so the outcome is indeterminate.
pub(crate) fn resolve_retry<C: Command>(
    endpoint: &Endpoint,
    command: &C,
    earlier: Delivery,
    result: Result<C::Reply, Failure>,
) -> Result<C::Reply, Failure> {
    let reply = result.map_err(|failure| failure.after(earlier))?;
    if earlier == Delivery::NotApplied || !command.is_ambiguous_after_retry(&reply) {
        return Ok(reply);
    }
    let address = endpoint.address();
    let message = format!(
        "connection to {address} broke, and the retry found the lease or value gone; it was \
         either removed by the first attempt or already lost"
    );
    Err(Failure::maybe_applied(
        Error::new(ErrorKind::Indeterminate, message).on_node(&address),
    ))
}
