//! The losses that the guide admits under "What a failover can still lose", as predicates.
//!
//! They look only at what has happened to the servers and at when the client has written, never at
//! what the client believes. Each is at most as wide as the guide's words.

use crate::Ms;
use crate::plan::{Info, Promotion};
use crate::run::Report;
use crate::servers::Promoted;

/// The guide's runbook waits this long between a sync and a failover.
pub(crate) const SETTLING_TIME: Ms = 5000;
const MEMORY: Ms = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    /// The address moves more than two seconds after the promotion.
    LateSwitch,
    /// Behind one address, the client starts between the promotion and the switch.
    NewClient,
    /// A replica that the client does not know of connects within two seconds of the promotion.
    Newcomer,
    /// The promoted replica has only just caught up, and lacks what was on its way to it.
    Lag,
    /// A replica that has fallen behind twice within a minute is promoted, and lags or is cut off.
    Backoff,
    /// A replica catches up around a promotion that ends no link that the client can see.
    UnseenRecovery,
    /// The same, for one that has caught up earlier, while the client has been idle.
    IdleRecovery,
    /// More than eight links have ended, each within a minute of the previous one.
    Flapping,
}

/// Returns the first limit that explains the `lost` writes of `promoted`.
pub(crate) fn explain(report: &Report, promoted: &Promoted, lost: &[Ms]) -> Option<Limit> {
    let loss = Loss {
        report,
        promoted,
        lost,
    };
    let limits = [
        (Limit::LateSwitch, promoted.failover.delay > 2000),
        (Limit::NewClient, loss.has_new_client()),
        (Limit::Newcomer, loss.has_newcomer()),
        (Limit::Lag, loss.is_only_lag() && loss.has_just_caught_up()),
        (
            Limit::Backoff,
            (loss.is_only_lag() || loss.is_unseen()) && loss.has_lapsed_twice(),
        ),
        (
            Limit::UnseenRecovery,
            loss.is_unseen() && loss.has_recent_recovery(),
        ),
        (
            Limit::IdleRecovery,
            loss.is_unseen() && loss.has_idle_recovery(),
        ),
        (Limit::Flapping, loss.has_streak()),
    ];
    limits
        .into_iter()
        .find_map(|(limit, applies)| applies.then_some(limit))
}

struct Loss<'a> {
    report: &'a Report,
    promoted: &'a Promoted,
    lost: &'a [Ms],
}

impl Loss<'_> {
    /// The time until the client can know of the failover.
    fn end(&self) -> Ms {
        self.promoted.known_at() + 500 + self.report.plan.rtt
    }

    /// Whether the client has had a write confirmed that began and ended in this span.
    fn has_written(&self, from: Ms, to: Ms) -> bool {
        let mut writes = self.report.writes.iter();
        writes.any(|it| it.confirmed.is_some() && it.began_at >= from && it.ended_at <= to)
    }

    fn has_new_client(&self) -> bool {
        self.report.plan.topology.has_one_address()
            && !self.has_used_the_primary_by(self.promoted.at)
    }

    fn has_used_the_primary_by(&self, time: Ms) -> bool {
        let mut writes = self.report.writes.iter();
        writes.any(|write| {
            let is_there = |(server, at)| server == self.promoted.old_primary && at <= time;
            write.confirmed.is_some_and(is_there)
        })
    }

    /// A replica is unknown unless the client has written while it was in sync, within a minute.
    /// The client counts replicas, so a new one can also take the place of one that is down.
    fn has_newcomer(&self) -> bool {
        let log = &self.report.log;
        let has_substitute = log.arrivals.iter().any(|&(at, replica)| {
            replica > self.report.plan.replicas && at <= self.end() && at + MEMORY > self.end()
        });
        let is_known = |arrived_at: Ms, replica: usize| {
            let before = |&&(at, server): &&(Ms, usize)| server == replica && at <= arrived_at;
            let (Some(&(recovered_at, _)), Some(&(lapsed_at, _))) = (
                log.recoveries.iter().rfind(before),
                log.lapses.iter().rfind(before),
            ) else {
                return false;
            };
            lapsed_at + MEMORY > self.end()
                && self.has_written(recovered_at + 1500, lapsed_at)
                && self.has_used_the_primary_by(lapsed_at)
        };
        let span = self.promoted.at - 2000..=self.end();
        let mut arrivals = log.arrivals.iter();
        arrivals
            .any(|&(at, replica)| span.contains(&at) && (has_substitute || !is_known(at, replica)))
    }

    /// Whether the replica was still linked when each lost write was applied.
    fn is_only_lag(&self) -> bool {
        let unlinked_at = self.promoted.at + self.promoted.lag;
        self.lost.iter().all(|&time| time <= unlinked_at)
    }

    fn has_just_caught_up(&self) -> bool {
        let span = self.promoted.at - SETTLING_TIME..=self.promoted.at + self.promoted.lag;
        let mut recoveries = self.report.log.recoveries.iter();
        recoveries.any(|(at, _)| span.contains(at))
    }

    fn has_lapsed_twice(&self) -> bool {
        let span = self.promoted.at - MEMORY - SETTLING_TIME..=self.promoted.at;
        let lapses = self.report.log.lapses.iter();
        lapses.filter(|(at, _)| span.contains(at)).count() >= 2
    }

    fn is_unseen(&self) -> bool {
        self.report.plan.info != Info::Listed
            || self.promoted.failover.promotion == Promotion::Partitioned
    }

    fn has_recent_recovery(&self) -> bool {
        let span = self.promoted.at - SETTLING_TIME..=self.end();
        let mut recoveries = self.report.log.recoveries.iter();
        recoveries.any(|(at, _)| span.contains(at))
    }

    fn has_idle_recovery(&self) -> bool {
        let recoveries = self.report.log.recoveries.iter().map(|&(at, _)| at);
        let latest = recoveries.filter(|&at| at <= self.promoted.at).max();
        latest.is_some_and(|at| !self.has_written(at + 1000, self.promoted.at - 1000))
    }

    fn has_streak(&self) -> bool {
        let departures = self.report.log.departures.iter();
        let mut earlier = departures.filter(|&&at| at <= self.end()).rev();
        let mut later = self.end();
        let is_close = |at: &Ms| std::mem::replace(&mut later, *at) - at < MEMORY + SETTLING_TIME;
        earlier.by_ref().copied().take_while(is_close).count() > 8
    }
}
