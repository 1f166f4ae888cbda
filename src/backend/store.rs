//! What the two kinds of deployment have in common.
//!
//! A lock is stored either on one primary (`primary`) or on a quorum of nodes (`redlock`). Both
//! implement the traits below, so acquiring, renewing and releasing work the same way on both.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::background::CleanupTarget;
use super::follow_up::Hazard;
use super::notifications::Notifications;
use crate::error::Result;
use crate::protocol::{
    Acquire, AcquireReply, AcquireSpec, ForceUnlock, GateState, Inspect, Keys, Ownership, Renew,
    Shorten, Snapshot,
};
use crate::transport::{Budget, Bundle, Failure, Hold, Node, PendingReply};

/// The kinds of deployment, as returned by [`Client::topology`](crate::Client::topology).
///
/// The [guide](crate::guide::servers) compares their guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum TopologyKind {
    /// One primary at a fixed address.
    Standalone,
    /// One primary, discovered through [Sentinel](crate::ClientBuilder::sentinel).
    Sentinel,
    /// A [Redis Cluster](crate::ClientBuilder::cluster).
    Cluster,
    /// Independent [Redlock](crate::ClientBuilder::redlock) nodes, which support only mutexes.
    Redlock,
}

/// The operations that every deployment supports, other than acquiring. Releases and rollbacks are
/// in [`CleanupTarget`].
pub(crate) trait LockStore: CleanupTarget {
    fn kind(&self) -> TopologyKind;

    /// Identifies the deployment. Contains no credentials.
    fn description(&self) -> Arc<str>;

    fn renew(&self, renew: &Renew, budget: Budget, hold: &dyn Hold) -> Result<Ownership, Failure>;

    fn shorten(&self, shorten: &Shorten, budget: Budget) -> Result<Ownership, Failure>;

    fn force_unlock(&self, command: &ForceUnlock, budget: Budget) -> Result<Ownership, Failure>;

    fn inspect(&self, inspect: &Inspect, budget: Budget) -> Result<Snapshot, Failure>;

    /// Like [`inspect`](Self::inspect), but as part of a `bundle`.
    fn begin_inspect(
        &self,
        inspect: Inspect,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> PendingReply<'_, Snapshot>;

    /// Inspects the gate of `lock_any`, and classifies it by the time that a grant takes.
    fn gate_state(&self, inspect: &Inspect, budget: Budget) -> Result<GateState, Failure>;

    /// Measures the time of one round trip.
    fn ping(&self, budget: Budget) -> Result<Duration, Failure>;

    /// Returns every node that stores locks. An outdated view of the topology is refreshed.
    fn nodes(&self, budget: Budget) -> Result<Vec<Arc<Node>>>;

    // The remaining methods perform no I/O.

    /// Returns the nodes that last stored `keys`.
    fn cached_nodes(&self, keys: &Keys) -> Vec<Arc<Node>>;

    /// Whether a release to the server of `keys` has just timed out, and no reply has arrived
    /// since.
    fn is_unresponsive(&self, keys: &Keys, now: Instant) -> bool;

    /// Returns what could undo a release of `keys` that has just been confirmed.
    fn release_hazard(&self, keys: &Keys) -> Hazard;

    /// Whether the store is still sending requests for callers that have already returned.
    fn has_pending(&self) -> bool {
        false
    }

    /// Makes the retries of those requests back off, because the client has been dropped.
    fn back_off(&self) {}
}

/// One attempt to acquire a lock.
pub(crate) struct Attempt<'a, S> {
    pub(crate) acquire: &'a Acquire<S>,
    /// `None` if the caller does not join the queue.
    pub(crate) notifications: Option<&'a Notifications>,
    pub(crate) budget: Budget,
}

impl<'a, S> Attempt<'a, S> {
    pub(crate) fn new(
        acquire: &'a Acquire<S>,
        notifications: &'a Option<Notifications>,
        budget: Budget,
    ) -> Self {
        Self {
            acquire,
            notifications: notifications.as_ref(),
            budget,
        }
    }
}

pub(crate) type AttemptResult<S> = Result<AcquireReply<<S as AcquireSpec>::Reply>, Failure>;

/// Makes the attempts of one call, and keeps what the deployment must remember between them.
pub(crate) trait Acquirer<S: AcquireSpec> {
    /// Sends an attempt as part of a `bundle`. [`collect`](Self::collect) must follow.
    fn begin(&mut self, attempt: &Attempt<S>, bundle: &mut Bundle);

    /// Sends the second round of an attempt that has been begun, if the first shows that it needs
    /// one. Calling this for all attempts of a bundle lets their second rounds overlap too.
    fn advance(&mut self, _: &Attempt<S>) {}

    /// Finishes the attempt that has been begun. Returns `None` if it has not been applied and
    /// needs to be sent by itself, such as after a redirect.
    fn collect(&mut self, attempt: &Attempt<S>, hold: &dyn Hold) -> Option<AttemptResult<S>>;

    /// Makes one attempt. After [`prepare_to_block`](Self::prepare_to_block), the server first
    /// waits for the lock to be released.
    fn attempt(&mut self, attempt: &Attempt<S>, hold: &dyn Hold) -> AttemptResult<S>;

    /// Makes the next attempt a blocked claim. Returns `false` if no connection is available.
    fn prepare_to_block(&mut self, keys: &Keys, budget: Budget) -> bool;

    /// Whether a refused attempt needs a rollback even if it has not joined the queue.
    fn refusal_needs_rollback(&self) -> bool {
        false
    }

    /// Returns when a caller that does not wait should try again, if nobody has won the last
    /// attempt. One node cannot split its vote.
    fn retry_in(&self) -> Option<Duration> {
        None
    }
}
