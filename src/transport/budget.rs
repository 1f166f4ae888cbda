//! How long an operation may take.
//!
//! One operation can have many steps: finding the primary, waiting for a pooled connection,
//! connecting, the request, and a retry. If each had a timeout of its own, their sum could outlast
//! the lease that the operation is meant to renew. They share one [`Budget`] instead, which gives
//! each step the shortest of three limits:
//!
//! - The timeout that the client is configured with, from [`Timeouts`].
//! - A limit on each round trip, so that several attempts fit into a short lease.
//! - The time until the deadline of the whole operation.

use std::time::{Duration, Instant};

use crate::timing::MIN_MEANINGFUL_TIMEOUT;

/// A client's configured timeouts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// For connecting, including authentication.
    pub(crate) connect: Duration,
    /// For one round trip.
    pub(crate) io: Duration,
}

impl Timeouts {
    /// Starts a budget for one round trip, plus either connecting or a second round trip.
    pub(crate) fn budget(self) -> Budget {
        self.budget_within(Duration::MAX)
    }

    /// Like [`budget`](Self::budget), with at most `max_round_trip` for each round trip and twice
    /// that in total.
    pub(crate) fn budget_within(self, max_round_trip: Duration) -> Budget {
        let total = self.total_within(max_round_trip);
        self.budget_until(Instant::now() + total, max_round_trip)
    }

    /// Returns the length of a [`budget`](Self::budget).
    pub(crate) fn total(self) -> Duration {
        self.total_within(Duration::MAX)
    }

    fn total_within(self, max_round_trip: Duration) -> Duration {
        let io = self.io.min(max_round_trip);
        let connect_or_retry = io.max(self.connect);
        (io + connect_or_retry).min(max_round_trip.saturating_mul(2))
    }

    /// Starts a budget that ends at `deadline`, with at most `max_round_trip` for each round trip.
    pub(crate) fn budget_until(self, deadline: Instant, max_round_trip: Duration) -> Budget {
        Budget {
            timeouts: self,
            max_round_trip,
            began_at: Instant::now(),
            deadline,
        }
    }
}

/// The time available for one operation, including discovery, checkout, connecting and retries.
///
/// Its deadline is a point in time, so all copies run out together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    timeouts: Timeouts,
    /// Shortens the configured timeouts, for the sake of a short lease.
    pub(super) max_round_trip: Duration,
    pub(super) began_at: Instant,
    deadline: Instant,
}

impl Budget {
    /// Moves the deadline to `deadline`, unless it is already earlier or that is `None`.
    pub(crate) fn capped_at(self, deadline: impl Into<Option<Instant>>) -> Self {
        let Some(deadline) = deadline.into() else {
            return self;
        };
        Self {
            deadline: self.deadline.min(deadline),
            ..self
        }
    }

    /// Returns a budget of the same length that starts now.
    ///
    /// This is for the replies to a bundle of reads, which on a slow link may never all fit into
    /// one budget. The times do not add up on a frozen server, if the caller stops at a timeout.
    pub(crate) fn restarted(self) -> Self {
        let deadline = Instant::now() + self.length();
        self.timeouts.budget_until(deadline, self.max_round_trip)
    }

    /// Takes half of the remaining time, so that an unresponsive node leaves time for the next.
    pub(super) fn half(self) -> Self {
        self.capped_at(Instant::now() + self.remaining() / 2)
    }

    /// Shortens the connect timeout by up to half, if connecting would otherwise leave too little
    /// time to fall back on an open connection.
    ///
    /// A whole [budget](Timeouts::budget) has time for both, and keeps its timeout. This is for
    /// what is left of one after a discovery, and for a short lease or wait.
    pub(super) fn leaving_time_to_fall_back(mut self) -> Self {
        let Timeouts { connect, io } = self.timeouts;
        let reserve = io.min(connect);
        let available = self.remaining().saturating_sub(reserve);
        // A shorter attempt would not begin a lockout, so every request would repeat it.
        let shortest = (connect / 2).max(MIN_MEANINGFUL_TIMEOUT);
        self.timeouts.connect = available.max(shortest).min(connect);
        self
    }

    pub(crate) fn deadline(self) -> Instant {
        self.deadline
    }

    /// Returns the time from the start to the deadline.
    pub(super) fn length(self) -> Duration {
        self.deadline.saturating_duration_since(self.began_at)
    }

    pub(crate) fn remaining(self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the timeout for a round trip that starts now. It is zero after the deadline.
    pub(crate) fn io_timeout(self) -> Duration {
        let timeout = self.timeouts.io.min(self.max_round_trip);
        timeout.min(self.remaining())
    }

    /// Returns the timeout for connecting and authenticating, starting now.
    pub(super) fn connect_timeout(self) -> Duration {
        let two_round_trips = self.max_round_trip.saturating_mul(2);
        let timeout = self.timeouts.connect.min(two_round_trips);
        timeout.min(self.remaining())
    }

    /// Returns how long to wait for a pooled connection.
    ///
    /// That leaves time for a round trip afterward, unless less than two I/O timeouts remain. The
    /// wait then gets one of them, or whatever is left.
    pub(super) fn checkout_timeout(self) -> Duration {
        let round_trip = self.io_timeout();
        self.remaining().saturating_sub(round_trip).max(round_trip)
    }

    /// Whether there was time for the configured timeout. Missing a shorter one proves nothing.
    pub(crate) fn began_with_full_io_timeout(self) -> bool {
        self.length().min(self.max_round_trip) >= self.timeouts.io
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_budget_shortens_connecting_for_a_fallback() {
        let hour = Duration::from_secs(3600);
        let timeouts = Timeouts {
            connect: 2 * hour,
            io: 2 * hour,
        };
        let hours_to_connect = |hours: u32| {
            let budget = timeouts.budget_until(Instant::now() + hours * hour, Duration::MAX);
            let timeout = budget.leaving_time_to_fall_back().connect_timeout();
            timeout.div_duration_f64(hour).round() as u32
        };
        assert_eq!([9, 4, 3, 2].map(hours_to_connect), [2, 2, 1, 1]);
    }

    #[test]
    fn limits_only_ever_shorten_the_configured_timeouts() {
        let hour = Duration::from_secs(3600);
        let now = Instant::now();
        let timeouts = Timeouts {
            connect: 5 * hour,
            io: 2 * hour,
        };
        let budget = |max_round_trip| timeouts.budget_until(now + 100 * hour, max_round_trip);
        assert_eq!(budget(10 * hour).io_timeout(), 2 * hour);
        assert_eq!(budget(10 * hour).connect_timeout(), 5 * hour);
        assert_eq!(budget(hour).io_timeout(), hour);
        assert_eq!(budget(hour).connect_timeout(), 2 * hour);
        assert!(budget(2 * hour).began_with_full_io_timeout());
        assert!(!budget(hour).began_with_full_io_timeout());

        let capped = |at: Instant| budget(hour).capped_at(at).deadline();
        assert_eq!(capped(now + hour), now + hour);
        assert_eq!(capped(now + 200 * hour), now + 100 * hour);
        let spent = budget(hour).capped_at(now);
        assert!(spent.io_timeout().is_zero());
        assert!(spent.connect_timeout().is_zero());
        assert!(spent.checkout_timeout().is_zero());
    }
}
