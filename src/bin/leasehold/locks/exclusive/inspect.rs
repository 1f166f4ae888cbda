//! Presents the pair as one lock.

use leasehold::inspect::{LockInfo, LockKind, Participant};
use leasehold::{Client, Predecessor, Result};

use crate::locks::kind::{Kind, inspect_each_kind};

/// Lists the locks that are in use and match `pattern`.
pub(crate) fn list(client: &Client, pattern: &str) -> Result<Vec<LockInfo>> {
    client.list(pattern).map(merge_pairs)
}

/// Like [`inspect_each_kind`], but returns one entry for the two halves of an exclusive lock.
pub(crate) fn inspect(client: &Client, name: &str) -> Result<Vec<LockInfo>> {
    let locks = inspect_each_kind(client, name)?;
    Ok(merge_pairs(locks.into_iter().map(|(_, info)| info)))
}

/// Inspects the lock that a run of this `kind` waits for.
pub(crate) fn inspect_blocker(client: &Client, kind: Kind, name: &str) -> Result<LockInfo> {
    find_blocker(client, kind, |kind| kind.inspect(client, name))
}

/// Like [`inspect_blocker`], but leaves out the waiters and most holders.
pub(crate) fn summarize_blocker(client: &Client, kind: Kind, name: &str) -> Result<LockInfo> {
    find_blocker(client, kind, |kind| kind.summarize(client, name))
}

/// An exclusive run also waits for readers.
fn find_blocker(
    client: &Client,
    kind: Kind,
    describe: impl Fn(Kind) -> Result<LockInfo>,
) -> Result<LockInfo> {
    if kind == Kind::Mutex && Kind::RwLock.is_supported(client) {
        let rw_lock = describe(Kind::RwLock)?;
        if rw_lock.holder_count > 0 {
            return Ok(rw_lock);
        }
    }
    describe(kind)
}

/// How far the holder of a mutex has come toward an exclusive lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The holders of the read-write lock are the ones that are running.
    AwaitsWriteLock,
    HoldsBoth,
}

impl Stage {
    /// Returns `None` if the mutex is free, or if its holder has not asked for the write lock.
    pub(super) fn of(mutex: &LockInfo, rw_lock: &LockInfo) -> Option<Self> {
        let holder = mutex.holders.first()?;
        let is_holder = |other: &Participant| {
            !other.shared
                && (&other.host, other.pid) == (&holder.host, holder.pid)
                && (&other.thread, &other.label) == (&holder.thread, &holder.label)
        };
        if rw_lock.holders.iter().any(is_holder) {
            Some(Self::HoldsBoth)
        } else if rw_lock.waiters.iter().any(is_holder) {
            Some(Self::AwaitsWriteLock)
        } else {
            None
        }
    }
}

/// `locks` must be sorted by name and kind, so that a read-write lock follows its mutex.
fn merge_pairs(locks: impl IntoIterator<Item = LockInfo>) -> Vec<LockInfo> {
    let mut entries = Vec::new();
    let mut locks = locks.into_iter().peekable();
    while let Some(lock) = locks.next() {
        let is_other_half = |next: &LockInfo| {
            lock.kind == LockKind::Mutex && next.kind == LockKind::RwLock && lock.name == next.name
        };
        match locks.next_if(is_other_half) {
            Some(rw_lock) => entries.extend(merge(lock, rw_lock)),
            None => entries.push(lock),
        }
    }
    entries
}

/// Returns one entry if the locks describe the same run, and otherwise both.
fn merge(mut mutex: LockInfo, mut rw_lock: LockInfo) -> Vec<LockInfo> {
    // An earlier run passed the larger of its two tokens to its command, so show that one.
    if let Some(first) = mutex.fencing_token
        && let Some(second) = rw_lock.fencing_token
        && mutex.holder_count + rw_lock.holder_count == 0
    {
        mutex.fencing_token = Some(first.max(second));
        rw_lock.fencing_token = mutex.fencing_token;
    }
    // The same goes for a run that crashed, which both locks have recorded.
    if let Predecessor::Abandoned {
        fencing_token: first,
        holder,
        ..
    } = &mut mutex.predecessor
        && let Predecessor::Abandoned {
            fencing_token: second,
            holder: writer,
            ..
        } = &mut rw_lock.predecessor
        && (&holder.host, holder.pid) == (&writer.host, writer.pid)
    {
        *first = (*first).max(*second);
        *second = *first;
        if !rw_lock.is_locked() && rw_lock.waiter_count == 0 {
            return vec![mutex];
        }
    }

    let mut merged = match Stage::of(&mutex, &rw_lock) {
        None => return vec![mutex, rw_lock],
        Some(Stage::AwaitsWriteLock) => rw_lock.clone(),
        Some(Stage::HoldsBoth) => {
            let mut merged = mutex.clone();
            merged.fencing_token = mutex.fencing_token.max(rw_lock.fencing_token);
            merged
        }
    };
    merged.waiter_count = rw_lock.waiter_count + mutex.waiter_count;
    merged.waiters = [rw_lock.waiters, mutex.waiters].concat();
    merged.waiters.truncate(LockInfo::MAX_LISTED);
    merged.predecessor = if mutex.predecessor.is_clean() {
        rw_lock.predecessor
    } else {
        mutex.predecessor
    };
    vec![merged]
}
