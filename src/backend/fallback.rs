//! Keeps held locks alive while a node refuses new connections.
//!
//! A server at its connection limit, a rotated password or an exhausted file descriptor table stops
//! new connections, but not those that are open. Holders then use any open connection, even one
//! that is due for replacement.
//!
//! This suspends the bound that replacing connections puts on split brain behind a proxy that
//! moves, so the client logs a warning when it begins.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use parking_lot::Mutex;

use super::connection::Open;
use crate::error::Error;
use crate::telemetry::isolate;

/// The pause between a failed attempt to connect and the next attempt by a holder.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);

/// Shared by all connections that can stand in for each other.
#[derive(Default)]
pub(super) struct Fallback {
    state: Mutex<State>,
    /// Cloned by every connection that has served a request.
    working: Arc<()>,
}

#[derive(Default)]
struct State {
    /// Set from a failed attempt to connect until a new connection serves a request.
    outage: Option<Outage>,
    /// Connections that stay open until their replacement is known to work.
    retired: Vec<Open>,
}

struct Outage {
    error: Error,
    redial_at: Instant,
    is_logged: bool,
}

impl fmt::Debug for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Fallback")
    }
}

impl Fallback {
    /// Records that a new connection works. It must keep the returned handle while it is open.
    pub(super) fn record_success(&self) -> Arc<()> {
        *self.state.lock() = State::default();
        self.working.clone()
    }

    pub(super) fn record_failure(&self, error: &Error) {
        self.state.lock().outage.get_or_insert_with(|| Outage {
            error: error.clone(),
            redial_at: Instant::now() + REDIAL_INTERVAL,
            is_logged: false,
        });
    }

    pub(super) fn is_in_outage(&self) -> bool {
        self.state.lock().outage.is_some()
    }

    /// Returns whether a holder should try to connect, which may take up to `timeout`. During an
    /// outage only one does at a time, so that a slow failure does not delay the others.
    pub(super) fn claim_dial(&self, now: Instant, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        let Some(outage) = &mut state.outage else {
            return true;
        };
        if now < outage.redial_at {
            return false;
        }
        outage.redial_at = now + timeout + REDIAL_INTERVAL;
        true
    }

    pub(super) fn retire(&self, connection: Open) {
        self.state.lock().retired.push(connection);
    }

    pub(super) fn take_retired(&self) -> Option<Open> {
        self.state.lock().retired.pop()
    }

    /// Whether any connection is open, including those that other threads are using.
    pub(super) fn has_candidates(&self) -> bool {
        Arc::strong_count(&self.working) > 1
    }

    /// Logs once per outage, on another thread because a blocking logger must not stall a renewal.
    pub(super) fn warn(&self, address: &str) {
        let mut state = self.state.lock();
        let Some(outage) = &mut state.outage else {
            return;
        };
        if outage.is_logged || log::max_level() < log::Level::Warn {
            return;
        }
        outage.is_logged = true;
        let message = format!(
            "using existing connections to {address} for held locks, regardless of their age, \
             because new ones cannot be opened: {}",
            outage.error
        );
        drop(state);
        let warn = move || isolate(|| log::warn!(target: "leasehold", "{message}"));
        let logger = thread::Builder::new().name("leasehold-log".into());
        drop(logger.spawn(warn));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_holder_redials_at_a_time_during_an_outage() {
        let (fallback, start) = (Fallback::default(), Instant::now());
        let timeout = Duration::from_secs(5);
        let claims = |now| [(); 2].map(|()| fallback.claim_dial(now, timeout));
        assert_eq!(claims(start), [true, true]);

        fallback.record_failure(&Error::unavailable("refused"));
        assert_eq!(claims(start), [false, false]);
        let due = Instant::now() + REDIAL_INTERVAL;
        assert_eq!(claims(due), [true, false]);
        assert_eq!(claims(due + timeout), [false, false]);
        assert_eq!(claims(due + timeout + REDIAL_INTERVAL), [true, false]);

        fallback.record_success();
        assert_eq!(claims(start), [true, true]);
    }
}
