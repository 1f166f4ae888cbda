//! What recent requests have revealed about a node.
//!
//! The conditions below are independent, so a node can be in both at once.
//!
//! | Condition | Begins when | Ends | Effect |
//! |---|---|---|---|
//! | Timed out | [`Health::record_timeout`] is called | With any reply | For the first [`RECOVERY_DELAY`], the node is *unresponsive*, and releases may be left to the background |
//! | Silent | A connection waits for a reply | With the next reply, on any connection | A silence that exceeds the usual round trip by [`MIN_STALL`] is a *stall*, which can hide a [failover](crate::transport::primary) |
//!
//! A move to a new primary ends both.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::timing::{MIN_STALL, RECOVERY_DELAY};
use crate::util::counter::{Counted, Counter};

#[derive(Default)]
pub(crate) struct Health(Mutex<State>);

#[derive(Default)]
struct State {
    /// When [`Health::record_timeout`] was last called, unless the node has replied since.
    timed_out_at: Option<Instant>,
    /// The connections that are waiting for a reply.
    awaiting: Counter,
    /// When the current silence began. It continues even if its requests are given up on.
    silent_since: Option<Instant>,
    /// When the last stall ended.
    resumed_at: Option<Instant>,
    /// The last two round-trip times, the latest first.
    round_trips: [Option<Duration>; 2],
    /// How long the last write then waited for replicas, if any has.
    replica_wait: Option<Duration>,
}

impl State {
    fn latency(&self) -> Duration {
        let round_trips = self.round_trips.into_iter().flatten();
        round_trips.min().unwrap_or_default()
    }
}

impl Health {
    /// Records that a connection waits for a reply, from `now` until the result is dropped.
    pub(super) fn await_reply(&self, now: Instant) -> Counted {
        let mut state = self.0.lock();
        state.silent_since.get_or_insert(now);
        state.awaiting.add()
    }

    /// Records a reply. It has no `sent_at` if the wait for it says nothing about the link.
    pub(super) fn record_reply(&self, sent_at: Option<Instant>, now: Instant) {
        let mut state = self.0.lock();
        let silence = now.saturating_duration_since(state.silent_since.unwrap_or(now));
        let has_stalled = silence > state.latency() + MIN_STALL;
        // A stall delays every request in flight. Only the first of them counts as a round trip,
        // so that one stall does not pass for a slow link.
        if let Some(sent_at) = sent_at
            && state.resumed_at.is_none_or(|at| sent_at >= at)
        {
            state.round_trips = [Some(now - sent_at), state.round_trips[0]];
        }
        if has_stalled {
            state.resumed_at = Some(now);
        }
        state.timed_out_at = None;
        // If the server freezes right after this reply, no further request may be sent, so the
        // next silence begins now for those that are already waiting.
        state.silent_since = (state.awaiting.get() > 0).then_some(now);
    }

    /// Records that a release has timed out. The timeouts of other requests are not recorded, so
    /// that a dead connection that one of them ran into does not keep a release from being sent.
    pub(crate) fn record_timeout(&self) {
        self.0.lock().timed_out_at = Some(Instant::now());
    }

    /// Returns when the node's last stall ended, if it has had one.
    pub(crate) fn resumed_at(&self) -> Option<Instant> {
        self.0.lock().resumed_at
    }

    /// Ends the conditions of the former primary, which say nothing about the new one. Its last
    /// stall is remembered, because a release that it has just confirmed must still be repeated.
    pub(super) fn reset(&self) {
        let mut state = self.0.lock();
        state.timed_out_at = None;
        state.awaiting = Counter::default();
        state.silent_since = None;
    }

    /// Whether a timeout was recorded, however long ago, and the node has not replied since.
    pub(crate) fn has_timed_out(&self) -> bool {
        self.0.lock().timed_out_at.is_some()
    }

    /// Like [`has_timed_out`](Self::has_timed_out), but only for [`RECOVERY_DELAY`]. After that,
    /// the node gets another chance.
    pub(crate) fn is_unresponsive(&self, now: Instant) -> bool {
        let timed_out_at = self.0.lock().timed_out_at;
        timed_out_at.is_some_and(|at| now < at + RECOVERY_DELAY)
    }

