//! Decides which item a host attempts next.
//!
//! Hosts that walk one list in one order collide on every item, so they share a counter in Redis.
//! It gives each chunk of the list to one host, which reads the chunk, and adds the unfinished
//! items to a queue beside the counter. Every host takes its items from that queue, which puts
//! those that have failed before last. The same calls tell each host what the others have completed,
//! which saves most of its polls. It hears only of what they report after it has joined, so nothing
//! from an earlier run can mislead it.
//!
//! A host that finds a counter does not know whether an earlier run has left it. It *probes* the
//! items that were handed out last. If any of them is running, it joins in where the counter is.
//! Otherwise, it restarts the counter at the first unfinished item.
//!
//! **The counter is only a hint.** Each item is granted by its own job, and a host that gets nothing
//! more from the counter polls the open items itself. That finds whatever the counter has lost, a
//! dead host has taken, or a live one has failed at. If there are many such items, the host restarts
//! the counter, so that the hosts share them too. It does that only a few times, and otherwise goes
//! through them by itself. No state of the counter can therefore keep a batch from ending.

use std::collections::{BTreeSet, VecDeque};
use std::mem;

use super::reader::{CHUNK_LEN, POLL_DEPTH, Polled};
use crate::protocol::{Demand, LastFailure, Portion};

/// The most items that one call to the counter takes or adds, which keeps its script short.
const MAX_TAKE: usize = 1000;
/// How often a host may restart the counter, or fail to use it. If every item fails, each host has
/// to try them all anyway.
const MAX_RESTARTS: usize = 3;

/// Where the items come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The host has just started, and has yet to learn the counter's version.
    Joining,
    /// The host looks for a running item, from this one backward.
    Probing(usize),
    /// The host has found none, and looks for the first unfinished item.
    Seeking,
    /// The host restarts the counter, unless that has moved since the host last saw it.
    Restarting,
    Counter,
    /// The host goes through the items by itself.
    Own,
}

/// What a [`Supply`] needs before it has another item.
pub(super) enum Refill {
    Read(Vec<usize>),
    Probe(Vec<usize>),
    Take(Demand),
}

pub(super) struct Supply {
    source: Source,
    /// The items to read.
    unread: VecDeque<usize>,
    /// The items that those reads have found available. Unless the source is `Own`, they are on
    /// their way to the shared queue.
    found: BTreeSet<(LastFailure, usize)>,
    /// The items that have come out of the shared queue.
    taken: VecDeque<usize>,
    /// The completions to report with the next call to the counter.
    news: Vec<usize>,
    /// The counter as this host last saw it, or the position at which to restart it.
    position: usize,
    version: u64,
    restarts: usize,
    /// How many items the call to the counter that is under way has asked for.
    wanted: usize,
    /// Whether another host has used the counter during this call.
    has_company: bool,
}

impl Supply {
    pub(super) fn new(len: usize, threads: usize) -> Self {
        // Every host reads this much by itself, so that the first one has items to start with.
        let (source, first_chunk) = if len > CHUNK_LEN {
            (Source::Joining, threads.min(CHUNK_LEN))
        } else {
            (Source::Own, len)
        };
        Self {
            source,
            unread: (0..first_chunk).collect(),
            found: BTreeSet::new(),
            taken: VecDeque::new(),
            news: Vec::new(),
            position: first_chunk,
            version: 0,
            restarts: 0,
            wanted: 0,
            has_company: false,
        }
    }

    pub(super) fn uses_counter(&self) -> bool {
        self.source != Source::Own
    }

    pub(super) fn has_company(&self) -> bool {
        self.has_company
    }

    /// Returns how many items the host has taken from the counter, and not yet attempted.
    pub(super) fn taken(&self) -> usize {
        self.taken.len()
    }

    /// Whether only a poll can find another item.
    pub(super) fn is_exhausted(&self) -> bool {
        !self.uses_counter()
            && self.unread.is_empty()
            && self.found.is_empty()
            && self.taken.is_empty()
    }

    /// Returns the next item. It may have completed or failed here since it was found.
    pub(super) fn pop(&mut self) -> Option<usize> {
        if let Some(index) = self.taken.pop_front() {
            return Some(index);
        }
        if self.uses_counter() || self.needs_read() {
            return None;
        }
        self.found.pop_first().map(|(_, index)| index)
    }

    /// Items are read as they are needed, so that a large batch starts at once. One that has failed
    /// gets its turn only when no new one can be left among them.
    fn needs_read(&self) -> bool {
        let has_new_item = matches!(self.found.first(), Some((None, _)));
        !self.unread.is_empty() && (self.uses_counter() || !has_new_item)
    }

