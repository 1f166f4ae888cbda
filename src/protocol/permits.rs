//! The commands that only semaphores and read-write locks use.

use std::convert::Infallible;
use std::num::NonZeroU32;
use std::sync::Arc;

use redis::{FromRedisValue, ParsingError, Value, from_redis_value_ref};

use super::acquire::{Acquire, Claim};
use super::command::{Command, PrimaryCheck};
use super::keys::Keys;
use super::lua;
use super::record::{Holder, Mode, Owner};
use super::reply::{Ownership, PermitLimit, split_status};
use super::script::Invocation;
use crate::error::{Error, Result};

/// Asks for some of a counted lock's permits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PermitsClaim(Mode);

impl PermitsClaim {
    pub(crate) const READ: Self = Self(Mode::Read);
    pub(crate) const WRITE: Self = Self(Mode::Write);

    pub(crate) fn new(count: NonZeroU32, limit: NonZeroU32) -> Self {
        Self(Mode::Permits { count, limit })
    }
}

/// The reply to a request for more permits than the semaphore has, with its limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExceedsLimit(PermitLimit);

impl FromRedisValue for ExceedsLimit {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        match split_status(&value) {
            Some((b"exceeds_limit", [limit])) => from_redis_value_ref(limit).map(Self),
            _ => Err("unknown status".into()),
        }
    }
}

impl Claim for PermitsClaim {
    type Reply = ExceedsLimit;
    type Done = Infallible;

    fn mode(&self) -> Mode {
        self.0
    }

    fn invocation(acquire: &Acquire<Self>) -> Invocation {
        let limit = acquire.claim.0.limit();
        acquire.invoke(&lua::PERMITS_ACQUIRE).arg(limit)
    }

    fn conclude(&self, ExceedsLimit(limit): ExceedsLimit) -> Result<Infallible> {
        let requested = self.0.permits().unwrap_or(1);
        let total = limit.total;
        let message = format!("{requested} permits were requested, but the semaphore has {total}");
        let hint = if limit.is_pinned {
            Some("that limit is an override; change it with set_permits() or reset_permits()")
        } else if self.0.limit() != Some(total) {
            Some("it is in use with that limit; change it with set_permits()")
        } else {
            None
        };
        Err(Error::invalid(message).with_hint(hint))
    }
}

/// Atomically turns a writer into a reader with the same expiry.
#[derive(Clone, Debug)]
pub(crate) struct Downgrade {
    pub(crate) keys: Arc<Keys>,
    pub(crate) writer: Owner,
    pub(crate) reader: Holder,
}

impl Command for Downgrade {
    type Reply = Ownership;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        lua::PERMITS_DOWNGRADE
            .with_keys(&self.keys.all())
            .arg(self.writer)
            .arg(self.reader.owner)
            .arg(self.reader.encode())
    }

    fn needs_replication(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held
    }

    fn primary_check(&self) -> PrimaryCheck {
        PrimaryCheck::Always
    }
}

/// Pins the limit of a semaphore, or unpins it.
#[derive(Clone, Debug)]
pub(crate) struct SetLimit {
    pub(crate) keys: Arc<Keys>,
    pub(crate) limit: Option<NonZeroU32>,
}

impl Command for SetLimit {
    type Reply = ();

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        lua::PERMITS_SET_LIMIT
            .with_keys(&self.keys.all())
            .optional_arg(self.limit)
    }

    fn needs_replication(&self, (): &()) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::LockKind;

    #[test]
    fn downgrade_needs_replication_only_on_success() {
        let downgrade = Downgrade {
            keys: Arc::new(Keys::new("", "a".into(), LockKind::RwLock).unwrap()),
            writer: Owner::generate(Mode::Write),
            reader: Holder::parse(""),
        };
        assert!(downgrade.needs_replication(&Ownership::Held));
        assert!(!downgrade.needs_replication(&Ownership::NotHeld));
    }
}