    pub(crate) fn record_replica_wait(&self, duration: Duration) {
        self.0.lock().replica_wait = Some(duration);
    }

    pub(crate) fn replica_wait(&self) -> Option<Duration> {
        self.0.lock().replica_wait
    }

    /// Returns the time of the last round trip, which never includes connecting.
    pub(crate) fn last_round_trip(&self) -> Duration {
        self.0.lock().round_trips[0].unwrap_or_default()
    }

    /// Estimates the round-trip time, ignoring a single slow reply. Zero before the first reply.
    pub(crate) fn latency(&self) -> Duration {
        self.0.lock().latency()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_expires_and_any_reply_clears_it() {
        let health = Health::default();
        let before = Instant::now();
        health.record_timeout();
        assert!(health.is_unresponsive(before));
        assert!(!health.is_unresponsive(Instant::now() + RECOVERY_DELAY));
        assert!(health.has_timed_out());
        health.record_reply(None, before);
        assert!(!health.is_unresponsive(before) && !health.has_timed_out());
    }

    /// Drives a `Health` with times that are given in milliseconds.
    struct Timeline {
        health: Health,
        start: Instant,
    }

    impl Timeline {
        fn new() -> Self {
            Self {
                health: Health::default(),
                start: Instant::now(),
            }
        }

        fn at(&self, millis: u64) -> Instant {
            self.start + Duration::from_millis(millis)
        }

        fn await_reply(&self, at: u64) -> Counted {
            self.health.await_reply(self.at(at))
        }

        fn reply(&self, sent_at: u64, at: u64) {
            self.health
                .record_reply(Some(self.at(sent_at)), self.at(at));
        }

        fn round_trip(&self, sent_at: u64, replied_at: u64) {
            drop(self.await_reply(sent_at));
            self.reply(sent_at, replied_at);
        }

        fn resumed_at(&self) -> Option<u128> {
            Some((self.health.resumed_at()? - self.start).as_millis())
        }
    }

    #[test]
    fn stall_exceeds_the_usual_round_trip_by_a_second() {
        let node = Timeline::new();
        node.round_trip(0, 400);
        node.round_trip(1000, 1400);
        node.round_trip(10_000, 11_400);
        assert_eq!(node.resumed_at(), None);
        node.round_trip(20_000, 21_401);
        assert_eq!(node.resumed_at(), Some(21_401));
    }

    #[test]
    fn silence_outlasts_a_request_that_was_given_up_on() {
        let node = Timeline::new();
        drop(node.await_reply(0));
        node.round_trip(4999, 5000);
        assert_eq!(node.resumed_at(), Some(5000));
    }

    #[test]
    fn silence_begins_again_for_a_request_that_is_still_waiting() {
        let node = Timeline::new();
        let _waiting = node.await_reply(0);
        node.round_trip(0, 1);
        node.round_trip(4999, 5000);
        assert_eq!(node.resumed_at(), Some(5000));
    }

    #[test]
    fn replies_on_other_connections_prevent_a_stall() {
        let node = Timeline::new();
        let waiting = node.await_reply(0);
        for second in 1..=5 {
            node.round_trip(second * 1000 - 1, second * 1000);
        }
        drop(waiting);
        node.reply(0, 5001);
        assert_eq!(node.resumed_at(), None);
    }

    #[test]
    fn latency_ignores_one_slow_reply_but_not_two() {
        let node = Timeline::new();
        assert_eq!(node.health.latency(), Duration::ZERO);
        let estimates = [20, 900, 21, 80, 81].map(|millis| {
            node.round_trip(0, millis);
            node.health.latency().as_millis()
        });
        assert_eq!(estimates, [20, 20, 21, 21, 80]);
    }

    #[test]
    fn one_stall_counts_as_one_slow_reply() {
        let node = Timeline::new();
        node.round_trip(0, 20);
        node.round_trip(100, 5000);
        node.reply(200, 5001);
        assert_eq!(node.health.latency().as_millis(), 20);
    }
}
