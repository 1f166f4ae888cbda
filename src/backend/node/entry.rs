//! One request in a pipeline, without the type of its command.
//!
//! A pipeline mixes commands with different reply types. An [`Entry`] therefore copies what the
//! batcher needs to know about its command, and keeps the typed part in a closure. The batcher must
//! end every entry with [`Entry::finish`] or [`Entry::fail`], or its caller gets no result.

use std::sync::Arc;

use redis::Value;

use super::reply::{parse_reply, resolve_retry};
use crate::backend::budget::Budget;
use crate::backend::connection::Endpoint;
use crate::backend::failure::{Cause, Failure};
use crate::backend::in_flight::{InFlight, SendPermit};
use crate::error::Delivery;
use crate::protocol::{Command, Invocation};
use crate::util::signal::Signal;

/// One script call, and the function that receives its result.
pub(super) struct Entry {
    pub(super) invocation: Invocation,
    pub(super) budget: Budget,
    pub(super) is_blind: bool,
    permit: SendPermit,
    is_retry_safe: bool,
    /// The delivery of an earlier copy, whose connection broke.
    earlier: Delivery,
    /// The signal with which the caller cancels the request. It is checked before each write.
    cancelled: Option<Arc<Signal>>,
    on_reply: OnReply,
}

/// Takes the delivery of an earlier copy and the raw reply. It either reports the result, or
/// returns it as [`Unreplicated`].
type OnReply = Box<dyn FnOnce(Delivery, Result<Value, Failure>) -> Option<Unreplicated> + Send>;

/// A reply that counts only once it is replicated. Calling it with the result of the `WAIT` passes
/// it on to the caller.
pub(super) type Unreplicated = Box<dyn FnOnce(Result<(), Failure>)>;

impl Entry {
    pub(super) fn new<C: Command>(
        endpoint: Arc<Endpoint>,
        command: C,
        budget: Budget,
        report: impl FnOnce(Result<C::Reply, Failure>) + Send + 'static,
    ) -> Self {
        Self {
            invocation: command.invocation(),
            budget,
            is_blind: command.is_blind(),
            permit: SendPermit::new(),
            is_retry_safe: command.is_retry_safe(),
            earlier: Delivery::NotApplied,
            cancelled: command.withdrawn(),
            on_reply: Box::new(move |earlier, reply| {
                let result = parse_reply(&endpoint, &command, reply);
                match resolve_retry(&endpoint, &command, earlier, result) {
                    Ok(reply) if command.needs_replication(&reply) => {
                        Some(Box::new(|replicated| report(replicated.map(|()| reply))))
                    }
                    result => {
                        report(result);
                        None
                    }
                }
            }),
        }
    }

    /// Passes `reply` on to the caller, unless it has to be replicated first.
    #[must_use]
    pub(super) fn finish(self, reply: Result<Value, Failure>) -> Option<Unreplicated> {
        (self.on_reply)(self.earlier, reply)
    }

    pub(super) fn fail(self, failure: Failure) {
        // A failure is never replicated.
        let _ = self.finish(Err(failure));
    }

    pub(super) fn in_flight(&self) -> InFlight {
        self.permit.in_flight()
    }

    /// Whether the request has neither been cancelled nor run out of time.
    pub(super) fn is_wanted(&self) -> bool {
        let is_cancelled = self
            .cancelled
            .as_ref()
            .is_some_and(|signal| signal.is_sent());
        !is_cancelled && !self.budget.remaining().is_zero()
    }

    /// Returns whether the request may be sent now. Sending an acquire that nobody is waiting for
    /// would lock for an abandoned owner ID.
    pub(super) fn try_mark_sent(&self) -> bool {
        self.is_wanted() && self.permit.try_mark_sent()
    }

    /// Whether the request may be sent again on a new connection after `failure`.
    ///
    /// An acquire may only if it was certainly not applied. Otherwise:
    ///
    /// 1. The connection breaks while the first copy is delayed, for example in a proxy.
    /// 2. The second copy is granted, and the caller later releases the lock.
    /// 3. The first copy arrives, and takes the lock for an owner that is gone.
    pub(super) fn can_retry(&self, failure: &Failure) -> bool {
        let is_safe = self.is_retry_safe || failure.delivery == Delivery::NotApplied;
        failure.cause == Cause::Disconnected && is_safe
    }

    /// Prepares the request to be sent again after `failure`.
    pub(super) fn into_retry(self, failure: &Failure) -> Self {
        Self {
            earlier: failure.delivery,
            ..self
        }
    }
}
