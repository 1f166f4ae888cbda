//! Revokes the leases of a lock, in steps if there are many.

use std::collections::{BTreeSet, HashSet};
use std::mem;

use super::snapshot;
use crate::error::Result;
use crate::fencing::FencingToken;
use crate::protocol::{ForceUnlock, LeaseEntry, Occupant, Ownership, Question};
use crate::raw::RawLock;

/// Revokes all current leases, and returns whether there were any.
pub(crate) fn force_unlock(lock: &RawLock) -> Result<bool> {
    let keys = lock.keys()?;
    // A lease that predates the snapshot is either about to be revoked or already gone.
    let leases = lock.client.all_leases();
    let own = leases.filter(|lease| lease.keys().lock == keys.lock);
    let mut owners: HashSet<_> = own.map(|lease| lease.holder().owner).collect();
    let all = snapshot(lock, Question::All)?;
    let token = all.fencing_token.unwrap_or(FencingToken::new(0));
    let held: u64 = all.leases.iter().map(held_permits).sum();
    let mut values = BTreeSet::new();
    for lease in all.leases {
        // A waiter that loses its reservation keeps its owner ID, so only holders count.
        if let Occupant::Holder(holder) = lease.occupant {
            owners.insert(holder.owner);
        }
        values.insert(lease.value);
    }

    // The remaining permits are reserved or in cooldown. Their first page is read before anything
    // is revoked, or it would include the reservations that revoking makes.
    let mut page = (all.used > held).then_some(Question::Page(None));
    let mut has_revoked = false;
    loop {
        if let Some(question) = page.take() {
            let unheld = snapshot(lock, question)?;
            values.extend(unheld.leases.into_iter().map(|lease| lease.value));
            page = unheld.next_page.map(|next| Question::Page(Some(next)));
        }
        let values: Vec<_> = mem::take(&mut values).into_iter().collect();
        for step in values.chunks(ForceUnlock::MAX_VALUES) {
            has_revoked |= revoke(lock, step, token)?;
        }
        if page.is_none() {
            lock.client.leases.revoke(&owners);
            return Ok(has_revoked);
        }
    }
}

fn held_permits(lease: &LeaseEntry) -> u64 {
    match &lease.occupant {
        Occupant::Holder(holder) => holder.owner.permits().map_or(0, u64::from),
        _ => 0,
    }
}

/// Revokes the leases with these `values`, and returns whether any still existed.
fn revoke(lock: &RawLock, values: &[Vec<u8>], fencing_token: FencingToken) -> Result<bool> {
    let backend = &lock.client.backend;
    let command = ForceUnlock {
        keys: lock.keys()?,
        values: values.to_vec(),
        fencing_token,
    };
    let ownership = backend
        .store()
        .force_unlock(&command, backend.budget())
        .map_err(|failure| failure.into_write_error().about(lock.subject()))?;
    Ok(ownership == Ownership::Held)
}
