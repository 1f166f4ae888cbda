//! The state that all threads of the proxy share: one lock, and one condition variable that signals
//! every change.

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::link::Link;
use super::rules::{Action, Request, Rule};

/// The log keeps this many bytes. Tests that send more must call [`super::Proxy::reset_counts`]
/// before they count.
const LOG_LIMIT: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) upstream: SocketAddr,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The proxy does not accept, for now or for good.
    pub(super) refusing: bool,
    pub(super) black_hole: bool,
    /// Links with at least one open side.
    pub(super) links: HashMap<u64, Arc<Link>>,
    /// Connections of the proxy to itself, which wake the acceptor.
    pub(super) bells: HashSet<SocketAddr>,
    /// The threads of all links, including some that have ended.
    pub(super) threads: Vec<JoinHandle<()>>,
    pub(super) last_id: u64,
    pub(super) connections_total: usize,
    pub(super) round_trips: usize,
    pub(super) log: VecDeque<Arc<Request>>,
    pub(super) log_size: usize,
    pub(super) log_overflow: bool,
    rules: Vec<Arc<Rule>>,
}

impl Shared {
    pub(super) fn new(upstream: SocketAddr) -> Shared {
        Shared {
            upstream,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub(super) fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.state.lock())
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.state.lock());
        self.changed.notify_all();
        result
    }

    /// Returns whether the condition became true in time.
    pub(super) fn wait_until(
        &self,
        timeout: Duration,
        mut cond: impl FnMut(&State) -> bool,
    ) -> bool {
        let deadline = Instant::now() + timeout;
        let mut state = self.state.lock();
        while !cond(&state) {
            if self.changed.wait_until(&mut state, deadline).timed_out() {
                return cond(&state);
            }
        }
        true
    }

    /// Waits while nothing may pass. Returns false if the link was closed.
    pub(super) fn pass(&self, link: &Link) -> bool {
        let mut state = self.state.lock();
        let is_forgotten = || link.is_forgotten.load(Ordering::SeqCst);
        while (state.black_hole || is_forgotten()) && !link.is_closed() {
            self.changed.wait(&mut state);
        }
        !link.is_closed()
    }

    /// Waits for this time. Returns false if the link was closed before.
    pub(super) fn delay(&self, link: &Link, delay: Duration) -> bool {
        !self.wait_until(delay, |_| link.is_closed())
    }

    pub(super) fn log(&self, commands: &[Arc<Request>], new_round_trip: bool) {
        self.change(|state| {
            state.round_trips += usize::from(new_round_trip);
            for command in commands {
                state.log_size += command.size();
                state.log.push_back(Arc::clone(command));
            }
            while state.log_size > LOG_LIMIT {
                let oldest = state.log.pop_front();
                state.log_size -= oldest.map_or(state.log_size, |command| command.size());
                state.log_overflow = true;
            }
        });
    }

    /// Removes a connection from the count.
    pub(super) fn forget_connection(&self) {
        // The counter may have been reset since.
        self.change(|state| state.connections_total = state.connections_total.saturating_sub(1));
    }

    pub(super) fn add(&self, rule: &Arc<Rule>) {
        self.change(|state| state.rules.push(Arc::clone(rule)));
    }

    pub(super) fn forget(&self, rule: &Arc<Rule>) {
        self.change(|state| state.rules.retain(|other| !Arc::ptr_eq(other, rule)));
    }

    /// Returns the first rule that matches. This does not hold the lock while matchers run, because
    /// they are code of the test.
    pub(super) fn fault(&self, command: &Request) -> Option<(Arc<Rule>, Action)> {
        let rules = self.read(|state| state.rules.clone());
        rules.into_iter().find_map(|rule| {
            let action = rule.take(command)?.clone();
            Some((rule, action))
        })
    }

    pub(super) fn open_sentinels(&self) -> usize {
        let is_sentinel = |link: &&Arc<Link>| link.is_sentinel.load(Ordering::SeqCst);
        self.read(|state| state.links.values().filter(is_sentinel).count())
    }

    pub(super) fn open_connections(&self) -> usize {
        self.read(|state| {
            state
                .links
                .values()
                .filter(|link| !link.client_gone.load(Ordering::SeqCst))
                .filter(|link| !link.is_sentinel.load(Ordering::SeqCst))
                .count()
        })
    }
}
