//! Decides when a call stops waiting for a key that has no TTL.
//!
//! Such a key is usually unrelated data, and the wait would never end. But a library that locks
//! with `SETNX` and then `EXPIRE` leaves its key without a TTL for a round trip, so a call reports
//! only a key that stays that way for a second, or until its wait ends.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{Error, ErrorKind, Result};
use crate::protocol::{Busy, Keys, LockKind, Occupant};

const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The keys that one call has found without a TTL. `lock_any` can wait for several at once.
#[derive(Default)]
pub(super) struct MissingTtls {
    /// By lock name, the time since which every refusal has lacked a TTL, and the error for that.
    keys: RefCell<BTreeMap<Arc<str>, (Instant, Error)>>,
}

impl MissingTtls {
    /// Records a refusal, and fails if the key has lacked a TTL for too long.
    pub(super) fn check(&self, keys: &Keys, busy: &Busy, now: Instant) -> Result<()> {
        if !busy.lacks_ttl() {
            self.forget(keys);
            return Ok(());
        }
        let mut missing = self.keys.borrow_mut();
        let entry = missing.entry(keys.name.clone());
        let (since, error) = entry.or_insert_with(|| (now, key_conflict(keys, busy)));
        if now >= *since + GRACE_PERIOD {
            return Err(error.clone());
        }
        Ok(())
    }

    /// Records that the key is an ordinary lock after all.
    pub(super) fn forget(&self, keys: &Keys) {
        self.keys.borrow_mut().remove(&keys.name);
    }

    /// Returns the error for a key that still lacks a TTL, if there is one.
    pub(super) fn conflict(&self) -> Option<Error> {
        let missing = self.keys.borrow();
        missing.values().next().map(|(_, error)| error.clone())
    }
}

fn key_conflict(keys: &Keys, busy: &Busy) -> Error {
    let message = format!(
        "key {:?} holds other data, or a lock without a TTL",
        keys.lock
    );
    let error = Error::new(ErrorKind::KeyConflict, message).about(keys.subject());
    // The usual hint, to force-unlock, suits only a lock of ours.
    if keys.kind == LockKind::Mutex && busy.occupant == Some(Occupant::Anonymous) {
        return error.with_hint("choose another name, or have the other library set a TTL");
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_must_be_missing_without_interruption() -> Result<()> {
        let keys = Keys::new("", "a".into(), LockKind::Mutex)?;
        let missing = MissingTtls::default();
        let start = Instant::now();
        let check = |millis, expires_in| {
            let busy = Busy {
                occupant: Some(Occupant::Anonymous),
                expires_in,
                is_head: true,
                queued_at: None,
                sighting: None,
            };
            missing.check(&keys, &busy, start + Duration::from_millis(millis))
        };
        check(0, Duration::MAX)?;
        check(100, Duration::from_secs(30))?;
        check(1000, Duration::MAX)?;
        check(1999, Duration::MAX)?;
        assert!(check(2000, Duration::MAX).is_err());
        Ok(())
    }
}
