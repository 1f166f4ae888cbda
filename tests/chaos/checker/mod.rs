//! Checks a history against the documented guarantees.
//!
//! Fencing tokens fix the order in which a lock's acquisitions must have taken effect, so every
//! check is a pass over the operations in that order, with no search.

mod tests;

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};
use std::ops::Range;

use test_support::secs;

use crate::history::{Commit, Damage, History, Loss, Mode, Operation, Time, micros};
use crate::worker::{PERMITS, TTL};

const MAX_UNCHECKED_PERCENT: usize = 10;
/// How much time between faults may pass without a success. An abandoned lease, a reservation and
/// a poll take 5 s, and the rest allows for a loaded machine.
const MAX_STALL: Time = micros(secs(20));
/// The gap between the server's fencing tokens, which local handoffs use.
const HANDOFF_TOKENS: u64 = 32;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Violation {
    Overlap,
    TokenOrder,
    TokenReuse,
    StaleWrite,
    UndetectedLoss,
    RepeatedJob,
    LostUpdate,
    PhantomUpdate,
    Stall,
    TooManyUnchecked,
}

#[derive(Default)]
pub(crate) struct Report {
    pub(crate) violations: Vec<(Violation, String)>,
    /// The unchecked and total operations of each workload.
    coverage: BTreeMap<String, (usize, usize)>,
    accepted_writes: usize,
    rejected_writes: usize,
    longest_stall: Time,
    details: Vec<String>,
}

pub(crate) fn check(history: &History) -> Report {
    let mut report = Report::default();
    let mut locks = BTreeMap::<&str, Vec<&Operation>>::new();
    for op in &history.operations {
        locks.entry(&op.lock).or_default().push(op);
        report.accepted_writes += usize::from(op.version.is_some());
        report.rejected_writes += usize::from(op.write_rejected);
    }
    for (lock, mut ops) in locks {
        ops.sort_by_key(|op| (op.token, op.nested));
        let losses = history.losses.iter();
        let losses: Vec<_> = losses.filter(|loss| loss.locks.contains(&lock)).collect();
        let mut checker = Checker {
            unchecked: ops.iter().map(|op| is_exposed(op, &losses)).collect(),
            ops: &ops,
            losses: &losses,
            report: &mut report,
        };
        checker.unique_tokens();
        checker.linearizability();
        checker.fenced_writes();
        checker.loss_detection();
        checker.progress(&history.calm, history.faults_ended);
        match lock {
            "job" => checker.jobs(),
            "transaction" => checker.transactions(history.counter),
            _ => {}
        }
        let unchecked = checker.unchecked.iter().filter(|&&flag| flag).count();
        let workload = lock.split(':').next().unwrap().to_owned();
        let counts = report.coverage.entry(workload).or_default();
        *counts = (counts.0 + unchecked, counts.1 + ops.len());
    }
    for (workload, (unchecked, total)) in report.coverage.clone() {
        if unchecked * 100 > total * MAX_UNCHECKED_PERCENT {
            report.add(Violation::TooManyUnchecked, (workload, unchecked, total));
        }
    }
    report
}

/// Returns the losses that happened after the server granted the lease of `op`.
fn losses_after<'a>(op: &Operation, losses: &'a [&'a Loss]) -> &'a [&'a Loss] {
    // A local handoff can be invoked after the loss, but only while the lease lasts.
    &losses[losses.partition_point(|loss| {
        op.token >= loss.max_token + HANDOFF_TOKENS || op.invoked > loss.window.end + micros(TTL)
    })..]
}

/// Whether the lease was granted before a loss and still in use when it happened.
fn is_exposed(op: &Operation, losses: &[&Loss]) -> bool {
    let next = losses_after(op, losses).first();
    next.is_some_and(|loss| loss.window.start <= op.held_until().max(op.acquired))
}

/// Returns a loss of data between `earlier` and `time`, and the time up to which writes survived.
fn rollback<'a>(earlier: &Operation, time: Time, losses: &'a [&Loss]) -> Option<(&'a Loss, Time)> {
    let losses = losses_after(earlier, losses).iter();
    let mut between = losses.take_while(|loss| loss.window.start <= time);
    between.find_map(|&loss| match loss.damage {
        Damage::Leases => None,
        Damage::WritesSince(durable) => Some((loss, durable)),
        Damage::Everything => Some((loss, 0)),
    })
}

