//! Revokes the leases of a lock, in steps if there are many.

use std::collections::HashSet;

use super::snapshot;
use crate::error::Result;
use crate::fencing::FencingToken;
use crate::protocol::{ForceUnlock, Occupant, Ownership, Question};
use crate::raw::RawLock;

/// Revokes all current leases, and returns whether there were any.
pub(crate) fn force_unlock(lock: &RawLock) -> Result<bool> {
    let keys = lock.keys()?;
    // A lease that predates the snapshot is either about to be revoked or already gone.
    let leases = lock.client.all_leases();
    let own = leases.filter(|lease| lease.keys().lock == keys.lock);
    let mut owners: HashSet<_> = own.map(|lease| lease.holder().owner).collect();
    let mut page = snapshot(lock, Question::Page(None))?;
    let token = page.fencing_token.unwrap_or(FencingToken::new(0));
    let mut has_revoked = false;
    loop {
        let mut values = Vec::new();
        for lease in page.leases {
            // A waiter that loses its reservation keeps its owner ID, so only holders count.
            if let Occupant::Holder(holder) = lease.occupant {
                owners.insert(holder.owner);
            }
            values.push(lease.value);
        }
        if !values.is_empty() {
            has_revoked |= revoke(lock, values, token)?;
        }
        if page.next_page.is_none() {
            lock.client.leases.revoke(&owners);
            return Ok(has_revoked);
        }
        page = snapshot(lock, Question::Page(page.next_page))?;
    }
}

/// Revokes the leases with these `values`, and returns whether any still existed.
fn revoke(lock: &RawLock, values: Vec<Vec<u8>>, fencing_token: FencingToken) -> Result<bool> {
    let backend = &lock.client.backend;
    let command = ForceUnlock {
        keys: lock.keys()?,
        values,
        fencing_token,
    };
    let ownership = backend
        .store
        .force_unlock(&command, backend.budget())
        .map_err(|failure| failure.into_write_error().about(lock.subject()))?;
    Ok(ownership == Ownership::Held)
}
