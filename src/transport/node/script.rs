//! Takes a script from its request to the result of its command.

use redis::Value;

use super::confirmation::Reply;
use super::direct;
use super::pool::{Pool, Pooled};
use super::preparation::prepare;
use super::replicas::{Replicas, question};
use super::request::Request;
use crate::error::{Delivery, Error, ErrorKind, KeyProblem};
use crate::transport::command::Command;
use crate::transport::connection::{Connection, Endpoint};
use crate::transport::failure::{Cause, Failure};

/// Makes `request`, which must have no other command yet, take a survey of the `replicas` along if
/// that is due.
pub(super) fn add_survey(request: &mut Request, replicas: &Replicas) {
    if !request.has_survey && replicas.take_survey_for(request.scope) {
        request.has_survey = true;
        let question = question(&replicas.primacy.endpoint);
        request.commands.add_command(question);
    }
}

/// Records the answer to the survey that `request` has taken along, if any.
pub(super) fn record_survey(replicas: &Replicas, request: &Request) {
    if request.has_survey
        && let Some(answer) = request.replies.first()
    {
        replicas.record_answer(request.term, request.since, answer.as_ref());
    }
}

/// Sends the `request` for `command` on the caller's thread, as often as that takes.
pub(super) fn execute<C: Command>(
    pool: &Pool,
    mut pooled: Pooled,
    replicas: &Replicas,
    command: &C,
    mut request: Request,
) -> Result<Reply<C::Reply>, Failure> {
    loop {
        let eviction_check = || request.needs_eviction_check.then_some(request.budget);
        match prepare(
            pool,
            &mut pooled,
            request.needs_ping,
            eviction_check,
            request.budget,
        ) {
            Ok(connection) => send(connection, replicas, &mut request),
            Err(failure) => request.fail(failure),
        }
        if !request.prepare_resend(pool.endpoint()) {
            break;
        }
    }
    let reply = conclude(replicas, command, request);
    match pooled.managed.connection() {
        Ok(connection) => connection.close_if_malformed(reply),
        Err(_) => reply,
    }
}

/// Makes one attempt at `request`, with the `WAIT` that this needs.
pub(super) fn send(connection: &mut Connection, replicas: &Replicas, request: &mut Request) {
    let timeout = request.budget.io_timeout();
    let wait = replicas.wait(
        request.scope,
        request.has_survey,
        connection.term(),
        timeout,
    );
    direct::send(connection, request, wait);
}

/// Returns the result of the finished `request` for `command`. If that is malformed, the caller
/// must close the socket.
pub(super) fn conclude<C: Command>(
    replicas: &Replicas,
    command: &C,
    mut request: Request,
) -> Result<Reply<C::Reply>, Failure> {
    let endpoint = &replicas.primacy.endpoint;
    let reply = request.replies.pop().expect("the request has finished");
    let has_survey = request.has_survey;
    record_survey(replicas, &request);
    let result = parse_reply(endpoint, command, reply);
    let value = resolve_retry(endpoint, command, request.earlier_delivery(), result)?;
    let reply = Reply::new(value, request.term, request.acks, request.budget);
    Ok(reply.with_survey(has_survey))
}

/// Converts `reply` to the command's type, and adds the command's keys to an error about them.
fn parse_reply<C: Command>(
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
                let keys = command.keys().describe();
                let message = format!("{keys} on {address} holds other data");
                Failure::not_applied(Error::new(ErrorKind::KeyConflict, message).on_node(&address))
            })
        }
        Err(mut failure) if failure.error.key_problem() == Some(KeyProblem::Denied) => {
            let patterns = command
                .invocation()
                .key_patterns(command.keys().prefix())
                .join(" ");
            let suffix = format!("; the user needs the key patterns {patterns}");
            failure.error = failure.error.with_suffix(&suffix);
            Err(failure)
        }
        Err(failure) if failure.cause == Cause::Forbidden && command.policy().is_all_or_nothing => {
            Err(failure.with_delivery(Delivery::NotApplied))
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
