//! Describes locks, their holders and their waiters.

use std::time::Duration;

use leasehold::Predecessor;
use leasehold::inspect::{JobStatus, LockInfo, LockKind, LockState, Participant};

use super::text::escape;
use super::time::{age, rounded, time_and_age, timestamp};
use super::{attempt, status};

pub(crate) const HEADERS: [&str; 7] = [
    "NAME",
    "KIND",
    "HOLDER",
    "HELD FOR",
    "TTL LEFT",
    "WAITERS",
    "FENCING TOKEN",
];

/// Returns a phrase such as `held by backup@db1/4711/main since 2026-12-17T03:00:00Z (5m 3s)`.
pub(crate) fn summary(info: &LockInfo) -> String {
    if let Some(first) = info.holders.first() {
        return format!(
            "held by {} since {}",
            holders(info),
            time_and_age(first.since)
        );
    }
    match (info.state, &info.foreign_value) {
        (LockState::Reserved, _) => "reserved for the next waiter".into(),
        (LockState::Cooldown, _) => match info.expires_in {
            Some(left) => format!("in cooldown for another {}", rounded(left)),
            None => "in a cooldown that never ends".into(),
        },
        (LockState::Foreign, Some(value)) => format!("another program's key with value {value:?}"),
        (LockState::Foreign, None) => "another program's key".into(),
        (state, _) => state.to_string(),
    }
}

/// Names the first listed holder and counts the others. Without one, falls back to the state.
fn holders(info: &LockInfo) -> String {
    let mut text = match info.holders.first() {
        Some(first) => escape(first),
        None => format!("({})", info.state),
    };
    if info.holder_count > 1 {
        text += &format!(" and {} more", info.holder_count - 1);
    }
    let overdue = info.holders.iter().filter(|holder| holder.renewal_overdue);
    match overdue.count() {
        0 => {}
        _ if info.holder_count == 1 => text += " (renewal overdue)",
        count if info.holder_count > info.holders.len() as u64 => {
            text += &format!(" (renewal overdue for at least {count} of them)");
        }
        count => text += &format!(" (renewal overdue for {count} of them)"),
    }
    if let Some(permits) = info.permits {
        text += &format!(" ({} of {} permits free)", permits.available, permits.limit);
    }
    text
}

/// Returns the time until a lock expires, or `None` if that does not apply.
fn time_left(info: &LockInfo) -> Option<String> {
    match info.expires_in {
        Some(left) => Some(rounded(left)),
        None if info.is_locked() && info.state != LockState::Foreign => Some("never".into()),
        None => None,
    }
}

/// Returns a lock's cells in the order of [`HEADERS`].
pub(crate) fn row(info: &LockInfo) -> [String; 7] {
    let duration = |d: Option<Duration>| d.map_or("-".into(), rounded);
    [
        escape(&info.name),
        info.kind.to_string(),
        holders(info),
        duration(info.holders.first().map(|holder| age(holder.since))),
        time_left(info).unwrap_or("-".into()),
        match info.waiters.first() {
            Some(first) => format!("{} (first: {})", info.waiter_count, escape(first)),
            None => info.waiter_count.to_string(),
        },
        info.fencing_token
            .map_or("-".into(), |token| token.to_string()),
    ]
}

/// Formats a lock with one line per known property, holder and waiter.
pub(crate) fn details(info: &LockInfo, job: Option<&JobStatus>) -> String {
    let state = match (info.state, info.expires_in) {
        (LockState::Foreign, None) => {
            "foreign (unrelated data, or a lock that never expires)".into()
        }
        (state, _) => state.to_string(),
    };
    let permits = info
        .permits
        .map(|permits| format!("{} of {} free", permits.available, permits.limit));
    let earlier_failure = job.and_then(|job| {
        let failure = job.last_failure.as_ref();
        failure.filter(|failure| **failure != job.last_attempt)
    });
    let crash = Some(&info.predecessor).filter(|previous| !previous.is_clean());
    let mut rows = vec![
        ("name", Some(info.name.clone())),
        ("kind", Some(info.kind.to_string())),
        ("state", Some(job.map_or(state, status::state))),
        ("value", info.foreign_value.clone()),
        ("expires in", time_left(info)),
        (
            "fencing token",
            info.fencing_token.map(|token| token.to_string()),
        ),
        ("permits", permits),
        ("last success", job.map(status::last_success)),
        (
            "last attempt",
            job.map(|job| attempt::summary(&job.last_attempt)),
        ),
        ("last failure", earlier_failure.map(attempt::summary)),
        (
            "next occurrence",
            job.and_then(|job| job.next_occurrence).map(timestamp),
        ),
        ("unfinished work", crash.map(Predecessor::to_string)),
    ];
    for (role, listed, count) in [
        ("holder", &info.holders, info.holder_count),
        ("waiter", &info.waiters, info.waiter_count),
    ] {
        for participant in listed {
            rows.push((role, Some(describe_participant(participant, info.kind))));
        }
        let unlisted = count.saturating_sub(listed.len() as u64);
        rows.push(("", (unlisted > 0).then(|| format!("and {unlisted} more"))));
    }
    rows.into_iter()
        .filter_map(|(property, value)| Some(format!("{property:<16}{}\n", escape(value?))))
        .collect()
}

fn describe_participant(participant: &Participant, kind: LockKind) -> String {
    let mut text = format!("{participant} since {}", time_and_age(participant.since));
    if participant.renewal_overdue {
        text += ", renewal overdue";
    }
    match kind {
        LockKind::RwLock if participant.shared => format!("{text}, read"),
        LockKind::RwLock => format!("{text}, write"),
        LockKind::Semaphore => format!("{text}, permits: {}", participant.permits),
        LockKind::Mutex if participant.shared => format!("{text}, read"),
        _ => text,
    }
}
