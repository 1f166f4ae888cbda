//! One request in a multiplexer.
//!
//! A multiplexer mixes commands with different reply types. A [`Submission`] therefore copies what
//! the driver needs to know about its command, and keeps the typed part in a closure.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use redis::Value;

use crate::backend::budget::Budget;
use crate::backend::connection::{Acks, Endpoint, Reply};
use crate::backend::failure::{Cause, Failure};
use crate::backend::node::request::Request;
use crate::error::Delivery;
use crate::protocol::{Command, Lane, Owner};
use crate::util::signal::Signal;

/// Whether a request is ever written. Its caller and the driver race to decide that.
///
/// If a caller that times out merely looked, this could happen:
///
/// 1. It sees that its acquire has not been written, and concludes that it needs no rollback.
/// 2. The driver writes the acquire, and the server grants a lock that nobody will release.
#[derive(Clone, Default)]
pub(super) struct Fate(Arc<OnceLock<Delivery>>);

impl Fate {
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
    pub(super) fate: Fate,
    /// When the request was last written, or else when it was submitted.
    pub(super) since: Instant,
    pub(super) lane: Lane,
    owner: Option<Owner>,
    withdrawn: Option<Arc<Signal>>,
    on_reply: OnReply,
}

type OnReply = Box<dyn FnOnce(&Request, &Endpoint, Result<Value, Failure>) -> Finished + Send>;

/// Takes the result of a `WAIT`, and reports a reply that counts only if that has succeeded.
pub(super) type OnReplicated = Box<dyn FnOnce(Result<Option<Acks>, Failure>) + Send>;

/// What is left to do after a submission has been given its reply.
pub(super) enum Finished {
    Reported,
    /// The caller has been told that the reply had the wrong shape.
    Malformed,
    Unreplicated(OnReplicated),
}

impl Submission {
    pub(super) fn new<C: Command>(
        command: C,
        lane: Lane,
        budget: Budget,
        report: impl FnOnce(Result<Reply<C::Reply>, Failure>) + Send + 'static,
    ) -> Self {
        Self {
            request: Request::new(&command, budget),
            // A cleanup is written even if its caller gives up.
            fate: if lane == Lane::Cleanups {
                Fate::sent()
            } else {
                Fate::default()
            },
            since: Instant::now(),
            lane,
            owner: command.owner().map(Owner::without_attempt),
            withdrawn: command.withdrawn(),
            on_reply: Box::new(move |request, endpoint, reply| {
                match request.conclude(endpoint, &command, reply) {
                    Ok(reply) if command.replication().is_needed_for(&reply.value) => {
                        Finished::Unreplicated(Box::new(move |waited| {
                            report(waited.map(|acks| Reply { acks, ..reply }));
                        }))
                    }
                    Err(failure) if failure.cause == Cause::Malformed => {
                        report(Err(failure));
                        Finished::Malformed
                    }
                    result => {
                        report(result);
                        Finished::Reported
                    }
                }
            }),
        }
    }

    pub(super) fn finish(self, endpoint: &Endpoint, reply: Result<Value, Failure>) -> Finished {
        (self.on_reply)(&self.request, endpoint, reply)
    }

    /// Fails a request that is not going to be written.
    pub(super) fn discard(self, endpoint: &Endpoint) {
        self.finish(endpoint, Err(endpoint.timed_out(Delivery::NotApplied)));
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

    /// Whether this is a watchdog's renewal, or `doctor`'s imitation of one. No other request has a
    /// signal that withdraws it.
    pub(super) fn is_from_watchdog(&self) -> bool {
        self.withdrawn.is_some()
    }

    /// Whether `other` is a cleanup that this request would undo by running after it.
    pub(super) fn would_undo(&self, other: &Self) -> bool {
        self.lane != Lane::Cleanups && other.lane == Lane::Cleanups && self.owner == other.owner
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
        let withdrawn = Fate::default();
        assert_eq!(withdrawn.give_up(), Delivery::NotApplied);
        assert!(!withdrawn.try_send());

        let sent = Fate::default();
        assert!(sent.try_send());
        assert_eq!(sent.give_up(), Delivery::MaybeApplied);
    }
}
