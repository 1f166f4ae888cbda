//! Detects server settings that can break locks.

mod cluster;
mod finding;
mod node;
mod persistence;
mod probe;
mod redundancy;
mod sentinel;
mod server;

use std::collections::HashSet;

pub use self::finding::{Finding, Severity};
use self::node::NodeChecks;
use self::probe::{honors_watch, probe};
use self::redundancy::check_majority;
use self::sentinel::check_sentinels;
use super::is_cluster;
use crate::backend::{TopologyKind, ignored_watch};
use crate::error::{Error, Remedy, Result};
use crate::raw::ClientHandle;

pub(crate) fn doctor(client: &ClientHandle) -> Result<Vec<Finding>> {
    client.check_not_forked()?;
    let backend = &*client.backend;
    let nodes = backend.nodes()?;
    let pings: Vec<_> = nodes
        .iter()
        .map(|node| node.ping(backend.budget()))
        .collect();
    if pings.iter().all(Result::is_err) {
        pings[0].clone()?;
    }

    let mut findings = Vec::new();
    let mut run_ids = HashSet::new();
    let mut transaction_error = None;
    for (node, ping) in nodes.iter().zip(pings) {
        if ping.is_ok() && !backend.is_redlock() {
            match honors_watch(client, node) {
                Ok(true) => {}
                Ok(false) => {
                    let error = ignored_watch(&node.address());
                    findings.push(Finding::from_error(
                        Severity::Unsafe,
                        "unsupported proxy",
                        &error,
                    ));
                    // The other checks would describe the proxy, which may even claim to be a
                    // cluster node.
                    continue;
                }
                Err(error) => transaction_error = Some(error),
            }
        }
        let mut checks = NodeChecks::new(client, node);
        if let Err(error) = ping
            .map_err(Error::from)
            .and_then(|_| checks.run(&mut run_ids))
        {
            let problem = format!("cannot be examined: {}", error.describe(None));
            if let Some(remedy) = error.remedy()
                && let Some(hint) = error.hint()
            {
                checks.suggest(remedy, &problem, hint);
            } else {
                let remedy = "run doctor again when it is reachable without a proxy";
                checks.report(Severity::Unsafe, &problem, remedy);
            }
        }
        findings.append(&mut checks.findings);
    }
    if let Some(sentinel) = backend.sentinel() {
        // The primary was the only node to examine.
        let run_id = run_ids.iter().next().map(String::as_str);
        findings.extend(check_sentinels(client, sentinel, run_id));
    }
    findings.extend(check_majority(backend, nodes.len()));
    if let Err(finding) = probe(client) {
        findings.push(finding);
    } else if let Some(error) = transaction_error {
        findings.push(Finding::from_error(
            Severity::Advisory,
            "transactions fail",
            &error,
        ));
    }
    findings.sort_by_key(|finding| finding.severity != Severity::Unsafe);
    Ok(findings)
}

impl NodeChecks<'_> {
    fn run(&mut self, run_ids: &mut HashSet<String>) -> Result<()> {
        self.check_latency()?;
        self.check_clock()?;
        self.check_vote();
        self.check_channels();
        let Some(info) = self.query_if_allowed(&["INFO"])? else {
            return Ok(());
        };
        self.check_identity(&info, run_ids);
        self.check_version(&info);
        self.check_memory(&info);
        self.check_persistence(&info);
        self.check_first_rewrite(&info);
        if self.backend.topology_kind() == TopologyKind::Cluster {
            self.check_replication(&info);
            self.check_cluster()?;
        } else if is_cluster(&info) {
            let problem = "is a cluster node, and has only one shard's locks";
            self.suggest(Remedy::Cluster, problem, "connect with cluster()");
        } else {
            self.check_replication(&info);
        }
        Ok(())
    }
}
