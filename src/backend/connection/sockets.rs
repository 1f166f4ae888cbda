//! The open sockets of one node.
//!
//! They all belong to the node's [`Sockets`], and none to a pool. A pooled connection borrows one
//! while it is checked out, so the pools only limit how many are in use at once. If the node
//! refuses new connections, every request can therefore take turns on those that are still open.
//! Blocked claims and the subscription each have a separate `Sockets`, and do not take part.
//!
//! Nothing visits the sockets when something puts them in doubt. The [`Endpoint`] counts such
//! events instead, and each socket derives its [`Condition`] from the counts that it began with.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, FairMutex, Mutex};

use super::endpoint::Endpoint;
use super::socket::Socket;
use crate::backend::failure::Failure;
use crate::util::clock::BootTime;
use crate::util::counter::{Counted, Counter};

/// Sockets are replaced at this age, which bounds split brain behind an address that moves.
const MAX_AGE: Duration = Duration::from_secs(300);

/// Why a socket was opened. It serves the other purpose only if no new socket can be opened, so
/// that a slow request or a short timeout does not cost the leases their connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Requests,
    Renewals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Fresh,
    /// It is [`MAX_AGE`] old, or another socket has failed. It is used only for lack of a new one.
    Stale,
    /// It may lead to a former primary, or is stale and has never worked. It is not used again.
    Obsolete,
}

/// An authenticated socket.
pub(super) struct Open {
    pub(super) socket: Socket,
    pub(super) purpose: Purpose,
    /// The endpoint's count of invalidations just before the socket was opened.
    pub(super) invalidations: u64,
    /// The endpoint's count of topology changes at the same time.
    topology_changes: u64,
    opened_at: BootTime,
    working: Option<Counted>,
}

impl Open {
    pub(super) fn new(
        endpoint: &Endpoint,
        purpose: Purpose,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        // Read the counts before connecting, because a failover can overtake the attempt:
        //
        // 1. This thread begins to connect to the old primary.
        // 2. Another thread moves the endpoint to the new one, and counts a topology change.
        // 3. The attempt succeeds.
        //
        // With the count from after step 3, the socket would pass for one to the new primary.
        let invalidations = endpoint.invalidations();
        let topology_changes = endpoint.topology_changes();
        Ok(Self {
            socket: endpoint.connect(timeout)?,
            purpose,
            invalidations,
            topology_changes,
            opened_at: endpoint.clock.now(),
            working: None,
        })
    }

    /// Whether a request has succeeded on this socket. Connecting proves less, because a server at
    /// its connection limit accepts a socket first, and only then refuses it.
    pub(super) fn is_working(&self) -> bool {
        self.working.is_some()
    }

    pub(super) fn has_primary_changed(&self, endpoint: &Endpoint) -> bool {
        self.topology_changes != endpoint.topology_changes()
    }

    pub(super) fn condition(&self, endpoint: &Endpoint) -> Condition {
        let has_moved = self
            .socket
            .peer
            .as_ref()
            .is_some_and(|peer| !peer.is_listed());
        let age = endpoint.clock.now().since(self.opened_at);
        if has_moved || self.has_primary_changed(endpoint) {
            Condition::Obsolete
        } else if age < MAX_AGE && self.invalidations == endpoint.invalidations() {
            Condition::Fresh
        } else if self.is_working() {
            Condition::Stale
        } else {
            Condition::Obsolete
        }
    }
}

#[derive(Default)]
pub(super) struct Sockets {
    /// The sockets that nobody has borrowed. The most recently used one is last.
    idle: Mutex<Vec<Open>>,
    /// Notified when a borrowed socket is returned or closed.
    changed: Condvar,
    /// Held by the thread that gets the next socket. Others that need one wait here, in FIFO order.
    turn: FairMutex<()>,
    /// The sockets that are [working](Open::is_working), whether or not they are idle.
    working: Counter,
}

impl Sockets {
    /// Borrows a fresh socket that was opened for `purpose`, if one is idle.
    pub(super) fn take_fresh(&self, endpoint: &Endpoint, purpose: Purpose) -> Option<Open> {
        // A busy thread would otherwise keep taking the only socket before the waiting one runs.
        if self.is_contended() {
            return None;
        }
        let mut idle = self.idle.lock();
        let is_suitable =
            |open: &Open| open.purpose == purpose && open.condition(endpoint) == Condition::Fresh;
        if let Some(index) = idle.iter().rposition(is_suitable) {
            return Some(idle.remove(index));
        }
        idle.retain(|open| open.condition(endpoint) != Condition::Obsolete);
        None
    }

    /// Borrows any socket that is not obsolete, preferably one that was opened for `purpose`. If
    /// all of them are in use, waits for one until `deadline`.
    pub(super) fn take_any(
        &self,
        endpoint: &Endpoint,
        purpose: Purpose,
        deadline: Instant,
    ) -> Option<Open> {
        let _turn = self.turn.try_lock_until(deadline)?;
        let mut idle = self.idle.lock();
        loop {
            idle.retain(|open| open.condition(endpoint) != Condition::Obsolete);
            if let Some(index) = idle.iter().rposition(|open| open.purpose == purpose) {
                return Some(idle.remove(index));
            }
            if !idle.is_empty() || !self.has_working() || Instant::now() >= deadline {
                return idle.pop();
            }
            self.changed.wait_until(&mut idle, deadline);
        }
    }

    /// Ends a loan. `open` is `None` if the borrower has closed the socket.
    pub(super) fn put_back(&self, open: Option<Open>) {
        self.idle.lock().extend(open);
        self.changed.notify_all();
    }

    /// Records that `new` has served its first request, and closes the sockets that it replaces.
    pub(super) fn record_working(&self, endpoint: &Endpoint, new: &mut Open) {
        new.working = Some(self.working.add());
        let is_needed = |open: &Open| {
            open.purpose != new.purpose || open.condition(endpoint) == Condition::Fresh
        };
        self.idle.lock().retain(is_needed);
    }

    pub(super) fn close_idle(&self, purpose: Purpose) {
        self.idle.lock().retain(|open| open.purpose != purpose);
    }

    /// Whether any socket that has served a request is still open.
    pub(super) fn has_working(&self) -> bool {
        self.working.get() > 0
    }

    /// Whether a thread is waiting for a borrowed socket.
    pub(super) fn is_contended(&self) -> bool {
        self.turn.is_locked()
    }
}
