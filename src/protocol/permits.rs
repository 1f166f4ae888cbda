//! The commands that only semaphores and read-write locks use.

use std::sync::Arc;

use super::acquire::{Acquire, AcquireSpec, NoReply, WakeKey};
use super::keys::Keys;
use super::lua;
use super::record::{Holder, Mode, Owner, Share};
use super::reply::Ownership;
use crate::error::{Error, Result};
use crate::transport::{Command, Invocation, KeyGroup, Policy, PrimaryCheck, Scope};

/// Asks for some of a counted lock's permits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PermitsSpec(Mode);

impl PermitsSpec {
    pub(crate) const READ: Self = Self(Mode::Read);
    pub(crate) const WRITE: Self = Self(Mode::Write);

    /// Rejects a request that could never be granted, and would stall the queue.
    pub(crate) fn new(count: u32, limit: u32) -> Result<Self> {
        if count == 0 || limit == 0 {
            return Err(Error::invalid("the number of permits must be at least 1"));
        }
        if count > limit {
            let message = format!("{count} permits were requested, but the limit is {limit}");
            return Err(Error::invalid(message));
        }
        Ok(Self(Mode::Permits(Share { count, limit })))
    }
}

impl AcquireSpec for PermitsSpec {
    type Reply = NoReply;
    type Done = !;

    fn mode(&self) -> Mode {
        self.0
    }

    fn invocation(acquire: &Acquire<Self>) -> Invocation {
        acquire
            .invoke_with(&lua::PERMITS_ACQUIRE, WakeKey::Own, None)
            .optional_arg(acquire.valid_sighting())
    }

    fn conclude(&self, reply: NoReply) -> Result<!> {
        match reply {}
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

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        lua::PERMITS_DOWNGRADE
            .with_keys(&self.keys.all())
            .arg(self.writer)
            .arg(self.reader.owner)
            .arg(self.reader.encode())
    }

    /// A late copy finds the writer gone, so it cannot add another reader. If a failover undid
    /// this, the reader would lose its lease, and the writer's would remain.
    fn policy(&self) -> Policy {
        Policy {
            primary_check: PrimaryCheck::Always,
            replicas: Scope::All,
            session: Some(self.reader.owner.id()),
            ..Policy::IDEMPOTENT
        }
    }

    fn has_succeeded(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held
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
        assert_eq!(downgrade.policy().replicas, Scope::All);
        assert!(downgrade.has_succeeded(&Ownership::Held));
        assert!(!downgrade.has_succeeded(&Ownership::NotHeld));
    }
}
