//! What the transport has to know about a command in order to deliver it safely.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use redis::{FromRedisValue, Value};
use uuid::Uuid;

use super::invocation::Invocation;
use crate::util::signal::Signal;

/// One atomic operation on one group of keys.
pub(crate) trait Command: Clone + Send + 'static {
    type Reply: FromRedisValue + Send;

    fn keys(&self) -> &dyn KeyGroup;

    fn invocation(&self) -> Invocation;

    fn policy(&self) -> Policy {
        Policy::IDEMPOTENT
    }

    /// Whether `reply` says that the command has done its work. Only then does its caller rely on
    /// the [replicas](Policy::replicas).
    fn has_succeeded(&self, _reply: &Self::Reply) -> bool {
        true
    }

    /// Whether `reply` to a retry could equally be the result of a successful first attempt.
    fn is_ambiguous_after_retry(&self, _reply: &Self::Reply) -> bool {
        false
    }

    /// Removes from `reply` what must not be believed of its `source`.
    fn vet(&self, _reply: &mut Self::Reply, _source: impl FnOnce() -> Source) {}

    /// Returns the reply to assume if a key holds unrelated data. `None` makes that an error.
    fn on_key_conflict(&self) -> Option<Self::Reply> {
        None
    }

    /// Returns a signal that withdraws the command while it is waiting for a connection.
    fn withdrawn(&self) -> Option<Arc<Signal>> {
        None
    }
}

/// Commands that commit together, and only while their conditions hold, if they have any.
pub(crate) trait Watched {
    fn keys(&self) -> &dyn KeyGroup;

    /// Whether the commands are known to change nothing.
    fn is_read(&self) -> bool;

    /// Whether there is any condition, so that the commit depends on `WATCH`.
    fn is_conditional(&self) -> bool;

    /// Whether the commands would be just as atomic if the server rejected the `MULTI`.
    fn is_single(&self) -> bool;

    /// Whether the caller may rely on the results for good, so that they have to wait if the server
    /// has stalled and may have been replaced.
    fn is_durable(&self) -> bool;

    /// Whether the only command is a script of ours, which fails before its first write or not at
    /// all.
    fn is_all_or_nothing(&self) -> bool;

    /// Whether a command can fail after it has written, and with any error, as a script can.
    fn may_stop_halfway(&self) -> bool;

    /// Returns the application's commands alone.
    fn commands(&self) -> &redis::Pipeline;

    /// Appends the first round trip, which watches and reads the conditions, and ends with `MULTI`.
    fn prepare(&self, requests: &mut redis::Pipeline);

    /// Returns the index of a condition that the `replies` to the first round trip do not confirm.
    fn unmet_condition(&self, replies: &[Value]) -> Option<usize>;

    /// Appends the second round trip, which ends with `EXEC`.
    fn commit(&self, requests: &mut redis::Pipeline);
}

/// Keys that are stored on the same node.
pub(crate) trait KeyGroup {
    /// Returns the key that selects the node.
    fn routing_key(&self) -> &[u8];

    /// Returns a key for writes that only test the server. It is on the same node, and an ACL that
    /// covers the group covers it too.
    fn probe(&self) -> String;

    /// Returns the namespace with its trailing colon, or an empty string.
    fn prefix(&self) -> &str;

    /// Names the keys that may hold another program's data, for an error.
    fn describe(&self) -> String;
}

/// How a command is delivered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    pub(crate) lane: Lane,
    pub(crate) primary_check: PrimaryCheck,
    /// The replicas that must have the write before a successful reply counts.
    pub(crate) replicas: Scope,
    /// Whether the command may be resent although the first copy may still arrive later.
    pub(crate) is_retry_safe: bool,
    /// Whether it must take effect even if no reply ever arrives. It then cannot depend on a cached
    /// script or on a `PING`.
    pub(crate) is_blind: bool,
    /// Whether the script cannot fail once it has written, so that a denied command proves that it
    /// has not.
    pub(crate) is_all_or_nothing: bool,
    /// Whether the caller relies on it for good, so that a failover must not undo it.
    pub(crate) is_durable: bool,
    /// Whether a caller that does not wait for the replicas gets the
    /// [outlook](super::Hold::track) of its write.
    pub(crate) is_tracked: bool,
    /// Whether it must not reach a server that may evict keys.
    pub(crate) needs_eviction_check: bool,
    /// Identifies the commands whose writes one [cleanup](Lane::Cleanups) removes. None of them is
    /// resent behind that cleanup, which it would undo.
    pub(crate) session: Option<Uuid>,
}

impl Policy {
    /// For a read, and for a write that is harmless to repeat, to delay, and to lose in a failover.
    pub(crate) const IDEMPOTENT: Self = Self {
        lane: Lane::Main,
        primary_check: PrimaryCheck::Recent,
        replicas: Scope::None,
        is_retry_safe: true,
        is_blind: false,
        is_all_or_nothing: false,
        is_durable: false,
        is_tracked: false,
        needs_eviction_check: false,
        session: None,
    };
}

/// The connections that a command uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// A pooled connection, or the multiplexer for requests if the client is busy.
    Main,
    /// The same, for commands that end a session. They are sent even if their caller gives up.
    Cleanups,
    /// The multiplexer for renewals.
    Renewals,
    /// A multiplexer, so that a crowd of waiters needs only one connection.
    Polls,
}

/// Which replicas a `WAIT` behind a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    None,
    /// Only those that `min_replicas` requires.
    Minimum,
    /// Also every one that is in sync.
    All,
    /// Those that are in sync, if a `WAIT` can follow cheaply. No reply needs it, but it tells at
    /// once that a failover cannot undo the write.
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

/// How far a server can be believed about the writes of other clients.
pub(crate) enum Source {
    /// A write counts as soon as this server has made it.
    Trusted,
    /// A write also needs the replicas, which the client knows of no reason to doubt. The time is
    /// set once the server has been replaced.
    TrustedUntil(Arc<OnceLock<Instant>>),
    /// A replica may have been promoted.
    Doubted,
}
