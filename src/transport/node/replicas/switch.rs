//! Notices that one address has moved to a promoted replica, which nobody announces.
//!
//! Open connections stay with the old primary, which may keep confirming writes. The only sign is
//! that it lacks a replica, so while it does, a new connection asks who is at the address:
//!
//! | Who asks | When |
//! |---|---|
//! | An inquiry | Four times a second, while it holds replies |
//! | The prober | Once a second, for a minute after it has left a replica behind |
//! | A renewal | If its survey misses a replica that is still expected |
//!
//! An answer with another history ends the term. If `INFO` hides the history, only the demotion of
//! the old primary does, by failing a request to it.

use std::sync::Arc;
use std::time::Instant;

use super::{Replicas, State};
use crate::transport::budget::Budget;
use crate::transport::command::KeyGroup;
use crate::transport::connection::{Connection, Term};
use crate::transport::failure::Failure;
use crate::util::counter::Counter;

impl Replicas {
    pub(in crate::transport::node) fn has_one_address(&self) -> bool {
        self.pool.config.authority.is_none()
    }

    /// Ends the term if there has been a failover. Behind one address, the primary is whichever
    /// server a new connection leads to.
    pub(super) fn find_primary(&self, budget: Budget) -> Result<(), Failure> {
        if !self.has_one_address() {
            return self.primacy.refresh(budget);
        }
        let term = self.pool.endpoint().term();
        if self.state(term).is_some_and(|state| state.is_hidden()) {
            return Ok(());
        }
        let mut connection = Connection::open(self.pool.endpoint(), Counter::default(), budget)?;
        self.ask_again(&mut connection, budget)
    }

    /// Looks for a switch if a replica has recently been left behind in `term`, and has not come
    /// back. Returns whether it has looked.
    pub(super) fn look_for_late_switch(&self, term: Term) -> bool {
        let is_missing = self.state(term).is_some_and(|state| {
            state.tally.has_just_lowered(Instant::now()) && state.online() < state.tally.known()
        });
        if !is_missing || !self.has_one_address() {
            return false;
        }
        // An address can be unreachable while it moves, so a failure is no reason to stop.
        let _ = self.find_primary(self.pool.config.timeouts.budget());
        true
    }

    /// Acts on the survey of a renewal of `keys`, which no `WAIT` has followed. A holder that only
    /// renews would otherwise never notice a shortfall.
    ///
    /// The caller looks for a switch itself, so that this very renewal is resent after one. The
    /// inquiry keeps looking if the address has yet to move.
    pub(in crate::transport::node) fn check_renewal(
        self: &Arc<Self>,
        term: Term,
        keys: &dyn KeyGroup,
        budget: Budget,
    ) {
        let online = self.state(term).map(|state| state.online());
        if online >= self.in_sync(term) || !self.may_wait() {
            return;
        }
        // The renewal's own time must not run out while new connections are being dropped.
        let _ = self.find_primary(budget.half());
        if self.primacy.check(term).is_ok() && !self.prober.is_in_doubt() {
            self.inquire(term, keys, Instant::now());
        }
    }

    /// Ends the term if the prober's `connection` could lead to another server than the one that
    /// had applied a write by `written_at`.
    ///
    /// Without a history to compare, this could otherwise happen:
    ///
    /// 1. The replica is promoted, and the address moves.
    /// 2. A write takes an open connection to the old primary, and no replica acknowledges it.
    /// 3. The prober connects, and so reaches the new primary.
    /// 4. The old primary is demoted, and acknowledges the probe as its replica. The write is lost.
    ///
    /// A count therefore opens the prober's connection before the first write, and it then sees the
    /// demotion. A later connection is as good once a count on it has missed no replica, but only
    /// for later writes, because that count may have come after step 4.
    pub(super) fn check_anchor(&self, state: &State, connection: &Connection, written_at: Instant) {
        if state.complete_at < Some(connection.opened_at()) || state.anchored_at > Some(written_at)
        {
            self.end_term_if_hidden(state);
        }
    }

    /// Like [`check_anchor`](Self::check_anchor), for a write that was `sent_at` that time, and whose
    /// reply has just arrived. All four steps and a count can pass while that is on its way.
    pub(in crate::transport::node) fn check_anchored_by(&self, term: Term, sent_at: Instant) {
        if let Some(state) = self.state(term)
            && state.anchored_at > Some(sent_at)
        {
            self.end_term_if_hidden(&state);
        }
    }

    fn end_term_if_hidden(&self, state: &State) {
        if self.has_one_address() && state.is_hidden() {
            self.pool.endpoint().begin_term();
        }
    }
}
