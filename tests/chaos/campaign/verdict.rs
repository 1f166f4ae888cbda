//! Judges the record of a campaign.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use crate::histories::session::LIMIT;
use crate::history::shrink::groups;
use crate::history::{Call, History, HoldId, Mode, Model, Op, Outcome, Time, by_lock, judge};
use crate::ledger::Written;

/// A time in which two threads may believe that they hold the same lock, because its server has lost it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) from: Time,
    pub(super) done: Time,
    pub(super) to: Time,
    /// Whether the server lost all its locks.
    pub(super) everything: bool,
}

#[derive(Debug)]
pub(super) struct Campaign {
    pub(super) inflicted: BTreeMap<String, usize>,
    pub(super) processes: usize,
    pub(super) windows: Vec<Window>,
    /// When the last fault ended.
    pub(super) over: Time,
    pub(super) records: BTreeMap<&'static str, History>,
    pub(super) written: Vec<Written>,
}

/// Each grant sets aside this many fencing tokens, for hand-overs between the threads of a process.
const BLOCK: u64 = 32;

/// Histories are judged in parts of this many nanoseconds. A hold belongs to each part that it touches.
const PART: Time = 60_000_000_000;

fn model(kind: &str) -> Model {
    match kind {
        "mixed" | "reentrant" => Model::Reentrant,
        "rw" => Model::RwLock,
        "permits" => Model::Permits(LIMIT),
        _ => Model::Fenced,
    }
}

/// A hold with all its guards, including nested and converted ones: the positions of its operations, its lifetime, its process,
/// and its first fencing token.
struct Life {
    ops: Vec<usize>,
    from: Time,
    to: Time,
    process: u32,
    token: u64,
}

fn token(op: &Op) -> Option<u64> {
    match op.outcome {
        Outcome::Granted { token } => Some(token),
        _ => None,
    }
}

fn lives(ops: &[Op]) -> Vec<Life> {
    let guards = groups(ops);
    // Nested guards have the same fencing token.
    let mut holds = Vec::<Vec<usize>>::new();
    let mut by_token = HashMap::new();
    for guard in guards {
        let keys = guard
            .iter()
            .filter_map(|&at| Some((ops[at].owner, token(&ops[at])?)));
        let keys: Vec<_> = keys.collect();
        let known = keys.iter().find_map(|key| by_token.get(key).copied());
        let hold = known.unwrap_or(holds.len());
        match known {
            Some(hold) => holds[hold].extend(guard),
            None => holds.push(guard),
        }
        by_token.extend(keys.into_iter().map(|key| (key, hold)));
    }
    let life = |places: Vec<usize>| {
        let of_hold = || places.iter().map(|&at| &ops[at]);
        let given_back =
            |op: &Op| matches!(op.call, Call::Give { .. }) && op.outcome == Outcome::Done;
        let is_given_back = of_hold().any(given_back);
        let end = |op: &Op| match op.outcome {
            Outcome::Held { left } if !is_given_back => op.invoked + left,
            _ => op.returned.unwrap_or(op.invoked),
        };
        Life {
            from: of_hold().map(|op| op.invoked).min().unwrap_or(0),
            to: of_hold().map(end).max().unwrap_or(0),
            process: ops[places[0]].owner.process,
            token: of_hold().filter_map(token).min().unwrap_or(0),
            ops: places,
        }
    };
    holds.into_iter().map(life).collect()
}

/// A hold, its fencing token, and when its acquire was called and returned.
type Grant = (HoldId, u64, Time, Time);

/// Returns the grant if `op` acquired an exclusive lock.
fn grant(op: &Op) -> Option<Grant> {
    let (Call::Take { hold, mode } | Call::Swap { hold, mode, .. }) = op.call else {
        return None;
    };
    match op.outcome {
        Outcome::Granted { token } if mode == Mode::Exclusive => {
            Some((hold, token, op.invoked, op.returned?))
        }
        _ => None,
    }
}

/// Whether the lock of `earlier`, granted before `at`, may have been handed over to `later` in the same process.
fn is_handed_on(earlier: &Grant, later: &Grant, at: Time) -> bool {
    let process = |grant: &Grant| grant.0 >> 32;
    process(earlier) == process(later)
        && (earlier.1..earlier.1 + BLOCK).contains(&later.1)
        && earlier.1 < later.1
        && earlier.2 < at
}

