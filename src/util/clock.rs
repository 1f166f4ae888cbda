//! The clock that lease deadlines are measured on.

use std::ops::Add;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A monotonic timestamp in nanoseconds. The boot clock keeps running during system suspend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootTime(u64);

impl BootTime {
    #[cfg(test)]
    pub(crate) const fn from_nanos(nanos: u64) -> BootTime {
        BootTime(nanos)
    }

    pub(crate) fn since(self, earlier: BootTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for BootTime {
    type Output = BootTime;

    fn add(self, duration: Duration) -> BootTime {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        BootTime(self.0.saturating_add(nanos))
    }
}

/// A timestamp that can be read and updated atomically.
#[derive(Debug)]
pub(crate) struct AtomicBootTime(AtomicU64);

impl AtomicBootTime {
    pub(crate) fn new(at: BootTime) -> AtomicBootTime {
        AtomicBootTime(AtomicU64::new(at.0))
    }

    pub(crate) fn get(&self) -> BootTime {
        BootTime(self.0.load(Ordering::Acquire))
    }

    /// Moves the timestamp to `at`, unless it is already later.
    pub(crate) fn raise(&self, at: BootTime) {
        self.0.fetch_max(at.0, Ordering::AcqRel);
    }
}

/// The boot clock, which tests can advance or stop for one client.
#[derive(Debug, Default)]
pub(crate) struct Clock {
    offset: AtomicU64,
    stopped_at: OnceLock<u64>,
}

impl Clock {
    pub(crate) fn now(&self) -> BootTime {
        let nanos = self.stopped_at.get().copied().unwrap_or_else(read);
        BootTime(nanos.saturating_add(self.offset.load(Ordering::Relaxed)))
    }

    /// From now on, only [`advance`](Self::advance) moves the clock.
    #[cfg(all(feature = "testing", unix))]
    pub(crate) fn stop(&self) {
        self.stopped_at.get_or_init(read);
    }

    /// Simulates a system suspend of `duration`.
    #[cfg_attr(not(all(feature = "testing", unix)), allow(dead_code))]
    pub(crate) fn advance(&self, duration: Duration) {
        // Two years outlast every lease, and leave the clock room to keep running.
        const LIMIT: Duration = Duration::from_hours(2 * 365 * 24);
        let nanos = duration.min(LIMIT).as_nanos() as u64;
        self.offset
            .update(Ordering::Relaxed, Ordering::Relaxed, |offset| {
                offset.saturating_add(nanos)
            });
    }
}

#[cfg(unix)]
fn read() -> u64 {
    use rustix::time::{ClockId, clock_gettime};

    const CLOCK: ClockId = cfg_select! {
        any(target_os = "linux", target_os = "android") => ClockId::Boottime,
        // This includes suspend on macOS, and is the closest substitute elsewhere.
        _ => ClockId::Monotonic,
    };
    let t = clock_gettime(CLOCK);
    // Neither field can be negative.
    (t.tv_sec as u64) * 1_000_000_000 + t.tv_nsec as u64
}

/// Measures from the first call. The origin is arbitrary because only differences are used.
#[cfg(not(unix))]
fn read() -> u64 {
    static START: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(std::time::Instant::now);
    u64::try_from(START.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulated_suspend_advances_the_clock() {
        let clock = Clock::default();
        let before = clock.now();
        clock.advance(Duration::from_secs(35));
        assert!(clock.now().since(before) >= Duration::from_secs(35));
    }
}
