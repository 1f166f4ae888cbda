//! Tells the user when replicas delay calls, or do not protect them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::telemetry::Reporter;
use crate::timing::MAX_REPLICA_LAG;
use crate::transport::connection::Endpoint;
use crate::transport::replication::{BRIEF_WAIT, Warning};

/// A replica is slow if it takes longer than this to acknowledge, this many times in a row.
const SLOW_REPLICA: Duration = Duration::from_millis(50);
const SLOW_REPLICA_WAITS: u32 = 10;
/// How often a long wait is reported at most.
const LONG_WAIT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Warnings {
    endpoint: Arc<Endpoint>,
    reporter: Reporter,
    reported: Mutex<Reported>,
}

#[derive(Default)]
struct Reported {
    /// How many waits in a row have been slow. It stops changing once they have been reported.
    slow_waits: u32,
    long_wait_at: Option<Instant>,
    cannot_wait: bool,
}

impl Reported {
    /// Returns `true` when `delay` first shows a replica to be slow, and never again.
    fn finds_replica_slow(&mut self, delay: Duration) -> bool {
        let count = &mut self.slow_waits;
        if *count == SLOW_REPLICA_WAITS {
            return false;
        }
        *count = if delay > SLOW_REPLICA { *count + 1 } else { 0 };
        *count == SLOW_REPLICA_WAITS
    }

    fn admits_long_wait(&mut self, wait: Duration, now: Instant) -> bool {
        let is_repeat = self
            .long_wait_at
            .is_some_and(|at| now < at + LONG_WAIT_INTERVAL);
        if wait < MAX_REPLICA_LAG || is_repeat {
            return false;
        }
        self.long_wait_at = Some(now);
        true
    }
}

impl Warnings {
    pub(super) fn new(endpoint: Arc<Endpoint>, reporter: Reporter) -> Self {
        Self {
            endpoint,
            reporter,
            reported: Mutex::default(),
        }
    }

    /// Notes that every replica has acknowledged a write after `delay`.
    pub(super) fn acknowledged(&self, delay: Duration) {
        if self.reported.lock().finds_replica_slow(delay) {
            self.reporter.warn_about_replicas(format!(
                "a slow replica of {} adds {delay:.0?} to every acquire and commit; repair it or \
                 move it closer; min_replicas(0) saves that time, but a failover can then lose locks",
                self.endpoint.address()
            ));
        }
    }

    /// Notes that a write has waited this long for a replica so far.
    pub(super) fn waited(&self, wait: Duration) {
        if self.reported.lock().admits_long_wait(wait, Instant::now()) {
            self.reporter.warn_about_replicas(format!(
                "waited a second or more for a replica of {}, which may be busy, down or in a \
                 failover; if this recurs, run doctor",
                self.endpoint.address()
            ));
        }
    }

    pub(super) fn report(&self, warning: Warning) {
        let address = self.endpoint.address();
        match warning {
            Warning::Probed { taken, waited } => {
                // If the probe is quick, the time since the write has gone into something else.
                if taken >= BRIEF_WAIT + self.endpoint.health.latency() {
                    self.waited(waited);
                }
            }
            Warning::Departure => self.reporter.warn_about_replicas(format!(
                "pausing for up to two seconds to rule out a failover, because a replica or a \
                 backup has disconnected from {address} or has reconnected"
            )),
            Warning::LeftBehind {
                acknowledged,
                expected,
            } => self.reporter.warn_about_replicas(format!(
                "only {acknowledged} of {expected} replicas of {address} acknowledge writes; \
                 continuing without the others until they catch up, so promoting one can lose locks"
            )),
        }
    }

    pub(super) fn cannot_wait(&self) {
        if !std::mem::replace(&mut self.reported.lock().cannot_wait, true) {
            self.reporter.warn_about_replicas(format!(
                "cannot wait for the replicas of {}, so a failover can lose locks; grant +wait \
                 +info, or accept that with min_replicas(0)",
                self.endpoint.address()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_of_a_second_is_reported_once_a_minute() {
        let mut reported = Reported::default();
        let start = Instant::now();
        let waits = [(999, 0), (1000, 1), (3000, 60), (1000, 61)];
        let admitted = waits.map(|(millis, at)| {
            reported.admits_long_wait(
                Duration::from_millis(millis),
                start + Duration::from_secs(at),
            )
        });
        assert_eq!(admitted, [false, true, false, true]);
    }
}
