//! A single command that goes without `MULTI`.

use redis::Value;

use super::replies::{Commit, interpret_commit, interpret_rejection};
use crate::error::{Delivery, ErrorKind};
use crate::transport::command::Watched;
use crate::transport::connection::Connection;
use crate::transport::error_reply::ErrorReply::{self, NoScript, Unrecognized, WrongType};
use crate::transport::node::lookup;
use crate::transport::node::routing::Addressing;
use crate::transport::{Budget, Failure};

/// Makes a lookup in one round trip.
pub(super) fn read(
    connection: &mut Connection,
    transaction: &dyn Watched,
    addressing: Addressing,
    budget: Budget,
) -> Result<Commit, Failure> {
    let mut commands = redis::pipe();
    add(transaction, addressing, &mut commands);
    let replies = lookup::send(connection, &commands, budget)?;
    connection.free_buffer();
    interpret(connection, transaction, addressing, replies)
}

/// Whether a write may succeed by itself, after this `result` of its transaction.
///
/// Before Redis 7.4, a full server queues no command at all, not even one that would free memory.
/// A script needs its `MULTI` regardless, because it could make a rejection up.
pub(super) fn may_succeed<T>(transaction: &dyn Watched, result: &Result<T, Failure>) -> bool {
    let is_full = |failure: &Failure| {
        failure.error.kind() == ErrorKind::OutOfMemory && failure.delivery == Delivery::NotApplied
    };
    let is_lone = !transaction.is_conditional() && transaction.is_single();
    result.as_ref().is_err_and(is_full) && is_lone && !transaction.may_stop_halfway()
}

/// Appends the command, behind those that load its script.
pub(super) fn add(
    transaction: &dyn Watched,
    addressing: Addressing,
    commands: &mut redis::Pipeline,
) {
    for command in transaction.commands().cmd_iter() {
        addressing.prepare(commands);
        commands.add_command(command.clone());
    }
}

/// Interprets the `replies` to what [`add`] has appended, and to any probe ahead of that.
pub(super) fn interpret(
    connection: &mut Connection,
    transaction: &dyn Watched,
    addressing: Addressing,
    mut replies: Vec<Value>,
) -> Result<Commit, Failure> {
    if addressing == Addressing::Asking {
        let own = replies.split_off(replies.len() - 2 * transaction.commands().len());
        replies.extend(own.into_iter().skip(1).step_by(2));
    }
    if let Some(Value::ServerError(error)) = replies.last() {
        let error = error.clone().into();
        if !matches!(ErrorReply::of(&error), NoScript | Unrecognized | WrongType) {
            return Err(interpret_rejection(connection, transaction, error));
        }
    }
    interpret_commit(connection, transaction, vec![Value::Array(replies)])
}
