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

/// Not a thread-local, which would be inaccessible from the destructors of other thread-locals.
static HELD: LazyLock<Mutex<HashMap<Key, Weak<Shared>>>> = LazyLock::new(Mutex::default);

#[derive(Debug)]
struct Shared {
    _entry: Entry,
    guard: RawGuard,
}

/// Removes its key from [`HELD`] when dropped.
#[derive(Debug)]
struct Entry(Key);

impl Drop for Entry {
    fn drop(&mut self) {
        let mut held = HELD.lock();
        // A downgrade may have replaced the entry of a lost read guard.
        if held
            .get(&self.0)
            .is_some_and(|guard| guard.strong_count() == 0)
        {
            held.remove(&self.0);
        }
    }
}

#[derive(Debug)]
pub(crate) struct ReentrantGuard(Arc<Shared>);

impl ReentrantGuard {
    /// Registers `guard` as held by the current thread.
    pub(crate) fn new(guard: RawGuard) -> Self {
        let key = key(&guard.client, &guard.lease().state.request.keys);
        let shared = Arc::new(Shared {
            _entry: Entry(key.clone()),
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
        self.release_if_last(RawGuard::rollback)
    }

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
    fn dropping_an_entry_removes_its_key() {
        let key: Key = (thread::current().id(), 0, "a".into());
        HELD.lock().insert(key.clone(), Weak::new());
        drop(Entry(key.clone()));
        assert!(!HELD.lock().contains_key(&key));
    }
}
