//! Ties the prober's connection to the server that has the writes, if surveys cannot identify that.
//!
//! Behind one address, this could otherwise happen:
//!
//! 1. The replica is promoted, and the address moves.
//! 2. A write takes an open connection to the old primary, and no replica acknowledges it.
//! 3. The prober connects, and so reaches the new primary.
//! 4. The old primary is demoted, and acknowledges the probe as its replica. The write is lost.
//!
//! A count therefore opens the prober's connection before the first write, and it then sees the
//! demotion. A later connection is as good once a count on it has missed no replica, but only for
//! later writes, because that count may have come after step 4.

use std::time::Instant;

#[derive(Default)]
pub(super) struct Anchor {
    /// When the replicas were first counted, or when a count last missed none of them.
    complete_at: Option<Instant>,
    /// When that first happened on the prober's current connection.
    anchored_at: Option<Instant>,
}

impl Anchor {
    /// Takes a count on a connection that was `opened_at` that time.
    pub(super) fn on_count(&mut self, is_complete: bool, opened_at: Instant, now: Instant) {
        if self.complete_at.is_none() || is_complete {
            if self.complete_at < Some(opened_at) {
                self.anchored_at = Some(now);
            }
            self.complete_at = Some(now);
        }
    }

    /// Whether a connection that was `opened_at` that time can vouch for a write by `written_at`.
    pub(super) fn holds(&self, opened_at: Instant, written_at: Instant) -> bool {
        self.complete_at >= Some(opened_at) && !self.is_younger_than(written_at)
    }

    /// All four steps and a count can also pass while the reply to a write is on its way.
    pub(super) fn is_younger_than(&self, write: Instant) -> bool {
        self.anchored_at > Some(write)
    }
}
