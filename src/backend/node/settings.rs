//! Asks a server about its settings. One question answers everything that the client needs to know.

use redis::InfoDict;

use super::optional::query_if_allowed;
use super::pool::{Pool, Pooled};
use crate::backend::budget::Budget;
use crate::backend::connection::Capability;
use crate::backend::failure::Failure;
use crate::error::Delivery;

/// The lowest `maxclients` that counts as [`Capability::ManyClients`].
const MANY_CLIENTS: u64 = 5000;

/// Records the server's capabilities, and returns its `INFO`, which is empty if it does not tell.
/// `pooled` must be open.
pub(super) fn query(pool: &Pool, pooled: &mut Pooled, budget: Budget) -> Result<InfoDict, Failure> {
    // Before Redis 7, `INFO` accepts only one section, so this asks for the default ones. Whatever
    // becomes of the question, the caller's own request has not been sent.
    let info = query_if_allowed(pool, pooled, &redis::cmd("INFO"), budget)
        .map_err(|failure| failure.with_delivery(Delivery::NotApplied))?;
    let info = info.and_then(|info| redis::from_redis_value(info).ok());
    let info = info.unwrap_or_else(|| InfoDict::new(""));
    let connection = pooled.managed.connection()?;
    let has_room = info.get("maxclients") >= Some(MANY_CLIENTS);
    connection.record(Capability::ManyClients, has_room);
    if evicting_policy(&info).is_none() {
        connection.record(Capability::KeepsKeys, true);
    }
    Ok(info)
}

/// Returns the policy by which the server may evict keys, if it may.
pub(super) fn evicting_policy(info: &InfoDict) -> Option<String> {
    let has_limit = info.get::<u64>("maxmemory") > Some(0);
    let policy = info.get::<String>("maxmemory_policy");
    policy.filter(|policy| has_limit && policy != "noeviction")
}
