//! Finds threads that wait for each other's locks in a listing.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use leasehold::inspect::{LockInfo, LockKind, Participant};

/// A listing is not a snapshot, so a cycle among shorter waits may never have existed.
const MIN_AGE: Duration = Duration::from_secs(5);
/// The start of a wait is rounded down by up to this much.
const ROUNDING: Duration = Duration::from_millis(1);

/// A thread that holds one lock while it waits for another. Both are indexes into the listing.
#[derive(Clone, Copy)]
struct Edge<'a> {
    thread: &'a Participant,
    holds: usize,
    awaits: usize,
}

/// Describes a probable deadlock among `locks`, if there is one.
pub(crate) fn diagnose(locks: &[LockInfo], now: SystemTime) -> Option<String> {
    let cycle = find_cycle(edges(locks, now))?;
    let step = |edge: &Edge| {
        let holds = &locks[edge.holds].name;
        let awaits = &locks[edge.awaits].name;
        format!("{} holds {holds:?} and waits for {awaits:?}", edge.thread)
    };
    let steps: Vec<_> = cycle.iter().map(step).collect();
    Some(format!("probable deadlock: {}", steps.join("; ")))
}

/// Identifies a thread. Its label belongs to a lock handle, so it can differ between locks.
fn identity(thread: &Participant) -> (&str, u32, Option<&str>) {
    (&thread.host, thread.pid, thread.thread.as_deref())
}

fn edges(locks: &[LockInfo], now: SystemTime) -> Vec<Edge<'_>> {
    let mut waits = HashMap::<_, Vec<_>>::new();
    for (index, lock) in locks.iter().enumerate() {
        for waiter in &lock.waiters {
            waits
                .entry(identity(waiter))
                .or_default()
                .push((index, waiter));
        }
    }
    let mut edges = Vec::new();
    for (holds, lock) in locks.iter().enumerate() {
        if !matches!(lock.kind, LockKind::Mutex | LockKind::RwLock) {
            continue;
        }
        for thread in &lock.holders {
            // The threads of a pool may share a name. A single thread waits in only one place, does
            // not queue for its own lock, and acquires nothing while it waits.
            if let Some(waits) = waits.get(&identity(thread))
                && let [(awaits, waiter)] = waits[..]
                && awaits != holds
                && thread.since <= waiter.since + ROUNDING
                && waiter.since + MIN_AGE <= now
            {
                edges.push(Edge {
                    thread,
                    holds,
                    awaits,
                });
            }
        }
    }
    edges
}

fn find_cycle(mut edges: Vec<Edge>) -> Option<Vec<Edge>> {
    // A thread will get its lock if none of that lock's holders is waiting. Once all such threads
    // are removed, every edge has a successor, so any path leads into a cycle.
    loop {
        let count = edges.len();
        let stuck: HashSet<_> = edges.iter().map(|edge| edge.holds).collect();
        edges.retain(|edge| stuck.contains(&edge.awaits));
        if edges.len() == count {
            break;
        }
    }
    let mut path = vec![*edges.first()?];
    loop {
        let next = path.last()?.awaits;
        if let Some(start) = path.iter().position(|edge| edge.holds == next) {
            return Some(path.split_off(start));
        }
        path.push(*edges.iter().find(|edge| edge.holds == next)?);
    }
}
