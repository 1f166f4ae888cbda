//! Checks whether a model allows the operations of a history in some order, each at one moment between its call and its return.
//! This is the algorithm of Wing and Gong. The search goes through all calls and returns in the order of time. It keeps all
//! situations that are possible at that time: the state of the lock, and which of the open operations have taken effect. When an
//! operation returns, only the situations remain in which it has taken effect. If none remains, the history is impossible.
//!
//! Two rules keep the number of situations small. An operation takes effect only when an operation that returns needs it, because
//! no difference is visible before. And where tokens must rise, they give the order of the acquisitions.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::model::State;
use super::shrink::shrink;
use super::{Call, HoldId, Mode, Model, Op, Outcome, Owner, Time, Violation};

/// The search gives up at this many situations.
const MOST: usize = 300_000;

/// An operation with a known effect.
#[derive(Clone, Copy, Debug)]
pub(crate) enum What {
    /// `rank` is the position of the token among all tokens.
    Take {
        hold: HoldId,
        mode: Mode,
        rank: usize,
    },
    Swap {
        from: HoldId,
        hold: HoldId,
        mode: Mode,
        rank: usize,
    },
    Give {
        hold: HoldId,
    },
    Confirm {
        hold: HoldId,
    },
    /// The hold ended before this operation returned.
    Over {
        hold: HoldId,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub(crate) owner: Owner,
    pub(crate) what: What,
    invoked: Time,
    returned: Time,
    /// The position of the operation in the history.
    op: usize,
}

/// A hold without a confirmed release. It ends at a moment that the history does not tell.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loose {
    /// The earliest moment at which it may have ended.
    pub(crate) from: Time,
    /// Whether that moment is the last known end of its lease. Otherwise it is the call of an unconfirmed release.
    pub(crate) by_lease: bool,
    /// The time of its last operation.
    silent: Time,
}

/// The holds that may end without a release. Guards of one thread with one token are nested, and end together.
pub(crate) fn loose(history: &[Op]) -> BTreeMap<HoldId, Loose> {
    let mut keys = BTreeMap::new();
    for op in history {
        if let Some(token) = token(op) {
            keys.insert(op.hold(), (op.owner, token));
        }
    }
    let mut given_back = BTreeSet::new();
    let mut ends = BTreeMap::new();
    for op in history {
        let hold = match op.call {
            Call::Swap { from, .. } => from,
            _ => op.hold(),
        };
        if matches!(op.call, Call::Swap { .. }) && op.is_granted() || op.outcome == Outcome::Done {
            given_back.insert(hold);
        }
        for hold in [hold, op.hold()] {
            if let Some(key) = keys.get(&hold) {
                let end = ends.entry(*key).or_insert(Loose {
                    from: 0,
                    by_lease: true,
                    silent: 0,
                });
                end.hear_of(op);
            }
        }
    }
    keys.retain(|hold, _| !given_back.contains(hold));
    keys.into_iter()
        .map(|(hold, key)| (hold, ends[&key]))
        .collect()
}

impl Loose {
    fn hear_of(&mut self, op: &Op) {
        self.silent = self.silent.max(op.returned.unwrap_or(op.invoked));
        match (op.call, op.outcome) {
            (Call::Check { .. }, Outcome::Held { left }) if self.by_lease => {
                self.from = self.from.max(op.invoked + left);
            }
            // The server may have executed the request, although the client got no confirmation.
            (Call::Give { .. } | Call::Swap { .. }, Outcome::Unsure | Outcome::Over)
                if op.invoked < self.from =>
            {
                self.from = op.invoked;
                self.by_lease = false;
            }
            _ => {}
        }
    }
}

/// The operations with a known effect. An acquire that failed or never returned can only delay others, so it explains nothing.
fn steps(history: &[Op], model: Model) -> Vec<Step> {
    let tokens: BTreeSet<u64> = history.iter().filter_map(token).collect();
    let tokens: Vec<u64> = tokens.into_iter().collect();
    let rank = |op: &Op| match token(op) {
        Some(token) if model.has_tokens() => tokens.binary_search(&token).unwrap_or(0),
        _ => 0,
    };
    let mut steps = Vec::new();
    for (place, op) in history.iter().enumerate() {
        let rank = rank(op);
        let what = match (op.call, op.outcome) {
            (Call::Take { hold, mode }, Outcome::Granted { .. }) => What::Take { hold, mode, rank },
            (Call::Swap { from, hold, mode }, Outcome::Granted { .. }) => What::Swap {
                from,
                hold,
                mode,
                rank,
            },
            (Call::Give { hold }, Outcome::Done) => What::Give { hold },
            (Call::Check { hold }, Outcome::Held { .. }) => What::Confirm { hold },
            (Call::Give { hold } | Call::Check { hold }, Outcome::Over) => What::Over { hold },
            (Call::Swap { from, .. }, Outcome::Over) => What::Over { hold: from },
            _ => continue,
        };
        steps.push(Step {
            owner: op.owner,
            what,
            invoked: op.invoked,
            returned: op.returned.unwrap_or(Time::MAX),
            op: place,
        });
    }
    steps
}

