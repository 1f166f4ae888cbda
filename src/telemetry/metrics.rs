//! Counters derived from the event stream.

use std::sync::atomic::{AtomicU64, Ordering};

use super::event::EventKind;
use crate::error::{Error, ErrorKind, LossReason};

/// A snapshot of a client's counters, as returned by [`Client::metrics`](crate::Client::metrics).
///
/// With the `metrics` feature, each counter is also exported through `metrics` 0.25 as
/// `leasehold_<field>_total`, along with the histograms `leasehold_wait_seconds`,
/// `leasehold_failed_wait_seconds` and `leasehold_hold_seconds`. Failed acquires and their wait
/// times have a `reason` label, whose values are the fields of [`AcquireFailures`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Metrics {
    /// Locks acquired.
    pub acquired: u64,
    /// Acquisitions that had to wait.
    pub contended: u64,
    /// Acquires that returned an error.
    pub acquire_failures: AcquireFailures,
    /// Successful renewals.
    pub renewals: u64,
    /// Failed renewal attempts.
    pub renewal_failures: u64,
    /// Locks lost while their guards were alive.
    pub lost: u64,
    /// Locks found to be lost only on release. These are not included in `lost`.
    pub releases_refused: u64,
    /// Releases that the server did not confirm.
    pub release_errors: u64,
    /// Fixed leases that expired while their guards were alive. These are included in `lost`.
    pub overrun_leases: u64,
    /// Calls to [`Lease::stale_write_rejected`](crate::Lease::stale_write_rejected).
    pub stale_writes_rejected: u64,
    /// Events discarded because the observer, logger or metrics recorder fell behind.
    pub events_dropped: u64,
}

/// The number of failed acquires by reason. A call counts once, however often it retried.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct AcquireFailures {
    /// A non-blocking call found the lock contended.
    pub busy: u64,
    /// The lock stayed contended until the timeout, or a job missed its occurrence.
    pub timed_out: u64,
    /// The wait was cancelled.
    pub cancelled: u64,
    /// The servers were unreachable, too slow or temporarily unable to grant the lock.
    pub unavailable: u64,
    /// A retry would not have helped, as with a wrong password or a deadlock.
    pub other: u64,
}

/// The fields of [`AcquireFailures`].
#[derive(Clone, Copy)]
enum Reason {
    Busy,
    TimedOut,
    Cancelled,
    Unavailable,
    Other,
}

