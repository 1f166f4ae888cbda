//! Keeps acquires away from a server that may evict keys.
//!
//! An evicted lock gets a second holder, and an evicted completion repeats its job. The settings
//! decide, rather than whether anything has been evicted yet, so that a user is stopped at the first
//! deployment instead of at some later peak.
//!
//! The check runs on the connection that is about to send an acquire.

use super::pool::{Pool, Pooled};
use super::settings;
use crate::backend::budget::Budget;
use crate::backend::connection::{Capability, Connection};
use crate::backend::failure::{Cause, Failure};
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
    !pool.config.allow_eviction && connection.has(Capability::KeepsKeys).is_none()
}

/// Fails if the server of `pooled`, which must be open, may evict keys. It passes if it does not
/// tell, and `pooled` has a new connection afterward if the server has hung up.
pub(super) fn check(pool: &Pool, pooled: &mut Pooled, budget: Budget) -> Result<(), Failure> {
    if !is_check_due(pool, pooled.managed.connection()?) {
        return Ok(());
    }
    let Some(risk) = settings::eviction_risk(&settings::query(pool, pooled, budget)?) else {
        return Ok(());
    };
    let address = pool.endpoint().address();
    let message = format!("{address} {risk}, so it may evict locks");
    let error = Error::new(ErrorKind::Unsupported, message).on_node(&address);
    Err(
        Failure::not_applied(error.suggesting(Remedy::Eviction, EVICTION_HINT))
            .with_cause(Cause::Evicting),
    )
}
