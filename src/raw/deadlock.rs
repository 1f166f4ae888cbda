//! In-process deadlock detection using a wait-for graph.
//!
//! Cycles that span processes are not detected.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::thread::{self, ThreadId};

use parking_lot::Mutex;

use crate::clock::{BootTime, Deadline};

/// Identifies a lock across all clients in this process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LockId {
    /// Distinguishes entries that were inherited through `fork`.
    pub(crate) process: u32,
    pub(crate) server: Arc<str>,
    pub(crate) key: Arc<str>,
}

#[derive(Default)]
struct WaitForGraph {
    holders: HashMap<LockId, Vec<Holder>>,
    waits: HashMap<ThreadId, LockId>,
}

struct Holder {
    thread: ThreadId,
    /// The entry is ignored once this deadline has passed.
    deadline: Arc<Deadline>,
}

static GRAPH: LazyLock<Mutex<WaitForGraph>> = LazyLock::new(Mutex::default);

/// The reason why waiting would deadlock.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Deadlock {
    /// The current thread already holds the lock.
    AlreadyHeld,
    /// A holder is waiting, directly or transitively, for a lock that the current thread holds.
    Cycle,
}

/// An edge in the wait-for graph, which is removed on drop.
#[derive(Debug)]
pub(crate) struct Entry {
    thread: ThreadId,
    lock: LockId,
    /// The lease deadline of a holder, or `None` for a waiter.
    deadline: Option<Arc<Deadline>>,
}

/// Records that the current thread holds `lock` until `deadline`.
pub(crate) fn register_holder(lock: LockId, deadline: Arc<Deadline>) -> Entry {
    let thread = thread::current().id();
    let holder = Holder {
        thread,
        deadline: deadline.clone(),
    };
    let mut graph = GRAPH.lock();
    graph.holders.entry(lock.clone()).or_default().push(holder);
    Entry {
        thread,
        lock,
        deadline: Some(deadline),
    }
}

/// Records that the current thread is waiting for `lock`, unless that would deadlock.
pub(crate) fn register_waiter(lock: LockId, now: BootTime) -> Result<Entry, Deadlock> {
    let thread = thread::current().id();
    let mut graph = GRAPH.lock();
    if graph.holders(&lock, now).contains(&thread) {
        return Err(Deadlock::AlreadyHeld);
    }
    let mut seen = vec![thread];
    let mut next = graph.holders(&lock, now);
    while let Some(holder) = next.pop() {
        let Some(awaited) = graph.waits.get(&holder) else {
            continue;
        };
        for other in graph.holders(awaited, now) {
            if other == thread {
                return Err(Deadlock::Cycle);
            }
            if !seen.contains(&other) {
                seen.push(other);
                next.push(other);
            }
        }
    }
    graph.waits.insert(thread, lock.clone());
    Ok(Entry {
        thread,
        lock,
        deadline: None,
    })
}

/// Whether the current thread holds an unexpired lease on `lock`.
pub(crate) fn is_held_by_current_thread(lock: &LockId, now: BootTime) -> bool {
    let thread = thread::current().id();
    GRAPH.lock().holders(lock, now).contains(&thread)
}

/// Returns the number of entries for `server`.
#[cfg(all(feature = "testing", unix))]
pub(crate) fn entries(server: &str) -> usize {
    let graph = GRAPH.lock();
    let is_on_server = |lock: &&LockId| *lock.server == *server;
    graph.holders.keys().filter(is_on_server).count()
        + graph.waits.values().filter(is_on_server).count()
}

impl WaitForGraph {
    fn holders(&self, lock: &LockId, now: BootTime) -> Vec<ThreadId> {
        let holders = self.holders.get(lock).into_iter().flatten();
        let valid = holders.filter(|holder| now < holder.deadline.get());
        valid.map(|holder| holder.thread).collect()
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut graph = GRAPH.lock();
        let Some(deadline) = &self.deadline else {
            graph.waits.remove(&self.thread);
            return;
        };
        if let Some(holders) = graph.holders.get_mut(&self.lock) {
            holders.retain(|holder| !Arc::ptr_eq(&holder.deadline, deadline));
            if holders.is_empty() {
                graph.holders.remove(&self.lock);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn lock(key: &str) -> LockId {
        LockId {
            process: 1,
            server: "deadlock test".into(),
            key: key.into(),
        }
    }

    const NOW: BootTime = BootTime::from_nanos(1000);

    fn deadline(seconds: u64) -> Arc<Deadline> {
        Arc::new(Deadline::new(NOW + Duration::from_secs(seconds)))
    }

    #[test]
    fn expired_lease_is_ignored() {
        let held = register_holder(lock("expired"), deadline(0));
        drop(register_waiter(lock("expired"), NOW).unwrap());
        drop(held);
    }

    #[test]
    fn detects_self_deadlock() {
        let held = register_holder(lock("a"), deadline(1));
        assert_eq!(
            register_waiter(lock("a"), NOW).unwrap_err(),
            Deadlock::AlreadyHeld
        );
        drop(held);
        register_waiter(lock("a"), NOW).unwrap();
    }

    #[test]
    fn detects_cycles_of_two_to_four_threads() {
        let link = |index: u32| lock(&format!("link {index}"));
        let _first = register_holder(link(0), deadline(1));
        let mut entries = Vec::new();
        for index in 1..4 {
            let other = thread::spawn(move || {
                let held = register_holder(link(index), deadline(1));
                (held, register_waiter(link(index - 1), NOW).unwrap())
            });
            entries.push(other.join().unwrap());
            let result = register_waiter(link(index), NOW);
            assert_eq!(result.unwrap_err(), Deadlock::Cycle);
        }
        entries.remove(0);
        register_waiter(link(3), NOW).unwrap();
    }
}