impl Reason {
    fn of(error: &Error) -> Self {
        match error.kind() {
            ErrorKind::WouldBlock => Self::Busy,
            ErrorKind::TimedOut | ErrorKind::Missed => Self::TimedOut,
            ErrorKind::Cancelled => Self::Cancelled,
            _ if error.is_retryable() => Self::Unavailable,
            _ => Self::Other,
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Counter {
    Acquired,
    Contended,
    Renewals,
    RenewalFailures,
    Lost,
    ReleasesRefused,
    ReleaseErrors,
    OverrunLeases,
    StaleWritesRejected,
    EventsDropped,
}

impl Counter {
    /// Returns the counters that an event increments.
    fn of(event: &EventKind) -> &'static [Self] {
        match event {
            EventKind::Acquired {
                contended: true, ..
            } => &[Self::Acquired, Self::Contended],
            EventKind::Acquired { .. } => &[Self::Acquired],
            EventKind::Renewed => &[Self::Renewals],
            EventKind::AcquireRetrying { .. } => &[],
            EventKind::RenewalFailed(_) => &[Self::RenewalFailures],
            EventKind::Lost(error)
                if error.loss_reason() == Some(LossReason::FixedLeaseExpired) =>
            {
                &[Self::Lost, Self::OverrunLeases]
            }
            EventKind::Lost(_) => &[Self::Lost],
            EventKind::ReleaseFailed(error) if error.is_lost() => &[Self::ReleasesRefused],
            EventKind::ReleaseFailed(_) => &[Self::ReleaseErrors],
            EventKind::StaleWriteRejected => &[Self::StaleWritesRejected],
            EventKind::AcquireFailed { .. }
            | EventKind::Released { .. }
            | EventKind::LimitMismatch { .. } => &[],
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    values: [AtomicU64; 10],
    /// Indexed by [`Reason`].
    failures: [AtomicU64; 5],
    /// The part of `events_dropped` that has been exported.
    #[cfg(feature = "metrics")]
    exported_drops: AtomicU64,
}

impl Counters {
    pub(super) fn count(&self, event: &EventKind) {
        for counter in Counter::of(event) {
            self.increment(*counter);
        }
        if let EventKind::AcquireFailed { error, .. } = event {
            self.failures[Reason::of(error) as usize].fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn increment(&self, counter: Counter) {
        self.values[counter as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn get(&self, counter: Counter) -> u64 {
        self.values[counter as usize].load(Ordering::Relaxed)
    }

    pub(super) fn snapshot(&self) -> Metrics {
        let failures = |reason: Reason| self.failures[reason as usize].load(Ordering::Relaxed);
        Metrics {
            acquired: self.get(Counter::Acquired),
            contended: self.get(Counter::Contended),
            acquire_failures: AcquireFailures {
                busy: failures(Reason::Busy),
                timed_out: failures(Reason::TimedOut),
                cancelled: failures(Reason::Cancelled),
                unavailable: failures(Reason::Unavailable),
                other: failures(Reason::Other),
            },
            renewals: self.get(Counter::Renewals),
            renewal_failures: self.get(Counter::RenewalFailures),
            lost: self.get(Counter::Lost),
            releases_refused: self.get(Counter::ReleasesRefused),
            release_errors: self.get(Counter::ReleaseErrors),
            overrun_leases: self.get(Counter::OverrunLeases),
            stale_writes_rejected: self.get(Counter::StaleWritesRejected),
            events_dropped: self.get(Counter::EventsDropped),
        }
    }
}

#[cfg(feature = "metrics")]
impl Counters {
    /// In the order of [`Counter`].
    const NAMES: [&str; 10] = [
        "leasehold_acquired_total",
        "leasehold_contended_total",
        "leasehold_renewals_total",
        "leasehold_renewal_failures_total",
        "leasehold_lost_total",
        "leasehold_releases_refused_total",
        "leasehold_release_errors_total",
        "leasehold_overrun_leases_total",
        "leasehold_stale_writes_rejected_total",
        "leasehold_events_dropped_total",
    ];

    const FAILURES: &str = "leasehold_acquire_failures_total";
    /// In the order of [`Reason`].
    const REASONS: [&str; 5] = ["busy", "timed_out", "cancelled", "unavailable", "other"];

    /// Registers all counters at zero, so that alerts on their rates see the first increment.
    pub(super) fn register() {
        for name in Self::NAMES {
            metrics::counter!(name).increment(0);
        }
        for reason in Self::REASONS {
            metrics::counter!(Self::FAILURES, "reason" => reason).increment(0);
        }
    }

    pub(super) fn export(&self, event: &EventKind) {
        let add =
            |counter: Counter, n| metrics::counter!(Self::NAMES[counter as usize]).increment(n);
        for counter in Counter::of(event) {
            add(*counter, 1);
        }
        let dropped = self.get(Counter::EventsDropped);
        let exported = self.exported_drops.fetch_max(dropped, Ordering::Relaxed);
        if dropped > exported {
            add(Counter::EventsDropped, dropped - exported);
        }
        match event {
            EventKind::Acquired { waited, .. } => {
                metrics::histogram!("leasehold_wait_seconds").record(*waited)
            }
            EventKind::AcquireFailed { waited, error } => {
                let reason = Self::REASONS[Reason::of(error) as usize];
                metrics::counter!(Self::FAILURES, "reason" => reason).increment(1);
                metrics::histogram!("leasehold_failed_wait_seconds", "reason" => reason)
                    .record(*waited)
            }
            EventKind::Released { held } => {
                metrics::histogram!("leasehold_hold_seconds").record(*held)
            }
            _ => {}
        }
    }
}
