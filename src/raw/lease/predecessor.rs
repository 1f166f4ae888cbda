//! How the previous holder's critical section ended.

use std::fmt;

use crate::fencing::FencingToken;
use crate::participant::Participant;
use crate::protocol::{Crash, LockKind};

/// How the previous holder of a lock left its critical section.
///
/// A holder that fails, panics or crashes may leave its work half done. The next holder can find
/// out from [`Lease::predecessor`](crate::Lease::predecessor), and repair the damage before it
/// continues. A lock reports an error only if the work ran in [`run`](crate::MutexGuard::run), or
/// if the holder called [`abandon`](crate::Lease::abandon). A [`Job`](crate::Job) reports every run
/// that ends without a completion or [`release_unused`](crate::JobRun::release_unused). The
/// [CLI](crate::guide::cli) reports a command that does not exit with 0.
///
/// This is the distributed counterpart of poisoning in `std`, except that the acquire still
/// succeeds. The server remembers unfinished work for a week, or until an exclusive holder releases
/// the lock cleanly. The report is
/// [not always accurate](crate::guide::limits#crash-reports-can-be-wrong).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize),
    serde(tag = "outcome", rename_all = "snake_case")
)]
#[non_exhaustive]
pub enum Predecessor {
    /// The previous holder released the lock without reporting a failure, or there was none.
    ///
    /// This is also the result if the server has lost its record of the lock, for example in a
    /// restart without persistence, and this caller came before the holder and its waiters.
    Clean,
    /// The previous holder panicked, so its work may be incomplete.
    #[non_exhaustive]
    Panicked {
        /// The holder's fencing token.
        fencing_token: FencingToken,
        /// The thread that panicked.
        holder: Participant,
    },
    /// The previous holder may have left its work incomplete. It reported a failure, died, lost its
    /// lease, or could not deliver its release in time.
    ///
    /// The report identifies the process but not the thread, because threads can pass a lock to
    /// each other by [local handoff](crate::ClientBuilder::local_handoff) without telling the
    /// server.
    ///
    /// On Redlock, a node that missed a release can cause a false report once the lock has been
    /// idle for an hour.
    #[non_exhaustive]
    Abandoned {
        /// The fencing token that the server issued to the holder's process. A thread that received
        /// the lock by local handoff had a larger one.
        fencing_token: FencingToken,
        /// The holder's process. Its [`thread`](Participant::thread) is `None`.
        holder: Participant,
    },
}

impl Predecessor {
    /// Returns `true` if no unfinished work is on record, so that there is nothing to repair.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        matches!(self, Self::Clean)
    }

    pub(crate) fn new(crash: Option<&Crash>, kind: LockKind) -> Self {
        match crash {
            None => Self::Clean,
            Some(Crash::Panicked(holder)) => Self::Panicked {
                fencing_token: holder.fencing_token,
                holder: Participant::holder(holder, kind),
            },
            Some(Crash::Expired(holder)) => Self::Abandoned {
                fencing_token: holder.fencing_token,
                holder: Participant {
                    thread: None,
                    ..Participant::holder(holder, kind)
                },
            },
        }
    }
}

impl fmt::Display for Predecessor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clean => f.write_str("released cleanly"),
            Self::Panicked {
                fencing_token,
                holder,
            } => write!(f, "{holder} panicked (fencing token {fencing_token})"),
            Self::Abandoned {
                fencing_token,
                holder,
            } => write!(
                f,
                "{holder} failed, died or lost the lock (fencing token {fencing_token} or later)"
            ),
        }
    }
}