    /// Returns the next step toward `wanted` more of the `open` items, if it takes one.
    pub(super) fn refill(&mut self, wanted: usize, open: &BTreeSet<usize>) -> Option<Refill> {
        while self.needs_read() {
            let chunk = self.unread.drain(..self.unread.len().min(CHUNK_LEN));
            let chunk: Vec<usize> = chunk.filter(|index| open.contains(index)).collect();
            if !chunk.is_empty() {
                return Some(Refill::Read(chunk));
            }
        }
        let Some(&first_open) = open.first() else {
            self.source = Source::Own;
            return None;
        };
        if let Source::Probing(latest) = self.source {
            let recent = open.range(..=latest).rev().take(POLL_DEPTH);
            return Some(Refill::Probe(recent.copied().collect()));
        }
        if self.source == Source::Seeking {
            let first = open.iter().take(POLL_DEPTH);
            return Some(Refill::Probe(first.copied().collect()));
        }
        // Other hosts may be waiting for what this one has found, even if it wants nothing itself.
        if !self.uses_counter() || (wanted == 0 && self.found.is_empty()) {
            return None;
        }
        // The counter hands out everything from its position on, so those would be added twice.
        let found = self
            .found
            .iter()
            .filter(|(_, index)| *index < self.position);
        self.wanted = wanted.min(MAX_TAKE);
        Some(Refill::Take(Demand {
            wanted: self.wanted,
            chunk_len: self.wanted.max(CHUNK_LEN),
            first_open,
            known_position: self.position,
            known_version: self.version,
            restarts: self.source != Source::Counter,
            completed: mem::take(&mut self.news),
            found: found.copied().collect(),
        }))
    }

    pub(super) fn on_available(&mut self, index: usize, last_failure: LastFailure) {
        self.found.insert((last_failure, index));
    }

    /// Records a completion that this host has made or read, and that the others may not know of.
    pub(super) fn on_completed(&mut self, index: usize) {
        if self.has_company && self.source == Source::Counter && self.news.len() < MAX_TAKE {
            self.news.push(index);
        }
    }

    /// Handles the reply to a [`Refill::Take`], which is `None` if the call has failed.
    pub(super) fn on_take(&mut self, portion: Option<Portion>, open: &BTreeSet<usize>) {
        let Some(portion) = portion else {
            self.restarts += 1;
            self.go_through(open.iter().copied().collect());
            return;
        };
        self.version = portion.version;
        match (self.source, portion.has_moved) {
            (Source::Joining, true) => {
                self.source = Source::Probing(portion.latest);
                return;
            }
            (Source::Restarting, true) => {
                self.join();
                return;
            }
            (Source::Joining | Source::Restarting, false) => self.restarts += 1,
            (_, has_moved) => self.has_company |= has_moved,
        }
        self.found.clear();
        self.position = portion.chunk.end;
        if portion.items.len() < self.wanted && portion.chunk.is_empty() {
            self.source = Source::Own;
        } else {
            self.source = Source::Counter;
        }
        self.unread.extend(open.range(portion.chunk));
        self.taken.extend(portion.items);
    }

    /// Handles the result of a [`Refill::Probe`]. The completed items have left `open` already.
    pub(super) fn on_probe(&mut self, items: &[(usize, Polled)], open: &BTreeSet<usize>) {
        let is_available = |&index: &usize| {
            items.contains(&(index, Polled::Available))
                || self.found.iter().any(|&(_, found)| found == index)
        };
        if items
            .iter()
            .any(|&(_, polled)| polled == Polled::Unfinished)
        {
            self.join();
        } else if open.first().is_some_and(is_available) {
            self.source = Source::Restarting;
        } else {
            self.source = Source::Seeking;
        }
    }

    /// Continues where the counter is. The hosts that are using it have read the same items.
    fn join(&mut self) {
        self.found.clear();
        self.has_company = true;
        self.source = Source::Counter;
    }

    /// Handles a poll by a host that does not use the counter. The `available` items are in order.
    pub(super) fn on_poll(&mut self, available: Vec<usize>) {
        if available.len() <= CHUNK_LEN || self.restarts >= MAX_RESTARTS {
            self.go_through(available);
            return;
        }
        self.source = Source::Restarting;
        self.position = available[0];
        self.news.clear();
        self.unread.clear();
    }

    /// Makes the host go through `items` by itself. They are in order.
    fn go_through(&mut self, items: Vec<usize>) {
        self.source = Source::Own;
        let mut unread: BTreeSet<usize> = items.into_iter().collect();
        let found = mem::take(&mut self.found).into_iter();
        self.found = found.filter(|(_, index)| unread.remove(index)).collect();
        self.unread = unread.into_iter().collect();
    }
}
