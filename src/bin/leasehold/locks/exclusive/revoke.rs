//! Revokes the pair as one lock.

use leasehold::inspect::LockInfo;
use leasehold::{Client, Result};

use super::inspect::Stage;
use crate::locks::kind::{Kind, inspect_each_kind};

/// Returns the held locks with this name, counting a pair once. `only` selects a single kind.
pub(crate) fn find_held(
    client: &Client,
    name: &str,
    only: Option<Kind>,
) -> Result<Vec<(Kind, LockInfo)>> {
    let mut locks = inspect_each_kind(client, name)?;
    match (only, stage(&locks)) {
        (Some(only), _) => locks.retain(|(kind, _)| *kind == only),
        // Revoking the mutex revokes the write lock too.
        (None, Some(Stage::HoldsBoth)) => locks.retain(|(kind, _)| *kind != Kind::RwLock),
        // The mutex's holder has not started its command, so it keeps its place.
        (None, Some(Stage::AwaitsWriteLock)) => locks.retain(|(kind, _)| *kind != Kind::Mutex),
        (None, None) => {}
    }
    locks.retain(|(_, info)| info.is_locked());
    Ok(locks)
}

/// Revokes a lock, and the other half of its pair. Returns whether it was held.
pub(crate) fn revoke(client: &Client, kind: Kind, name: &str) -> Result<bool> {
    if matches!(kind, Kind::Mutex | Kind::RwLock)
        && stage(&inspect_each_kind(client, name)?) == Some(Stage::HoldsBoth)
    {
        let had_writer = Kind::RwLock.force_unlock(client, name)?;
        let had_holder = Kind::Mutex.force_unlock(client, name)?;
        return Ok(had_writer || had_holder);
    }
    kind.force_unlock(client, name)
}

fn stage(locks: &[(Kind, LockInfo)]) -> Option<Stage> {
    match locks {
        [(Kind::Mutex, mutex), (Kind::RwLock, rw_lock), ..] => Stage::of(mutex, rw_lock),
        _ => None,
    }
}