fn token(op: &Op) -> Option<u64> {
    match op.outcome {
        Outcome::Granted { token } => Some(token),
        _ => None,
    }
}

/// A situation: the state, and which of the open steps have taken effect.
type Situation = (State, BTreeSet<usize>);

struct Search {
    model: Model,
    steps: Vec<Step>,
    loose: BTreeMap<HoldId, Loose>,
    open: Vec<usize>,
    situations: HashSet<Situation>,
}

/// Checks the history of one lock against its model.
///
/// # Errors
///
/// The smallest part of the history that the model does not allow.
pub(crate) fn check(history: &[Op], model: Model) -> Result<(), Violation> {
    let Some(at) = stuck_at(history, model) else {
        return Ok(());
    };
    let excerpt = shrink(history, at, |part| stuck_at(part, model).is_some());
    let last = stuck_at(&excerpt, model).map_or(String::new(), |at| excerpt[at].to_string());
    Err(Violation {
        what: format!(
            "no order of these operations is possible for a {model:?}. This result can't be explained: {last}"
        ),
        excerpt,
    })
}

/// The first operation with an impossible result.
fn stuck_at(history: &[Op], model: Model) -> Option<usize> {
    let steps = steps(history, model);
    let mut events: Vec<(Time, bool, usize)> = Vec::new();
    for (i, step) in steps.iter().enumerate() {
        events.push((step.invoked, false, i));
        events.push((step.returned, true, i));
    }
    events.sort_unstable();
    let mut search = Search {
        model,
        steps,
        loose: loose(history),
        open: Vec::new(),
        situations: HashSet::from([(State::new(model), BTreeSet::new())]),
    };
    for (time, is_return, i) in events {
        search.settle(time);
        if !is_return {
            search.open.push(i);
            continue;
        }
        search.require(i);
        if search.situations.is_empty() {
            return Some(search.steps[i].op);
        }
    }
    None
}

impl Search {
    /// Ends the holds that must have ended by now. No later operation concerns them, so ending them only lets other holders in.
    fn settle(&mut self, now: Time) {
        let over = |l: &Loose| l.from.max(l.silent) < now;
        if !self.loose.values().any(over) {
            return;
        }
        let gone = self.loose.iter().filter(|(_, l)| over(l));
        let gone: BTreeSet<HoldId> = gone.map(|(hold, _)| *hold).collect();
        let before = std::mem::take(&mut self.situations);
        for (mut state, done) in before {
            for &hold in &gone {
                state.lose(hold);
            }
            self.situations.insert((state, done));
        }
        self.loose.retain(|hold, _| !gone.contains(hold));
    }

    /// Keeps the situations in which step `i`, which returns now, has taken effect.
    fn require(&mut self, i: usize) {
        let now = self.steps[i].returned;
        let mut seen = HashSet::new();
        let mut stack: Vec<Situation> = self.situations.drain().collect();
        while let Some((state, mut done)) = stack.pop() {
            if done.remove(&i) {
                self.situations.insert((state, done));
                continue;
            }
            assert!(seen.len() < MOST, "too many situations to look through");
            if !seen.insert((state.clone(), done.clone())) {
                continue;
            }
            for &next in self.open.iter().filter(|&next| !done.contains(next)) {
                if let Some(after) = state.after(&self.steps[next], self.model) {
                    let mut done = done.clone();
                    done.insert(next);
                    stack.push((after, done));
                }
            }
            for hold in state.holds() {
                if self.loose.get(&hold).is_some_and(|l| l.from <= now) {
                    let mut after = state.clone();
                    after.lose(hold);
                    stack.push((after, done.clone()));
                }
            }
        }
        self.open.retain(|&open| open != i);
    }
}
