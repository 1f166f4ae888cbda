//! Questions that a server may forbid, and that a proxy may answer by hanging up.

use redis::Value;

use super::pool::{Pool, Pooled};
use crate::transport::budget::Budget;
use crate::transport::failure::{Cause, Failure};

pub(super) enum Answer {
    Reply(Value),
    /// The user lacks the permission.
    Forbidden,
    /// The server or its proxy does not know the command.
    Unsupported,
}

/// Sends `command`. `pooled` must be open, and has a new connection afterward if the server has
/// hung up.
///
/// One hangup proves nothing, because the server may have been stopping or the socket may have been
/// dead. It counts only if it happens again on a new connection that has just answered a `PING`, and
/// the next connection answers one too.
pub(super) fn query_if_allowed(
    pool: &Pool,
    pooled: &mut Pooled,
    command: &redis::Cmd,
    budget: Budget,
) -> Result<Answer, Failure> {
    let request = command.get_packed_command();
    for _ in 0..2 {
        match pooled.managed.connection()?.probe(&request, budget) {
            Ok(Some(reply)) => return Ok(Answer::Reply(reply)),
            Ok(None) => pool.connect(pooled, budget)?.check_alive(budget)?,
            Err(failure) if failure.is_transient() || failure.is_turned_away => {
                return Err(failure);
            }
            Err(failure) if failure.cause == Cause::Forbidden => return Ok(Answer::Forbidden),
            Err(_) => break,
        }
    }
    Ok(Answer::Unsupported)
}