impl Campaign {
    pub(super) fn judge(&self) {
        self.no_stale_write_was_accepted();
        self.tokens_rise();
        self.losses_were_known_in_time();
        self.all_go_on();
        let (mut all, mut left_out) = (0, 0);
        for (kind, ops) in &self.records {
            let clear = self.without_the_lost(lives(ops));
            all += ops.len();
            left_out += ops.len() - clear.iter().map(|life| life.ops.len()).sum::<usize>();
            let start = ops.first().map_or(0, |op| op.invoked);
            let parts = clear.iter().map(|life| (life.to - start) / PART).max();
            for part in 0..=parts.unwrap_or(0) {
                let (from, to) = (start + part * PART, start + (part + 1) * PART);
                let touches = |life: &&Life| life.from < to && life.to >= from;
                let within = clear.iter().filter(touches);
                let mut places: Vec<usize> = within.flat_map(|life| life.ops.clone()).collect();
                places.sort_unstable();
                let history: History = places.into_iter().map(|at| ops[at].clone()).collect();
                judge(&history, model(kind));
            }
        }
        // How long a server is away depends on the machine.
        assert!(
            left_out * 4 <= all,
            "{left_out} of {all} operations were not judged"
        );
    }

    /// Removes the holds during which the server lost its data, because other threads could acquire the lock then. Locks that
    /// such a holder handed over to a thread of its process are removed, too.
    fn without_the_lost(&self, mut lives: Vec<Life>) -> Vec<Life> {
        lives.sort_by_key(|life| life.from);
        let mut lost = Vec::<(u32, u64)>::new();
        lives.retain(|life| {
            let lived = |w: &Window| life.from < w.done && w.from < life.to;
            let is_next = |&(process, token): &(u32, u64)| {
                process == life.process && (token..token + BLOCK).contains(&life.token)
            };
            let is_lost = self.windows.iter().any(lived)
                || self.is_in_a_window(life.from, life.to) && lost.iter().any(is_next);
            if is_lost {
                lost.push((life.process, life.token));
            }
            !is_lost
        });
        lives
    }

    fn is_in_a_window(&self, from: Time, to: Time) -> bool {
        self.windows.iter().any(|w| from < w.to && w.from < to)
    }

    /// No write is accepted after a write of a later holder. The only exception: the later holder has a lower fencing token,
    /// because a thread of its process handed the lock over without knowing that it was lost.
    fn no_stale_write_was_accepted(&self) {
        let grants = self.records.values().flatten().filter_map(grant);
        let grants: HashMap<_, _> = grants.map(|g| (g.0, g)).collect();
        let mut latest = HashMap::new();
        let mut accepted = 0;
        for written in self.written.iter().filter(|w| w.accepted) {
            let this = grants.get(&written.hold).expect("a hold that was granted");
            let &(_, token, invoked, returned) = this;
            let last = latest.entry(&*written.lock).or_insert(*this);
            // Nested guards are one hold, and have one token.
            let is_in_order = returned >= last.2 || token == last.1;
            // Looks at all grants, so it is only called when necessary.
            let was_lost = || {
                token > last.1
                    && self.is_in_a_window(last.2, last.3)
                    && grants
                        .values()
                        .any(|before| is_handed_on(before, last, returned))
            };
            assert!(
                is_in_order || was_lost(),
                "{}: {this:x?} wrote after {last:x?}, which acquired the lock later; losses: {:x?}",
                written.lock,
                self.windows
            );
            if invoked > last.2 {
                *last = *this;
            }
            accepted += 1;
        }
        assert!(accepted > 50, "only {accepted} writes");
    }

    /// Fencing tokens rise, also after a loss of data. The only exception is a thread that hands over a lock without knowing that
    /// it is lost.
    fn tokens_rise(&self) {
        for ops in self.records.values() {
            for (lock, ops) in by_lock(ops) {
                let mut grants: Vec<_> = ops.iter().filter_map(grant).collect();
                let mut returned = grants.clone();
                grants.sort_unstable_by_key(|&(_, _, invoked, _)| invoked);
                returned.sort_unstable_by_key(|&(_, _, _, returned)| returned);
                let (mut before, mut highest) = (returned.into_iter().peekable(), 0);
                for (hold, token, invoked, end) in grants {
                    while let Some((_, earlier, _, _)) = before.next_if(|g| g.3 < invoked) {
                        highest = highest.max(earlier);
                    }
                    // A nested guard has the same token.
                    let rises = token >= highest || self.is_in_a_window(invoked, end);
                    assert!(rises, "{lock}: {hold:x} got {token} after {highest}");
                }
            }
        }
    }

