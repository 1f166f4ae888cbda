//! Makes a connection fit for a request, whichever way that is sent.
//!
//! That includes keeping acquires away from a server that may evict keys. An evicted lock gets a
//! second holder, and an evicted completion repeats its job. The settings decide, rather than
//! whether anything has been evicted yet, so that a user is stopped at the first deployment instead
//! of at some later peak.

use super::pool::{Pool, Pooled};
use super::settings;
use crate::error::{EVICTION_HINT, Error, ErrorKind, Remedy};
use crate::transport::budget::Budget;
use crate::transport::connection::{Capability, Connection};
use crate::transport::failure::{Cause, Failure};

/// Returns an open connection, which has answered a `PING` if it `needs_ping` and has been idle.
///
/// `eviction_check` returns the budget for that check, if one is needed. It is called once the
/// connection is open, so that it covers the requests that have arrived in the meantime. After a
/// failure with [`Cause::Evicting`], the connection still serves other requests.
pub(super) fn prepare<'a>(
    pool: &Pool,
    pooled: &'a mut Pooled,
    needs_ping: bool,
    eviction_check: impl FnOnce() -> Option<Budget>,
    budget: Budget,
) -> Result<&'a mut Connection, Failure> {
    let connection = if needs_ping {
        pool.connect_verified(pooled, budget)?
    } else {
        pool.connect(pooled, budget)?
    };
    if let Some(budget) = eviction_check()
        && is_eviction_check_due(pool, connection)
    {
        check_eviction(pool, pooled, budget)?;
    }
    pooled.managed.connection()
}

/// Whether an acquire on `connection` has to wait for the check for eviction.
pub(super) fn is_eviction_check_due(pool: &Pool, connection: &Connection) -> bool {
    !pool.config.allow_eviction && connection.has(Capability::KeepsKeys).is_none()
}

/// Fails if the server of `pooled`, which must be open, may evict keys. It passes if it does not
/// tell, and `pooled` has a new connection afterward if the server has hung up.
fn check_eviction(pool: &Pool, pooled: &mut Pooled, budget: Budget) -> Result<(), Failure> {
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
