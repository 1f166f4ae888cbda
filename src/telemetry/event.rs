//! Lock events.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::fencing::FencingToken;
use crate::protocol::LockKind;

/// Something that happened to a lock. `Display` produces its log message.
#[derive(Clone, Debug)]
pub struct Event {
    pub(crate) name: Arc<str>,
    pub(crate) lock_kind: LockKind,
    pub(crate) fencing_token: Option<FencingToken>,
    pub(crate) kind: EventKind,
}

impl Event {
    /// Returns the name of the lock.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the fencing token of the acquisition, or `None` if the lock was not acquired.
    pub fn fencing_token(&self) -> Option<FencingToken> {
        self.fencing_token
    }

    /// Returns what happened.
    pub fn kind(&self) -> &EventKind {
        &self.kind
    }
}

/// The kinds of [`Event`].
///
/// Every variant may gain fields, so end its pattern with `..`, as in `Lost { error, .. }` or
/// `Renewed { .. }`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum EventKind {
    /// The lock was acquired.
    #[non_exhaustive]
    Acquired {
        /// How long the call took.
        waited: Duration,
        /// Whether the caller had to wait for another holder.
        contended: bool,
    },
    /// A call has found the lock busy for two seconds, and keeps waiting.
    ///
    /// This happens at most once per call. It is logged at `info` level, but for each name only
    /// once a minute. An observer receives every event.
    ///
    /// A [`Batch`](crate::Batch) emits this for one of its busy jobs whenever it has waited for
    /// other hosts for two seconds without progress.
    #[non_exhaustive]
    Waiting {
        /// Why the lock is busy, including the holder if that is known. The wording may change.
        reason: String,
    },
    /// An attempt to acquire the lock failed because the server is unavailable, and will be
    /// retried.
    ///
    /// To avoid flooding the log, a client logs only the first retry of an outage as a warning, and
    /// the rest at `debug` level. It considers the outage over after 10 seconds without a retry.
    #[non_exhaustive]
    AcquireRetrying {
        /// How long attempts have been failing.
        outage: Duration,
        /// Why they fail.
        error: Error,
    },
    /// An acquire returned an error, after any retries. A call that is rejected up front because of
    /// its name or options causes no event.
    #[non_exhaustive]
    AcquireFailed {
        /// How long the call took.
        waited: Duration,
        /// Why the lock was not acquired.
        error: Error,
    },
    /// The watchdog renewed the lease.
    #[non_exhaustive]
    Renewed,
    /// A renewal failed. The watchdog retries until the lease expires.
    #[non_exhaustive]
    RenewalFailed {
        /// Why the lease was not renewed.
        error: Error,
    },
    /// The lock was lost while its guard was alive.
    ///
    /// [`Lease::abandon`](crate::Lease::abandon) also causes this event, which is then logged at
    /// `info` level instead of as a warning.
    #[non_exhaustive]
    Lost {
        /// The loss, whose [`loss_reason`](Error::loss_reason) says what caused it.
        error: Error,
    },
    /// The lock was released.
    #[non_exhaustive]
    Released {
        /// How long it was held.
        held: Duration,
    },
    /// The server did not confirm a release, or reported that the lock had been lost.
    #[non_exhaustive]
    ReleaseFailed {
        /// Why the release failed.
        error: Error,
    },
    /// The application called [`Lease::report_stale_write`](crate::Lease::report_stale_write).
    #[non_exhaustive]
    StaleWriteRejected,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (noun, name) = self.lock_kind.subject(&self.name);
        let mut lock = format!("{noun} {name:?}");
        if let Some(token) = self.fencing_token {
            lock += &format!(" (fencing token {token})");
        }
        match &self.kind {
            EventKind::Acquired { waited, .. } => write!(f, "acquired {lock} after {waited:?}"),
            EventKind::Waiting { reason } => write!(f, "waiting for {lock}: {reason}"),
            EventKind::AcquireRetrying { error, .. } => write!(f, "retrying {error}"),
            EventKind::AcquireFailed { error, .. } => write!(f, "failed to acquire {error}"),
            EventKind::Renewed => write!(f, "renewed {lock}"),
            EventKind::RenewalFailed { error } => write!(f, "{lock} was not renewed: {error}"),
            EventKind::Lost { error } => error.fmt(f),
            EventKind::Released { held } => write!(f, "released {lock} after {held:?}"),
            EventKind::ReleaseFailed { error } => write!(f, "failed to release {error}"),
            EventKind::StaleWriteRejected => {
                write!(f, "a write under {lock} was rejected as stale")
            }
        }
    }
}
