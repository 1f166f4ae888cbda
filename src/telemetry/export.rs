//! Passes events to the recorder of the `metrics` crate.

use metrics::{counter, histogram};

use super::event::EventKind;
use super::metrics::Metrics;

const FAILURES: &str = "leasehold_acquire_failures_total";

/// Registers all counters at zero, so that alerts on their rates see the first increment.
pub(super) fn register() {
    for (name, zero) in totals(&Metrics::default()) {
        counter!(name).increment(zero);
    }
    for (reason, zero) in failures(&Metrics::default()) {
        counter!(FAILURES, "reason" => reason).increment(zero);
    }
}

/// Exports `event`, and the number of events that were dropped since the last call.
pub(super) fn export(event: &EventKind, events_dropped: u64) {
    let mut change = Metrics::default();
    change.count(event);
    change.events_dropped = events_dropped;
    for (name, increase) in totals(&change).into_iter().filter(|(_, n)| *n > 0) {
        counter!(name).increment(increase);
    }
    match event {
        EventKind::Acquired { waited, .. } => histogram!("leasehold_wait_seconds").record(*waited),
        EventKind::AcquireFailed { waited, .. } => {
            for (reason, increase) in failures(&change).into_iter().filter(|(_, n)| *n > 0) {
                counter!(FAILURES, "reason" => reason).increment(increase);
                histogram!("leasehold_failed_wait_seconds", "reason" => reason).record(*waited);
            }
        }
        EventKind::Released { held } => histogram!("leasehold_hold_seconds").record(*held),
        _ => {}
    }
}

fn totals(metrics: &Metrics) -> [(&'static str, u64); 10] {
    [
        ("leasehold_acquired_total", metrics.acquired),
        ("leasehold_contended_total", metrics.contended),
        ("leasehold_renewals_total", metrics.renewals),
        ("leasehold_renewal_failures_total", metrics.renewal_failures),
        ("leasehold_lost_total", metrics.lost),
        ("leasehold_releases_refused_total", metrics.releases_refused),
        ("leasehold_release_errors_total", metrics.release_errors),
        ("leasehold_overrun_leases_total", metrics.overrun_leases),
        (
            "leasehold_stale_writes_rejected_total",
            metrics.stale_writes_rejected,
        ),
        ("leasehold_events_dropped_total", metrics.events_dropped),
    ]
}

fn failures(metrics: &Metrics) -> [(&'static str, u64); 5] {
    [
        ("busy", metrics.acquire_failures.busy),
        ("timed_out", metrics.acquire_failures.timed_out),
        ("cancelled", metrics.acquire_failures.cancelled),
        ("unavailable", metrics.acquire_failures.unavailable),
        ("other", metrics.acquire_failures.other),
    ]
}
