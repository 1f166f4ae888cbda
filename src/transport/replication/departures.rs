//! The links that have ended, any of which may be that of a promoted replica.
//!
//! The primary counts its syncs and its links, so their difference shows even a replica that has
//! come and gone between two surveys. A blip or a backup looks the same, and costs a short pause.

use std::time::Instant;

use super::MEMORY;
use crate::timing::FAILOVER_DELAY;

/// After this many departures that are less than [`MEMORY`] apart, the next ones are ignored. A
/// replica that cannot finish its sync would otherwise hold callers for good.
const MAX_STREAK: u32 = 8;

#[derive(Default)]
pub(super) struct Departures {
    /// When the latest was seen.
    seen_at: Option<Instant>,
    streak: u32,
    /// When the latest was seen that could still turn out to be a promotion.
    unsettled: Option<Instant>,
}

impl Departures {
    pub(super) fn record(&mut self, now: Instant) {
        if self.seen_at.is_none_or(|at| now >= at + MEMORY) {
            self.streak = 0;
        }
        self.seen_at = Some(now);
        self.streak = self.streak.saturating_add(1);
        if self.streak <= MAX_STREAK {
            self.unsettled = Some(now);
        }
    }

    pub(super) fn has_seen_one_since(&self, time: Instant) -> bool {
        self.seen_at >= Some(time)
    }

    pub(super) fn is_unsettled(&self) -> bool {
        self.unsettled.is_some()
    }

    /// Returns when a promotion would be known, if a departure is unsettled.
    pub(super) fn known_at(&self) -> Option<Instant> {
        self.unsettled.map(|at| at + FAILOVER_DELAY)
    }

    /// Settles the departures that were seen at or before `time`.
    pub(super) fn settle_until(&mut self, time: Instant) {
        self.unsettled.take_if(|at| *at <= time);
    }

    /// Takes a search that `began_at` that time, and has not ended the term.
    ///
    /// Failed searches settle a departure only after a minute. A server that accepts no new
    /// connections would otherwise fail every write for as long as that lasts.
    pub(super) fn on_search(&mut self, began_at: Instant, has_succeeded: bool) {
        let delay = if has_succeeded {
            FAILOVER_DELAY
        } else {
            MEMORY
        };
        self.unsettled.take_if(|at| *at + delay <= began_at);
    }
}
