//! Lets transactions use more connections on a server that has room for them.
//!
//! A transaction needs a connection to itself, so the pool limits how many run at once. A large pool
//! would lock other clients out of a small server, though. Unless the application has chosen a size,
//! a second pool therefore takes the transactions that find the first one busy, but only on a server
//! whose `maxclients` is known to be high. Nothing else uses it.

use std::sync::OnceLock;
use std::time::Duration;

use super::pool::{Pool, Pooled};
use super::settings;
use crate::transport::budget::Budget;
use crate::transport::connection::Capability;
use crate::transport::failure::Failure;

/// With the default pool, this makes 32 connections.
const SIZE: u32 = 24;
/// Without this limit, every client that has ever had a burst would keep its share of `maxclients`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The second pool. It is created on first use, because r2d2 then checks it for idle connections
/// twice a minute, for as long as the client lives.
pub(super) type Overflow = OnceLock<Pool>;

/// Checks out a connection for a transaction, from `pool` or else from `overflow`.
pub(super) fn checkout(
    pool: &Pool,
    overflow: Option<&Overflow>,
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
        let create =
            || Pool::with_idle_timeout(pool.endpoint(), SIZE, Some(IDLE_TIMEOUT), &pool.config);
        return overflow.get_or_init(create).checkout(budget);
    }
    let mut pooled = pool.checkout(budget)?;
    // The check for eviction has usually brought the answer, but that can be turned off.
    if has_room().is_none() {
        pool.connect(&mut pooled, budget)?;
        settings::query(pool, &mut pooled, budget)?;
    }
    Ok(pooled)
}
