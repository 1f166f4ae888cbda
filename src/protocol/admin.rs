//! The commands with which an operator inspects and repairs locks.

use std::sync::Arc;
use std::time::Duration;

use super::acquire::QUARANTINE_KEY;
use super::entry::millis;
use super::keys::Keys;
use super::lua;
use super::record::Owner;
use super::reply::{Ownership, Snapshot};
use super::script::by_kind;
use crate::fencing::FencingToken;
use crate::transport::{Command, Invocation, KeyGroup};

/// Takes a snapshot of a lock, which is only as complete as the `question` needs. It removes
/// nothing but expired leases.
#[derive(Clone, Debug)]
pub(crate) struct Inspect {
    pub(crate) keys: Arc<Keys>,
    pub(crate) question: Question,
}

/// What a [`Snapshot`] has to contain. That of an exclusive lock always has its one lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// The lease of this owner.
    Lease(Owner),
    /// The last lease to expire.
    Last,
    /// Of an exclusive lock that has no lease, the number of waiters up to 1.
    First,
    /// The permits in use, and the last few leases to expire.
    Summary,
    /// One holder of a counted lock, and the last lease to expire. In the reply, [`Snapshot::used`]
    /// counts the holders instead of the permits.
    Holders,
    /// The permits in use, every holder, the last lease to expire, and the waiters.
    All,
    /// Some of the leases that existed at the first page, from [`Snapshot::next_page`] on.
    Page(Option<String>),
}

impl Inspect {
    pub(crate) fn new(keys: Arc<Keys>, question: Question) -> Self {
        Self { keys, question }
    }
}

impl Command for Inspect {
    type Reply = Snapshot;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        let script = by_kind(&self.keys, &lua::MUTEX_INSPECT, &lua::PERMITS_INSPECT);
        let call = script.with_keys(&self.keys.all());
        match &self.question {
            Question::Lease(owner) => call.arg("lease").arg(owner),
            Question::Last => call.arg("last"),
            Question::First => call.arg("first"),
            Question::Summary => call.arg("summary"),
            Question::Holders => call.arg("holders"),
            Question::All => call.arg("all"),
            Question::Page(position) => call.arg("page").optional_arg(position.as_ref()),
        }
    }
}

/// Revokes the leases that the caller has seen, so that a late copy cannot affect a later holder.
/// If a failover undoes this, the old holder merely keeps its lease.
#[derive(Clone, Debug)]
pub(crate) struct ForceUnlock {
    pub(crate) keys: Arc<Keys>,
    pub(crate) values: Vec<Vec<u8>>,
    /// The latest token. A holder of permits with a later one is spared, and Redlock's nodes restore
    /// no vote of a holder up to this one.
    pub(crate) fencing_token: FencingToken,
}

impl Command for ForceUnlock {
    type Reply = Ownership;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        by_kind(
            &self.keys,
            &lua::MUTEX_FORCE_UNLOCK,
            &lua::PERMITS_FORCE_UNLOCK,
        )
        .with_keys(&self.keys.all())
        .arg(&self.values)
        .arg(self.fencing_token.get())
    }

    fn is_ambiguous_after_retry(&self, reply: &Ownership) -> bool {
        *reply == Ownership::NotHeld
    }
}

/// Returns a request that fails while a node is in a restart `quarantine` of this length.
pub(crate) fn check_quarantine(quarantine: Duration) -> Invocation {
    lua::MUTEX_CHECK_QUARANTINE
        .with_keys(&[QUARANTINE_KEY])
        .arg(millis(quarantine))
}

/// Returns the request that ends a node's restart quarantine.
pub(crate) fn end_quarantine() -> Invocation {
    lua::MUTEX_END_QUARANTINE.with_keys(&[QUARANTINE_KEY])
}

#[cfg(test)]
mod tests {
    use super::Ownership::{Held, NotHeld};
    use super::*;
    use crate::protocol::LockKind;

    fn keys() -> Arc<Keys> {
        Arc::new(Keys::new("", "a".into(), LockKind::Mutex).unwrap())
    }

    #[test]
    fn force_unlock_is_ambiguous_only_if_its_retry_finds_nothing() {
        let unlock = ForceUnlock {
            keys: keys(),
            values: Vec::new(),
            fencing_token: FencingToken::new(0),
        };
        assert!(unlock.is_ambiguous_after_retry(&NotHeld));
        assert!(!unlock.is_ambiguous_after_retry(&Held));
    }
}
