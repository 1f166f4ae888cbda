//! The attempts of one call to acquire a lock from its primary.

use std::mem;

use crate::backend::store::{Acquirer, Attempt, AttemptResult};
use crate::error::Delivery;
use crate::protocol::{AcquireReply, AcquireSpec, Keys};
use crate::transport::{BlockingConnection, Budget, Bundle, Hold, Primaries, Progress};

pub(crate) struct PrimaryAcquirer<'a, S: AcquireSpec> {
    primaries: &'a Primaries,
    /// How far a bundle has taken the next attempt.
    progress: Progress<'a, AcquireReply<S::Reply>>,
    /// Set if the next attempt is a blocked claim.
    blocking: Option<Box<BlockingConnection>>,
}

impl<'a, S: AcquireSpec> PrimaryAcquirer<'a, S> {
    pub(crate) fn new(primaries: &'a Primaries) -> Self {
        Self {
            primaries,
            progress: Progress::default(),
            blocking: None,
        }
    }
}

impl<S: AcquireSpec> Acquirer<S> for PrimaryAcquirer<'_, S> {
    fn begin(&mut self, attempt: &Attempt<S>, bundle: &mut Bundle) {
        self.progress = self
            .primaries
            .start(attempt.acquire, attempt.budget, bundle);
    }

    fn collect(&mut self, attempt: &Attempt<S>, hold: &dyn Hold) -> Option<AttemptResult<S>> {
        let progress = mem::take(&mut self.progress);
        // An acquire that may have been applied is never resent.
        let result = self
            .primaries
            .collect(attempt.acquire, progress, attempt.budget, hold);
        result.break_value()
    }

    fn attempt(&mut self, attempt: &Attempt<S>, hold: &dyn Hold) -> AttemptResult<S> {
        let Attempt {
            acquire, budget, ..
        } = *attempt;
        // The ordinary path deals with a missing script or a redirect.
        if let Some(connection) = self.blocking.take()
            && let Some(result) =
                connection.claim(acquire, &acquire.wake_key(), || true, budget, hold)
        {
            return result;
        }
        self.primaries
            .send(acquire, Delivery::NotApplied, budget, hold)
    }

    fn prepare_to_block(&mut self, keys: &Keys, budget: Budget) -> bool {
        let node = self.primaries.recent_primary(keys, budget);
        let connection = node.and_then(|node| node.blocking_connection(budget)?.open(budget));
        self.blocking = connection.map(Box::new);
        self.blocking.is_some()
    }
}
