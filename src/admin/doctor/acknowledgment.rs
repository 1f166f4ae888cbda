//! Checks that the client can wait for a primary's replicas, and what that costs.

use std::time::Duration;

use redis::InfoDict;

use super::finding::Severity;
use super::node::NodeChecks;
use crate::error::Result;
use crate::protocol::Keys;
use crate::transport::ReplicaTiming;
use crate::util::info::online_replicas;

/// A replica in the same data center answers sooner.
const MAX_REPLICA_DELAY: Duration = Duration::from_millis(10);
/// How often the wait for the replicas is measured.
const SAMPLES: usize = 5;
/// A healthy replica acknowledges every second, and `INFO` rounds that time to whole seconds.
const MIN_SILENCE_SECS: u64 = 3;

impl NodeChecks<'_> {
    /// Reports the replicas that are still connected, but have stopped acknowledging.
    pub(super) fn check_silent_replicas(&mut self, info: &InfoDict) {
        for replica in online_replicas(info).filter(|it| it.lag_secs >= MIN_SILENCE_SECS) {
            let problem = format!(
                "lists the replica {}, which has not acknowledged for {} s, so promoting it can \
                 lose locks",
                replica.address, replica.lag_secs
            );
            let remedy = "repair or replace that replica before the next failover";
            self.report(Severity::Advisory, &problem, remedy);
        }
    }

    /// `keys` must be served by this node.
    pub(super) fn check_acknowledgment(&mut self, keys: &Keys) -> Result<()> {
        let mut delays = Vec::new();
        for _ in 0..SAMPLES {
            match self.node.time_replicas(keys, self.backend.budget())? {
                ReplicaTiming::Acknowledged(delay) => delays.push(delay),
                ReplicaTiming::Unknown => return Ok(()),
                ReplicaTiming::Unacknowledged => {
                    self.report(
                        Severity::Advisory,
                        "has a listed replica that does not acknowledge writes within a second, so \
                         every new client pauses, and promoting it can lose locks",
                        "repair or replace that replica before the next failover",
                    );
                    return Ok(());
                }
                ReplicaTiming::CannotWait => {
                    self.report(
                        Severity::Unsafe,
                        "does not let this user call WAIT, so a failover can lose the latest locks",
                        "grant +wait, and connect directly or through a TCP proxy",
                    );
                    return Ok(());
                }
            }
        }
        delays.sort_unstable();
        let median = delays[SAMPLES / 2];
        if median >= MAX_REPLICA_DELAY {
            self.report(
                Severity::Advisory,
                &format!("has a distant replica, which adds a median of {median:.0?} to acquires"),
                "move the slowest replica closer to the primary, or reduce its load",
            );
        }
        Ok(())
    }
}
