//! The leases of one client, so that it can end those that it revokes, and find them in an exit.

use std::collections::HashSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::state::LeaseState;
use crate::error::LossReason;
use crate::protocol::Owner;

/// How many revoked owner IDs are remembered. An older one is detected by its next renewal.
const MAX_REVOKED: usize = 64;

#[derive(Default)]
pub(crate) struct LeaseRegistry(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    /// A release does not remove its entry. Dead entries are pruned when the vector is full.
    leases: Vec<Weak<LeaseState>>,
    /// The owner IDs that were revoked most recently, newest first.
    ///
    /// They are remembered because a revocation can overtake the lease that it revokes:
    ///
    /// 1. The server grants the lock to thread A, or another thread hands it off to A.
    /// 2. Thread B calls `force_unlock`, which finds no lease of A's here.
    /// 3. Thread A registers its lease, and would trust it until its first renewal.
    ///
    /// Both fields are behind one mutex, so either `revoke` finds the lease, or `register` finds
    /// its owner ID.
    revoked: Vec<Owner>,
}

impl LeaseRegistry {
    /// Adds a new lease, and ends it if it has already been revoked.
    pub(crate) fn register(&self, state: &Arc<LeaseState>) {
        let mut registry = self.0.lock();
        let leases = &mut registry.leases;
        // Leaving room for as many again keeps the amortized cost of pruning constant.
        if leases.len() == leases.capacity() {
            leases.retain(|lease| lease.strong_count() > 0);
            leases.reserve(leases.len());
        }
        leases.push(Arc::downgrade(state));
        if registry.revoked.contains(&state.owner()) {
            // A loss calls the logger, which must not run under this mutex.
            drop(registry);
            state.lose(LossReason::Revoked);
        }
    }

    /// Ends the leases of `owners`, which the server no longer has.
    pub(crate) fn revoke(&self, owners: &HashSet<Owner>) {
        let mut registry = self.0.lock();
        // The list has its final size from the start, so memory use does not creep up.
        let mut revoked = Vec::with_capacity(MAX_REVOKED);
        revoked.extend(owners.iter().chain(&registry.revoked).take(MAX_REVOKED));
        registry.revoked = revoked;
        drop(registry);
        for lease in self.all() {
            // `check` ends a lease that is past its deadline, so that it is reported as expired.
            if owners.contains(&lease.owner()) && lease.check().is_ok() {
                lease.lose(LossReason::Revoked);
            }
        }
    }

    /// Returns every lease that is still referenced, including those that have ended.
    pub(in crate::raw) fn all(&self) -> Vec<Arc<LeaseState>> {
        let registry = self.0.lock();
        registry.leases.iter().filter_map(Weak::upgrade).collect()
    }
}
