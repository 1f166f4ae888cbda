//! What a caller has seen of the holders that it waits for.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::protocol::{Keys, Sighting};

/// The latest sighting of each lock that has refused a caller, by lock key.
///
/// A server that has lost data would grant a lock that is still held. The caller's next attempt
/// carries the sighting, which makes the script block the lock instead. Sightings outlive a single
/// waiter, because a set tries its members with new ones.
#[derive(Debug, Default)]
pub(super) struct Sightings(Mutex<BTreeMap<Arc<str>, Sighting>>);

impl Sightings {
    pub(super) fn get(&self, keys: &Keys) -> Option<Sighting> {
        self.0.lock().get(&keys.lock).cloned()
    }

    pub(super) fn set(&self, keys: &Keys, sighting: Option<Sighting>) {
        let mut sightings = self.0.lock();
        match sighting {
            Some(sighting) => sightings.insert(keys.lock.clone(), sighting),
            None => sightings.remove(&keys.lock),
        };
    }
}
