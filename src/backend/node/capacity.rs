//! Lets transactions use more connections on a server that has room for them.
//!
//! A transaction needs a connection to itself, so the pool limits how many run at once. A large pool
//! would lock other clients out of a small server, though. Unless the application has chosen a size,
//! a second pool therefore takes the transactions that find the first one busy, but only on a server
//! whose `maxclients` is known to be high. Nothing else uses it.

use redis::InfoDict;

use super::optional::query_if_allowed;
use super::pool::{Pool, Pooled};
use crate::backend::budget::Budget;
use crate::backend::connection::{ClientLimit, Endpoint, MAX_AGE};
use crate::backend::failure::Failure;
use crate::error::Delivery;

/// The lowest `maxclients` at which the second pool is used.
const MIN_CLIENT_LIMIT: u64 = 5000;

/// Checks out a connection for a transaction, from `pool` or else from `overflow`.
pub(super) fn checkout(
    pool: &Pool,
    overflow: Option<&Pool>,
    budget: Budget,
) -> Result<Pooled, Failure> {
    let Some(overflow) = overflow else {
        return pool.checkout(budget);
    };
    if let Some(pooled) = pool.try_checkout(budget)? {
        return Ok(pooled);
    }
    if has_room(pool.endpoint()) == Some(true) {
        return overflow.checkout(budget);
    }
    let mut pooled = pool.checkout(budget)?;
    // The check for eviction has usually brought the answer, but that can be turned off.
    if has_room(pool.endpoint()).is_none() {
        pool.connect(&mut pooled, budget)?;
        query_settings(pool, &mut pooled, budget)?;
    }
    Ok(pooled)
}

/// Returns whether the server has room for more connections, or `None` if that takes a question.
fn has_room(endpoint: &Endpoint) -> Option<bool> {
    let limit = (*endpoint.client_limit.lock())?;
    if limit.term != endpoint.term() || endpoint.clock.now().since(limit.seen_at) >= MAX_AGE {
        return None;
    }
    Some(limit.max.is_some_and(|max| max >= MIN_CLIENT_LIMIT))
}

/// Returns the server's `INFO`, unless it does not tell, and records its limit on clients. `pooled`
/// must be open.
pub(super) fn query_settings(
    pool: &Pool,
    pooled: &mut Pooled,
    budget: Budget,
) -> Result<Option<InfoDict>, Failure> {
    let term = pooled.managed.connection()?.term();
    // Before Redis 7, `INFO` accepts only one section, so this asks for the default ones. Whatever
    // becomes of the question, the caller's own request has not been sent.
    let info = query_if_allowed(pool, pooled, &redis::cmd("INFO"), budget)
        .map_err(|failure| failure.with_delivery(Delivery::NotApplied))?;
    let info = info.and_then(|info| redis::from_redis_value::<InfoDict>(info).ok());
    let endpoint = pool.endpoint();
    *endpoint.client_limit.lock() = Some(ClientLimit {
        max: info.as_ref().and_then(|info| info.get("maxclients")),
        term,
        seen_at: endpoint.clock.now(),
    });
    Ok(info)
}
