//! Keeps a read without a lock from believing a demoted primary.
//!
//! That would answer with stale data, and a client that only reads has no other way to notice it.
//! So the question for the server's [`role`] goes ahead of each such read, in the same round trip.

use redis::Value;

use super::optional::{Answer, query_if_allowed};
use super::pool::{Pool, Pooled};
use crate::transport::budget::Budget;
use crate::transport::connection::{Capability, Connection, role};
use crate::transport::failure::Failure;

/// Sends `reads`, and returns their replies unless the server is a replica.
pub(super) fn send(
    connection: &mut Connection,
    reads: &redis::Pipeline,
    budget: Budget,
) -> Result<Vec<Value>, Failure> {
    if connection.has(Capability::Hello) == Some(false) {
        return connection.send_pipeline(reads, budget);
    }
    let mut commands = redis::pipe();
    commands.add_command(role::question());
    for read in reads.cmd_iter() {
        commands.add_command(read.clone());
    }
    let mut replies = connection.send_pipeline(&commands, budget)?;
    role::conclude(Ok(replies.remove(0))).map_err(|error| connection.handle_error(error))?;
    Ok(replies)
}

/// Asks for the role by itself, before the retry of a read. The question may be why that has
/// failed, because some proxies hang up on it. `pooled` must be open.
pub(super) fn check_role(pool: &Pool, pooled: &mut Pooled, budget: Budget) -> Result<(), Failure> {
    if pooled.managed.connection()?.has(Capability::Hello) == Some(false) {
        return Ok(());
    }
    let answer = query_if_allowed(pool, pooled, &role::question(), budget)?;
    let connection = pooled.managed.connection()?;
    match answer {
        Answer::Reply(reply) => role::conclude(Ok(reply)).map_err(|it| connection.handle_error(it)),
        Answer::Forbidden => Ok(()),
        Answer::Unsupported => {
            connection.record(Capability::Hello, false);
            Ok(())
        }
    }
}
