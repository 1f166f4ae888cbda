//! How many replicas a write waits for.
//!
//! The number rises with the lists. A shorter list never lowers it, because a promotion shortens
//! the lists too. Only a verdict does, by leaving replicas behind. Those can stay on the lists, or
//! be back on them before they have caught up, so the number then rises only with probes.

use std::time::Instant;

use super::MEMORY;

/// The replicas that a list or a count shows.
#[derive(Clone, Copy, Default)]
pub(super) struct Census {
    /// Those that have a link, even one that is still syncing.
    pub(super) connected: u32,
    /// Those that have finished their sync, and keep reporting.
    pub(super) online: u32,
}

#[derive(Default)]
pub(super) struct Tally {
    expected: u32,
    /// How many there were before any was left behind.
    most: u32,
    census: Census,
    lowered_at: Option<Instant>,
    /// When that last happened because of a replica that was still connected, and the time before.
    fell_behind_at: [Option<Instant>; 2],
}

impl Tally {
    pub(super) fn expected(&self) -> u32 {
        self.expected
    }

    pub(super) fn online(&self) -> u32 {
        self.census.online
    }

    /// Also counts the replicas that are syncing, or may still return.
    pub(super) fn known(&self) -> u32 {
        self.expected.max(self.most).max(self.census.connected)
    }

    /// This is not a flag, so nothing can end the probing while a replica depends on it.
    pub(super) fn is_probing(&self) -> bool {
        self.expected < self.most
    }

    pub(super) fn has_just_lowered(&self, now: Instant) -> bool {
        self.lowered_at.is_some_and(|at| now < at + MEMORY)
    }

    /// Whether a replica could catch up and be promoted before it is expected.
    pub(super) fn may_miss_one(&self, now: Instant) -> bool {
        self.expected < self.known() || self.has_just_lowered(now)
    }

    pub(super) fn on_census(&mut self, census: Census) {
        self.census = census;
        // Without counters, this is all that keeps another replica from answering for that one.
        if census.connected < self.expected {
            self.expected = self.known();
        }
        // One that has gone is not one that keeps falling behind. The last replica of a rolling
        // restart would otherwise still be left behind when it is promoted.
        if census.connected < self.most {
            self.fell_behind_at = [None; 2];
        }
    }

    /// Takes the number of replicas that have answered a `WAIT`, in place of a list.
    pub(super) fn on_count(&mut self, count: u32) {
        self.on_census(Census {
            connected: count,
            online: count,
        });
    }

    /// Expects the `listed` replicas, unless some have been left behind.
    pub(super) fn on_listed(&mut self, listed: u32, now: Instant) {
        // A dead replica drops off the lists, and is back on them before it has caught up. Probing
        // for a while longer keeps its restart from causing a second pause.
        if !self.has_just_lowered(now) {
            self.most = self.most.min(listed);
        }
        if !self.is_probing() {
            self.raise(listed, now);
        }
    }

    /// Expects at least `count` replicas, except during a backoff.
    pub(super) fn raise(&mut self, count: u32, now: Instant) {
        if !self.is_backing_off(now) {
            self.expected = self.expected.max(count);
        }
    }

    /// Ends a hold for the `wanted` replicas, of which `count` have acknowledged a probe. Returns
    /// whether that leaves any behind.
    pub(super) fn on_verdict(&mut self, wanted: u32, count: u32, now: Instant) -> bool {
        // A replica that has come during the hold has not had its time.
        if count >= self.expected || self.expected > wanted {
            self.raise(count, now);
            return false;
        }
        self.most = self.known();
        self.expected = count;
        self.lowered_at = Some(now);
        self.fell_behind_at = [Some(now), self.fell_behind_at[0]];
        true
    }

    /// Whether the number must not rise, so that a replica that keeps falling behind cannot keep
    /// holding callers. There is no backoff while another replica is awaited, because one that has
    /// caught up would answer for that one, which could then be promoted without a write.
    fn is_backing_off(&self, now: Instant) -> bool {
        self.expected == 0 && self.fell_behind_at[1].is_some_and(|at| now < at + MEMORY)
    }
}
