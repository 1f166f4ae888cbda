//! How many replicas a write waits for. This performs no I/O and never reads the clock.
//!
//! | State | The number rises | Ends |
//! |---|---|---|
//! | Steady | With the replicas that the servers list | With a shortfall, which lowers the number |
//! | Probing | With the replicas that acknowledge a probe | A minute after the last shortfall, once every listed replica is expected again |
//!
//! A shorter list never lowers the number, because a promotion shortens the lists too.

use std::time::{Duration, Instant};

/// A backoff follows two shortfalls within this time.
const BACKOFF_WINDOW: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Tally {
    expected: u32,
    /// The highest number since probing last ran its course.
    most: u32,
    /// How many the primary has listed last, including any that are silent.
    connected: u32,
    is_probing: bool,
    /// When the number was last lowered, and what it was before.
    lowered_at: Option<Instant>,
    lowered_from: u32,
    /// When that last happened because of a replica that was still connected, and the time before.
    fell_behind_at: [Option<Instant>; 2],
}

impl Tally {
    pub(super) fn expected(&self) -> u32 {
        self.expected
    }

    /// Also counts the replicas that may still return.
    pub(super) fn known(&self) -> u32 {
        self.expected.max(self.most).max(self.connected)
    }

    pub(super) fn is_probing(&self) -> bool {
        self.is_probing
    }

    /// Whether a replica has been left behind within the last minute.
    pub(super) fn has_just_lowered(&self, now: Instant) -> bool {
        self.lowered_at.is_some_and(|at| now < at + BACKOFF_WINDOW)
    }

    /// Expects the `listed` replicas, unless some have been left behind. Those stay listed.
    pub(super) fn on_listed(&mut self, listed: u32, now: Instant) {
        if !self.is_probing {
            self.raise(listed, now);
            return;
        }
        // A dead replica drops off the lists, and is back on them before it has caught up. Probing
        // for a while longer keeps its restart from causing a second shortfall.
        self.is_probing = self.expected < listed || self.has_just_lowered(now);
        if !self.is_probing {
            self.most = self.expected;
        }
    }

    /// Expects at least `count` replicas, except during a backoff.
    pub(super) fn raise(&mut self, count: u32, now: Instant) {
        if self.backoff(now).is_zero() {
            self.expected = self.expected.max(count);
        }
    }

    /// Leaves behind all replicas but the `count` that have acknowledged.
    pub(super) fn lower(&mut self, count: u32, now: Instant) {
        self.most = self.known();
        self.lowered_from = self.expected;
        self.expected = count;
        self.is_probing = true;
        self.lowered_at = Some(now);
        self.fell_behind_at = [Some(now), self.fell_behind_at[0]];
    }

    /// Notes how many replicas are `connected`. One that has gone is not one that keeps falling
    /// behind, so it ends a backoff. Otherwise, the last replica of a rolling restart would still be
    /// left behind when it is promoted.
    pub(super) fn on_connected(&mut self, connected: u32) {
        self.connected = connected;
        if connected < self.lowered_from {
            self.fell_behind_at = [None; 2];
        }
    }

    /// Notes that a replica has gone that was in sync, and so may have been promoted. The others could
    /// catch up and answer for it, so all are expected. If it returns before the next write, that
    /// costs a needless shortfall.
    pub(super) fn on_departure(&mut self) {
        self.expected = self.known();
    }

    /// Goes back to the lists, because a probe has failed and could not notice a replica's return.
    pub(super) fn stop_probing(&mut self) {
        self.is_probing = false;
    }

    /// Returns for how long the number must not rise, so that a replica that keeps falling behind
    /// cannot keep holding callers. There is no backoff while another replica is awaited, because
    /// one that has caught up would answer for that one, which could then be promoted without a write.
    fn backoff(&self, now: Instant) -> Duration {
        match self.fell_behind_at[1] {
            Some(at) if self.expected == 0 => (at + BACKOFF_WINDOW).saturating_duration_since(now),
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a tally that expects two replicas, and a clock that takes seconds.
    fn two_replicas() -> (Tally, impl Fn(u64) -> Instant) {
        let start = Instant::now();
        let mut tally = Tally::default();
        tally.on_listed(2, start);
        (tally, move |secs| start + Duration::from_secs(secs))
    }

    #[test]
    fn shorter_list_does_not_lower_the_number() {
        let (mut tally, at) = two_replicas();
        tally.on_listed(1, at(1000));
        assert_eq!(tally.expected(), 2);
    }

    #[test]
    fn replica_that_was_left_behind_returns_only_by_acknowledging() {
        let (mut tally, at) = two_replicas();
        tally.lower(1, at(0));
        tally.on_listed(2, at(1000));
        assert!(tally.expected() == 1 && tally.is_probing());
        tally.raise(2, at(1001));
        assert_eq!(tally.expected(), 2);
        tally.on_listed(2, at(1002));
        assert!(!tally.is_probing());
    }

    #[test]
    fn replicas_are_known_until_probing_has_run_its_course() {
        let (mut tally, at) = two_replicas();
        tally.lower(1, at(0));
        tally.lower(0, at(5));
        assert_eq!(tally.known(), 2);
        tally.on_listed(0, at(65));
        assert_eq!(tally.known(), 0);
    }

    #[test]
    fn replica_that_was_left_behind_cannot_stand_in_for_one_that_goes() {
        let (mut tally, at) = two_replicas();
        tally.lower(1, at(0));
        tally.on_departure();
        assert_eq!(tally.expected(), 2);
    }

    #[test]
    fn probing_outlasts_the_restart_of_a_replica() {
        let (mut tally, at) = two_replicas();
        tally.lower(1, at(0));
        tally.on_listed(1, at(59));
        assert!(tally.is_probing());
        tally.on_listed(1, at(60));
        assert!(!tally.is_probing());
    }

    #[test]
    fn only_replicas_that_stay_connected_cause_a_backoff() {
        for (connected, backoff) in [(1, 0), (2, 50)] {
            let (mut tally, at) = two_replicas();
            for time in [0, 10] {
                tally.raise(2, at(time));
                tally.lower(0, at(time));
                tally.on_connected(connected);
            }
            assert_eq!(tally.backoff(at(10)).as_secs(), backoff);
        }
    }

    #[test]
    fn only_a_second_shortfall_within_a_minute_backs_off() {
        let (mut tally, at) = two_replicas();
        for (lowered_at, backoff) in [(0, 0), (60, 0), (70, 50), (125, 5)] {
            tally.lower(0, at(lowered_at));
            assert_eq!(tally.backoff(at(lowered_at)).as_secs(), backoff);
        }
        tally.stop_probing();
        tally.on_listed(2, at(129));
        tally.raise(2, at(129));
        assert_eq!(tally.expected(), 0);
        tally.raise(2, at(130));
        assert_eq!(tally.expected(), 2);
    }
}
