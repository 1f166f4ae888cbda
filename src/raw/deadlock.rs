//! In-process deadlock detection using a wait-for graph.
//!
//! The graph records which threads hold each lock, and which lock each thread is waiting for. A
//! thread that is about to wait follows these edges, and fails if they lead back to itself. One
//! mutex covers both adding the edge and the search, so if two threads close a cycle at the same
//! time, the second one sees the edge of the first.
//!
//! Cycles that span processes are not detected. A wait with a deadline ends by itself, so it is
//! never part of a cycle.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};
use std::thread::{self, ThreadId};

use parking_lot::Mutex;

use crate::protocol::Mode;
use crate::util::clock::{AtomicBootTime, BootTime};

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
    holders: HashMap<LockId, Vec<Holding>>,
    waits: HashMap<ThreadId, Waiting>,
}

/// What a thread is waiting for.
pub(crate) struct Waiting {
    pub(crate) lock: LockId,
    pub(crate) mode: Mode,
    pub(crate) has_deadline: bool,
}

/// A thread that holds a lock.
struct Holding {
    thread: ThreadId,
    mode: Mode,
    /// The deadline of the lease, which renewals move. An expired lease stays in the graph until a
    /// thread notices the loss, but it blocks nobody, so it is ignored once this has passed.
    deadline: Arc<AtomicBootTime>,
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
pub(crate) struct Edge {
    thread: ThreadId,
    lock: LockId,
    /// The lease deadline of a holder, or `None` for a waiter. Its address identifies the holder's
    /// [`Holding`], because a thread can have several for one lock, such as an expired one and its
    /// replacement.
    deadline: Option<Arc<AtomicBootTime>>,
}

/// Records that the current thread holds `lock` until `deadline`.
pub(crate) fn register_holder(lock: LockId, mode: Mode, deadline: Arc<AtomicBootTime>) -> Edge {
    let thread = thread::current().id();
    let holder = Holding {
        thread,
        mode,
        deadline: deadline.clone(),
    };
    let mut graph = GRAPH.lock();
    graph.holders.entry(lock.clone()).or_default().push(holder);
    Edge {
        thread,
        lock,
        deadline: Some(deadline),
    }
}

/// Records that the current thread is waiting, unless that would close a cycle.
pub(crate) fn register_waiter(waiting: Waiting, now: BootTime) -> Result<Edge, Deadlock> {
    let lock = waiting.lock.clone();
    let thread = thread::current().id();
    let mut graph = GRAPH.lock();
    // The search starts from this entry, and may also end at it: a waiting writer blocks the
    // readers behind it, although it holds nothing.
    graph.waits.insert(thread, waiting);
    if graph.transitive_blockers(thread, now).contains(&thread) {
        graph.waits.remove(&thread);
        return Err(Deadlock::Cycle);
    }
    Ok(Edge {
        thread,
        lock,
        deadline: None,
    })
}

/// Whether the current thread holds an unexpired lease on `lock`.
pub(crate) fn is_held_by_current_thread(lock: &LockId, now: BootTime) -> bool {
    let thread = thread::current().id();
    let graph = GRAPH.lock();
    graph
        .holders(lock, now)
        .any(|holder| holder.thread == thread)
}

/// Returns the number of entries for `server`.
#[cfg(all(feature = "testing", unix))]
pub(crate) fn entries(server: &str) -> usize {
    let graph = GRAPH.lock();
    let is_on_server = |lock: &&LockId| *lock.server == *server;
    let held = graph.holders.keys();
    let awaited = graph.waits.values().map(|waiting| &waiting.lock);
    held.chain(awaited).filter(is_on_server).count()
}

impl WaitForGraph {
    /// Returns the holders of `lock` whose leases have not expired.
    fn holders(&self, lock: &LockId, now: BootTime) -> impl Iterator<Item = &Holding> {
        let holders = self.holders.get(lock).into_iter().flatten();
        holders.filter(move |holder| now < holder.deadline.get())
    }

    /// Returns the threads that a waiter cannot continue without.
    fn blockers(&self, waiting: &Waiting, now: BootTime) -> Vec<ThreadId> {
        let holders = self.holders(&waiting.lock, now);
        if waiting.mode != Mode::Read {
            return holders.map(|holder| holder.thread).collect();
        }
        // A reader waits for other readers only through a writer that is queued between them.
        let writers = holders.filter(|holder| holder.mode == Mode::Write);
        let mut blockers: Vec<_> = writers.map(|holder| holder.thread).collect();
        for (waiter, other) in &self.waits {
            if other.lock == waiting.lock && other.mode == Mode::Write {
                blockers.push(*waiter);
            }
        }
        blockers
    }

