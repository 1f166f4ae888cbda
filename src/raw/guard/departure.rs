//! Makes a client's last guard wait for the releases that are being retried in the background.
//!
//! The program may end after its last guard, and the worker with it. If every guard waited, an
//! outage would cost a timeout for each, while the other leases ran out. Waiting when the client is
//! dropped would not work either, because a Ctrl-C handler often keeps a clone.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use crate::raw::client::ClientInner;
use crate::util::counter::Counted;

/// An ending guard's place in its client's count. If it is the last, dropping it gives the retries
/// one I/O timeout, whether they are its own or those of an earlier guard.
///
/// Every release contains one, so no way to end a guard can skip that wait.
pub(super) struct Departure<'a> {
    client: &'a ClientInner,
    place: Option<Counted>,
    /// Whether this guard has left its release to the background.
    pub(super) is_retried: bool,
    /// Ends the wait early, for a call that has a time limit of its own.
    pub(super) cutoff: Option<Instant>,
}

impl<'a> Departure<'a> {
    pub(super) fn new(client: &'a ClientInner, place: Counted) -> Self {
        Self {
            client,
            place: Some(place),
            is_retried: false,
            cutoff: None,
        }
    }
}

impl Drop for Departure<'_> {
    fn drop(&mut self) {
        let client = self.client;
        // The flag is set while this guard still counts, so that the last one cannot miss it.
        client.has_retries.fetch_or(self.is_retried, SeqCst);
        self.place = None;
        if client.guards.get() > 0 {
            return;
        }
        // Two guards that leave together may both get here, and only one of them finds the flag.
        let has_retries = client.has_retries.swap(false, SeqCst) || self.is_retried;
        // After a fork, the worker belongs to the parent.
        if has_retries && !client.context.is_forked() {
            let budget = client.backend.budget().capped_at(self.cutoff);
            client.background.await_answers(budget.io_timeout());
        }
    }
}
