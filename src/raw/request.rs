//! The input and the result of an acquire.
//!
//! An [`AcquireRequest`] names a lock and how to hold it. The [`Acquisition`] that answers it says
//! who holds the lock until when, and what the application is told about its [`Predecessor`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::value_turn::ValueTurn;
use crate::fencing::FencingToken;
use crate::options::{LeaseOptions, LeasePolicy};
use crate::participant::Participant;
use crate::protocol::{Crash, Holder, Keys, LockKind, Mode, RenewalPlan};
use crate::util::clock::BootTime;

/// Which lock to acquire, and how to hold it.
#[derive(Clone, Debug)]
pub(crate) struct AcquireRequest {
    pub(crate) keys: Arc<Keys>,
    pub(super) mode: Mode,
    pub(super) options: LeaseOptions,
    /// Whether the lease emits no events, because the application does not know of it.
    pub(super) is_internal: bool,
}

impl AcquireRequest {
    /// Changes the mode. The cooldown of a read-write lock applies only to writers.
    pub(super) fn with_mode(mut self, mode: Mode) -> Self {
        if mode == Mode::Read {
            self.options.hold_at_least = None;
        }
        Self { mode, ..self }
    }

    /// Returns the cooldown that applies even if the holder dies, which keeps a rate limit intact.
    pub(super) fn mandatory_cooldown(&self) -> Option<Duration> {
        if self.mode.is_semaphore() {
            self.options.hold_at_least
        } else {
            None
        }
    }

    /// Returns the TTL to ask the server for.
    ///
    /// If the holder dies, only this TTL enforces a mandatory cooldown. The TTL starts at the
    /// grant, but the cooldown starts when the reply arrives, so the TTL allows for a slow reply.
    pub(super) fn server_ttl(&self, io_timeout: Duration) -> Duration {
        let lease = self.options.lease;
        let Some(cooldown) = self.mandatory_cooldown() else {
            return lease.initial_ttl();
        };
        let round_trip = io_timeout.min(lease.max_round_trip());
        lease.initial_ttl().max(cooldown + 2 * round_trip)
    }
}

/// How a wait ended, unless it failed.
#[derive(Debug)]
pub enum Admission<G, D> {
    /// The caller holds the lock.
    Granted(G),
    /// The server replied that the caller does not need the lock.
    Done(D),
}

/// Where the threads of one client wait for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queueing {
    /// In the process. Only the first thread joins the server's queue.
    Local,
    /// Each thread has its own position in the server's queue.
    Server,
}

/// A successful acquire, from the server or through a local handoff.
#[derive(Debug)]
pub(crate) struct Acquisition {
    pub(crate) holder: Holder,
    pub(crate) previous_crash: Option<Crash>,
    /// Whether the caller had to wait for another holder.
    pub(super) was_contended: bool,
    /// When the request that the server granted was sent.
    pub(super) sent_at: BootTime,
    /// When its reply arrived.
    pub(super) received_at: BootTime,
    /// The deadline with which the lease starts.
    pub(super) deadline: BootTime,
    /// Number of local handoffs since the server granted the lock.
    pub(super) handoffs: u32,
    /// What comes with the lock of a shared value. The guard takes it.
    pub(super) turn: ValueTurn,
}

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

/// Returns how the watchdog will renew `lease`, or `None` if it will not.
pub(super) fn renewal_plan(lease: LeasePolicy) -> Option<RenewalPlan> {
    let LeasePolicy::Renewed { ttl, max_hold } = lease else {
        return None;
    };
    // Renewals stop at the client's deadline. For a long hold, that is several TTLs early.
    let max_hold = max_hold.map(|max| max.saturating_sub(drift(max)));
    Some(RenewalPlan { ttl, max_hold })
}

/// Returns the client's deadline for a lease requested at `sent_at`.
pub(super) fn deadline_after(sent_at: BootTime, ttl: Duration) -> BootTime {
    sent_at + ttl.saturating_sub(drift(ttl))
}

/// Returns how much sooner than the client the server may consider `duration` to have passed.
pub(super) fn drift(duration: Duration) -> Duration {
    duration / 100 + Duration::from_millis(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_allows_for_clock_drift() {
        let sent_at = BootTime::from_nanos(1);
        let deadline = deadline_after(sent_at, Duration::from_secs(1));
        assert_eq!(deadline.since(sent_at), Duration::from_millis(988));
    }
}
