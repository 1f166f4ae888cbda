//! The one way to send several requests: begin them all, and then collect their replies.
//!
//! The requests share a round trip, even if they go to different nodes. Each is judged and retried
//! like a single request when its reply is collected, and a failure says whether it may have been
//! applied.

use std::time::Instant;

use super::multiplexer::Outbox;
use crate::transport::budget::Budget;
use crate::transport::failure::Failure;

/// A request that has been begun. Calling it waits for the reply, within the given budget.
pub(crate) type PendingReply<'a, R> = Box<dyn FnOnce(Budget) -> Result<R, Failure> + 'a>;

/// The requests that have been begun so far. Unlike those of a `redis::Pipeline`, they are
/// independent of each other.
///
/// Dropping this sends them, so nobody may wait for one
/// of their replies before that.
pub(crate) struct Bundle {
    pub(super) outbox: Outbox,
    pub(in crate::transport) began_at: Instant,
    /// Whether there is only one. It is then faster to send it from the caller's thread.
    pub(in crate::transport) is_single: bool,
    /// Why a request could not be sent. The later ones fail too, so that an outage costs only one
    /// search for the primary.
    pub(in crate::transport) failure: Option<Failure>,
}

impl Bundle {
    /// Starts a bundle of at least `len` requests.
    pub(crate) fn new(len: usize) -> Self {
        Self {
            outbox: Outbox::default(),
            began_at: Instant::now(),
            is_single: len == 1,
            failure: None,
        }
    }

    /// Starts a bundle for a caller that has something else to do before it collects the replies.
    /// Even a single request is then sent at once.
    pub(crate) fn eager() -> Self {
        Self::new(usize::MAX)
    }

    /// Calls `begin` for each of `items`, and then sends their requests.
    pub(crate) fn begin_all<T, R>(
        items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
        mut begin: impl FnMut(T, &mut Self) -> R,
    ) -> Vec<R> {
        let items = items.into_iter();
        let mut bundle = Self::new(items.len());
        items.map(|item| begin(item, &mut bundle)).collect()
    }

    /// Returns the reply to a request that has failed before it was sent.
    pub(crate) fn failed<'a, R>(failure: impl Into<Failure>) -> PendingReply<'a, R> {
        let failure = failure.into();
        Box::new(|_| Err(failure))
    }
}
