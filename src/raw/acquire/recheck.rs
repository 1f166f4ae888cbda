//! Asks the server whether a set still has the mutexes that it acquired before a wait.
//!
//! Their watchdogs would find out only at the next renewal:
//!
//! 1. The set has `a`, and waits for `b`.
//! 2. The server restarts without its data, and grants `a` to somebody else.
//! 3. The set gets `b`, and its caller begins to work under both.
//!
//! A check after every wait would add a round trip to each handoff, so a set makes one only if the
//! wait has shown a sign of such a loss.

use super::call::Call;
use super::cutoff::before_rollbacks;
use super::last_seen::Obstacle;
use crate::backend::Failure;
use crate::backend::pipeline::begin_all;
use crate::error::{LossReason, Result};
use crate::protocol::{Inspect, Question};
use crate::raw::client::ClientInner;
use crate::raw::lease::Lease;
use crate::timing::RETRY_DELAY;

/// Ends those of `leases` that the server no longer has. An outage is retried as in any wait.
pub(super) fn recheck(client: &ClientInner, leases: &[Lease], call: &Call) -> Result<()> {
    // A Redlock node that has lost its data grants nothing until its leases have expired.
    if leases.is_empty() || client.backend.is_redlock() {
        return Ok(());
    }
    let attempt = || ask(client, leases, call).map(Some);
    call.poll(
        client,
        leases[0].keys(),
        Obstacle::Set,
        |_| RETRY_DELAY,
        attempt,
    )
}

fn ask(client: &ClientInner, leases: &[Lease], call: &Call) -> Result<(), Failure> {
    let budget = client
        .backend
        .budget()
        .capped_at(before_rollbacks(call.cutoff()));
    let replies = begin_all(leases, |lease, pipeline| {
        let inspect = Inspect::new(lease.keys().clone(), Question::Lease(lease.state.owner()));
        client
            .backend
            .store
            .begin_inspect(inspect, budget, pipeline)
    });
    for (lease, reply) in leases.iter().zip(replies) {
        let owner = Some(lease.state.owner());
        let snapshot = call.request(budget, reply)?;
        if !snapshot.leases.iter().any(|entry| entry.owner() == owner) {
            lease.state.lose(LossReason::Revoked);
        }
    }
    Ok(())
}
