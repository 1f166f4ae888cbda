//! Presents the mutex and the write lock of an exclusive `run` as one lock.

use leasehold::inspect::{LockInfo, LockKind, Participant};
use leasehold::{Client, Predecessor, Result};

/// Returns the kind that represents both locks, if the mutex's holder holds or awaits the write
/// lock. While it waits, the read-write lock's holders are the ones that are running.
pub(crate) fn representative(mutex: &LockInfo, rw_lock: &LockInfo) -> Option<LockKind> {
    if !belong_together(mutex, rw_lock) {
        return None;
    }
    let holder = mutex.holders.first()?;
    let is_holder = |other: &Participant| {
        !other.shared
            && (&other.host, other.pid) == (&holder.host, holder.pid)
            && (&other.thread, &other.label) == (&holder.thread, &holder.label)
    };
    if rw_lock.holders.iter().any(is_holder) {
        Some(LockKind::Mutex)
    } else {
        rw_lock
            .waiters
            .iter()
            .any(is_holder)
            .then_some(LockKind::RwLock)
    }
}

fn belong_together(mutex: &LockInfo, rw_lock: &LockInfo) -> bool {
    (mutex.kind, rw_lock.kind) == (LockKind::Mutex, LockKind::RwLock) && mutex.name == rw_lock.name
}

/// Gives both locks the tokens that an earlier run passed to its command: the larger of each two.
/// Returns whether both locks record the crash of the same run.
fn share_past_tokens(mutex: &mut LockInfo, rw_lock: &mut LockInfo) -> bool {
    if let Some(first) = mutex.fencing_token
        && let Some(second) = rw_lock.fencing_token
        && mutex.holder_count + rw_lock.holder_count == 0
    {
        mutex.fencing_token = Some(first.max(second));
        rw_lock.fencing_token = mutex.fencing_token;
    }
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
        return true;
    }
    false
}

/// Merges each pair into one entry. `locks` must be sorted by name and kind.
pub(crate) fn merge(mut locks: Vec<LockInfo>) -> Vec<LockInfo> {
    locks.dedup_by(|rw_lock, mutex| {
        if !belong_together(mutex, rw_lock) {
            return false;
        }
        let is_same_crash = share_past_tokens(mutex, rw_lock);
        if is_same_crash && !rw_lock.is_locked() && rw_lock.waiter_count == 0 {
            return true;
        }
        let Some(kind) = representative(mutex, rw_lock) else {
            return false;
        };
        let waiters = rw_lock.waiters.drain(..).chain(mutex.waiters.drain(..));
        let waiters = waiters.take(LockInfo::MAX_LISTED).collect();
        let count = rw_lock.waiter_count + mutex.waiter_count;
        let predecessor = match (&mutex.predecessor, &rw_lock.predecessor) {
            (Predecessor::Clean, other) | (other, _) => other.clone(),
        };
        let merged = mutex;
        if kind == LockKind::RwLock {
            merged.clone_from(rw_lock);
        } else {
            merged.fencing_token = merged.fencing_token.max(rw_lock.fencing_token);
        }
        (merged.waiters, merged.waiter_count) = (waiters, count);
        merged.predecessor = predecessor;
        true
    });
    locks
}

pub(crate) fn list(client: &Client, pattern: &str) -> Result<Vec<LockInfo>> {
    client.list(pattern).map(merge)
}
