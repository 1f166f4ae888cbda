//! Checks that the client can wait for a primary's replicas, and what that costs.

use std::time::Duration;

use super::finding::Severity;
use super::node::NodeChecks;
use crate::backend::ReplicaTiming;
use crate::error::{Remedy, Result};
use crate::protocol::Keys;

/// A replica in the same data center answers sooner.
const MAX_REPLICA_DELAY: Duration = Duration::from_millis(10);

impl NodeChecks<'_> {
    /// `keys` must be served by this node.
    pub(super) fn check_acknowledgment(&mut self, keys: &Keys) -> Result<()> {
        let mut delays = Vec::new();
        for _ in 0..3 {
            match self.node.time_replicas(keys, self.backend.budget())? {
                ReplicaTiming::Acknowledged(delay) => delays.push(delay),
                // The checks of each replica say what is wrong with it.
                ReplicaTiming::Unknown => return Ok(()),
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
        if let Some(delay) = delays
            .into_iter()
            .min()
            .filter(|&it| it >= MAX_REPLICA_DELAY)
        {
            self.advise(
                Remedy::IgnoreReplicas,
                &format!("has a distant replica, which adds {delay:.0?} to every acquire"),
                "move it closer; min_replicas(0) saves that time, but a failover can then lose locks",
            );
        }
        Ok(())
    }
}
