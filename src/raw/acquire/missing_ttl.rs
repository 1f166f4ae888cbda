//! Decides when a call stops waiting for a key that has no TTL.
//!
//! Such a key is usually unrelated data, and the wait would never end. But a library that locks
//! with `SETNX` and then `EXPIRE` leaves its key without a TTL for a round trip, so a call that can
//! wait reports only a key that stays that way.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{Error, ErrorKind, Result};
use crate::protocol::{Busy, Keys, LockKind, Occupant};

const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The keys that one call has found without a TTL. `lock_any` can wait for several at once.
#[derive(Clone)]
pub(super) struct MissingTtls {
    is_immediate: bool,
    /// By lock name, the time since which every refusal has lacked a TTL.
    since: RefCell<BTreeMap<Arc<str>, Instant>>,
}

impl MissingTtls {
    pub(super) fn new(is_immediate: bool) -> Self {
        Self {
            is_immediate,
            since: RefCell::default(),
        }
    }

    /// Records a refusal, and fails if the key has lacked a TTL for too long.
    pub(super) fn check(&self, keys: &Keys, busy: &Busy, now: Instant) -> Result<()> {
        let mut since = self.since.borrow_mut();
        if !busy.lacks_ttl() {
            since.remove(&keys.name);
            return Ok(());
        }
        let first_seen = *since.entry(keys.name.clone()).or_insert(now);
        if self.is_immediate || now >= first_seen + GRACE_PERIOD {
            let message = format!(
                "key {:?} holds other data, or a lock without a TTL",
                keys.lock
            );
            let mut error = Error::new(ErrorKind::KeyConflict, message);
            // The usual hint, to force-unlock, suits only a lock of ours.
            if keys.kind == LockKind::Mutex && busy.occupant == Some(Occupant::Anonymous) {
                error = error.with_hint("choose another name, or have the other library set a TTL");
            }
            return Err(error);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_must_be_missing_without_interruption() -> Result<()> {
        let keys = Keys::new("", "a".into(), LockKind::Mutex)?;
        let missing = MissingTtls::new(false);
        let start = Instant::now();
        let check = |millis, expires_in| {
            let busy = Busy {
                occupant: Some(Occupant::Anonymous),
                expires_in,
                is_head: true,
                queued_at: None,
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
