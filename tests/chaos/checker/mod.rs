//! Checks a history against the documented guarantees.
//!
//! Fencing tokens fix the order in which a lock's acquisitions must have taken effect, so every
//! check is a pass over the operations in that order, with no search.

mod tests;

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};
use std::ops::Range;

use test_support::secs;

use crate::chaos::history::{
    Aftermath, Commit, Damage, History, Loss, Mode, Operation, Time, micros,
};
use crate::chaos::worker::{MAX_LIMIT, TTL, hash_tag, is_queue, ttl_of};

const MAX_UNCHECKED_PERCENT: usize = 10;
/// How much time between faults may pass without a success. An abandoned lease, a reservation and
/// a poll take 5 s, and the rest allows for a loaded machine. A longer TTL adds the difference.
const MAX_STALL: Time = micros(secs(20));
/// How often one worker may overtake a queued waiter. In FIFO order it never does, but a waiter
/// rejoins at the back after a timeout or a stall, which a loaded machine can cause.
const MAX_OVERTAKES: usize = 3;
/// The gap between the server's fencing tokens, which local handoffs use.
const HANDOFF_TOKENS: u64 = 32;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Violation {
    Overlap,
    TokenOrder,
    TokenReuse,
    StaleWrite,
    UndetectedLoss,
    Unprotected,
    UnreportedLoss,
    RepeatedJob,
    LostUpdate,
    PhantomUpdate,
    Stall,
    NoRecovery,
    Overtaken,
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
    slowest_recovery: Time,
    most_overtakes: usize,
    /// The forgotten leases that were checked in full, because a cooldown protected them.
    protected: usize,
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
        let losses: Vec<_> = losses
            .filter(|loss| loss.locks.contains(&hash_tag(lock)))
            .collect();
        let mut checker = Checker {
            unchecked: ops
                .iter()
                .map(|op| exposure(op, &ops, &losses).is_some())
                .collect(),
            ops: &ops,
            losses: &losses,
            report: &mut report,
        };
        checker.unique_tokens();
        checker.linearizability();
        checker.fenced_writes();
        checker.loss_detection();
        checker.protection();
        if is_queue(lock) {
            checker.fairness();
        } else {
            checker.progress(&history.calm, history.faults_ended);
        }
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
    check_recovery(history, &mut report);
    report
}

/// Every thread soon succeeds in an operation that it began after the last fault.
fn check_recovery(history: &History, report: &mut Report) {
    for &owner in &history.survivors {
        let successes = history
            .operations
            .iter()
            .filter(|op| op.owner == owner && op.invoked >= history.faults_ended && op.succeeded());
        let Some(first) = successes.min_by_key(|op| op.acquired) else {
            report.add(Violation::NoRecovery, owner);
            continue;
        };
        let delay = calm_time(&history.calm, history.faults_ended..first.acquired);
        report.slowest_recovery = report.slowest_recovery.max(delay);
        if delay > max_stall(&first.lock) {
            report.add(Violation::NoRecovery, first);
        }
    }
}

fn max_stall(lock: &str) -> Time {
    MAX_STALL + micros(ttl_of(lock) - TTL)
}

/// Returns for how much of `range` the servers were responsive and free of faults.
fn calm_time(calm: &[Range<Time>], range: Range<Time>) -> Time {
    calm[calm.partition_point(|period| period.end <= range.start)..]
        .iter()
        .take_while(|period| period.start < range.end)
        .map(|period| period.end.min(range.end) - period.start.max(range.start))
        .sum()
}