    /// After a loss of all data, no thread believes that it holds a lock when its lease is over.
    fn losses_were_known_in_time(&self) {
        let all = self.windows.iter().filter(|w| w.everything);
        let lives: Vec<_> = self.records.values().map(|ops| (ops, lives(ops))).collect();
        for window in all {
            for (ops, lives) in &lives {
                for life in lives {
                    let had_it = |op: &&Op| {
                        op.is_granted() && op.returned.is_some_and(|at| at < window.from)
                    };
                    let mut ops = life.ops.iter().map(|&at| &ops[at]);
                    if !ops.clone().any(|op| had_it(&op)) {
                        continue;
                    }
                    let believes = |op: &&Op| {
                        matches!(op.outcome, Outcome::Held { .. }) && op.invoked > window.to
                    };
                    if let Some(op) = ops.find(believes) {
                        let late = op.invoked - window.done;
                        panic!("still held {late} ns after its loss: {op}");
                    }
                }
            }
        }
    }

    /// After the last fault, each kind of lock can be acquired again when the leases of killed processes have expired.
    fn all_go_on(&self) {
        for (kind, from, pause) in self.pauses() {
            // A lease, a reservation and a poll take 5 s. The rest is for a busy machine.
            let bound = 20_000_000_000;
            assert!(
                pause < bound,
                "{kind}: {pause} ns\n{}",
                self.around(kind, from, from.saturating_add(pause))
            );
        }
    }

    /// The operations on this kind of lock in that time.
    fn around(&self, kind: &str, from: Time, to: Time) -> String {
        let lived =
            |op: &&Op| op.invoked < to && op.returned.is_none_or(|at| at + 1_000_000_000 > from);
        let ops = self.records[kind].iter().filter(lived);
        let told = ops.map(|op| {
            let after = |at: Time| i128::from(at) / 1_000_000 - i128::from(from) / 1_000_000;
            let returned = op.returned.map(after);
            format!("{:+} to {returned:+?} ms: {op}\n", after(op.invoked))
        });
        told.collect()
    }

    /// How long it took until each kind of lock was acquired again, and since when. The time begins with the first attempt,
    /// because all processes may have been killed at the end.
    fn pauses(&self) -> impl Iterator<Item = (&'static str, Time, Time)> {
        self.records.iter().map(|(kind, ops)| {
            // Upgrades don't count, because their threads hold the lock already.
            let asks = ops.iter().filter(|op| {
                matches!(op.call, Call::Take { .. }) && op.returned.is_some_and(|at| at > self.over)
            });
            let asked = asks.clone().map(|op| op.invoked).min();
            let from = self.over.max(asked.unwrap_or(0));
            let granted = asks.filter(|op| op.is_granted());
            let next = granted.filter_map(|op| op.returned);
            (*kind, from, next.min().unwrap_or(Time::MAX) - from)
        })
    }
}

impl fmt::Display for Campaign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (what, times) in &self.inflicted {
            writeln!(f, "{times:>8} {what}")?;
        }
        let ops = || self.records.values().flatten();
        let refused = self.written.iter().filter(|w| !w.accepted).count();
        let lost = ops().filter(|op| op.outcome == Outcome::Over).count();
        writeln!(f, "{:>8} processes", self.processes)?;
        writeln!(f, "{:>8} operations", ops().count())?;
        let granted = ops().filter(|op| op.is_granted()).count();
        writeln!(f, "{granted:>8} acquisitions")?;
        writeln!(f, "{lost:>8} operations that found their hold lost")?;
        writeln!(
            f,
            "{:>8} writes, {refused} of them refused",
            self.written.len()
        )?;
        for (kind, _, pause) in self.pauses() {
            writeln!(
                f,
                "{:>8} ms until {kind} was granted again",
                pause / 1_000_000
            )?;
        }
        Ok(())
    }
}
