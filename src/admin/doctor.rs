//! Detects server settings that can break locks.

use std::collections::HashSet;
use std::time::{Duration, Instant, SystemTime};

use redis::InfoDict;
use uuid::Uuid;

use super::{is_cluster, query};
use crate::backend::{Backend, Node};
use crate::error::{Error, ErrorKind, Remedy, Result};
use crate::protocol::{self, LockKind, MutexClaim};
use crate::raw::{ClientHandle, Queueing, RawLock};
use crate::wait::Wait;

const PROBE_NAME: &str = "leasehold-doctor";
const MAX_MEDIAN_LATENCY: Duration = Duration::from_millis(10);
const MAX_CLOCK_SKEW_SECS: f64 = 1.0;

/// A problem reported by [`Client::doctor`](crate::Client::doctor).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Finding {
    /// How serious the problem is.
    pub severity: Severity,
    /// The problem, including the node that it concerns.
    pub message: String,
    /// How to fix it.
    pub remedy: String,
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) recommends: Option<Remedy>,
}

/// How serious a [`Finding`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum Severity {
    /// The configuration can lose locks, grant them twice, or make acquires fail.
    Unsafe,
    /// Worth fixing, but not by itself a threat to mutual exclusion.
    Advisory,
}

pub(crate) fn doctor(client: &ClientHandle) -> Result<Vec<Finding>> {
    client.check_not_forked()?;
    let backend = &*client.backend;
    let nodes = backend.primaries()?;
    let pings: Vec<_> = nodes
        .iter()
        .map(|node| node.ping(backend.budget()))
        .collect();
    if pings.iter().all(Result::is_err) {
        pings[0].clone()?;
    }

    let mut findings = Vec::new();
    let mut run_ids = HashSet::new();
    for (node, ping) in nodes.iter().zip(pings) {
        let mut checks = NodeChecks {
            backend,
            node,
            findings: Vec::new(),
        };
        if let Err(error) = ping
            .map_err(Error::from)
            .and_then(|_| checks.run(&mut run_ids))
        {
            checks.report(
                Severity::Unsafe,
                &format!("cannot be examined: {error}"),
                "run doctor again when it is reachable without a proxy",
            );
        }
        findings.append(&mut checks.findings);
    }
    findings.extend(probe(client).err());
    findings.sort_by_key(|finding| finding.severity != Severity::Unsafe);
    Ok(findings)
}

/// Tests the ACL and the server's Lua by acquiring, renewing and releasing a lock.
fn probe(client: &ClientHandle) -> Result<(), Finding> {
    let failed = |step: &str, error: Error| Finding {
        severity: Severity::Unsafe,
        message: format!("no lock can be {step}: {}", error.message()),
        remedy: error
            .hint()
            .unwrap_or("check the client's configuration")
            .into(),
        recommends: error.remedy(),
    };
    let try_lock = |name: String| {
        let lock = RawLock::new(client, name, LockKind::Mutex);
        lock.lock(MutexClaim, Queueing::Server, &Wait::immediate())
    };
    // Each name leaves a record for a while, so a fixed one is preferred. That it is held proves
    // nothing: the holder may be another user, or an acquire that failed halfway.
    let result = match try_lock(PROBE_NAME.into()) {
        Err(error) if error.is_busy() => try_lock(format!("{PROBE_NAME}-{}", Uuid::new_v4())),
        result => result,
    };
    let guard = result.map_err(|error| failed("acquired", error))?;
    guard
        .lease()
        .renew()
        .map_err(|error| failed("renewed", error))?;
    guard.unlock().map_err(|error| failed("released", error))
}

struct NodeChecks<'a> {
    backend: &'a Backend,
    node: &'a Node,
    findings: Vec<Finding>,
}

