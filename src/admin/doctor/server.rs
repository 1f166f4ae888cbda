//! Checks that one server is fit to store locks, whatever its place in the deployment.

use std::collections::HashSet;
use std::time::{Duration, Instant, SystemTime};

use redis::InfoDict;

use super::finding::Severity;
use super::node::NodeChecks;
use crate::admin::query;
use crate::error::{EVICTION_HINT, Remedy, Result};
use crate::protocol;
use crate::transport::Cause;

const MAX_MEDIAN_LATENCY: Duration = Duration::from_millis(10);
const MAX_CLOCK_SKEW_SECS: f64 = 1.0;
const NO_EVICTION: &str = "if this server holds no cache, set maxmemory-policy noeviction; \
    otherwise, use another server for locks, because a full cache would reject writes";

impl NodeChecks<'_> {
    pub(super) fn check_latency(&mut self) -> Result<()> {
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

    #[allow(clippy::disallowed_methods, reason = "only a diagnostic")]
    pub(super) fn check_clock(&mut self) -> Result<()> {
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
    pub(super) fn check_vote(&mut self) {
        let backend = self.backend;
        let Some(quarantine) = backend.quarantine().filter(|_| backend.is_redlock()) else {
            return;
        };
        let request = protocol::check_quarantine(quarantine).eval();
        if let Err(failure) = self.node.query(&request, backend.budget()) {
            let remedy = match failure.error.hint() {
                Some(hint) if failure.cause != Cause::Quarantined => hint,
                _ => "do not restart another node until this one votes again",
            };
            let problem = format!("cannot vote: {}", failure.error.message());
            self.report(Severity::Advisory, &problem, remedy);
        }
    }

    /// Since Redis 7, a new user has no channels, even with `~* +@all`.
    pub(super) fn check_channels(&mut self) {
        let Err(failure) = self.node.probe_channel(&*self.backend.subscription) else {
            return;
        };
        // Any other failure may come from a proxy without pub/sub, where no permission would help.
        if !failure.error.message().contains("NOPERM") {
            return;
        }
        let remedy = if failure.cause == Cause::Forbidden {
            "grant +publish +subscribe, and also &leasehold:* if the user has no channels"
        } else {
            "grant &leasehold:* to allow the channels that notify waiters"
        };
        let problem =
            "does not let this user use pub/sub, so waiters poll, and handoffs are slower";
        self.report(Severity::Advisory, problem, remedy);
    }

    /// `run_ids` identifies the servers that have been examined so far.
    pub(super) fn check_identity(&mut self, info: &InfoDict, run_ids: &mut HashSet<String>) {
        if info.get("run_id").is_some_and(|id| !run_ids.insert(id)) {
            self.report(
                Severity::Unsafe,
                "is the same server as another node (equal run_id), so it votes more than once",
                "list each server once",
            );
        }
    }

    /// Makes the checks of `INFO` that apply to primaries and replicas alike.
    pub(super) fn check_settings(&mut self, info: &InfoDict) {
        self.check_version(info);
        self.check_eviction(info);
        self.check_memory(info);
        self.check_persistence(info);
        self.check_first_rewrite(info);
    }

    fn check_version(&mut self, info: &InfoDict) {
        if version(info) < [6, 0, 0] {
            let version: String = info.get("redis_version").unwrap_or_default();
            self.report(
                Severity::Unsafe,
                &format!("has version {version}"),
                "upgrade to version 6.0 or later",
            );
        }
    }

    fn check_eviction(&mut self, info: &InfoDict) {
        let Some(policy) = info.get::<String>("maxmemory_policy") else {
            return self.check_evicted_keys(info);
        };
        if policy == "noeviction" {
            return;
        }
        let problem = format!("has the maxmemory-policy {policy}, so it may evict locks");
        // A hosted server can have a limit although it omits this field.
        if info.get("maxmemory") == Some(0_u64) {
            let problem = format!("{problem} once it gets a memory limit");
            self.report(Severity::Advisory, &problem, NO_EVICTION);
        } else {
            self.report_eviction(&problem);
        }
    }

    /// Checks a server that does not name its policy.
    fn check_evicted_keys(&mut self, info: &InfoDict) {
        if info
            .get::<u64>("evicted_keys")
            .is_some_and(|count| count > 0)
        {
            self.report_eviction("has evicted keys, so it may evict locks");
        } else {
            self.report(
                Severity::Advisory,
                "does not name its maxmemory-policy, so doctor cannot tell whether it evicts locks",
                "check in your provider's settings that the eviction policy is noeviction",
            );
        }
    }

    fn report_eviction(&mut self, problem: &str) {
        if self.backend.config.allow_eviction {
            self.report(Severity::Unsafe, problem, NO_EVICTION);
        } else {
            let problem = format!("{problem}, and leasehold acquires none there");
            self.suggest(Remedy::Eviction, &problem, EVICTION_HINT);
        }
    }

    fn check_memory(&mut self, info: &InfoDict) {
        let number = |field| info.get::<u64>(field).filter(|number| *number > 0);
        let limit = number("maxmemory").or(number("total_system_memory"));
        if number("used_memory")
            .zip(limit)
            .is_some_and(|(used, limit)| used >= limit / 10 * 9)
        {
            self.report(
                Severity::Advisory,
                "is nearly out of memory, at which point no lock can be acquired",
                "raise maxmemory, or delete keys other than locks",
            );
        }
    }
}

/// Valkey reports the version of Redis that it is based on, which is 7.2.
pub(super) fn version(info: &InfoDict) -> [u32; 3] {
    let version: String = info.get("redis_version").unwrap_or_default();
    let mut numbers = version.split('.').map(|number| number.parse().unwrap_or(0));
    [(); 3].map(|()| numbers.next().unwrap_or(0))
}
