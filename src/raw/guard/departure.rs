//! Makes a client's last guard wait for the releases that are unsettled, or being retried.
//!
//! The program may end after its last guard, and the worker with it. If every guard waited, an
//! outage would cost a timeout for each, while the other leases ran out. Waiting when the client is
//! dropped would not work either, because a Ctrl-C handler often keeps a clone.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use crate::raw::client::ClientInner;
use crate::timing::MAX_VERDICT_WAIT;
use crate::util::counter::{Counted, wait_until};

/// The end of a guard. If no other guard is left, dropping this waits until a failover cannot undo
/// the releases, and gives the retries one I/O timeout, whether they are its own or those of an
/// earlier guard.
///
/// Every release contains one, so a new way to end a guard cannot forget that wait.
pub(super) struct Departure<'a> {
    client: &'a ClientInner,
    /// Whether this guard has left its release to the background.
    pub(super) is_retried: bool,
    cutoff: Option<Instant>,
    counted: Option<Counted>,
}

impl<'a> Departure<'a> {
    pub(super) fn new(client: &'a ClientInner) -> Self {
        Self {
            client,
            is_retried: false,
            cutoff: None,
            counted: Some(client.departures.add()),
        }
    }

    /// Ends the wait by `cutoff`, and leaves whatever is unanswered by then to the next departure.
    pub(super) fn cap_at(&mut self, cutoff: impl Into<Option<Instant>>) {
        self.cutoff = self.cutoff.into_iter().chain(cutoff.into()).min();
    }
}

impl Drop for Departure<'_> {
    fn drop(&mut self) {
        let client = self.client;
        let has_retries = &client.background.has_retries;
        // The flag is set before the count is read, so a guard that ends later cannot miss it.
        has_retries.fetch_or(self.is_retried, SeqCst);
        drop(self.counted.take());
        // After a fork, the worker belongs to the parent.
        if client.guards.get() > 0 || client.context.is_forked() {
            return;
        }
        // A release that is still on its way will do this, and its `WAIT` may settle the others.
        if client.departures.get() == 0 {
            let now = Instant::now();
            let left = self.cutoff.map(|at| at.saturating_duration_since(now));
            let timeout = left.map_or(MAX_VERDICT_WAIT, |left| left.min(MAX_VERDICT_WAIT));
            wait_until(timeout, || client.background.settle(now));
        }
        // Two guards that leave together may both get here, and only one of them finds the flag.
        if !(has_retries.swap(false, SeqCst) || self.is_retried) {
            return;
        }
        let budget = client.backend.budget().capped_at(self.cutoff);
        let is_answered = client.background.await_answers(budget.io_timeout());
        if !is_answered && !budget.began_with_full_io_timeout() {
            has_retries.store(true, SeqCst);
        }
    }
}
