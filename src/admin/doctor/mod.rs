//! Detects server settings that can break locks.

mod acknowledgment;
mod census;
mod cluster;
mod finding;
mod node;
mod online;
mod persistence;
mod probe;
mod redundancy;
mod replicas;
mod sentinel;
mod server;

use self::census::Census;
use self::cluster::{check_ghosts, cluster_replicas};
pub use self::finding::{Finding, Severity};
use self::node::NodeChecks;
use self::online::working_replicas;
use self::probe::{honors_watch, keys_on, probe};
use self::redundancy::check_majority;
use self::replicas::{check_replicas, replication_id};
use self::sentinel::check_sentinels;
use super::is_cluster;
use crate::backend::TopologyKind;
use crate::error::{Error, Remedy, Result};
use crate::raw::ClientHandle;
use crate::transport::Primaries;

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
    let mut census = Census::default();
    let mut transaction_error = None;
    for (node, ping) in nodes.iter().zip(pings) {
        if ping.is_ok() && !backend.is_redlock() {
            match honors_watch(client, node) {
                Ok(true) => {}
                Ok(false) => {
                    let error = Error::ignored_watch(&node.address());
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
            .and_then(|_| checks.run(&mut census))
            .and_then(|()| checks.check_acknowledgment(&*keys_on(client, node)?))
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
    match backend.primaries() {
        Ok(primaries) if let Some((service, sentinels)) = primaries.sentinels() => {
            let primary = &nodes[0];
            findings.extend(check_sentinels(
                client, service, &sentinels, primary, &census,
            ));
        }
        Ok(primaries @ Primaries::Cluster(_)) => {
            let announced = primaries.cluster_replicas(&backend.config);
            let replicas = cluster_replicas(announced, &census.cluster_nodes);
            findings.extend(check_replicas(client, replicas, &census));
            findings.extend(check_ghosts(&census.cluster_nodes));
        }
        _ => {}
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
    /// Checks a node that stores locks, and adds it to the `census`.
    fn run(&mut self, census: &mut Census) -> Result<()> {
        self.check_latency()?;
        self.check_clock()?;
        self.check_vote();
        self.check_channels();
        self.check_unasked_sentinels();
        let Some(info) = self.query_info()? else {
            return Ok(());
        };
        self.check_identity(&info, &mut census.run_ids);
        self.check_settings(&info);
        self.check_silent_replicas(&info);
        census.replication_ids.insert(replication_id(&info));
        census.working_replicas.extend(working_replicas(&info));
        if self.backend.store.kind() == TopologyKind::Cluster {
            self.check_replication(&info)?;
            self.check_cluster(census)?;
        } else if is_cluster(&info) {
            let problem = "is a cluster node, and has only one shard's locks";
            self.suggest(Remedy::Cluster, problem, "connect with cluster()");
        } else {
            self.check_replication(&info)?;
        }
        Ok(())
    }
}