    /// Returns the blockers of `thread`, their blockers, and so on. A thread may appear repeatedly.
    fn transitive_blockers(&self, thread: ThreadId, now: BootTime) -> Vec<ThreadId> {
        // Threads that wait for the same lock in the same mode have the same blockers. Following
        // each of them would visit every holder again, while all other locks wait for the graph.
        let mut followed = HashSet::new();
        let mut found = Vec::new();
        let mut next = vec![thread];
        while let Some(thread) = next.pop() {
            if let Some(waiting) = self.waits.get(&thread)
                && !waiting.has_deadline
                && followed.insert((&waiting.lock, waiting.mode == Mode::Read))
            {
                let blockers = self.blockers(waiting, now);
                found.extend(&blockers);
                next.extend(blockers);
            }
        }
        found
    }
}

impl Drop for Edge {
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
    use crate::protocol::Mode::{Exclusive, Read, Write};

    fn lock(key: &str) -> LockId {
        LockId {
            process: 1,
            server: "deadlock test".into(),
            key: key.into(),
        }
    }

    const NOW: BootTime = BootTime::from_nanos(1000);

    fn deadline(seconds: u64) -> Arc<AtomicBootTime> {
        Arc::new(AtomicBootTime::new(NOW + Duration::from_secs(seconds)))
    }

    fn wait_for(lock: LockId) -> Result<Edge, Deadlock> {
        let waiting = Waiting {
            lock,
            mode: Exclusive,
            has_deadline: false,
        };
        register_waiter(waiting, NOW)
    }

    #[test]
    fn expired_lease_is_ignored() {
        let held = register_holder(lock("expired"), Exclusive, deadline(0));
        drop(wait_for(lock("expired")).unwrap());
        drop(held);
    }

    #[test]
    fn detects_self_deadlock() {
        let held = register_holder(lock("a"), Exclusive, deadline(1));
        assert_eq!(wait_for(lock("a")).unwrap_err(), Deadlock::Cycle);
        drop(held);
        wait_for(lock("a")).unwrap();
    }

    #[test]
    fn detects_cycles_of_two_to_four_threads() {
        let link = |index: u32| lock(&format!("link {index}"));
        let _first = register_holder(link(0), Exclusive, deadline(1));
        let mut entries = Vec::new();
        for index in 1..4 {
            let other = thread::spawn(move || {
                let held = register_holder(link(index), Exclusive, deadline(1));
                (held, wait_for(link(index - 1)).unwrap())
            });
            entries.push(other.join().unwrap());
            let result = wait_for(link(index));
            assert_eq!(result.unwrap_err(), Deadlock::Cycle);
        }
        entries.remove(0);
        wait_for(link(3)).unwrap();
    }

    #[test]
    fn search_visits_each_holder_once_however_many_threads_wait() {
        let new_thread = || thread::spawn(|| thread::current().id()).join().unwrap();
        let waiting = |key, mode| Waiting {
            lock: lock(key),
            mode,
            has_deadline: false,
        };
        let holding = |thread, mode| Holding {
            thread,
            mode,
            deadline: deadline(1),
        };
        let mut graph = WaitForGraph::default();
        let readers: Vec<_> = (0..100).map(|_| holding(new_thread(), Read)).collect();
        let last_reader = readers[99].thread;
        graph.holders.insert(lock("a"), readers);
        for _ in 0..20 {
            graph.waits.insert(new_thread(), waiting("a", Write));
        }
        let newcomer = new_thread();
        graph.waits.insert(newcomer, waiting("a", Read));
        let blockers = graph.transitive_blockers(newcomer, NOW);
        assert_eq!(blockers.len(), 120);
        assert!(!blockers.contains(&newcomer));

        // A cycle through the waiting writers and one of the readers is still found.
        let held = vec![holding(newcomer, Exclusive)];
        graph.holders.insert(lock("b"), held);
        graph.waits.insert(last_reader, waiting("b", Exclusive));
        assert!(graph.transitive_blockers(newcomer, NOW).contains(&newcomer));
    }
}
