//! The commands that ask a Redlock node for its vote, and give it back.

use std::sync::Arc;
use std::time::Duration;

use super::acquire::{Acquire, AcquireSpec, NoReply, QUARANTINE_KEY, WakeKey};
use super::admin::ForceUnlock;
use super::entry::millis;
use super::keys::Keys;
use super::lua::{self, Script};
use super::record::{Holder, Owner};
use super::release::Cleanup;
use super::reply::{AcquireReply, Ownership};
use super::script::{adding, removing};
use crate::fencing::FencingToken;
use crate::transport::{Command, Invocation, KeyGroup, Policy};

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

    fn keys(&self) -> &dyn KeyGroup {
        &*self.acquire.keys
    }

    fn invocation(&self) -> Invocation {
        self.invoke(&lua::REDLOCK_ACQUIRE)
    }

    fn policy(&self) -> Policy {
        adding(&self.acquire.keys, self.acquire.owner)
    }

    fn has_succeeded(&self, reply: &Self::Reply) -> bool {
        matches!(reply, AcquireReply::Granted(_))
    }
}

/// Gives back the vote that a request may have won, and moves the waiter to its ticket.
#[derive(Clone, Debug)]
pub(crate) struct YieldVote<S>(pub(crate) RequestVote<S>);

impl<S: AcquireSpec> Command for YieldVote<S> {
    type Reply = ();

    fn keys(&self) -> &dyn KeyGroup {
        self.0.keys()
    }

    fn invocation(&self) -> Invocation {
        self.0.invoke(&lua::REDLOCK_YIELD)
    }

    /// A late copy would join the queue again after the waiter has left.
    fn policy(&self) -> Policy {
        self.0.policy()
    }
}

/// Releases or rolls back the vote of any attempt by an owner ID, and leaves the queue.
#[derive(Clone, Debug)]
pub(crate) struct RemoveVote(pub(crate) Cleanup);

impl Command for RemoveVote {
    type Reply = Ownership;

    fn keys(&self) -> &dyn KeyGroup {
        &**self.0.keys()
    }

    fn invocation(&self) -> Invocation {
        let keys = self.0.keys().all();
        match &self.0 {
            Cleanup::Release(release) => release
                .invoke(&lua::REDLOCK_RELEASE, &keys)
                .arg(release.fencing_token.get()),
            Cleanup::Rollback(rollback) => lua::REDLOCK_ROLLBACK
                .with_keys(&keys)
                .arg(rollback.owner.without_attempt()),
        }
    }

    fn policy(&self) -> Policy {
        match &self.0 {
            Cleanup::Release(release) => removing(release.owner, release.is_deferred),
            Cleanup::Rollback(rollback) => removing(rollback.owner, true),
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

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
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
    fn policy(&self) -> Policy {
        adding(&self.keys, self.holder.owner)
    }
}

/// Revokes the vote that the caller has seen, so that a late copy spares a later holder.
#[derive(Clone, Debug)]
pub(crate) struct RevokeVote(pub(crate) ForceUnlock);

impl Command for RevokeVote {
    type Reply = Ownership;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.0.keys
    }

    fn invocation(&self) -> Invocation {
        lua::REDLOCK_FORCE_UNLOCK
            .with_keys(&self.0.keys.all())
            .arg(&self.0.values)
            .arg(self.0.fencing_token.get())
    }

    fn is_ambiguous_after_retry(&self, reply: &Ownership) -> bool {
        self.0.is_ambiguous_after_retry(reply)
    }
}

/// Raises a Redlock node's fencing token to the one that the quorum agreed on. It never lowers one.
#[derive(Clone, Debug)]
pub(crate) struct RaiseToken {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) fencing_token: FencingToken,
}

impl Command for RaiseToken {
    type Reply = Ownership;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        lua::REDLOCK_RAISE_TOKEN
            .with_keys(&[&self.keys.lock, &self.keys.record])
            .arg(self.owner)
            .arg(self.fencing_token.get())
    }
}
