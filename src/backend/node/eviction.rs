//! Keeps acquires away from a server that may evict keys.
//!
//! An evicted lock gets a second holder, and an evicted completion repeats its job. The settings
//! decide, rather than whether anything has been evicted yet, so that a user is stopped at the first
//! deployment instead of at some later peak.
//!
//! The check runs on the connection that is about to send an acquire. A pass is shared by all
//! connections of that [`Lineage`](crate::backend::connection::Lineage), and lasts as long as a
//! connection does. A refusal is never remembered, so correcting the server takes effect at once.

use super::capacity::query_settings;
use super::pool::{Pool, Pooled};
use crate::backend::budget::Budget;
use crate::backend::connection::{Connection, MAX_AGE};
use crate::backend::failure::Failure;
use crate::error::{EVICTION_HINT, Error, ErrorKind, Remedy};
use crate::protocol::{Command, PROBE_NAME};

/// Whether `command` needs a server that does not evict.
///
/// That is true of acquires, and of the Redlock requests that store a vote or a waiter. They are the
/// commands that add an owner ID to a lock, which is also why they must not be repeated.
pub(super) fn applies_to(command: &impl Command) -> bool {
    let adds_owner = command.owner().is_some() && !command.is_retry_safe();
    adds_owner && !command.keys().name.starts_with(PROBE_NAME)
}

/// Whether an acquire on `connection` has to wait for a [`check`].
pub(super) fn is_check_due(pool: &Pool, connection: &Connection) -> bool {
    if pool.config.allow_eviction {
        return false;
    }
    let endpoint = pool.endpoint();
    let mut passes = endpoint.eviction_passes.lock();
    let now = endpoint.clock.now();
    passes.retain(|(_, passed_at)| now.since(*passed_at) < MAX_AGE);
    !passes
        .iter()
        .any(|(lineage, _)| *lineage == connection.lineage())
}

/// Fails if the server of `pooled`, which must be open, may evict keys. It passes if it does not
/// tell. Returns the connection for the acquire, which is a new one if the server has hung up.
pub(super) fn check<'a>(
    pool: &Pool,
    pooled: &'a mut Pooled,
    budget: Budget,
) -> Result<&'a mut Connection, Failure> {
    if !is_check_due(pool, pooled.managed.connection()?) {
        return pooled.managed.connection();
    }
    let endpoint = pool.endpoint();
    if let Some(info) = query_settings(pool, pooled, budget)?
        && info.get::<u64>("maxmemory").is_some_and(|limit| limit > 0)
        && let Some(policy) = info.get::<String>("maxmemory_policy")
        && policy != "noeviction"
    {
        return Err(refusal(&endpoint.address(), &policy).into());
    }
    let connection = pooled.managed.connection()?;
    let pass = (connection.lineage(), endpoint.clock.now());
    endpoint.eviction_passes.lock().push(pass);
    Ok(connection)
}

/// Whether `failure` came from a [`check`] that the server has failed.
pub(super) fn is_refusal(failure: &Failure) -> bool {
    failure.error.remedy() == Some(Remedy::Eviction)
}

fn refusal(address: &str, policy: &str) -> Error {
    let message = format!(
        "{address} has a memory limit and the maxmemory-policy {policy}, so it may evict locks"
    );
    Error::new(ErrorKind::Unsupported, message)
        .suggesting(Remedy::Eviction, EVICTION_HINT)
        .on_node(address)
}
