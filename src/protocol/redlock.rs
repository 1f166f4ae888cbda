//! The commands that ask a Redlock node for its vote, and give it back.

use std::sync::Arc;
use std::time::Duration;

use super::acquire::{Acquire, AcquireSpec, NoReply, QUARANTINE_KEY, WakeKey};
use super::admin::ForceUnlock;
use super::cleanup::Cleanup;
use super::command::{Command, Lane, Replication};
use super::duration::millis;
use super::keys::Keys;
use super::lua::{self, Script};
use super::record::{Holder, Owner};
use super::reply::{AcquireReply, Ownership};
use super::script::Invocation;
use crate::fencing::FencingToken;

/// Asks for a node's vote, or joins its queue.
#[derive(Clone, Debug)]
pub(crate) struct RequestVote<S> {
    pub(crate) acquire: Acquire<S>,
    /// Increases with each attempt of one owner ID, so that a node can recognize a late request.
    pub(crate) attempt: u32,
    /// The waiter's position in every node's queue, in Unix microseconds.
    pub(crate) ticket: Option<u64>,
}

impl<S> RequestVote<S> {
    /// Returns the list behind which this request can block. Each waiter has its own, because nodes
    /// can briefly disagree about who is next.
    pub(crate) fn wake_key(&self) -> String {
        self.acquire.keys.own_wake_key(self.acquire.owner)
    }

    fn invoke(&self, script: &'static Script) -> Invocation {
        self.acquire
            .invoke_with(script, WakeKey::Own, None)
            .arg(self.attempt)
            .optional_arg(self.ticket)
    }
}

impl<S: AcquireSpec> Command for RequestVote<S> {
    type Reply = AcquireReply<NoReply>;

    fn keys(&self) -> &Keys {
        &self.acquire.keys
    }

    fn invocation(&self) -> Invocation {
        self.invoke(&lua::REDLOCK_ACQUIRE)
    }

    /// A late copy would take the vote again after its release.
    fn is_retry_safe(&self) -> bool {
        false
    }

    fn replication(&self) -> Replication<Self::Reply> {
        Replication::None
    }

    fn owner(&self) -> Option<Owner> {
        Some(self.acquire.owner)
    }
}

/// Gives back the vote that a request may have won, and moves the waiter to its ticket.
#[derive(Clone, Debug)]
pub(crate) struct YieldVote<S>(pub(crate) RequestVote<S>);

impl<S: AcquireSpec> Command for YieldVote<S> {
    type Reply = ();

    fn keys(&self) -> &Keys {
        self.0.keys()
    }

    fn invocation(&self) -> Invocation {
        self.0.invoke(&lua::REDLOCK_YIELD)
    }

    /// A late copy would join the queue again after the waiter has left.
    fn is_retry_safe(&self) -> bool {
        false
    }

    fn replication(&self) -> Replication<Self::Reply> {
        Replication::None
    }

    fn owner(&self) -> Option<Owner> {
        Some(self.0.acquire.owner)
    }
}

/// Releases or rolls back the vote of any attempt by an owner ID, and leaves the queue.
#[derive(Clone, Debug)]
pub(crate) struct RemoveVote(pub(crate) Cleanup);

impl Command for RemoveVote {
    type Reply = Ownership;

    fn keys(&self) -> &Keys {
        self.0.keys()
    }

    fn invocation(&self) -> Invocation {
        let keys = self.keys().all();
        match &self.0 {
            Cleanup::Release(release) => release
                .invoke(&lua::REDLOCK_RELEASE, &keys)
                .arg(release.fencing_token.get()),
            Cleanup::Rollback(rollback) => lua::REDLOCK_ROLLBACK
                .with_keys(&keys)
                .arg(rollback.owner.without_attempt()),
        }
    }

    /// An owner ID is not reused after its cleanup, so a late copy cannot affect another holder.
    fn is_retry_safe(&self) -> bool {
        true
    }

    fn replication(&self) -> Replication<Self::Reply> {
        Replication::None
    }

    fn is_blind(&self) -> bool {
        match &self.0 {
            Cleanup::Release(release) => release.is_blind(),
            Cleanup::Rollback(rollback) => rollback.is_blind(),
        }
    }

    fn is_ambiguous_after_retry(&self, reply: &Ownership) -> bool {
        match &self.0 {
            Cleanup::Release(release) => release.is_ambiguous_after_retry(reply),
            Cleanup::Rollback(_) => false,
        }
    }

    fn on_key_conflict(&self) -> Option<Ownership> {
        Some(Ownership::NotHeld)
    }

    fn lane(&self) -> Lane {
        Lane::Cleanups
    }

    fn owner(&self) -> Option<Owner> {
        Some(self.0.owner())
    }
}

/// Restores the vote of a holder on a node that lacks it.
#[derive(Clone, Debug)]
pub(crate) struct RestoreVote {
    pub(crate) keys: Arc<Keys>,
    pub(crate) holder: Holder,
    /// What is left of the lease.
    pub(crate) remaining: Duration,
    pub(crate) quarantine: Duration,
}

impl Command for RestoreVote {
    type Reply = Ownership;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        let mut keys = self.keys.all();
        keys.push(QUARANTINE_KEY);
        lua::REDLOCK_RESTORE
            .with_keys(&keys)
            .arg(self.holder.owner)
            .arg(millis(self.remaining))
            .arg(self.holder.identity.encode())
            .arg(self.holder.fencing_token.get())
            .arg(millis(self.quarantine))
    }

    /// A late copy could take the vote again after a rollback. Unlike a release, a rollback leaves
    /// no entry in the record that would make the node refuse.
    fn is_retry_safe(&self) -> bool {
        false
    }

    fn replication(&self) -> Replication<Self::Reply> {
        Replication::None
    }

    fn owner(&self) -> Option<Owner> {
        Some(self.holder.owner)
    }
}

/// Revokes the vote that the caller has seen.
#[derive(Clone, Debug)]
pub(crate) struct RevokeVote(pub(crate) ForceUnlock);

impl Command for RevokeVote {
    type Reply = Ownership;

    fn keys(&self) -> &Keys {
        &self.0.keys
    }

    fn invocation(&self) -> Invocation {
        lua::REDLOCK_FORCE_UNLOCK
            .with_keys(&self.0.keys.all())
            .arg(&self.0.values)
            .arg(self.0.fencing_token.get())
    }

    /// A late copy names the old vote, so it spares a later holder.
    fn is_retry_safe(&self) -> bool {
        true
    }

    fn replication(&self) -> Replication<Self::Reply> {
        Replication::None
    }

    fn is_ambiguous_after_retry(&self, reply: &Ownership) -> bool {
        self.0.is_ambiguous_after_retry(reply)
    }
}

/// Raises a Redlock node's fencing token to the one that the quorum agreed on.
#[derive(Clone, Debug)]
pub(crate) struct RaiseToken {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) fencing_token: FencingToken,
}

impl Command for RaiseToken {
    type Reply = Ownership;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        lua::REDLOCK_RAISE_TOKEN
            .with_keys(&[&self.keys.lock, &self.keys.record])
            .arg(self.owner)
            .arg(self.fencing_token.get())
    }

    /// It never lowers a token.
    fn is_retry_safe(&self) -> bool {
        true
    }

    fn replication(&self) -> Replication<Self::Reply> {
        Replication::None
    }
}
