//! Finds out whether the primary has been replaced.
//!
//! Behind one address, nobody announces that. Open connections stay with the old primary, which may
//! keep confirming writes, so only a new connection shows who is at the address.

use std::time::Instant;

use redis::Value;

use super::Replicas;
use crate::transport::budget::Budget;
use crate::transport::command::KeyGroup;
use crate::transport::connection::{Connection, Term};
use crate::transport::failure::Failure;
use crate::transport::replication::{Outcome, Search};
use crate::util::counter::Counter;
use crate::util::random;

/// A full server accepts the writes of a script that has deleted first. The marker expires because
/// it stays on a primary that has been replaced.
const LEAVE_MARKER: &str = "redis.call('DEL', KEYS[1]) redis.call('SET', KEYS[1], 1, 'PX', 60000)";
const TAKE_MARKER: &str = "return redis.call('DEL', KEYS[1])";

impl Replicas {
    /// Makes a `search` for the prober, which has `connection` and may write next to `key`.
    pub(super) fn search(
        &self,
        search: Search,
        connection: &mut Connection,
        key: &str,
        budget: Budget,
    ) -> Result<Outcome, Failure> {
        match search {
            Search::Authority => self.primacy.refresh(budget)?,
            Search::Survey => self.ask_again(&mut self.open(budget)?, budget)?,
            Search::Marker => {
                let marker = format!("{key}:{}", random::uuid());
                let eval = |script| redis::cmd("EVAL").arg(script).arg(1).arg(&marker).take();
                let mut new = self.open(budget)?;
                connection.send(&eval(LEAVE_MARKER).get_packed_command(), budget)?;
                let deleted = new.send(&eval(TAKE_MARKER).get_packed_command(), budget)?;
                let is_found = deleted != Value::Int(0);
                return Ok(Outcome::Marker { is_found });
            }
        }
        Ok(Outcome::Done)
    }

    /// Acts on a renewal of `keys` in `term`, if that is [in
    /// doubt](super::Monitor::doubts_renewal).
    ///
    /// If it `has_survey`, the caller looks for a switch itself, so that this very renewal is
    /// resent after one. The inquiry keeps looking if the address has yet to move.
    pub(in crate::transport::node) fn check_renewal(
        &self,
        term: Term,
        keys: &dyn KeyGroup,
        has_survey: bool,
        budget: Budget,
    ) {
        let doubt =
            |monitor: &mut super::Monitor| monitor.doubts_renewal().then(|| monitor.search());
        let Some(search) = self.with(term, doubt).flatten() else {
            return;
        };
        if has_survey && search == Search::Survey {
            // The renewal's own time must not run out while new connections are being dropped.
            let half = budget.half();
            let _ = self
                .open(half)
                .and_then(|mut it| self.ask_again(&mut it, half));
        }
        if self.with(term, |monitor| monitor.is_inquiring()) == Some(false) {
            self.inquire(term, keys, Instant::now());
        }
    }

    fn open(&self, budget: Budget) -> Result<Connection, Failure> {
        Connection::open(self.pool.endpoint(), Counter::default(), budget)
    }
}
