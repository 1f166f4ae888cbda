//! Counters derived from the event stream.

use super::event::EventKind;
use crate::error::{Error, ErrorKind, LossReason};

/// A snapshot of a client's counters, as returned by [`Client::metrics`](crate::Client::metrics).
///
/// With the `metrics` feature, each counter is also exported through `metrics` 0.25 as
/// `leasehold_<field>_total`, along with three histograms:
///
/// - `leasehold_wait_seconds`: how long successful acquires took.
/// - `leasehold_failed_wait_seconds`: how long failed acquires took.
/// - `leasehold_hold_seconds`: how long locks were held.
///
/// The counter and the histogram for failed acquires have a `reason` label, whose values are the
/// field names of [`AcquireFailures`].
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
    /// Locks lost while their guards were alive, other than by
    /// [`Lease::abandon`](crate::Lease::abandon).
    pub lost: u64,
    /// Locks found to be lost only on release. These are not included in `lost`.
    pub releases_refused: u64,
    /// Releases that the server did not confirm.
    pub release_errors: u64,
    /// Fixed leases that expired while their guards were alive. These are included in `lost`.
    pub overrun_leases: u64,
    /// Calls to [`Lease::report_stale_write`](crate::Lease::report_stale_write).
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
    /// The error was not retryable, such as a wrong password or a deadlock.
    pub other: u64,
}

impl Metrics {
    pub(super) fn count(&mut self, event: &EventKind) {
        match event {
            EventKind::Acquired { contended, .. } => {
                self.acquired += 1;
                self.contended += u64::from(*contended);
            }
            EventKind::AcquireFailed { error, .. } => *self.acquire_failures.counter(error) += 1,
            EventKind::Renewed => self.renewals += 1,
            EventKind::RenewalFailed { .. } => self.renewal_failures += 1,
            // The holder asked for this, so it must not trigger an alert.
            EventKind::Lost { error } if error.loss_reason() == Some(LossReason::Abandoned) => {}
            EventKind::Lost { error } => {
                self.lost += 1;
                if error.loss_reason() == Some(LossReason::FixedLeaseExpired) {
                    self.overrun_leases += 1;
                }
            }
            EventKind::ReleaseFailed { error } if error.is_lost() => self.releases_refused += 1,
            EventKind::ReleaseFailed { .. } => self.release_errors += 1,
            EventKind::StaleWriteRejected => self.stale_writes_rejected += 1,
            EventKind::Waiting { .. }
            | EventKind::AcquireRetrying { .. }
            | EventKind::Released { .. } => {}
        }
    }
}

impl AcquireFailures {
    fn counter(&mut self, error: &Error) -> &mut u64 {
        match error.kind() {
            ErrorKind::WouldBlock => &mut self.busy,
            ErrorKind::TimedOut | ErrorKind::Missed => &mut self.timed_out,
            ErrorKind::Cancelled => &mut self.cancelled,
            _ if error.is_retryable() => &mut self.unavailable,
            _ => &mut self.other,
        }
    }
}
