//! Finds out whether a node honors `WATCH`.
//!
//! A proxy that sends `WATCH` and `EXEC` over different connections accepts both, but then commits
//! regardless. Any address can lead to one, even an address that a sentinel or a cluster announces.

use redis::Value;

use super::replies::rejection;
use crate::backend::budget::Budget;
use crate::backend::connection::{Capability, Connection};
use crate::backend::failure::Failure;
use crate::protocol::{Keys, watch_probe};

/// Returns whether a change to a watched key aborts a transaction on `connection`. Unless that is
/// known, this takes a round trip, and uses a key next to `keys`.
pub(crate) fn honors_watch(
    connection: &mut Connection,
    keys: &Keys,
    budget: Budget,
) -> Result<bool, Failure> {
    if connection.has(Capability::Watch) == Some(true) {
        return Ok(true);
    }
    let replies = connection.send_pipeline(&watch_probe(keys), budget)?;
    for reply in &replies {
        if let Value::ServerError(error) = reply {
            let failure = rejection(connection, keys, error.clone().into());
            connection.reset(budget);
            return Err(failure);
        }
    }
    match replies.last() {
        Some(Value::Nil) => {
            connection.record(Capability::Watch, true);
            Ok(true)
        }
        Some(Value::Array(_)) => Ok(false),
        _ => {
            connection.close();
            Err(Failure::malformed(&connection.address(), "EXEC"))
        }
    }
}
