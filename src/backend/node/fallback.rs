//! Keeps a client working while a node refuses new connections.
//!
//! A server at its connection limit, a rotated password or an exhausted file descriptor table stops
//! new connections, but not those that are open. Requests then share the open ones, even those that
//! are due for replacement.
//!
//! This suspends the bound that replacing connections puts on split brain behind a proxy that
//! moves, so the client logs a warning when it begins.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::backend::budget::Budget;
use crate::backend::connection::{Endpoint, ManagedConnection, Refusal};
use crate::backend::failure::Failure;
use crate::telemetry::Reporter;
use crate::timing::RECOVERY_DELAY;

pub(super) struct Fallback {
    reporter: Reporter,
    /// When the latest attempt to connect during a refusal times out.
    dialing_until: Mutex<Option<Instant>>,
    /// The start of the last refusal that was logged.
    logged: Mutex<Option<Instant>>,
}

impl Fallback {
    pub(super) fn new(reporter: Reporter) -> Self {
        Self {
            reporter,
            dialing_until: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    /// Makes `connection` usable, with a new socket if possible and otherwise with an old one.
    pub(super) fn connect(
        &self,
        connection: &mut ManagedConnection,
        budget: Budget,
    ) -> Result<(), Failure> {
        let now = Instant::now();
        if connection.is_usable(now) {
            return Ok(());
        }
        let dials_first = match connection.endpoint().health.refusal() {
            Some(refusal) => self.claim_dial(&refusal, now, budget.connect_timeout()),
            None => true,
        };
        if !dials_first && self.fall_back(connection, budget) {
            return Ok(());
        }
        match connection.ensure_connected(budget) {
            Err(_) if dials_first && self.fall_back(connection, budget) => Ok(()),
            result => result,
        }
    }

    /// Returns whether the caller should try to connect, which may take up to `timeout`. Only one
    /// request does at a time, so that a slow failure does not delay the others.
    fn claim_dial(&self, refusal: &Refusal, now: Instant, timeout: Duration) -> bool {
        let mut dialing_until = self.dialing_until.lock();
        let last_failure = refusal.since.max(dialing_until.unwrap_or(refusal.since));
        if now < last_failure + RECOVERY_DELAY {
            return false;
        }
        *dialing_until = Some(now + timeout);
        true
    }

    fn fall_back(&self, connection: &mut ManagedConnection, budget: Budget) -> bool {
        let budget = budget.capped_at(Instant::now() + budget.io_timeout());
        let has_socket = connection.try_fall_back(budget);
        if has_socket {
            self.warn(connection.endpoint());
        }
        has_socket
    }

    /// Logs once per refusal.
    fn warn(&self, endpoint: &Endpoint) {
        let Some(Refusal { since, error }) = endpoint.health.refusal() else {
            return;
        };
        if self.logged.lock().replace(since) != Some(since) {
            self.reporter.warn(format!(
                "using existing connections to {}, regardless of their age, because new ones \
                 cannot be opened: {error}",
                endpoint.address()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    #[test]
    fn one_request_redials_at_a_time_during_a_refusal() {
        let fallback = Fallback::new(Reporter::new());
        let refusal = Refusal {
            since: Instant::now(),
            error: Error::unavailable("refused"),
        };
        let timeout = Duration::from_secs(5);
        let claims = |now| [(); 2].map(|()| fallback.claim_dial(&refusal, now, timeout));
        assert_eq!(claims(refusal.since), [false, false]);
        let due = refusal.since + RECOVERY_DELAY;
        assert_eq!(claims(due), [true, false]);
        assert_eq!(claims(due + timeout), [false, false]);
        assert_eq!(claims(due + timeout + RECOVERY_DELAY), [true, false]);
    }
}
