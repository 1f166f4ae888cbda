//! Lets any number of threads share one connection.
//!
//! A [`Multiplexer`] is one thread and one connection from an r2d2 pool. It writes each request as
//! it arrives, without waiting for earlier replies, and matches the replies in order.
//!
//! This file is the callers' side. A request becomes a `submission`, and passes through the
//! `mailbox` to the `driver`, which is the only code that touches the connection. Those of a
//! bundle first gather in an `outbox`.

mod driver;
mod mailbox;
mod outbox;
mod submission;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use self::driver::Driver;
use self::mailbox::MailboxSender;
pub(crate) use self::outbox::Outbox;
use self::submission::{Dispatch, Submission};
use super::confirmation::Reply;
use super::pool::Pool;
use super::primacy::Primacy;
use super::replicas::Replicas;
use super::request::Request;
use super::script;
use crate::error::Delivery;
use crate::transport::budget::Budget;
use crate::transport::command::{Command, Lane, Scope};
use crate::transport::connection::{Endpoint, Term};
use crate::transport::failure::{Failure, Limit};
use crate::util::counter::Counter;
use crate::util::oneshot::Oneshot;
use crate::util::spawn::spawn_detached;

/// Sends the requests of many threads over one connection, in order.
///
/// Its thread is spawned on first use or by [`start`](Self::start), and exits once the
/// multiplexer has been dropped and every request has a result.
pub(crate) struct Multiplexer {
    pub(super) pool: Arc<Pool>,
    replicas: Arc<Replicas>,
    /// The replicas that a `WAIT` behind every write is for.
    pub(super) scope: Scope,
    busy_in: Arc<Mutex<Option<Term>>>,
    mailbox: Mutex<Option<Arc<MailboxSender>>>,
    outstanding: Counter,
    /// The polls among those.
    polls: Counter,
}

/// A request that has been submitted, and whose result nobody has collected yet.
pub(crate) struct InFlight<R> {
    result: Arc<Oneshot<Result<Reply<R>, Failure>>>,
    dispatch: Dispatch,
}

impl<R> InFlight<R> {
    /// Waits for the result until `budget` runs out, and then withdraws the request if it can.
    /// Giving up leaves the connection open for the other callers.
    pub(crate) fn wait(self, endpoint: &Endpoint, budget: Budget) -> Result<Reply<R>, Failure> {
        match self.result.recv(budget.deadline()) {
            Some(result) => result,
            None => {
                let failure = endpoint.timed_out(self.dispatch.give_up());
                Err(failure.with_limit(Limit::Total(budget.length())))
            }
        }
    }

    /// Like [`wait`](Self::wait), but abandons a request to the server of `term` once that has been
    /// replaced. This is for renewals, because a lease may have only seconds left after a failover.
    pub(super) fn wait_while_primary(
        self,
        primacy: &Primacy,
        term: Term,
        budget: Budget,
    ) -> Result<Reply<R>, Failure> {
        let receive = |timeout| self.result.recv(Instant::now() + timeout);
        let time_left = || budget.remaining();
        if let Some(result) = primacy.await_reply(term, time_left, Duration::ZERO, receive) {
            return result;
        }
        if let Err(replaced) = primacy.check(term) {
            // Whatever the former primary does is discarded, so the request can go to the new.
            self.dispatch.give_up();
            return Err(replaced.with_delivery(Delivery::NotApplied));
        }
        self.wait(&primacy.endpoint, budget)
    }
}

impl Multiplexer {
    /// `pool` must have one connection.
    pub(super) fn new(pool: Pool, replicas: &Arc<Replicas>, scope: Scope) -> Self {
        Self {
            pool: Arc::new(pool),
            replicas: replicas.clone(),
            scope,
            busy_in: Arc::default(),
            mailbox: Mutex::default(),
            outstanding: Counter::default(),
            polls: Counter::default(),
        }
    }

    /// Returns the number of requests that have no result, even if their callers have given up.
    pub(crate) fn outstanding(&self) -> usize {
        self.outstanding.get()
    }

    /// Whether a request gains from joining those that are outstanding. It does not from waiting for
    /// the `WAIT` behind a few polls.
    pub(super) fn is_worth_joining(&self) -> bool {
        let polls = if self.scope == Scope::All {
            self.polls.get()
        } else {
            0
        };
        self.outstanding() > polls
    }

    /// Whether the thread is still waiting for a former primary, which can take a whole timeout.
    pub(super) fn is_on_former_primary(&self) -> bool {
        let busy_in = *self.busy_in.lock();
        busy_in.is_some_and(|term| term != self.pool.endpoint().term())
    }

    /// Adds `command` to `outbox`, for a caller that will wait for the result.
    ///
    /// A shortfall is noticed as soon as the reply arrives. The caller may be held for an earlier
    /// reply of its bundle first, and the verdicts of several nodes would otherwise add up.
    pub(crate) fn begin<C: Command>(
        &self,
        command: C,
        budget: Budget,
        outbox: &mut Outbox,
    ) -> InFlight<C::Reply> {
        let result = Arc::new(Oneshot::new());
        let sender = result.clone();
        let replicas = self.replicas.clone();
        let report = move |command: &C, result: Result<Reply<_>, _>| {
            if let Ok(reply) = &result {
                reply.notice_shortfall(command, &replicas);
            }
            sender.send(result);
        };
        let dispatch = self.enqueue(command, budget, outbox, report);
        InFlight { result, dispatch }
    }

    pub(super) fn enqueue<C: Command>(
        &self,
        command: C,
        budget: Budget,
        outbox: &mut Outbox,
        report: impl FnOnce(&C, Result<Reply<C::Reply>, Failure>) + Send + 'static,
    ) -> Dispatch {
        let request = Request::script(&command, budget);
        let Ok(mailbox) = self.start() else {
            let execute = |own| script::execute(&self.pool, own, &self.replicas, &command, request);
            report(&command, self.pool.checkout(budget).and_then(execute));
            return Dispatch::sent();
        };
        let lane = command.policy().lane;
        let poll = (lane == Lane::Polls).then(|| self.polls.add());
        let outstanding = (self.outstanding.add(), poll);
        let lane = match lane {
            // Only among its own kind may a renewal close the socket early; see `Submission`.
            Lane::Renewals if self.scope == Scope::All => Lane::Main,
            lane => lane,
        };
        let submission = Submission::new(command, request, lane, move |command, result| {
            // Stop counting first, so that the caller's next request can find the multiplexer idle.
            drop(outstanding);
            report(command, result);
        });
        let dispatch = submission.dispatch.clone();
        outbox.push(mailbox, submission);
        dispatch
    }

    /// Spawns the thread, unless it is running.
    pub(super) fn start(&self) -> io::Result<Arc<MailboxSender>> {
        let mut started = self.mailbox.lock();
        if let Some(mailbox) = &*started {
            return Ok(mailbox.clone());
        }
        let (sender, receiver) = mailbox::channel()?;
        let driver = Driver::new(self, receiver);
        spawn_detached("leasehold-mux", || driver.run())?;
        Ok(started.insert(Arc::new(sender)).clone())
    }
}
