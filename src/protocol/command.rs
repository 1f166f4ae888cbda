//! What all commands have in common. Each runs one script and states how to deliver it safely.

use std::sync::Arc;

use redis::FromRedisValue;

use super::cleanup::Cleanup;
use super::keys::Keys;
use super::lua::Script;
use super::record::Owner;
use super::reply::Source;
use super::script::Invocation;
use crate::util::signal::Signal;

/// One atomic operation on one lock.
pub(crate) trait Command: Clone + Send + 'static {
    type Reply: FromRedisValue + Send;

    fn keys(&self) -> &Keys;

    fn invocation(&self) -> Invocation;

    fn lane(&self) -> Lane {
        Lane::Main
    }

    /// Returns the owner ID that the command adds to its lock, or that it cleans up.
    fn owner(&self) -> Option<Owner> {
        None
    }

    /// Whether the command must take effect even if no reply ever arrives. It then cannot depend on
    /// a cached script or on a `PING`.
    fn is_blind(&self) -> bool {
        false
    }

    /// Whether the command may be resent although the first copy may still arrive later.
    fn is_retry_safe(&self) -> bool;

    /// Whether the script cannot fail once it has written, so that a denied command proves that it
    /// has not.
    fn is_all_or_nothing(&self) -> bool {
        false
    }

    /// Whether `reply` to a retry could equally be the result of a successful first attempt.
    fn is_ambiguous_after_retry(&self, _reply: &Self::Reply) -> bool {
        false
    }

    /// Returns which replies count only once replicas have acknowledged the write, and how to
    /// confirm that.
    fn replication(&self) -> Replication<Self::Reply>;

    /// Whether the caller relies on the command for good, so that a failover must not undo it.
    fn is_durable(&self) -> bool {
        false
    }

    /// Removes from `reply` what must not be believed of its `source`.
    fn vet(&self, _reply: &mut Self::Reply, _source: impl FnOnce() -> Source) {}

    /// Returns what to send if a failover undoes this command, whose caller has not waited for that.
    fn repetition(&self, _reply: &Self::Reply) -> Option<Cleanup> {
        None
    }

    /// Returns the reply to assume if a key holds unrelated data. `None` makes that an error.
    fn on_key_conflict(&self) -> Option<Self::Reply> {
        None
    }

    fn primary_check(&self) -> PrimaryCheck {
        PrimaryCheck::Recent
    }

    /// Returns a signal that withdraws the command while it is waiting for a connection.
    fn withdrawn(&self) -> Option<Arc<Signal>> {
        None
    }
}

/// The connections that a command uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// A pooled connection, or the multiplexer for requests if the client is busy.
    Main,
    /// The same, for commands that free a lock. They are sent even if their caller gives up.
    Cleanups,
    /// The multiplexer for renewals.
    Renewals,
    /// A multiplexer, so that a crowd of waiters needs only one connection.
    Polls,
}

/// How a client confirms that a command has reached the replicas.
///
/// `when` selects the replies that need this.
pub(crate) enum Replication<R> {
    /// No reply needs that.
    None,
    /// With a `WAIT` for only the replicas that `min_replicas` requires. This is for a command that
    /// a failover can undo without admitting a second holder.
    Minimum { when: fn(&R) -> bool },
    /// With a `WAIT` on the command's connection, which also covers every replica that is in sync.
    Wait { when: fn(&R) -> bool },
    /// With a `WAIT` for those that are in sync, if one can follow cheaply. No reply needs it, but it
    /// tells at once that a failover cannot undo a release.
    Optional,
}

impl<R> Replication<R> {
    pub(crate) fn is_needed_for(&self, reply: &R) -> bool {
        match self {
            Self::None | Self::Optional => false,
            Self::Minimum { when } | Self::Wait { when } => when(reply),
        }
    }

    /// Returns the replicas to wait for, before it is known what the reply will be.
    pub(crate) fn scope(&self) -> Scope {
        match self {
            Self::None => Scope::None,
            Self::Minimum { .. } => Scope::Minimum,
            Self::Wait { .. } => Scope::All,
            Self::Optional => Scope::Optional,
        }
    }
}

/// Which replicas a request waits for. See [`Replication`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    None,
    Minimum,
    All,
    Optional,
}

/// How sure a client must be that it is talking to the current primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PrimaryCheck {
    /// Ask the sentinels first, so that a holder partitioned with an old primary loses its lock.
    /// A cluster's primary notices a partition by itself, so this is `BestEffort` there.
    Always,
    /// A recent answer is enough.
    Recent,
    /// Fall back to the last known primary.
    BestEffort,
}

pub(super) fn by_kind(
    keys: &Keys,
    exclusive: &'static Script,
    counted: &'static Script,
) -> &'static Script {
    if keys.kind.is_exclusive() {
        exclusive
    } else {
        counted
    }
}
