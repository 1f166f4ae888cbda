//! What the replies to a transaction mean.

use redis::{RedisError, ServerError, Value};

use crate::error::{Delivery, Error, ErrorKind, MIGRATION_HINT};
use crate::transport::command::{KeyGroup, Watched};
use crate::transport::connection::Connection;
use crate::transport::error_reply::{REHASHING, is_from_replica};
use crate::transport::{Cause, Failure};
use crate::util::slot::slot_of;

/// The known outcomes of an attempt. A [`Failure`] that may have been applied means that the
/// `EXEC` may still be in flight.
pub(crate) enum Commit {
    Committed(Vec<Value>),
    /// Committed on the primary, but not acknowledged by enough replicas.
    Unreplicated(Failure),
    /// A watched key changed, perhaps only through a renewal.
    Aborted,
    /// The condition with this index does not hold.
    Unmet(usize),
}

/// Interprets the `replies` to the second half.
pub(super) fn interpret_commit(
    connection: &mut Connection,
    transaction: &dyn Watched,
    mut replies: Vec<Value>,
) -> Result<Commit, Failure> {
    match replies.pop() {
        // Each of the remaining replies belongs to a command, which must have a result too.
        Some(Value::Array(results)) if results.len() < replies.len() => {
            let problem = "drops commands from transactions";
            let error = Error::unsupported_proxy(&connection.address(), problem);
            Err(Failure::maybe_applied(error))
        }
        Some(Value::Array(ref results))
            if transaction.is_all_or_nothing()
                && let Some(Value::ServerError(error)) = results.first() =>
        {
            Err(rejection(
                connection,
                transaction.keys(),
                error.clone().into(),
            ))
        }
        // A replica rejects a plain write as it is queued, but a script only once that writes.
        // The script could have made that error up, so it does not prove that nothing was written.
        Some(Value::Array(results)) if let Some(error) = results.iter().find_map(replica_error) => {
            let failure = connection.handle_error(error);
            Err(failure.with_delivery(Delivery::MaybeApplied))
        }
        Some(Value::Array(results)) => Ok(Commit::Committed(results)),
        Some(Value::Nil) => Ok(Commit::Aborted),
        Some(Value::ServerError(error)) if !proves_abort(&error) => {
            let failure = connection.handle_error(error.into());
            Err(failure.with_delivery(Delivery::MaybeApplied))
        }
        Some(Value::ServerError(abort)) => {
            // `EXECABORT` only says that a command could not be queued. That command's own reply
            // says why.
            let cause = replies
                .into_iter()
                .find_map(|reply| reply.extract_error().err());
            let error = cause.unwrap_or(abort.into());
            Err(interpret_rejection(connection, transaction, error))
        }
        _ => Err(Failure::malformed(&connection.address(), "EXEC")),
    }
}

/// Classifies the `error` with which the server has refused to run one of the application's
/// commands.
pub(super) fn interpret_rejection(
    connection: &mut Connection,
    transaction: &dyn Watched,
    error: RedisError,
) -> Failure {
    // A transaction needs all of its keys on one node, but a single read can follow them.
    let is_lone_read = transaction.is_read() && transaction.is_single();
    if error.code() == Some("ASK") && is_lone_read && !transaction.is_conditional() {
        return connection.handle_error(error);
    }
    let failure = rejection(connection, transaction.keys(), error);
    let kind = failure.error.kind();
    if failure.cause == Cause::Other && matches!(kind, ErrorKind::Script | ErrorKind::Unsupported) {
        // The command is malformed or unknown.
        return Failure::not_applied(Error::new(ErrorKind::Command, failure.error.message()));
    }
    failure
}

/// Removes the result of the probe, which was the first command. If that has failed, the `WAIT`
/// behind the commit proves nothing.
pub(super) fn remove_probe(connection: &mut Connection, commit: Commit) -> Commit {
    let Commit::Committed(mut results) = commit else {
        return commit;
    };
    match connection.check(results.remove(0)) {
        Ok(_) => Commit::Committed(results),
        Err(failure) => Commit::Unreplicated(failure.with_delivery(Delivery::MaybeApplied)),
    }
}

fn replica_error(result: &Value) -> Option<RedisError> {
    match result {
        Value::ServerError(error) => Some(error.clone().into()).filter(is_from_replica),
        _ => None,
    }
}

/// Fails if the server has rejected a `MULTI` that was sent together with its command. That command
/// may then have run by itself.
pub(super) fn check_multi(connection: &mut Connection, reply: Value) -> Result<(), Failure> {
    match connection.check(reply) {
        Ok(_) => Ok(()),
        Err(failure) => Err(failure.for_later_requests()),
    }
}

/// Whether this reply to `EXEC` proves that the commands have not run.
///
/// Other errors may come from a proxy that has forwarded the `EXEC` and then lost its connection to
/// the server.
fn proves_abort(error: &ServerError) -> bool {
    let details = error.details().unwrap_or("");
    match error.code() {
        "EXECABORT" | "MOVED" | "ASK" | "CROSSSLOT" | "NOPERM" => true,
        "TRYAGAIN" => details == REHASHING,
        _ => details.starts_with("unknown command"),
    }
}

/// Interprets the `replies` to the first half. Returns how the attempt ends, unless it may commit.
pub(super) fn check_conditions(
    connection: &mut Connection,
    transaction: &dyn Watched,
    replies: &[Value],
) -> Result<Option<Commit>, Failure> {
    check_accepted(connection, transaction, replies)?;
    Ok(transaction.unmet_condition(replies).map(Commit::Unmet))
}

/// Fails if the server has rejected one of the commands that surround those of the application.
pub(super) fn check_accepted(
    connection: &mut Connection,
    transaction: &dyn Watched,
    replies: &[Value],
) -> Result<(), Failure> {
    for reply in replies {
        // A lock key of the wrong type is simply not held.
        if let Value::ServerError(error) = reply
            && error.code() != "WRONGTYPE"
        {
            return Err(rejection(
                connection,
                transaction.keys(),
                error.clone().into(),
            ));
        }
    }
    Ok(())
}

/// Classifies an error reply that prevented a commit on the node of `keys`.
pub(super) fn rejection(
    connection: &mut Connection,
    keys: &dyn KeyGroup,
    error: RedisError,
) -> Failure {
    let slot = slot_of(keys.routing_key());
    // A redirect for another slot is about one of the application's keys, so following it would
    // only lead away from the lock.
    let redirects_other_slot = error
        .redirect_node()
        .is_some_and(|(_, other)| other != slot);
    if error.code() == Some("CROSSSLOT") || redirects_other_slot {
        return Failure::not_applied(
            Error::invalid("the keys of a transaction and of its lock must share a hash slot")
                .with_hint("give the keys and any lock name one hash tag, such as {stock}"),
        );
    }
    let failure = connection.handle_error(error);
    match failure.cause {
        // The lock and the data may be on different nodes, so wait for the migration to finish.
        Cause::Ask(_) => {
            let error = Error::unavailable("the transaction's slot is being migrated");
            Failure::not_applied(error.with_hint(MIGRATION_HINT)).with_cause(Cause::Migrating)
        }
        _ => failure.with_delivery(Delivery::NotApplied),
    }
}
