//! Matches the replies on one socket to their requests, without any I/O.
//!
//! Requests and replies go in, and bytes and finished requests come out. The caller's thread drives
//! an exchange in `direct`, and a `multiplexer` in its driver, so the rules below hold for every
//! way of sending. A request is in one of these states:
//!
//! | State | Ends when |
//! |---|---|
//! | Unanswered | Each of its commands has a reply, or the socket is closed |
//! | Awaiting replicas | The `WAIT` behind it has a reply, and so has any survey behind that, or the socket is closed. A request skips this if it has failed, or if there is no `WAIT` |
//! | Finished | The driver takes it, and may send it again |

use std::borrow::BorrowMut;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use redis::Value;

use super::replica_wait::ReplicaWait;
use super::request::Request;
use crate::transport::connection::Term;
use crate::transport::failure::{Cause, Failure};

/// The requests on one socket, in the order in which they were written. `R` is a [`Request`],
/// together with whatever its driver needs to report the result.
pub(super) struct Exchange<R> {
    finished: VecDeque<R>,
    awaiting_replicas: Vec<R>,
    unanswered: VecDeque<R>,
    /// The `WAIT` behind all of them, and when the primary had answered the last write ahead of it.
    wait: Option<(ReplicaWait, Instant)>,
}

impl<R: BorrowMut<Request>> Exchange<R> {
    pub(super) fn new() -> Self {
        Self {
            finished: VecDeque::new(),
            awaiting_replicas: Vec::new(),
            unanswered: VecDeque::new(),
            wait: None,
        }
    }

    /// Returns the bytes to write to a connection of `term`: the `requests`, and then the `wait`.
    ///
    /// The server runs nothing else on a socket during a `WAIT`, so no request may follow until
    /// that has its reply.
    pub(super) fn send(
        &mut self,
        requests: impl IntoIterator<Item = R>,
        term: Term,
        wait: Option<ReplicaWait>,
    ) -> Vec<u8> {
        assert!(!self.has_wait(), "a request must not queue behind a WAIT");
        let mut bytes = Vec::new();
        for mut request in requests {
            let earlier = self.unanswered.iter().map(|earlier| earlier.borrow());
            request.borrow_mut().share_source(earlier);
            request.borrow_mut().encode(term, &mut bytes);
            self.unanswered.push_back(request);
        }
        if let Some(wait) = wait {
            wait.encode(&mut bytes);
            self.wait = Some((wait, Instant::now()));
        }
        // A request without commands only asks about the socket's earlier writes.
        self.advance();
        bytes
    }

    /// Takes the next reply on the socket. `is_broken` is whether reading it has closed the socket.
    ///
    /// After an error, the driver must close the socket and [`abort`](Self::abort).
    pub(super) fn receive(
        &mut self,
        reply: Result<Value, Failure>,
        is_broken: bool,
    ) -> Result<(), Failure> {
        if is_broken {
            return reply.map(drop);
        }
        if let Some(oldest) = self.unanswered.front_mut() {
            oldest.borrow_mut().replies.push(reply);
            self.advance();
            return Ok(());
        }
        let (wait, written_at) = self.wait.as_mut().expect("a reply is expected");
        let Some(acks) = wait.receive(*written_at, reply) else {
            return Ok(());
        };
        self.wait = None;
        for mut request in self.awaiting_replicas.drain(..) {
            request.borrow_mut().acks = Some(acks.clone());
            self.finished.push_back(request);
        }
        match acks {
            // It may belong to another request, and so may all later replies.
            Err(failure) if failure.cause == Cause::Malformed => Err(failure),
            _ => Ok(()),
        }
    }

    /// Moves the oldest request on, if it has all of its replies.
    fn advance(&mut self) {
        let Some(request) = self
            .unanswered
            .pop_front_if(|oldest| (*oldest).borrow().is_answered())
        else {
            return;
        };
        match &mut self.wait {
            Some((_, written_at)) if request.borrow().failure().is_none() => {
                *written_at = Instant::now();
                self.awaiting_replicas.push(request);
            }
            _ => self.finished.push_back(request),
        }
    }

    /// Finishes every request, because `failure` has closed the socket. Its delivery describes only
    /// the oldest command.
    pub(super) fn abort(&mut self, mut failure: Failure) {
        while self.expects_reply() {
            let _ = self.receive(Err(failure.clone()), false);
            failure = failure.for_later_requests();
        }
    }

    pub(super) fn take_finished(&mut self) -> Option<R> {
        self.finished.pop_front()
    }

    /// Returns the requests that the driver has not taken back.
    pub(super) fn requests(&self) -> impl Iterator<Item = &R> {
        self.finished
            .iter()
            .chain(&self.awaiting_replicas)
            .chain(&self.unanswered)
    }

    pub(super) fn unanswered(&self) -> &VecDeque<R> {
        &self.unanswered
    }

    pub(super) fn expects_reply(&self) -> bool {
        !self.unanswered.is_empty() || self.has_wait()
    }

    pub(super) fn has_wait(&self) -> bool {
        self.wait.is_some()
    }

    /// Returns how long the server may stay silent, if the next reply is that to the `WAIT`.
    pub(super) fn expected_silence(&self) -> Option<Duration> {
        let (wait, _) = self.wait.as_ref()?;
        self.unanswered.is_empty().then_some(wait.duration)
    }

    /// Returns when the request for the next reply was written, if that reply measures the link.
    pub(super) fn sent_at(&self) -> Option<Instant> {
        let oldest = self.unanswered.front()?.borrow();
        (oldest.replies.is_empty() && !oldest.is_slow).then_some(oldest.since)
    }
}
