//! Lets transactions use more connections on a server that has room for them.
//!
//! A transaction needs a connection to itself, so the pool limits how many run at once. A large pool
//! would lock other clients out of a small server, though. Unless the application has chosen a size,
//! a second pool therefore takes the transactions that find the first one busy, but only on a server
//! whose `maxclients` is known to be high. Nothing else uses it.

use super::pool::{Pool, Pooled};
use super::settings;
use crate::backend::budget::Budget;
use crate::backend::connection::Capability;
use crate::backend::failure::Failure;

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
    let has_room = || pool.endpoint().has(Capability::ManyClients);
    if has_room() == Some(true) {
        return overflow.checkout(budget);
    }
    let mut pooled = pool.checkout(budget)?;
    // The check for eviction has usually brought the answer, but that can be turned off.
    if has_room().is_none() {
        pool.connect(&mut pooled, budget)?;
        settings::query(pool, &mut pooled, budget)?;
    }
    Ok(pooled)
}
