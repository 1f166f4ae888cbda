//! Whether a node is still the primary, which it cannot know itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::Delivery;
use crate::timing::{FAILOVER_DELAY, PRIMARY_POLL_INTERVAL};
use crate::transport::budget::Budget;
use crate::transport::config::Config;
use crate::transport::connection::{Endpoint, Term};
use crate::transport::failure::Failure;

pub(crate) struct Primacy {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) config: Config,
}

impl Primacy {
    /// Fails if the server of `term` is known to have been replaced. This performs no I/O.
    pub(crate) fn check(&self, term: Term) -> Result<(), Failure> {
        let is_primary = match &self.config.authority {
            Some(authority) => authority
                .upgrade()
                .is_some_and(|it| it.is_primary(&self.endpoint)),
            // Behind one address, only a client that waits for replicas looks out for failovers.
            None if self.config.awaits_all_replicas => true,
            None => return Ok(()),
        };
        if is_primary && term == self.endpoint.term() {
            return Ok(());
        }
        Err(Failure::replaced(&self.endpoint.address()))
    }

    /// Asks who the primary is, so that `check` knows of a failover that has happened by now.
    pub(crate) fn refresh(&self, budget: Budget) -> Result<(), Failure> {
        let Some(authority) = self.config.authority.as_ref().and_then(|it| it.upgrade()) else {
            return Ok(());
        };
        let result = authority.refresh(budget);
        result.map_err(|failure| failure.with_delivery(Delivery::MaybeApplied))
    }

    /// Returns when a failover would be known, if the reply to a request from `began_at` follows a
    /// stall, and is therefore *suspect*.
    ///
    /// This compares with the start of the request, and not with the present. A thread that is
    /// paused after its reply would otherwise trust it without having asked anybody.
    pub(crate) fn suspect_until(&self, began_at: Instant) -> Option<Instant> {
        self.config.authority.as_ref()?;
        let until = self.endpoint.health.resumed_at()? + FAILOVER_DELAY;
        (began_at < until).then_some(until)
    }

    /// Calls `receive` with a timeout until it returns a reply from the server of `term`, for as
    /// long as `time_left` allows, which can shrink at any time.
    ///
    /// A dead machine sends no error, and this may be the client's only request, so this looks for
    /// a new primary meanwhile. A server that has been replaced gets only `grace` more.
    pub(super) fn await_reply<T>(
        &self,
        term: Term,
        time_left: impl Fn() -> Duration,
        grace: Duration,
        mut receive: impl FnMut(Duration) -> Option<T>,
    ) -> Option<T> {
        let mut give_up_at = Instant::now() + time_left();
        loop {
            let remaining = give_up_at.saturating_duration_since(Instant::now());
            let reply = receive(remaining.min(PRIMARY_POLL_INTERVAL));
            if reply.is_some() || remaining <= PRIMARY_POLL_INTERVAL {
                return reply;
            }
            give_up_at = give_up_at.min(Instant::now() + time_left());
            // If nobody can say who the primary is, the reply is still worth waiting for.
            let next_refresh = give_up_at.min(Instant::now() + PRIMARY_POLL_INTERVAL);
            let _ = self.refresh(self.config.timeouts.budget().capped_at(next_refresh));
            if self.check(term).is_err() {
                give_up_at = give_up_at.min(Instant::now() + grace);
            }
            // A cancellation during the refresh must not wait for another interval.
            give_up_at = give_up_at.min(Instant::now() + time_left());
        }
    }
}
