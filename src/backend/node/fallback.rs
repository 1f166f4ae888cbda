//! Keeps a client working while a node refuses new connections.
//!
//! A server at its connection limit, a rotated password or an exhausted file descriptor table stops
//! new connections, but not those that are open. Requests then share the open ones, even those that
//! are due for replacement.
//!
//! This suspends the bound that replacing connections puts on split brain behind a proxy that
//! moves, so the client logs a warning when it begins.

use std::time::Instant;

use crate::backend::budget::Budget;
use crate::backend::connection::ManagedConnection;
use crate::backend::failure::Failure;
use crate::telemetry::Reporter;

/// Makes `connection` usable, with a new socket if possible and otherwise with an old one.
pub(super) fn connect(
    connection: &mut ManagedConnection,
    budget: Budget,
    reporter: &Reporter,
) -> Result<(), Failure> {
    let now = Instant::now();
    if connection.is_usable(now) {
        return Ok(());
    }
    let health = &connection.endpoint().health;
    let dials_first = health.claim_dial(now, budget.connect_timeout());
    if !dials_first && fall_back(connection, budget, reporter) {
        return Ok(());
    }
    // Without a socket to fall back on, even a request that has no claim has to dial.
    let result = connection.ensure_connected(budget);
    if result.is_err() && dials_first && fall_back(connection, budget, reporter) {
        return Ok(());
    }
    result
}

/// Spends at most one I/O timeout on finding an open socket, and returns whether there is one.
fn fall_back(connection: &mut ManagedConnection, budget: Budget, reporter: &Reporter) -> bool {
    let budget = budget.capped_at(Instant::now() + budget.io_timeout());
    let has_socket = connection.try_fall_back(budget);
    if has_socket && let Some(error) = connection.endpoint().health.take_refusal_error() {
        reporter.warn(format!(
            "using existing connections to {}, regardless of their age, because new ones cannot be \
             opened: {error}",
            connection.address()
        ));
    }
    has_socket
}