/// Returns the losses that happened after the server granted the lease of `op`.
fn losses_after<'a>(op: &Operation, ops: &[&Operation], losses: &'a [&'a Loss]) -> &'a [&'a Loss] {
    // Only a local handoff can be invoked after the loss, and only while the lease lasts.
    let is_handoff = |loss: &Loss| {
        op.invoked <= loss.window.end + micros(ttl_of(&op.lock))
            && ops.iter().any(|first| {
                first.owner.0 == op.owner.0
                    && first.invoked <= loss.window.end
                    && (first.token + 1..first.token + HANDOFF_TOKENS).contains(&op.token)
            })
    };
    &losses[losses.partition_point(|loss| {
        op.token >= loss.max_token + HANDOFF_TOKENS
            || (op.invoked > loss.window.end && !is_handoff(loss))
    })..]
}

/// Returns the start of a loss that happened while the lease was in use, and left it unprotected.
fn exposure(op: &Operation, ops: &[&Operation], losses: &[&Loss]) -> Option<Time> {
    let mut losses = losses_after(op, ops, losses);
    if aftermath(op, losses) == Some(Aftermath::Protected) {
        losses = &losses[1..];
    }
    let start = losses.first()?.window.start;
    (start <= op.held_until().max(op.acquired)).then_some(start)
}

/// Returns what an exclusive holder has seen, if the first of its `losses` emptied the server.
fn aftermath(op: &Operation, losses: &[&Loss]) -> Option<Aftermath> {
    let is_forgotten = losses.first()?.damage == Damage::Everything;
    op.aftermath
        .filter(|_| is_forgotten && op.mode == Mode::Exclusive)
}

/// Returns a loss of data between `earlier` and `time`, and since when the writes that it may have
/// destroyed were acknowledged.
fn rollback<'a>(
    earlier: &Operation,
    time: Time,
    ops: &[&Operation],
    losses: &'a [&Loss],
) -> Option<(&'a Loss, Time)> {
    let losses = losses_after(earlier, ops, losses).iter();
    let mut between = losses.take_while(|loss| loss.window.start <= time);
    between.find_map(|&loss| match loss.damage {
        Damage::Leases => None,
        Damage::WritesSince(start) => Some((loss, start)),
        Damage::Everything => Some((loss, 0)),
    })
}

fn is_compatible(mode: Mode, holders: &[&Operation]) -> bool {
    match mode {
        Mode::Exclusive => holders.is_empty(),
        Mode::Shared => holders.iter().all(|op| op.mode == Mode::Shared),
        // A waiter is admitted when its permits are reserved, but gets its token when it claims
        // them, so a holder with a higher limit and an earlier token may have been admitted later.
        // In any order, the holders whose limits are within a bound stay within it together.
        Mode::Permits { count, limit } => {
            (limit..=MAX_LIMIT).all(|bound| count + permits_within(bound, holders) <= bound)
        }
    }
}

