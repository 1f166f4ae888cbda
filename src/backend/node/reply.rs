//! Turns the raw reply to a script into that of its command.

use redis::Value;

use crate::backend::connection::Endpoint;
use crate::backend::failure::Failure;
use crate::error::{Delivery, Error, ErrorKind};
use crate::protocol::Command;

/// Converts `reply` to the command's type, and adds the command's keys to an error about them.
pub(super) fn parse_reply<C: Command>(
    endpoint: &Endpoint,
    command: &C,
    reply: Result<Value, Failure>,
) -> Result<C::Reply, Failure> {
    match reply {
        // The parser's error is dropped because it quotes the reply, which may hold a secret.
        Ok(value) => redis::from_redis_value(value).map_err(|_| {
            let address = endpoint.address();
            let message = format!("{address} sent an unexpected reply to a script");
            Failure::maybe_applied(Error::new(ErrorKind::Script, message).on_node(&address))
        }),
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
        Err(mut failure) if is_denied_key(&failure.error) => {
            let patterns = command.invocation().key_patterns().join(" ");
            let suffix = format!("; the user needs the key patterns {patterns}");
            failure.error = failure.error.with_suffix(&suffix);
            Err(failure)
        }
        Err(failure) => Err(failure),
    }
}

fn is_denied_key(error: &Error) -> bool {
    error.kind() == ErrorKind::AccessDenied && error.message().contains(" key")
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
