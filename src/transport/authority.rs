//! Who decides which server is the primary.

use super::budget::Budget;
use super::connection::Endpoint;
use super::failure::Failure;

/// The sentinels, or a cluster.
pub(crate) trait Authority: Send + Sync {
    /// Asks who the primary is. A failover that has happened by now ends the old primary's term.
    fn refresh(&self, budget: Budget) -> Result<(), Failure>;

    /// Whether the current term of `endpoint` is that of a primary. This performs no I/O.
    fn is_primary(&self, endpoint: &Endpoint) -> bool;
}
