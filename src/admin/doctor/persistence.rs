//! Checks that locks survive a restart.

use redis::InfoDict;

use super::finding::Severity;
use super::node::NodeChecks;
use crate::admin::{is_cluster, query};
use crate::backend::TopologyKind;
use crate::error::Remedy;

/// A server that starts with `appendonly yes` ignores its snapshot, so the running server must
/// write the append-only file first.
const APPEND_ONLY_REMEDY: &str = "run CONFIG SET appendonly yes, and run doctor again until it no \
    longer mentions the append-only file; only then add the setting to the server's configuration \
    file or command line, because restarting with it any sooner erases the data";

impl NodeChecks<'_> {
    pub(super) fn check_persistence(&mut self, info: &InfoDict) {
        if info.get("aof_enabled") == Some(0) && self.backend.quarantine().is_none() {
            let problem = "has no append-only file, so a restart loses all locks";
            // Cluster has no quarantine. With Sentinel, it would stop acquires after each failover.
            if is_cluster(info) || self.backend.store.kind() == TopologyKind::Sentinel {
                self.report(Severity::Unsafe, problem, APPEND_ONLY_REMEDY);
            } else {
                let remedy = format!(
                    "{APPEND_ONLY_REMEDY}; alternatively, use restart_quarantine in all clients"
                );
                self.suggest(Remedy::RestartQuarantine, problem, &remedy);
            }
        }
    }

    /// `aof_enabled` follows the setting at once, but the file has no base size until a rewrite has
    /// finished. A server that started empty with the setting has none either, although its file is
    /// complete, so this also asks whether the setting can have been turned on later.
    pub(super) fn check_first_rewrite(&mut self, info: &InfoDict) {
        let is_rewrite_unfinished = info.get("aof_rewrite_in_progress") == Some(1)
            || info.get("aof_rewrite_scheduled") == Some(1)
            || info.get::<String>("aof_last_bgrewrite_status").as_deref() == Some("err");
        if is_rewrite_unfinished
            && info.get("aof_base_size") == Some(0)
            && self.may_be_reconfigured()
        {
            self.report(
                Severity::Unsafe,
                "may still lack its first append-only file, so a restart could erase its data",
                "do not restart it yet, and run doctor again; if this persists, look for the cause \
                 in the server's log",
            );
        }
    }

    /// Whether `CONFIG SET` may have run since the server started.
    fn may_be_reconfigured(&self) -> bool {
        let Ok(calls) = query::<InfoDict>(self.backend, self.node, &["INFO", "commandstats"])
        else {
            return true;
        };
        // A reset erases the evidence, and Redis 6 does not count subcommands separately.
        [
            "cmdstat_config|set",
            "cmdstat_config|resetstat",
            "cmdstat_config",
        ]
        .iter()
        .any(|command| calls.contains_key(command))
    }
}
