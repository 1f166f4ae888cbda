//! Guards that a thread can acquire recursively. The last one to be dropped releases the lock.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Weak};
use std::thread::{self, ThreadId};

use parking_lot::Mutex;

use super::RawGuard;
use crate::error::Result;
use crate::protocol::Keys;
use crate::raw::client::ClientHandle;
use crate::raw::lease::Lease;

/// A thread, a client ID, and the key of a lock.
type Key = (ThreadId, usize, Arc<str>);

/// The reentrant guards of every thread.
///
/// This is not a thread-local, because that could be inaccessible from the destructor of another
/// thread-local, which may own a guard.
static HELD: LazyLock<Mutex<HashMap<Key, Weak<SharedGuard>>>> = LazyLock::new(Mutex::default);

/// One acquisition. Its strong count is the number of guards that share it.
#[derive(Debug)]
struct SharedGuard {
    _key: HeldKey,
    guard: RawGuard,
}

/// Removes its key from [`HELD`] when dropped.
#[derive(Debug)]
struct HeldKey(Key);

impl Drop for HeldKey {
    fn drop(&mut self) {
        let mut held = HELD.lock();
        // The key may belong to a newer guard by now:
        //
        // 1. A thread loses a read lock, but keeps its guard.
        // 2. It acquires the write lock and downgrades it, which registers under the same key.
        // 3. It drops the old guard.
        //
        // Removing the key would keep the thread from reentering its new read lock.
        if let Some(shared) = held.get(&self.0)
            && shared.strong_count() == 0
        {
            held.remove(&self.0);
        }
    }
}

#[derive(Debug)]
pub(crate) struct ReentrantGuard(Arc<SharedGuard>);

impl ReentrantGuard {
    /// Registers `guard` as held by the current thread.
    pub(crate) fn new(guard: RawGuard) -> Self {
        let key = key(&guard.client, &guard.lease().state.request.keys);
        let shared = Arc::new(SharedGuard {
            _key: HeldKey(key.clone()),
            guard,
        });
        HELD.lock().insert(key, Arc::downgrade(&shared));
        Self(shared)
    }

    /// Returns another guard if the current thread has one from the same client.
    pub(crate) fn find(client: &ClientHandle, keys: &Keys) -> Option<Self> {
        HELD.lock().get(&key(client, keys))?.upgrade().map(Self)
    }

    pub(crate) fn lease(&self) -> &Lease {
        self.0.guard.lease()
    }

    pub(crate) fn depth(&self) -> usize {
        Arc::strong_count(&self.0)
    }

    pub(crate) fn unlock(self) -> Result<()> {
        self.release_if_last(RawGuard::unlock)
    }

    pub(crate) fn rollback(self) -> Result<()> {
        // Another guard has used the lock and failed. A rollback would erase that.
        if self.lease().state.unrepaired.lock().is_some() {
            return self.unlock();
        }
        self.release_if_last(RawGuard::rollback)
    }

    /// Calls `release` if this is the last guard. Any other guard only reports a loss.
    fn release_if_last(self, release: fn(RawGuard) -> Result<()>) -> Result<()> {
        match Arc::try_unwrap(self.0) {
            Ok(last) => release(last.guard),
            Err(shared) => shared.guard.lease().check(),
        }
    }
}

fn key(client: &ClientHandle, keys: &Keys) -> Key {
    (thread::current().id(), client.id(), keys.lock.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_key_removes_its_entry() {
        let key: Key = (thread::current().id(), 0, "a".into());
        HELD.lock().insert(key.clone(), Weak::new());
        drop(HeldKey(key.clone()));
        assert!(!HELD.lock().contains_key(&key));
    }
}
