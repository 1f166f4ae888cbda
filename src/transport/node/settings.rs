//! Asks a server about its settings. One question answers everything that the client needs to know.

use redis::InfoDict;

use super::optional::{Answer, query_if_allowed};
use super::pool::{Pool, Pooled};
use crate::error::Delivery;
use crate::transport::budget::Budget;
use crate::transport::connection::Capability;
use crate::transport::failure::Failure;
use crate::util::info::lists_replicas;

/// The lowest `maxclients` that counts as [`Capability::ManyClients`].
const MANY_CLIENTS: u64 = 5000;

/// Records the server's capabilities, and returns its `INFO`, which is empty if it does not tell.
/// `pooled` must be open.
pub(super) fn query(pool: &Pool, pooled: &mut Pooled, budget: Budget) -> Result<InfoDict, Failure> {
    // Before Redis 7, `INFO` accepts only one section, so this asks for the default ones. Whatever
    // becomes of the question, the caller's own request has not been sent.
    let answer = query_if_allowed(pool, pooled, &redis::cmd("INFO"), budget)
        .map_err(|failure| failure.with_delivery(Delivery::NotApplied))?;
    let knows_info = !matches!(answer, Answer::Unsupported);
    let info = match answer {
        Answer::Reply(info) => redis::from_redis_value(info).ok(),
        Answer::Forbidden | Answer::Unsupported => None,
    };
    let connection = pooled.managed.connection()?;
    connection.record(Capability::Info, info.is_some());
    connection.record(Capability::KnowsInfo, knows_info);
    let info = info.unwrap_or_else(|| InfoDict::new(""));
    let version = info.get::<String>("redis_version").unwrap_or_default();
    let major = version.split('.').next().and_then(|it| it.parse().ok());
    // A server without a real list is probably behind a proxy, which may accept only one section.
    let has_sections = major >= Some(7) && lists_replicas(&info);
    connection.record(Capability::Sections, has_sections);
    let has_room = info.get("maxclients") >= Some(MANY_CLIENTS);
    connection.record(Capability::ManyClients, has_room);
    if eviction_risk(&info).is_none() {
        connection.record(Capability::KeepsKeys, true);
    }
    Ok(info)
}

/// Returns the sign that the server may evict keys, if there is one. Hosted servers can omit their
/// memory limit, or their policy too.
pub(super) fn eviction_risk(info: &InfoDict) -> Option<String> {
    let Some(policy) = info.get::<String>("maxmemory_policy") else {
        let has_evicted = info.get::<u64>("evicted_keys") > Some(0);
        return has_evicted.then(|| "has evicted keys".into());
    };
    match info.get::<u64>("maxmemory") {
        _ if policy == "noeviction" => None,
        Some(0) => None,
        Some(_) => Some(format!(
            "has a memory limit and the maxmemory-policy {policy}"
        )),
        None => Some(format!("has the maxmemory-policy {policy}")),
    }
}