fn is_compatible(mode: Mode, holders: &[&Operation]) -> bool {
    let permits = |op: &&Operation| match op.mode {
        Mode::Permits(count) => count,
        _ => PERMITS,
    };
    match mode {
        Mode::Exclusive => holders.is_empty(),
        Mode::Shared => holders.iter().all(|op| op.mode == Mode::Shared),
        Mode::Permits(count) => count + holders.iter().map(permits).sum::<u32>() <= PERMITS,
    }
}

/// Checks the operations on one lock.
struct Checker<'a> {
    /// In token order.
    ops: &'a [&'a Operation],
    /// Whether a loss has exempted the operation at this index from any check.
    unchecked: Vec<bool>,
    losses: &'a [&'a Loss],
    report: &'a mut Report,
}

impl Checker<'_> {
    /// Only nested guards share a token, and they always do.
    fn unique_tokens(&mut self) {
        for guards in self.ops.chunk_by(|a, b| a.token == b.token) {
            let is_inner = |op: &&Operation| op.nested && op.owner == guards[0].owner;
            if guards[0].nested || !guards[1..].iter().all(is_inner) {
                self.report.add(Violation::TokenReuse, guards);
            }
        }
    }

    /// Each acquisition takes effect before it returns, but after all those with lower tokens were
    /// invoked and all conflicting ones among them have ended.
    fn linearizability(&mut self) {
        let mut holders: Vec<&Operation> = Vec::new();
        // The earliest time at which the previous acquisition can have taken effect.
        let mut time = 0;
        for (&op, _) in self
            .ops
            .iter()
            .zip(&self.unchecked)
            .filter(|(_, skip)| !**skip)
        {
            if !op.nested {
                if time > op.acquired {
                    self.report.add(Violation::TokenOrder, (holders.last(), op));
                }
                time = time.clamp(op.invoked, op.acquired);
                holders.retain(|holder| holder.held_until() > time);
                holders.sort_by_key(|holder| holder.held_until());
                while !is_compatible(op.mode, &holders) {
                    let holder = holders.remove(0);
                    if holder.held_until() > op.acquired {
                        self.report.add(Violation::Overlap, (holder, op));
                    }
                    time = holder.held_until().min(op.acquired);
                }
            }
            holders.push(op);
        }
    }

    /// The resource accepts no write after that of a later holder, even from an exposed lease.
    fn fenced_writes(&mut self) {
        let mut writers = self.ops.to_vec();
        writers.retain(|op| op.version.is_some());
        writers.sort_by_key(|op| op.version);
        let mut latest: Option<&Operation> = None;
        for op in writers {
            if latest.is_some_and(|latest| op.acquired < latest.invoked) {
                self.report.add(Violation::StaleWrite, (latest, op));
            }
            // A local handoff after an undetected loss is late, but has an early token.
            if !is_exposed(op, self.losses) && latest.is_none_or(|it| it.invoked < op.invoked) {
                latest = Some(op);
            }
        }
    }

    /// A lease that was certainly destroyed is never extended.
    fn loss_detection(&mut self) {
        for op in self.ops {
            if let Some(loss) = losses_after(op, self.losses).first()
                && loss.damage == Damage::Everything
                && op.acquired < loss.window.start
                && op.deadline > loss.window.end + micros(TTL)
            {
                self.report.add(Violation::UndetectedLoss, (loss, op));
            }
        }
    }

    /// Successes are never far apart. The workers ensure that some follow the last fault.
    fn progress(&mut self, calm: &[Range<Time>], faults_ended: Time) {
        let successes = self.ops.iter().filter(|op| op.succeeded());
        let mut times: Vec<_> = successes.map(|op| op.updated).collect();
        times.extend([0, faults_ended]);
        times.sort_unstable();
        for (&start, &end) in times.iter().zip(&times[1..]) {
            let stall = calm[calm.partition_point(|period| period.end <= start)..]
                .iter()
                .take_while(|period| period.start < end)
                .map(|period| period.end.min(end) - period.start.max(start))
                .sum();
            self.report.longest_stall = self.report.longest_stall.max(stall);
            if stall > MAX_STALL {
                let lock = &self.ops[0].lock;
                self.report.add(Violation::Stall, (lock, start..end));
            }
        }
    }

    /// After an acknowledged completion, neither that occurrence nor an earlier one runs again.
    fn jobs(&mut self) {
        let mut completions = BTreeMap::<(u64, u64), &Operation>::new();
        for (index, &op) in self.ops.iter().enumerate() {
            let Some(occurrence) = op.occurrence else {
                continue;
            };
            for (_, done) in completions.range((occurrence, 0)..) {
                // The completion itself may have followed the loss, on the other primary.
                match rollback(done, op.acquired.max(done.updated), self.losses) {
                    Some((_, durable)) if done.updated >= durable => self.unchecked[index] = true,
                    _ => self.report.add(Violation::RepeatedJob, (done, op)),
                }
            }
            if op.completed {
                completions.insert((occurrence, op.token), op);
            }
        }
        let (runs, completed) = (self.ops.len(), completions.len());
        let summary = format!("jobs: {runs} runs, {completed} acknowledged completions");
        self.report.details.push(summary);
    }

    /// Every read of the counter, including the final one, returns what the previous holder or loss
    /// left. Hence `acknowledged - destroyed <= counter <= acknowledged + indeterminate`.
    fn transactions(&mut self, counter: u64) {
        let final_read = Operation {
            increment: Some((counter, Commit::Rejected)),
            invoked: Time::MAX,
            read_at: Time::MAX,
            ..Operation::default()
        };
        let (mut acknowledged, mut indeterminate, mut destroyed) = (0, 0, 0);
        let (mut previous, mut min, mut max) = (None, 0, 0);
        for (index, &op) in self.ops.iter().chain([&&final_read]).enumerate() {
            let Some((value, commit)) = op.increment else {
                continue;
            };
            if let Some(previous) = previous
                && let Some((loss, _)) = rollback(previous, op.read_at, self.losses)
            {
                destroyed += u64::saturating_sub(min, value);
                let start = loss.window.start;
                // A lease that was replicated can still commit on the new primary.
                let committed_later = loss.damage != Damage::Everything
                    && previous.updated.max(previous.held_until()) >= start
                    && previous.increment.is_some_and(|(read, _)| value > read);
                if previous.acquired >= start || !losses_after(op, &[loss]).is_empty() {
                    // One of the two reads may be on either side of the loss.
                    self.unchecked[index.min(self.ops.len() - 1)] = true;
                    (min, max) = (min.min(loss.counter), acknowledged + indeterminate);
                } else if !committed_later {
                    (min, max) = (loss.counter, loss.counter);
                }
            }
            if value < min {
                self.report.add(Violation::LostUpdate, (previous, op));
            } else if value > max {
                self.report.add(Violation::PhantomUpdate, (previous, op));
            }
            acknowledged += u64::from(commit == Commit::Acknowledged);
            indeterminate += u64::from(commit == Commit::Indeterminate);
            min = value + u64::from(commit == Commit::Acknowledged);
            max = value + u64::from(commit != Commit::Rejected);
            previous = Some(op);
        }
        self.report.details.push(format!(
            "transactions: {acknowledged} acknowledged, {indeterminate} indeterminate, \
             {destroyed} destroyed by injected data loss, counter {counter}"
        ));
    }
}

impl Report {
    fn add(&mut self, violation: Violation, evidence: impl Debug) {
        self.violations.push((violation, format!("{evidence:?}")));
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  operations: {} ({} fenced writes accepted, {} rejected), longest stall {} ms",
            self.coverage.values().map(|counts| counts.1).sum::<usize>(),
            self.accepted_writes,
            self.rejected_writes,
            self.longest_stall / 1000,
        )?;
        for line in &self.details {
            writeln!(f, "  {line}")?;
        }
        write!(f, "  unchecked:")?;
        for (workload, &(unchecked, total)) in &self.coverage {
            let percent = 100.0 * unchecked as f64 / total as f64;
            write!(f, " {workload} {percent:.1}% ({unchecked}/{total})")?;
        }
        Ok(())
    }
}
