//! Snapshots of a lock's holders and waiters.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{ErrorKind, Result};
use crate::fencing::FencingToken;
use crate::participant::Participant;
use crate::protocol::{
    Inspect, LeaseEntry, LockKind, MAX_SKEW, Occupant, Owner, Question, Snapshot,
};
use crate::raw::{Predecessor, RawLock};

const MAX_FOREIGN_CHARS: usize = 60;

/// A snapshot of a lock, which may be out of date as soon as it is returned.
///
/// With the `serde` feature, durations are serialized as seconds and timestamps as Unix time.
///
/// # Examples
///
/// ```no_run
/// # let client = leasehold::Client::open("redis://127.0.0.1/")?;
/// let info = client.semaphore("uploads", 5).inspect()?;
/// for holder in &info.holders {
///     println!("PID {} on {} holds {} permits", holder.pid, holder.host, holder.permits);
/// }
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LockInfo {
    /// The name of the lock, without the namespace.
    pub name: String,
    /// The kind of the lock.
    pub kind: LockKind,
    /// The state of the lock.
    pub state: LockState,
    /// The holders, oldest first, up to [`MAX_LISTED`](Self::MAX_LISTED).
    ///
    /// The server does not see a [local handoff](crate::ClientBuilder::local_handoff), so after
    /// one, this still names the thread that originally acquired the lock.
    pub holders: Vec<Participant>,
    /// The number of holders, including those that are not listed.
    pub holder_count: u64,
    /// The waiters, in queue order, up to [`MAX_LISTED`](Self::MAX_LISTED).
    ///
    /// Threads of one client queue for a `Mutex` within their process, so a thread that is waiting
    /// behind another thread of its client is not listed.
    pub waiters: Vec<Participant>,
    /// The number of waiters, including those that are not listed. A number above
    /// [`MAX_LISTED`](Self::MAX_LISTED) may include waiters that have died.
    pub waiter_count: u64,
    /// The permit counts, if this is a semaphore that is in use.
    pub permits: Option<Permits>,
    /// The most recent fencing token that the server issued. This is `None` once the lock has been
    /// idle for so long that the server has
    /// [forgotten it](crate::guide::limits#memory).
    pub fencing_token: Option<FencingToken>,
    /// The time until the last lease expires, unless it is renewed. For a lock in cooldown or a
    /// completed job, this is the time until the cooldown or the completion expires.
    ///
    /// This is `None` if the lock is free or never expires. A lock whose key has lost its TTL stays
    /// locked until its holder renews or releases it, or you force-unlock it.
    #[cfg_attr(
        feature = "serde",
        serde(serialize_with = "crate::util::seconds::duration")
    )]
    pub expires_in: Option<Duration>,
    /// The first 60 characters of the key's value, if the lock is [foreign](LockState::Foreign).
    ///
    /// A value that looks like a JSON object, array or string is withheld, because it may be the
    /// data of a `SharedValue` and contain secrets.
    pub foreign_value: Option<String>,
    /// How the previous holder left its critical section. For a semaphore, this covers only holders
    /// of its whole limit.
    pub predecessor: Predecessor,
}

impl LockInfo {
    /// The maximum length of [`holders`](Self::holders) and of [`waiters`](Self::waiters).
    pub const MAX_LISTED: usize = 1000;

    /// Returns `true` if the lock is held, reserved, in cooldown or foreign. See [`LockState`].
    pub fn is_locked(&self) -> bool {
        use LockState::*;
        !matches!(self.state, Free | Completed | Awaited)
    }
}

/// The state of a lock in a [`LockInfo`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize),
    serde(rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum LockState {
    /// Nobody holds the lock.
    Free,
    /// The lock has at least one holder, which may be [overdue](Participant::renewal_overdue).
    Held,
    /// A mutex or job has been handed off to a waiter, which has 3 seconds to claim it.
    Reserved,
    /// The lock has been released, but stays unavailable until its
    /// [minimum hold time](crate::LockOptions::hold_at_least) has passed.
    ///
    /// Permits that are being handed off to a waiter also appear in this state for a moment.
    Cooldown,
    /// The job has completed, and is not running now.
    Completed,
    /// The key holds another library's lock or unrelated data.
    Foreign,
    /// Threads are waiting for any one of a [set of mutexes](LockKind::MutexSet).
    Awaited,
}

/// Writes the name of the state in lowercase, such as `held`.
impl fmt::Display for LockState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Free => "free",
            Self::Held => "held",
            Self::Reserved => "reserved",
            Self::Cooldown => "cooldown",
            Self::Completed => "completed",
            Self::Foreign => "foreign",
            Self::Awaited => "awaited",
        })
    }
}

/// The permit counts of a semaphore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Permits {
    /// `limit` minus the permits that are held or in cooldown, or zero if those exceed it.
    pub available: u32,
    /// The limit of the handle that acquired permits most recently. Other handles
    /// [may differ](crate::Semaphore#changing-the-limit).
    pub limit: u32,
}

pub(crate) fn inspect(lock: &RawLock) -> Result<LockInfo> {
    describe_lock(lock, super::snapshot(lock, Question::All))
}

/// Answers [`LockInfo::is_locked`] at a cost that does not depend on the size of the lock.
pub(crate) fn is_locked(lock: &RawLock) -> Result<bool> {
    let info = describe_lock(lock, super::snapshot(lock, Question::Last))?;
    Ok(info.is_locked())
}

