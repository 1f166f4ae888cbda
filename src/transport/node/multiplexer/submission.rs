//! One request in a multiplexer.
//!
//! A multiplexer mixes commands with different reply types. A [`Submission`] therefore copies what
//! the driver needs to know about its command, and keeps the typed part in a closure.

use std::borrow::{Borrow, BorrowMut};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use uuid::Uuid;

use crate::error::Delivery;
use crate::transport::node::confirmation::Reply;
use crate::transport::node::replicas::Replicas;
use crate::transport::node::request::Request;
use crate::transport::node::script;
use crate::transport::{Cause, Command, Failure, Lane};
use crate::util::signal::Signal;

/// Whether a request is ever written. Its caller and the driver race to decide that.
///
/// If a caller that times out merely looked, this could happen:
///
/// 1. It sees that its acquire has not been written, and concludes that it needs no rollback.
/// 2. The driver writes the acquire, and the server grants a lock that nobody will release.
#[derive(Clone, Default)]
pub(in crate::transport::node) struct Dispatch(Arc<OnceLock<Delivery>>);

impl Dispatch {
    pub(super) fn sent() -> Self {
        Self(Arc::new(Delivery::MaybeApplied.into()))
    }

    /// Returns whether the request may be written. If so, it can no longer be withdrawn.
    pub(super) fn try_send(&self) -> bool {
        *self.0.get_or_init(|| Delivery::MaybeApplied) == Delivery::MaybeApplied
    }

    /// Withdraws the request, unless it is too late for that.
    pub(super) fn give_up(&self) -> Delivery {
        *self.0.get_or_init(|| Delivery::NotApplied)
    }
}

/// A request, and the function that receives its result.
pub(super) struct Submission {
    pub(super) request: Request,
    pub(super) dispatch: Dispatch,
    pub(super) lane: Lane,
    session: Option<Uuid>,
    withdrawn: Option<Arc<Signal>>,
    on_reply: OnReply,
}

/// Reports the result, and returns whether the reply had the right shape.
type OnReply = Box<dyn FnOnce(Request, &Replicas) -> bool + Send>;

impl Borrow<Request> for Submission {
    fn borrow(&self) -> &Request {
        &self.request
    }
}

impl BorrowMut<Request> for Submission {
    fn borrow_mut(&mut self) -> &mut Request {
        &mut self.request
    }
}

impl Submission {
    pub(super) fn new<C: Command>(
        command: C,
        request: Request,
        lane: Lane,
        report: impl FnOnce(&C, Result<Reply<C::Reply>, Failure>) + Send + 'static,
    ) -> Self {
        Self {
            request,
            // A cleanup is written even if its caller gives up.
            dispatch: if lane == Lane::Cleanups {
                Dispatch::sent()
            } else {
                Dispatch::default()
            },
            lane,
            session: command.policy().session,
            withdrawn: command.withdrawn(),
            on_reply: Box::new(move |request, replicas| {
                let result = script::conclude(replicas, &command, request);
                let is_malformed =
                    matches!(&result, Err(failure) if failure.cause == Cause::Malformed);
                report(&command, result);
                !is_malformed
            }),
        }
    }

    /// Reports the result of the latest attempt. Returns `false` if its reply had the wrong shape.
    pub(super) fn finish(self, replicas: &Replicas) -> bool {
        (self.on_reply)(self.request, replicas)
    }

    /// Fails a request that is not going to be written.
    pub(super) fn fail(mut self, replicas: &Replicas, failure: Failure) {
        self.request.fail(failure);
        self.finish(replicas);
    }

    /// Like [`fail`](Self::fail), for one that nobody needs any longer.
    pub(super) fn discard(self, replicas: &Replicas) {
        let failure = replicas.primacy.endpoint.timed_out(Delivery::NotApplied);
        self.fail(replicas, failure);
    }

    /// Whether the request is still worth writing. A cleanup always is.
    pub(super) fn is_wanted(&self) -> bool {
        if self.lane == Lane::Cleanups {
            return true;
        }
        let is_withdrawn = self
            .withdrawn
            .as_ref()
            .is_some_and(|signal| signal.is_sent());
        !is_withdrawn && !self.request.budget.remaining().is_zero()
    }

    /// Whether this is a routine renewal: a watchdog's, or one like it. No other request has a
    /// signal that withdraws it.
    pub(super) fn is_from_watchdog(&self) -> bool {
        self.withdrawn.is_some()
    }

    /// Whether `other` is a cleanup that this request would undo by running after it.
    pub(super) fn would_undo(&self, other: &Self) -> bool {
        self.lane != Lane::Cleanups && other.lane == Lane::Cleanups && self.session == other.session
    }

    /// Returns how soon this request needs a dead connection to be replaced. `Duration::MAX` leaves
    /// that to the configured timeouts.
    ///
    /// Only renewals may close the connection early, because the others on it can be resent. An
    /// acquire cannot, so on the other multiplexer, a caller with less time only stops waiting.
    pub(super) fn max_round_trip(&self) -> Duration {
        match self.lane {
            Lane::Renewals => self.request.budget.max_round_trip,
            Lane::Main | Lane::Polls | Lane::Cleanups => Duration::MAX,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_either_withdrawn_or_sent() {
        let withdrawn = Dispatch::default();
        assert_eq!(withdrawn.give_up(), Delivery::NotApplied);
        assert!(!withdrawn.try_send());

        let sent = Dispatch::default();
        assert!(sent.try_send());
        assert_eq!(sent.give_up(), Delivery::MaybeApplied);
    }
}