/// Counts the permits of the holders whose limit is at most `bound`.
fn permits_within(bound: u32, holders: &[&Operation]) -> u32 {
    let permits = |op: &&Operation| match op.mode {
        Mode::Permits { limit, .. } if limit > bound => 0,
        Mode::Permits { count, .. } => count,
        _ => bound,
    };
    holders.iter().map(permits).sum()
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
    /// invoked and all conflicting ones among them have ended. An exposed lease is checked up to
    /// the loss.
    fn linearizability(&mut self) {
        let lost_at = |op: &Operation| exposure(op, self.ops, self.losses).unwrap_or(Time::MAX);
        let held_until = |op: &Operation| op.held_until().min(lost_at(op));
        let mut holders: Vec<&Operation> = Vec::new();
        // The earliest time at which the previous acquisition can have taken effect.
        let mut time = 0;
        for &op in self.ops.iter().filter(|op| op.acquired < lost_at(op)) {
            if !op.nested {
                if time > op.acquired {
                    self.report.add(Violation::TokenOrder, (holders.last(), op));
                }
                time = time.clamp(op.invoked, op.acquired);
                holders.retain(|holder| held_until(holder) > time);
                holders.sort_by_key(|holder| held_until(holder));
                while !is_compatible(op.mode, &holders) {
                    let holder = holders.remove(0);
                    if held_until(holder) > op.acquired {
                        self.report.add(Violation::Overlap, (holder, op));
                    }
                    time = held_until(holder).min(op.acquired);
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
            if exposure(op, self.ops, self.losses).is_none()
                && latest.is_none_or(|it| it.invoked < op.invoked)
            {
                latest = Some(op);
            }
        }
    }

    /// A lease that was certainly destroyed is never extended.
    fn loss_detection(&mut self) {
        for op in self.ops {
            if let Some(loss) = losses_after(op, self.ops, self.losses).first()
                && loss.damage == Damage::Everything
                && op.acquired < loss.window.start
                && op.deadline > loss.window.end + micros(ttl_of(&op.lock))
            {
                self.report.add(Violation::UndetectedLoss, (loss, op));
            }
        }
    }

    /// A renewal that finds its lock forgotten protects it, unless a newcomer has come first. The
    /// holder has then lost its lease, and the next one hears of that.
    fn protection(&mut self) {
        for (index, &op) in self.ops.iter().enumerate() {
            let losses = losses_after(op, self.ops, self.losses);
            match aftermath(op, losses) {
                Some(Aftermath::Free) => self.report.add(Violation::Unprotected, op),
                Some(Aftermath::Protected) => {
                    self.report.protected += 1;
                    let next_loss = losses.get(1).map_or(Time::MAX, |loss| loss.window.start);
                    if let Some(next) = self.ops[index..].iter().find(|it| it.token > op.token)
                        && next.acquired < next_loss
                        && !next.follows_failure
                    {
                        self.report.add(Violation::UnreportedLoss, (op, next));
                    }
                }
                Some(Aftermath::Granted) | None => {}
            }
        }
    }

    /// Successes are never far apart. `check_recovery` covers the time after the last fault.
    fn progress(&mut self, calm: &[Range<Time>], faults_ended: Time) {
        let lock = &self.ops[0].lock;
        let successes = self.ops.iter().filter(|op| op.succeeded());
        let mut times: Vec<_> = successes.map(|op| op.updated).collect();
        times.extend([0, faults_ended]);
        times.sort_unstable();
        for (&start, &end) in times.iter().zip(&times[1..]) {
            let stall = calm_time(calm, start..end);
            self.report.longest_stall = self.report.longest_stall.max(stall);
            if stall > max_stall(lock) {
                self.report.add(Violation::Stall, (lock, start..end));
            }
        }
    }

    /// Once a holder has seen a waiter in the queue, few calls that begin later are served first.
    fn fairness(&mut self) {
        for (index, waiter) in self.ops.iter().enumerate() {
            let earlier = &self.ops[..index];
            let witnesses = earlier.iter().filter(|op| op.saw_full_queue);
            let mut sightings = witnesses.filter_map(|op| op.releasing);
            let Some(queued) = sightings.find(|&time| time > waiter.invoked) else {
                continue;
            };
            let mut overtakes = BTreeMap::<_, usize>::new();
            for op in earlier.iter().filter(|op| op.invoked > queued) {
                *overtakes.entry(op.owner).or_default() += 1;
            }
            let most = overtakes.values().copied().max().unwrap_or(0);
            self.report.most_overtakes = self.report.most_overtakes.max(most);
            if most > MAX_OVERTAKES {
                self.report.add(Violation::Overtaken, (overtakes, waiter));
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
                if self.excuses_repetition(done, op) {
                    self.unchecked[index] = true;
                } else {
                    self.report.add(Violation::RepeatedJob, (done, op));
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

    /// Whether the server that granted `op` may not have known of the completion of `done`.
    fn excuses_repetition(&self, done: &Operation, op: &Operation) -> bool {
        let lost = rollback(done, op.acquired.max(done.updated), self.ops, self.losses);
        lost.is_some_and(|(_, since)| done.updated >= since)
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
                && let Some((loss, _)) = rollback(previous, op.read_at, self.ops, self.losses)
            {
                destroyed += u64::saturating_sub(min, value);
                let start = loss.window.start;
                // A lease that was replicated can still commit on the new primary.
                let committed_later = loss.damage != Damage::Everything
                    && previous.updated.max(previous.held_until()) >= start
                    && previous.increment.is_some_and(|(read, _)| value > read);
                if previous.acquired >= start || !losses_after(op, self.ops, &[loss]).is_empty() {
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
        writeln!(
            f,
            "  after the faults: slowest recovery {} ms, most overtakes by one worker {}",
            self.slowest_recovery / 1000,
            self.most_overtakes,
        )?;
        for line in &self.details {
            writeln!(f, "  {line}")?;
        }
        writeln!(f, "  forgotten but protected: {}", self.protected)?;
        write!(f, "  unchecked:")?;
        for (workload, &(unchecked, total)) in &self.coverage {
            let percent = 100.0 * unchecked as f64 / total as f64;
            write!(f, " {workload} {percent:.1}% ({unchecked}/{total})")?;
        }
        Ok(())
    }
}