/// Describes a lock without reading all of it. The result has no waiters. Of a lock with more than
/// a few leases, it counts the holders, and lists any one of them.
pub(crate) fn summarize(lock: &RawLock) -> Result<LockInfo> {
    let mut snapshot = match super::snapshot(lock, Question::Summary) {
        Ok(snapshot) if omits_leases(&snapshot) => snapshot,
        result => return describe_lock(lock, result),
    };
    let holders = super::snapshot(lock, Question::Holders)?;
    snapshot.leases = holders.leases;
    Ok(LockInfo {
        holder_count: holders.used,
        ..describe_lock(lock, Ok(snapshot))?
    })
}

fn omits_leases(snapshot: &Snapshot) -> bool {
    let owners = snapshot.leases.iter().filter_map(LeaseEntry::owner);
    let listed: u64 = owners.filter_map(Owner::permits).map(u64::from).sum();
    listed < snapshot.used
}

pub(super) fn describe_lock(lock: &RawLock, snapshot: Result<Snapshot>) -> Result<LockInfo> {
    let keys = lock.keys()?;
    match snapshot {
        Ok(snapshot) if snapshot.is_unanswered => inspect(lock),
        Ok(snapshot) => {
            let mut info = describe(lock.name(), keys.kind, &snapshot);
            if info.kind == LockKind::Job
                && info.state != LockState::Held
                && !snapshot.leases.iter().any(is_stuck)
                && let Some(completion) = super::stored_history(lock)?.current_completion()
            {
                info.state = LockState::Completed;
                info.expires_in = completion.expires_in;
                info.foreign_value = None;
            }
            Ok(info)
        }
        Err(error) if error.kind() == ErrorKind::KeyConflict => Ok(LockInfo {
            state: LockState::Foreign,
            ..describe(lock.name(), keys.kind, &Snapshot::default())
        }),
        Err(error) => Err(error),
    }
}

/// Returns whether a lease will not end by itself in time, so that a completion must not hide it.
fn is_stuck(lease: &LeaseEntry) -> bool {
    match lease.expires_in {
        // A reservation lasts for seconds, unless the server's clock was ahead when it was made.
        Some(left) => lease.occupant == Occupant::Reserved && left > MAX_SKEW,
        None => true,
    }
}

/// Returns the waiters for the set that starts with the mutex `first`.
pub(crate) fn inspect_set(first: &RawLock, set_id: &str) -> Result<LockInfo> {
    let gate = Inspect::new(Arc::new(first.keys()?.gate(set_id)), Question::All);
    let backend = &first.client.backend;
    let snapshot = backend.store.inspect(&gate, backend.budget());
    let snapshot = snapshot.map_err(|failure| failure.error.for_lock(first.name()))?;
    Ok(describe_set(first, &snapshot))
}

pub(super) fn describe_set(first: &RawLock, gate: &Snapshot) -> LockInfo {
    let gate = describe(first.name(), LockKind::Mutex, gate);

    // The holder of the gate is first in line.
    let mut set = describe(first.name(), LockKind::MutexSet, &Snapshot::default());
    set.waiter_count = gate.holder_count + gate.waiter_count;
    set.waiters = [gate.holders, gate.waiters].concat();
    // The gate's lease is internal. To the caller, its holder is a waiter with nothing to renew.
    for waiter in &mut set.waiters {
        waiter.renewal_overdue = false;
    }
    set.waiters.truncate(LockInfo::MAX_LISTED);
    if set.waiter_count > 0 {
        set.state = LockState::Awaited;
    }
    set
}

fn describe(name: &str, kind: LockKind, snapshot: &Snapshot) -> LockInfo {
    let leases = &snapshot.leases;
    let mut holders = Vec::new();
    for lease in leases {
        if let Occupant::Holder(holder) = &lease.occupant {
            holders.push(Participant {
                renewal_overdue: lease.is_overdue,
                ..Participant::holder(holder, kind)
            });
        }
    }
    let holder_count = holders.len() as u64;
    holders.sort_by_key(|holder| holder.since);
    holders.truncate(LockInfo::MAX_LISTED);

    let state = match leases.first().map(|lease| &lease.occupant) {
        None => LockState::Free,
        Some(_) if holder_count > 0 => LockState::Held,
        Some(Occupant::Reserved) => LockState::Reserved,
        Some(Occupant::Anonymous) if kind.is_exclusive() => LockState::Foreign,
        Some(_) => LockState::Cooldown,
    };
    LockInfo {
        name: name.to_owned(),
        kind,
        state,
        holders,
        holder_count,
        waiters: snapshot
            .waiters
            .iter()
            .map(|waiter| Participant::new(&waiter.identity, waiter.since, waiter.permits, kind))
            .collect(),
        waiter_count: snapshot.waiter_count,
        permits: snapshot
            .limit
            .filter(|_| kind == LockKind::Semaphore && !snapshot.is_idle())
            .map(|limit| Permits {
                available: snapshot.available_permits(limit),
                limit,
            }),
        fencing_token: snapshot.fencing_token,
        expires_in: leases.iter().filter_map(|lease| lease.expires_in).max(),
        foreign_value: match state {
            LockState::Foreign => preview(&leases[0].value),
            _ => None,
        },
        predecessor: Predecessor::new(snapshot.past.crash.as_ref(), kind),
    }
}

/// Withholds JSON, which is likely the data of a `SharedValue` and may be secret.
fn preview(value: &[u8]) -> Option<String> {
    if matches!(value.first(), Some(b'{' | b'[' | b'"')) {
        return None;
    }
    let text = String::from_utf8_lossy(value);
    Some(text.chars().take(MAX_FOREIGN_CHARS).collect())
}
