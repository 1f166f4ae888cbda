//! Finds out whether a node honors `WATCH`.
//!
//! A proxy that sends `WATCH` and `EXEC` over different connections accepts both, but then commits
//! regardless. Any address can lead to one, even an address that a sentinel or a cluster announces.

use redis::Value;

use super::replies::rejection;
use crate::transport::command::KeyGroup;
use crate::transport::connection::{Capability, Connection};
use crate::transport::{Budget, Failure};

/// Returns whether a change to a watched key aborts a transaction on `connection`. Unless that is
/// known, this takes a round trip, and uses a key next to `keys`.
pub(crate) fn honors_watch(
    connection: &mut Connection,
    keys: &dyn KeyGroup,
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

/// Returns a transaction that changes a key that it watches, and so must abort.
fn watch_probe(keys: &dyn KeyGroup) -> redis::Pipeline {
    let key = keys.probe();
    let mut requests = redis::pipe();
    requests.cmd("WATCH").arg(&key);
    requests.cmd("SET").arg(&key).arg(1).arg("PX").arg(1);
    requests.del(&key);
    // A proxy may answer an empty transaction by itself, which would prove nothing. The command is
    // `GET` because Envoy allows only some commands in a transaction, and `EXISTS` is not one.
    requests.cmd("MULTI").get(&key).cmd("EXEC");
    requests
}
