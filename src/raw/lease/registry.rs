//! The leases of one client, which `testing::lose_by_name` searches.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::state::LeaseState;

#[derive(Default)]
pub(crate) struct LeaseRegistry(Mutex<Vec<Weak<LeaseState>>>);

impl LeaseRegistry {
    pub(crate) fn register(&self, state: &Arc<LeaseState>) {
        let mut leases = self.0.lock();
        // Leaving room for as many again keeps the amortized cost of pruning constant.
        if leases.len() == leases.capacity() {
            leases.retain(|lease| lease.strong_count() > 0);
            let live = leases.len();
            leases.reserve(live);
        }
        leases.push(Arc::downgrade(state));
    }

    pub(crate) fn all(&self) -> Vec<Arc<LeaseState>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}
