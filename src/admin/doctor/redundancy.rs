//! Checks that locks survive the failure of one server.

use std::time::Duration;

use redis::InfoDict;

use super::finding::{Finding, Severity};
use super::node::NodeChecks;
use super::online::working_replicas;
use super::server::version;
use crate::admin::query;
use crate::backend::{Backend, TopologyKind};
use crate::error::{Remedy, Result};
use crate::timing::MAX_REPLICA_LAG;
use crate::util::info::lists_replicas;

/// The time from the agreement that a primary has failed until a lease is renewed on its successor.
const ELECTION_AND_RENEWAL: Duration = Duration::from_secs(3);
/// The smallest group that still has a majority without one of its members.
pub(super) const MIN_VOTERS: usize = 3;

/// Checks that the `primaries` have a majority without one of them, where that is needed.
pub(super) fn check_majority(backend: &Backend, primaries: usize) -> Option<Finding> {
    if primaries >= MIN_VOTERS {
        return None;
    }
    match backend.store.kind() {
        TopologyKind::Standalone | TopologyKind::Sentinel => None,
        TopologyKind::Cluster => Some(Finding::advisory(
            "with fewer than three primaries, a cluster cannot elect a replacement for one",
            "run three shards, unless a managed service performs the failovers",
        )),
        TopologyKind::Redlock => Some(Finding::advisory(
            "with fewer than three Redlock nodes, no lock is granted or renewed while one is down",
            "run three or five nodes on separate machines",
        )),
    }
}

impl NodeChecks<'_> {
    /// For ten seconds after their failover, both servers are primaries, and only they know which
    /// of the two counts.
    pub(super) fn check_unasked_sentinels(&mut self) {
        if self.backend.store.kind() != TopologyKind::Standalone {
            return;
        }
        let command = ["PUBSUB", "NUMSUB", "__sentinel__:hello"];
        if let Ok((_, 1..)) = query::<(String, u64)>(self.backend, self.node, &command) {
            self.suggest(
                Remedy::AskSentinels,
                "is watched by sentinels that this client does not ask, so their failover can \
                 leave it with the old primary",
                "connect with sentinel(), instead of to an address or a proxy",
            );
        }
    }

    /// Reports a server that does not list its replicas, and returns how many `WAIT` counts, if it
    /// can.
    fn count_hidden_replicas(&mut self) -> Result<Option<u64>> {
        let count = match self
            .node
            .count_replicas(MAX_REPLICA_LAG, self.backend.budget())
        {
            Ok(count) => count,
            Err(failure) if failure.is_transient() => return Err(failure.error),
            Err(_) => {
                self.report(
                    Severity::Unsafe,
                    "neither lists its replicas nor lets this user call WAIT, so a failover can \
                     lose the latest locks",
                    "grant +wait, and connect directly or through a TCP proxy",
                );
                return Ok(None);
            }
        };
        self.report(
            Severity::Advisory,
            &format!("does not list its replicas in INFO; WAIT counts {count}"),
            "check that number, and that a failover demotes or stops the old primary",
        );
        Ok(Some(count.into()))
    }

    pub(super) fn check_replication(&mut self, info: &InfoDict) -> Result<()> {
        if info.get::<String>("role").as_deref() == Some("slave") {
            let remedy = "connect to the primary, or use sentinel()";
            self.suggest(Remedy::Sentinel, "is a replica", remedy);
        }
        let mut working = working_replicas(info).len() as u64;
        let mut has_replicas = info.get("connected_slaves").unwrap_or(0) > 0;
        if !lists_replicas(info) {
            let Some(count) = self.count_hidden_replicas()? else {
                return Ok(());
            };
            working = count;
            has_replicas = count > 0;
        }
        let problem = "has replicas that may lack the latest locks after a failover";
        if self.backend.is_redlock() {
            if has_replicas {
                let remedy = "if no other data needs the replicas, remove them; otherwise, use \
                              another server, because Redlock nodes must have no replicas";
                self.report(Severity::Unsafe, problem, remedy);
            }
            return Ok(());
        }

        // INFO includes this field only while `min-replicas-to-write` is in effect.
        let required_by_server = if info.contains_key(&"min_slaves_good_slaves") {
            self.setting("min-replicas-to-write").unwrap_or(1)
        } else {
            0
        };
        if exempts_scripts(version(info)) {
            self.check_replicas_for_locks(working, 0);
            self.check_replicas_for_transactions(working, required_by_server);
        } else {
            self.check_replicas_for_locks(working, required_by_server);
        }
        if has_replicas && !self.backend.config.awaits_all_replicas {
            let remedy = "remove min_replicas(0), so that the client waits for them";
            self.suggest(Remedy::AwaitReplicas, problem, remedy);
        }
        Ok(())
    }

    /// Whichever server dies, the primary has one replica less, because a failover uses one up.
    fn check_replicas_for_locks(&mut self, working: u64, required_by_server: u64) {
        let required = required_by_server.max(self.backend.config.min_replicas.into());
        let setting = if required == required_by_server {
            "min-replicas-to-write"
        } else {
            "this client"
        };
        let count = format!("{working} connected, and {setting} requires {required}");
        let remedy = spare_replica_remedy(required);
        if working < required {
            let problem =
                format!("has too few replicas ({count}), so it grants and renews no lock");
            self.report(Severity::Unsafe, &problem, &remedy);
        } else if working == required && required > 0 {
            let problem = format!(
                "has no spare replica ({count}), so its locks expire if it or a replica fails"
            );
            self.report(Severity::Advisory, &problem, &remedy);
        } else if working == 0 && self.backend.fails_over() {
            let problem = "has no replica, so its locks expire if it fails";
            let remedy = "add an empty server as a replica";
            self.report(Severity::Advisory, problem, remedy);
        }
    }

    fn check_replicas_for_transactions(&mut self, working: u64, required: u64) {
        let count = format!("{working} connected, and min-replicas-to-write requires {required}");
        let remedy = spare_replica_remedy(required);
        if working < required {
            let problem = format!(
                "has too few replicas ({count}), so it rejects transactions, although this version \
                 does not apply that setting to locks"
            );
            self.report(Severity::Unsafe, &problem, &remedy);
        } else if working == required && required > 0 {
            let problem = format!(
                "has no spare replica ({count}), so transactions fail if it or a replica fails"
            );
            self.report(Severity::Advisory, &problem, &remedy);
        }
    }

    pub(super) fn check_failure_detection(&mut self, setting: &str, millis: u64) {
        let detection = Duration::from_millis(millis);
        let needed = ttl_to_outlast(self.backend.store.kind(), detection);
        let ttl = self.ttl;
        if ttl < needed {
            let needed = needed.as_secs_f64().ceil();
            self.report(
                Severity::Advisory,
                &format!(
                    "waits {detection:?} before a failover, so a lock with a TTL of {ttl:?} may \
                     expire first"
                ),
                &format!("use a TTL of {needed}s or more, or lower {setting} on every node"),
            );
        }
    }
}

