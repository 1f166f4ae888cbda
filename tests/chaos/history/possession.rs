//! A second check of a history, which needs no order of the operations. Each holder held the lock at least from the return of its
//! acquire until its last successful check. If the hold was lost or has no further operations, it lasted at least until the end
//! of its lease. Holders that exclude each other must not overlap.

use super::check::loose;
use super::{Call, HoldId, Mode, Model, Op, Outcome, Owner, Time, Violation};

struct Stay {
    hold: HoldId,
    owner: Owner,
    mode: Mode,
    token: u64,
    from: Time,
    to: Time,
}

/// # Errors
///
/// The operations of the holders that overlap.
pub(crate) fn check(history: &[Op], model: Model) -> Result<(), Violation> {
    let limit = match model {
        Model::Permits(limit) => Some(limit),
        _ => None,
    };
    let mut inside: Vec<Stay> = Vec::new();
    for stay in stays(history) {
        inside.retain(|other| other.to > stay.from);
        inside.push(stay);
        if let Some(what) = conflict(&inside, limit) {
            let is_inside = |op: &&Op| inside.iter().any(|s| op.hold() == s.hold);
            return Err(Violation {
                what,
                excerpt: history.iter().filter(is_inside).cloned().collect(),
            });
        }
    }
    Ok(())
}

/// Whether the last holder in the list overlaps with a holder that excludes it.
fn conflict(inside: &[Stay], limit: Option<u32>) -> Option<String> {
    let (last, others) = inside.split_last()?;
    let nested = |other: &Stay| (other.owner, other.token) == (last.owner, last.token);
    let excluded = |other: &&Stay| {
        (last.mode == Mode::Exclusive || other.mode == Mode::Exclusive) && !nested(other)
    };
    if let Some(other) = others.iter().find(excluded) {
        let who = |s: &Stay| format!("p{}/t{} with {:x}", s.owner.process, s.owner.thread, s.hold);
        return Some(format!(
            "held at the same time: {} and {}, for {} ns or more",
            who(other),
            who(last),
            other.to.min(last.to) - last.from
        ));
    }
    let weight = |s: &Stay| match s.mode {
        Mode::Permits(n) => n,
        _ => 0,
    };
    let used: u32 = inside.iter().map(weight).sum();
    let limit = limit?;
    (used > limit).then(|| format!("{used} permits taken at the same time, of {limit}"))
}

/// The holds in the order of their beginnings, without empty ones.
fn stays(history: &[Op]) -> Vec<Stay> {
    let loose = loose(history);
    let mut stays: Vec<Stay> = history.iter().filter_map(beginning).collect();
    stays.sort_by_key(|stay| stay.hold);
    for op in history {
        if let (Call::Check { hold }, Outcome::Held { .. }) = (op.call, op.outcome)
            && let Ok(i) = stays.binary_search_by_key(&hold, |stay| stay.hold)
        {
            stays[i].to = stays[i].to.max(op.invoked);
        }
    }
    for stay in &mut stays {
        if let Some(end) = loose.get(&stay.hold).filter(|end| end.by_lease) {
            stay.to = stay.to.max(end.from);
        }
    }
    stays.retain(|stay| stay.to > stay.from);
    stays.sort_by_key(|stay| stay.from);
    stays
}

fn beginning(op: &Op) -> Option<Stay> {
    let (hold, mode) = match op.call {
        Call::Take { hold, mode } | Call::Swap { hold, mode, .. } => (hold, mode),
        _ => return None,
    };
    let Outcome::Granted { token } = op.outcome else {
        return None;
    };
    let from = op.returned?;
    Some(Stay {
        hold,
        owner: op.owner,
        mode,
        token,
        from,
        to: from,
    })
}
