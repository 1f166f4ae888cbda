//! The holders and waiters of a lock.

use std::fmt;
use std::time::{Duration, SystemTime};

use crate::protocol::{Holder, Identity, LockKind};

/// A thread that holds a lock or waits for it. Displays as `[label@]host/pid[/thread]`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Participant {
    /// The label of its lock handle or client, which defaults to the name of the program.
    pub label: Option<String>,
    /// The host name.
    pub host: String,
    /// The process ID.
    pub pid: u32,
    /// The thread's name, or its ID if it has none. This is `None` if only the process is known,
    /// as for an [abandoned](crate::Predecessor::Abandoned) lock.
    pub thread: Option<String>,
    /// When it acquired the lock or joined the queue, on the server's clock.
    ///
    /// For a holder on Redlock, this is rounded down to 10 ms.
    #[cfg_attr(
        feature = "serde",
        serde(serialize_with = "crate::util::seconds::timestamp")
    )]
    pub since: SystemTime,
    /// The number of semaphore permits, or 1 for other locks.
    pub permits: u32,
    /// Whether the access is shared, as for a reader or a semaphore permit.
    pub shared: bool,
    /// Whether this holder should have renewed its lease by now, because less than half of its TTL
    /// remains. On Redlock, that must be so on a quorum of the nodes.
    ///
    /// Such a holder is dead, frozen or cut off from the server, or it has
    /// [abandoned](crate::Lease::abandon) the lock. Unless it recovers, its lease will expire.
    /// A permit's lease also covers its [cooldown](crate::LockOptions::hold_at_least), so a permit
    /// with a long cooldown becomes overdue only toward the end of it.
    ///
    /// This is `false` for a [fixed lease](crate::LockOptions::fixed_lease), and for one that has
    /// been renewed to within a third of a TTL of its [`max_hold`](crate::LockOptions::max_hold).
    /// It is also `false` anywhere but in [`LockInfo::holders`](crate::inspect::LockInfo::holders).
    pub renewal_overdue: bool,
}

impl Participant {
    pub(crate) fn holder(holder: &Holder, kind: LockKind) -> Self {
        Self::new(
            &holder.identity,
            holder.acquired_at(),
            holder.owner.permits(),
            kind,
        )
    }

    pub(crate) fn new(
        identity: &Identity,
        since: Duration,
        permits: Option<u32>,
        kind: LockKind,
    ) -> Self {
        let is_semaphore = kind == LockKind::Semaphore;
        Self {
            label: identity.label.as_deref().map(Into::into),
            host: identity.host.to_string(),
            pid: identity.pid,
            thread: Some(identity.thread.to_string()),
            since: SystemTime::UNIX_EPOCH + since,
            permits: permits.filter(|_| is_semaphore).unwrap_or(1),
            shared: is_semaphore || permits == Some(1),
            renewal_overdue: false,
        }
    }
}

impl fmt::Display for Participant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(label) = &self.label {
            write!(f, "{label}@")?;
        }
        write!(f, "{}/{}", self.host, self.pid)?;
        if let Some(thread) = &self.thread {
            write!(f, "/{thread}")?;
        }
        Ok(())
    }
}