/// Returns the shortest TTL that outlasts a failover, if a failure takes `detection` to be noticed.
///
/// When a primary fails, a lease may have only two thirds of its TTL left.
fn ttl_to_outlast(topology: TopologyKind, detection: Duration) -> Duration {
    // A cluster's nodes take up to half as long again to tell each other.
    let agreement = match topology {
        TopologyKind::Cluster => detection * 3 / 2,
        _ => detection,
    };
    (agreement + ELECTION_AND_RENEWAL) * 3 / 2
}

/// Whether `min-replicas-to-write` ignores scripts, so that it stops transactions but not locks.
fn exempts_scripts(version: [u32; 3]) -> bool {
    version < [6, 0, 17] || ([6, 1, 0]..[6, 2, 7]).contains(&version)
}

fn spare_replica_remedy(required: u64) -> String {
    format!(
        "add empty servers as replicas until there are {}",
        required + 1
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_exempt_only_before_the_fix_in_each_series() {
        let versions = [[6, 0, 16], [6, 0, 17], [6, 2, 6], [6, 2, 7], [7, 0, 0]];
        assert_eq!(
            versions.map(exempts_scripts),
            [true, false, true, false, false]
        );
    }

    #[test]
    fn default_ttl_outlasts_a_failover_with_default_settings() {
        let ttl = |topology, secs| ttl_to_outlast(topology, Duration::from_secs(secs)).as_secs();
        assert_eq!(ttl(TopologyKind::Sentinel, 30), 49);
        assert_eq!(ttl(TopologyKind::Cluster, 15), 38);
    }
}