impl NodeChecks<'_> {
    fn run(&mut self, run_ids: &mut HashSet<String>) -> Result<()> {
        self.check_latency()?;
        self.check_clock()?;
        self.check_vote();
        match query(self.backend, self.node, &["INFO"]) {
            Ok(info) => {
                self.check_identity(&info, run_ids);
                self.check_version(&info);
                self.check_memory(&info);
                self.check_persistence(&info);
                self.check_replication(&info);
                self.check_cluster(&info)
            }
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                self.report(
                    Severity::Advisory,
                    "does not let this user call INFO",
                    "grant +info to enable the remaining checks",
                );
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn check_latency(&mut self) -> Result<()> {
        let mut pings = (0..10)
            .map(|_| self.node.ping(self.backend.budget()))
            .collect::<Result<Vec<_>, _>>()?;
        pings.sort_unstable();
        if pings[5] >= MAX_MEDIAN_LATENCY {
            self.report(
                Severity::Advisory,
                &format!("is slow, with a median latency of {:.1?}", pings[5]),
                "check SLOWLOG and the network, or use a longer TTL",
            );
        }
        Ok(())
    }

    fn check_clock(&mut self) -> Result<()> {
        let start = Instant::now();
        let (seconds, micros): (f64, f64) = query(self.backend, self.node, &["TIME"])?;
        let local = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .saturating_sub(start.elapsed() / 2);
        let skew = seconds + micros / 1e6 - local.as_secs_f64();
        if skew.abs() > MAX_CLOCK_SKEW_SECS {
            self.report(
                Severity::Advisory,
                &format!("has a clock that differs from this machine's by {skew:.0} s"),
                "let NTP slew both clocks: leases expire early if the server's clock jumps forward",
            );
        }
        Ok(())
    }

    /// The probe needs only a quorum, so it does not notice a Redlock node that cannot vote.
    fn check_vote(&mut self) {
        let backend = self.backend;
        let Some(quarantine) = backend.config.quarantine().filter(|_| backend.is_redlock()) else {
            return;
        };
        let request = protocol::check_quarantine(quarantine).eval();
        if let Err(failure) = self.node.query(&request, backend.budget()) {
            self.report(
                Severity::Advisory,
                &format!("cannot vote: {}", failure.error.message()),
                "do not restart another node until this one votes again",
            );
        }
    }

    /// `run_ids` identifies the servers that have been examined so far.
    fn check_identity(&mut self, info: &InfoDict, run_ids: &mut HashSet<String>) {
        if info.get("run_id").is_some_and(|id| !run_ids.insert(id)) {
            self.report(
                Severity::Unsafe,
                "is the same server as another node (equal run_id), so it votes more than once",
                "list each server once",
            );
        }
    }

    fn check_version(&mut self, info: &InfoDict) {
        let version: String = info.get("redis_version").unwrap_or_default();
        if version
            .split('.')
            .map(|part| part.parse().unwrap_or(0))
            .lt([6, 0])
        {
            self.report(
                Severity::Unsafe,
                &format!("has version {version}"),
                "upgrade to version 6.0 or later",
            );
        }
    }

    fn check_memory(&mut self, info: &InfoDict) {
        let number = |field| info.get::<u64>(field).filter(|number| *number > 0);
        if let Some(policy) = info.get::<String>("maxmemory_policy")
            && policy != "noeviction"
        {
            self.report(
                number("maxmemory").map_or(Severity::Advisory, |_| Severity::Unsafe),
                &format!("has the maxmemory-policy {policy}, so it may evict locks"),
                "set maxmemory-policy noeviction",
            );
        }
        let limit = number("maxmemory").or(number("total_system_memory"));
        if number("used_memory")
            .zip(limit)
            .is_some_and(|(used, limit)| used >= limit / 10 * 9)
        {
            self.report(
                Severity::Advisory,
                "is nearly out of memory, at which point no lock can be acquired",
                "free memory or raise maxmemory",
            );
        }
    }

    fn check_persistence(&mut self, info: &InfoDict) {
        if info.get("aof_enabled") == Some(0) && self.backend.config.quarantine().is_none() {
            let problem = "has no append-only file, so a restart loses all locks";
            if is_cluster(info) {
                self.report(Severity::Unsafe, problem, "set appendonly yes");
            } else {
                let remedy = "set appendonly yes, or use restart_quarantine in all clients";
                self.suggest(Remedy::RestartQuarantine, problem, remedy);
            }
        }
    }

    fn check_replication(&mut self, info: &InfoDict) {
        if info.get::<String>("role").as_deref() == Some("slave") {
            let remedy = "connect to the primary, or use sentinel()";
            self.suggest(Remedy::Sentinel, "is a replica", remedy);
        }
        if info.get("connected_slaves").unwrap_or(0) == 0 {
            return;
        }
        let is_redlock = self.backend.is_redlock();
        if self.backend.config.min_replicas == 0 {
            let problem = "has replicas that may lack the latest locks after a failover";
            if is_redlock {
                let remedy = "Redlock nodes must have no replicas: remove them";
                self.report(Severity::Unsafe, problem, remedy);
            } else {
                let remedy = "use min_replicas(1), and fence your writes";
                self.suggest(Remedy::MinReplicas, problem, remedy);
            }
        }
        // INFO includes this field only while `min-replicas-to-write` is in effect.
        if !info.contains_key(&"min_slaves_good_slaves") && !is_cluster(info) && !is_redlock {
            self.report(
                Severity::Advisory,
                "would keep accepting writes after its replica is promoted",
                "set min-replicas-to-write 1 on every server (writes then fail while no replica is \
                 connected), and pause writes before SENTINEL FAILOVER: see \"Planned failover\" \
                 in the guide",
            );
        }
    }

    fn check_cluster(&mut self, info: &InfoDict) -> Result<()> {
        if is_cluster(info)
            && !query::<String>(self.backend, self.node, &["CLUSTER", "INFO"])?
                .contains("cluster_state:ok")
        {
            self.report(
                Severity::Unsafe,
                "reports that its cluster is down",
                "check CLUSTER NODES",
            );
        }
        Ok(())
    }

    fn report(&mut self, severity: Severity, problem: &str, remedy: &str) {
        self.findings.push(self.finding(severity, problem, remedy));
    }

    /// Reports an unsafe setting whose remedy the CLI words differently.
    fn suggest(&mut self, recommends: Remedy, problem: &str, remedy: &str) {
        self.findings.push(Finding {
            recommends: Some(recommends),
            ..self.finding(Severity::Unsafe, problem, remedy)
        });
    }

    fn finding(&self, severity: Severity, problem: &str, remedy: &str) -> Finding {
        Finding {
            severity,
            message: format!("{} {problem}", self.node.address()),
            remedy: remedy.to_owned(),
            recommends: None,
        }
    }
}
