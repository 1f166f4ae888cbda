//! Asks one node after another for the slot map, until an answer can be trusted.
//!
//! Any node can be frozen, so the next one is asked after a short delay, while the earlier queries
//! continue. And any node can be wrong:
//!
//! | The node | How that shows | Its answer is used |
//! |---|---|---|
//! | Is cut off, and may have missed a failover | It says that the cluster is down | If no node has anything better, or three nodes agree |
//! | Has just woken up after a failover | Its epoch is lower than that of our map | If no node has anything better |
//! | Belongs to another cluster, which has taken over its address | It lists none of the node IDs in our map | Likewise, but only if most seeds are such nodes |
//!
//! The last exception lets a client follow a cluster that has been rebuilt from scratch. One seed
//! among several is not enough: if our own nodes missed a single survey, the client would move to
//! the stranger for good, and acquire locks there that other clients hold on the real cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, unbounded};

use super::member::Member;
use super::report::Report;
use crate::error::{Delivery, Error, Result};
use crate::transport::budget::Budget;
use crate::util::clock::Clock;
use crate::util::task::{RunsOn, Task};
use crate::util::worker::recv_parked;

/// How long to wait for a node before asking the next one too.
///
/// A query is left running only after it has cost this delay, and it ends with its survey's budget.
/// That bounds the number of threads, however large the cluster is.
const NEXT_NODE_DELAY: Duration = Duration::from_millis(200);

/// How many nodes must say that the cluster is down before the rest are spared the question.
const ENOUGH_WITNESSES: usize = 3;

type Reply = (Arc<Member>, Result<Report>);

/// How far a report can be trusted. The order is from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trust {
    Unrelated,
    DownAndBehind,
    Down,
    /// Ranks above `Down`, because an isolated replica inflates its epoch with futile elections.
    /// After one map from there, all healthy nodes seem to be behind.
    Behind,
    Full,
}

impl Trust {
    fn of(report: &Report, known: &Report) -> Self {
        if !report.is_related_to(known) {
            return Self::Unrelated;
        }
        match (report.is_down, report.is_behind(known)) {
            (true, true) => Self::DownAndBehind,
            (true, false) => Self::Down,
            (false, true) => Self::Behind,
            (false, false) => Self::Full,
        }
    }
}

/// Returns the best report of the `candidates`, and its source. `known` is the previous report.
pub(super) fn run(
    candidates: &[Arc<Member>],
    known: &Report,
    clock: &Clock,
    budget: Budget,
) -> Result<(Arc<Member>, Report)> {
    let (sender, replies) = unbounded();
    let mut unasked = candidates.iter();
    let mut pending = Vec::new();
    let mut answers = Vec::new();
    let mut errors = Vec::new();
    let mut witnesses = 0;
    while witnesses < ENOUGH_WITNESSES && !budget.remaining().is_zero() {
        if let Some(member) = unasked.next() {
            // A frozen node never says that it has failed, so assume that until it answers.
            member.pass_over(clock.now());
            ask(member, budget, &sender);
            pending.push(member);
        } else if pending.is_empty() {
            break;
        }

        let pause = budget.capped_at(Instant::now() + NEXT_NODE_DELAY);
        let Some((member, reply)) = recv_parked(&replies, Some(pause.deadline())) else {
            continue;
        };
        pending.retain(|other| !Arc::ptr_eq(other, &member));
        let report = match reply {
            Ok(report) => report,
            Err(error) => {
                errors.push(error);
                continue;
            }
        };
        let trust = Trust::of(&report, known);
        match trust {
            Trust::Full => return Ok((member, report)),
            Trust::Unrelated if !member.is_seed => {
                errors.push(unrelated(&member.node.address()));
                continue;
            }
            Trust::Down => witnesses += 1,
            Trust::Unrelated | Trust::DownAndBehind | Trust::Behind => {}
        }
        answers.push((trust, member, report));
    }

    let seeds = candidates.iter().filter(|member| member.is_seed).count();
    let is_stranger = |(trust, ..): &(Trust, _, _)| *trust == Trust::Unrelated;
    // Only seeds are left among the strangers. Reject them, unless they are most of the seeds.
    let strangers = answers.iter().filter(|answer| is_stranger(answer)).count();
    if strangers <= seeds / 2 {
        for (_, member, _) in answers.extract_if(.., |answer| is_stranger(answer)) {
            errors.push(unrelated(&member.node.address()));
        }
    }
    let best = answers
        .into_iter()
        .max_by_key(|(trust, _, report)| (*trust, report.epoch));
    if let Some((_, source, report)) = best {
        return Ok((source, report));
    }
    for member in pending {
        errors.push(member.node.endpoint.timed_out(Delivery::NotApplied).error);
    }
    Err(errors
        .into_iter()
        .reduce(|first, next| first.with_nodes_of(&next))
        .unwrap_or_else(|| Error::unavailable("no time was left to ask for the slot map")))
}

/// Queries `member` on a new thread, and sends its reply to `replies`.
fn ask(member: &Arc<Member>, budget: Budget, replies: &Sender<Reply>) {
    let member = member.clone();
    let replies = replies.clone();
    Task::new().start("leasehold-query", move |runs_on| {
        let budget = match runs_on {
            RunsOn::OwnThread => budget,
            RunsOn::Caller => budget.half(),
        };
        let report = Report::fetch(&member.node, budget);
        let _ = replies.send((member, report));
    });
}

fn unrelated(address: &str) -> Error {
    Error::unavailable(format!("{address} now belongs to another cluster")).on_node(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(ids: &[&str], epoch: Option<u64>, is_down: bool) -> Report {
        Report {
            node_ids: ids.iter().map(|id| id.to_string()).collect(),
            epoch,
            is_down,
            ..Report::default()
        }
    }

    #[test]
    fn only_a_current_report_from_our_own_healthy_cluster_is_trusted_fully() {
        let known = report(&["a", "b"], Some(5), false);
        let trust = |ids, epoch, is_down| Trust::of(&report(ids, epoch, is_down), &known);
        assert_eq!(trust(&["b", "c"], Some(5), false), Trust::Full);
        assert_eq!(trust(&["b", "c"], None, false), Trust::Full);
        assert_eq!(trust(&["a", "b"], Some(4), false), Trust::Behind);
        assert_eq!(trust(&["a", "b"], Some(6), true), Trust::Down);
        assert_eq!(trust(&["a", "b"], Some(4), true), Trust::DownAndBehind);
        assert_eq!(trust(&["c", "d"], Some(9), false), Trust::Unrelated);
    }

    #[test]
    fn new_client_trusts_any_healthy_cluster() {
        let first = report(&["a"], Some(0), false);
        assert_eq!(Trust::of(&first, &Report::default()), Trust::Full);
    }
}
