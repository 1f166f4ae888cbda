//! State shared between the proxy's threads.

use std::collections::{HashSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::connection::Connection;
use super::rules::{Request, Rule};

const MAX_LOG_BYTES: usize = 64 << 20;

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) upstream: SocketAddr,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// Tells the acceptor thread to exit.
    pub(super) refusing: bool,
    pub(super) black_hole: bool,
    /// Added to each round trip.
    pub(super) latency: Duration,
    /// Connections with at least one open side.
    pub(super) connections: Vec<Arc<Connection>>,
    /// Source addresses of the wakeup connections that have not been accepted yet.
    pub(super) pending_wakeups: HashSet<SocketAddr>,
    /// Connection threads to join on drop.
    pub(super) threads: Vec<JoinHandle<()>>,
    pub(super) rules: Vec<Arc<Rule>>,
    /// The scripts that clients must find loaded, although the server has not run them yet.
    pub(super) unloaded: HashSet<&'static str>,
    pub(super) stats: Stats,
}

/// Client traffic since the last reset.
#[derive(Debug, Default)]
pub(super) struct Stats {
    pub(super) connections: usize,
    pub(super) round_trips: usize,
    pub(super) log: VecDeque<Arc<Request>>,
    pub(super) log_truncated: bool,
    log_bytes: usize,
}

impl Stats {
    pub(super) fn record<'a>(
        &mut self,
        requests: impl Iterator<Item = &'a Arc<Request>>,
        new_round_trip: bool,
    ) {
        self.round_trips += usize::from(new_round_trip);
        for request in requests {
            self.log_bytes += request.size();
            self.log.push_back(Arc::clone(request));
        }
        while self.log_bytes > MAX_LOG_BYTES
            && let Some(oldest) = self.log.pop_front()
        {
            self.log_bytes -= oldest.size();
            self.log_truncated = true;
        }
    }
}

impl Shared {
    pub(super) fn new(upstream: SocketAddr) -> Shared {
        Shared {
            upstream,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub(super) fn read<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        f(&self.state.lock())
    }

    /// Modifies the state and wakes all waiting threads.
    pub(super) fn update<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        let result = f(&mut self.state.lock());
        self.changed.notify_all();
        result
    }

    /// Blocks until `condition` holds. Returns `false` on timeout.
    pub(super) fn wait_until(&self, timeout: Duration, condition: impl Fn(&State) -> bool) -> bool {
        let mut state = self.state.lock();
        self.changed
            .wait_while_for(&mut state, |state| !condition(state), timeout);
        condition(&state)
    }

    pub(super) fn wait_while(&self, condition: impl FnMut(&mut State) -> bool) {
        self.changed.wait_while(&mut self.state.lock(), condition);
    }

    /// Returns the first rule that applies to `request`, consuming one of its uses.
    pub(super) fn claim_rule(&self, request: &Request) -> Option<Arc<Rule>> {
        // Matchers are arbitrary test code, so they must run without the lock.
        let rules = self.read(|state| state.rules.clone());
        rules.into_iter().find(|rule| rule.try_claim(request))
    }

    /// Returns the script that has to be loaded for `request`, if there is one.
    pub(super) fn script_to_load(&self, request: &Request) -> Option<&'static str> {
        let script = request.script()?;
        self.read(|state| state.unloaded.get(script).copied())
    }

    pub(super) fn count_connections(&self, filter: fn(&Connection) -> bool) -> usize {
        self.read(|state| state.connections.iter().filter(|conn| filter(conn)).count())
    }
}
