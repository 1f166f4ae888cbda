//! Makes a client's last guard wait for the releases that are being retried in the background.
//!
//! The program may end after its last guard, and the worker with it. If every guard waited, an
//! outage would cost a timeout for each, while the other leases ran out. Waiting when the client is
//! dropped would not work either, because a Ctrl-C handler often keeps a clone.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use crate::raw::client::ClientInner;

/// The end of a guard. If no other guard is left, dropping this gives the retries one I/O timeout,
/// whether they are its own or those of an earlier guard.
///
/// Every release contains one, so a new way to end a guard cannot forget that wait.
pub(super) struct Departure<'a> {
    client: &'a ClientInner,
    /// Whether this guard has left its release to the background.
    pub(super) is_retried: bool,
    cutoff: Option<Instant>,
}

impl<'a> Departure<'a> {
    pub(super) fn new(client: &'a ClientInner) -> Self {
        Self {
            client,
            is_retried: false,
            cutoff: None,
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
        // The flag is set before the count is read, so a guard that ends later cannot miss it.
        client.has_retries.fetch_or(self.is_retried, SeqCst);
        if client.guards.get() > 0 {
            return;
        }
        // Two guards that leave together may both get here, and only one of them finds the flag.
        let has_retries = client.has_retries.swap(false, SeqCst) || self.is_retried;
        // After a fork, the worker belongs to the parent.
        if !has_retries || client.context.is_forked() {
            return;
        }
        let budget = client.backend.budget().capped_at(self.cutoff);
        let is_answered = client.background.await_answers(budget.io_timeout());
        if !is_answered && !budget.began_with_full_io_timeout() {
            client.has_retries.store(true, SeqCst);
        }
    }
}
