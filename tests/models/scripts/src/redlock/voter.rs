//! Mirrors `redlock/voter.rs`: one client's requests to a node, and its cleanups there.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::Rule;
use super::multiplexer::{Multiplexer, RoundTrips};
use super::network::{Hangup, Link, Socket};
use super::node::{Failure, Outcome, Request};
use super::world::World;
use crate::redis::Reply;
use crate::timing::{RETRY_DELAY, ROLLBACK_REPEAT_DELAY};

/// The time limit of a request that no caller waits for.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) trait Report: FnOnce(&World, Outcome) + 'static {}

impl<F: FnOnce(&World, Outcome) + 'static> Report for F {}

/// What the requests of one owner ID may have left on the node.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Trace {
    #[default]
    Nothing,
    Stored,
    Indeterminate,
}

#[derive(Clone, Copy, Default)]
struct OwnerState {
    trace: Trace,
    pending: u32,
    is_blocked: bool,
    /// The attempt for which the node votes, according to its latest reply.
    vote: Option<u32>,
}

/// Every outstanding request and cleanup holds a reference to its voter.
pub(super) struct Voter {
    link: Link,
    requests: Rc<Multiplexer>,
    renewals: Rc<Multiplexer>,
    owners: RefCell<BTreeMap<String, OwnerState>>,
    has_failed: Cell<bool>,
    round_trips: Rc<RoundTrips>,
}

pub(super) fn rollback(owner: &str) -> Request {
    Request {
        script: "redlock/rollback",
        args: vec![owner.into()],
    }
}

impl Voter {
    pub(super) fn new(client: usize, node: usize) -> Rc<Self> {
        let link = Link { client, node };
        let round_trips = Rc::new(RoundTrips::default());
        Rc::new(Self {
            link,
            requests: Multiplexer::new(link, round_trips.clone()),
            renewals: Multiplexer::new(link, round_trips.clone()),
            owners: RefCell::default(),
            has_failed: Cell::new(false),
            round_trips,
        })
    }

    pub(super) fn has_pending(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 1
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trips.shortest()
    }

    pub(super) fn latency(&self) -> Option<Duration> {
        (!self.has_failed.get()).then(|| self.round_trip())
    }

    /// Sends a request after the earlier ones, without waiting for their replies.
    pub(super) fn submit(
        self: &Rc<Self>,
        world: &World,
        request: Request,
        deadline: Instant,
        report: impl Report,
    ) {
        let voter = self.clone();
        let report = move |world: &World, outcome: Outcome| {
            voter.has_failed.set(outcome.is_err());
            report(world, outcome);
        };
        self.requests.submit(world, request, deadline, report);
    }

    /// Sends a blocked claim on a connection of its own, or else as an ordinary request.
    fn claim(
        self: &Rc<Self>,
        world: &World,
        request: Request,
        deadline: Instant,
        report: impl Report,
    ) {
        // The reply, a hangup or the timeout takes this, whichever comes first.
        let pending = Cell::new(Some((self.clone(), request.clone(), report)));
        let on_event = Rc::new(move |world: &World, event: Result<Outcome, Hangup>| {
            let Some((voter, request, report)) = pending.take() else {
                return;
            };
            match event.unwrap_or_else(|hangup| Err(hangup.into())) {
                Err(Failure::NotApplied) => voter.submit(world, request, deadline, report),
                outcome => report(world, outcome),
            }
        });
        Socket::open(world, self.link).write(world, request, true, on_event.clone());
        world.after(deadline - world.now(), move |w| {
            on_event(w, Err(Hangup::TimedOut))
        });
    }

    /// Sends a renewal, and notes whether the node has the vote.
    pub(super) fn renew(
        self: &Rc<Self>,
        world: &World,
        request: Request,
        deadline: Instant,
        report: impl Report,
    ) {
        let (voter, owner) = (Rc::downgrade(self), request.owner().to_owned());
        let attempt = request.attempt();
        let report = move |world: &World, outcome: Outcome| {
            if let (Ok(reply), Some(voter)) = (&outcome, voter.upgrade())
                && let Some(state) = voter.owners.borrow_mut().get_mut(&owner)
            {
                state.vote = attempt.filter(|_| reply.status() == Some("held"));
            }
            report(world, outcome);
        };
        self.renewals.submit(world, request, deadline, report);
    }

    /// Asks the node to restore a holder's vote, unless it has it or may be about to grant it.
    pub(super) fn restore_vote(self: &Rc<Self>, world: &World, request: Request) {
        let lacks_vote = |state: &OwnerState| state.vote != request.attempt() && state.pending == 0;
        let owners = self.owners.borrow();
        if !owners.get(request.owner()).is_some_and(lacks_vote) {
            return;
        }
        drop(owners);
        let deadline = world.now() + IO_TIMEOUT;
        self.send_tracked(world, request, false, deadline, |_, _| {});
    }

    /// Sends an attempt, a yield or a restoration, and records what it leaves on the node.
    pub(super) fn send_tracked(
        self: &Rc<Self>,
        world: &World,
        request: Request,
        may_block: bool,
        deadline: Instant,
        report: impl Report,
    ) {
        world
            .checks
            .on_request(world, self.link.client, self.link.node);
        let blocks = may_block && self.latency().is_some();
        let (voter, owner) = (self.clone(), request.owner().to_owned());
        let joins_queue = request.script != "redlock/restore" && request.args[3] != "none";
        let attempt = request.attempt().or_else(|| request.args[5].parse().ok());
        let mut owners = self.owners.borrow_mut();
        let state = owners.entry(owner.clone()).or_default();
        state.pending += 1;
        state.is_blocked |= blocks;
        drop(owners);
        let report = move |world: &World, outcome: Outcome| {
            let status = outcome.as_ref().ok().and_then(Reply::status);
            let vote = attempt.filter(|_| matches!(status, Some("granted" | "held")));
            if let Some(state) = voter.owners.borrow_mut().get_mut(&owner) {
                state.vote = state.vote.max(vote);
            }
            let trace = match &outcome {
                Ok(_) if joins_queue || vote.is_some() => Trace::Stored,
                Err(Failure::MaybeApplied) => Trace::Indeterminate,
                _ => Trace::Nothing,
            };
            voter.settle(world, &owner, trace, blocks);
            report(world, outcome);
        };
        if blocks {
            self.claim(world, request, deadline, report);
        } else {
            self.submit(world, request, deadline, report);
        }
    }

    fn settle(self: &Rc<Self>, world: &World, owner: &str, trace: Trace, was_blocked: bool) {
        if trace == Trace::Indeterminate && world.breaks(Rule::RollbackAwaitsTheEnd) {
            self.clone().repeat(world, rollback(owner), world.now(), 1);
        }
        if let Some(state) = self.owners.borrow_mut().get_mut(owner) {
            state.trace = state.trace.max(trace);
            state.pending = state.pending.saturating_sub(1);
            state.is_blocked &= !was_blocked;
            return;
        }
        if trace != Trace::Nothing {
            self.send_cleanup(world, rollback(owner), trace, |_, _| {});
        }
    }

    /// Sends a release or a rollback, and continues in the background if anything may remain.
    pub(super) fn clean_up(self: &Rc<Self>, world: &World, cleanup: Request, report: impl Report) {
        let mut owners = self.owners.borrow_mut();
        let state = owners.get(cleanup.owner()).copied().unwrap_or_default();
        let is_untouched = state.pending == 0 && state.trace == Trace::Nothing;
        if is_untouched || state.is_blocked {
            owners.remove(cleanup.owner());
        }
        drop(owners);
        let is_rollback = cleanup.script == "redlock/rollback";
        let rule = if is_rollback {
            Rule::RollbackOnEveryNode
        } else {
            Rule::ReleaseOnEveryNode
        };
        let is_needless = is_untouched && self.latency().is_some() && is_rollback;
        if is_needless || (world.breaks(rule) && state.trace != Trace::Stored) {
            report(world, Ok(Reply::Text("not_held".into())));
        } else {
            self.send_cleanup(world, cleanup, state.trace, report);
        }
    }

    fn send_cleanup(
        self: &Rc<Self>,
        world: &World,
        cleanup: Request,
        trace: Trace,
        report: impl Report,
    ) {
        let (voter, deadline) = (self.clone(), world.now() + IO_TIMEOUT);
        self.submit(world, cleanup.clone(), deadline, move |world, outcome| {
            let state = voter.owners.borrow_mut().remove(cleanup.owner());
            match (trace.max(state.unwrap_or_default().trace), &outcome) {
                (Trace::Nothing, _) | (Trace::Stored, Ok(_)) => {}
                _ if world.breaks(Rule::CleanupIsRepeated) => {}
                (_, Err(_)) => voter.repeat(world, cleanup, world.now(), 2),
                (Trace::Indeterminate, Ok(_)) => {
                    voter.repeat(world, rollback(cleanup.owner()), world.now(), 2);
                }
            }
            report(world, outcome);
        });
    }

    /// Mirrors `background.rs`: sends `cleanup` until it has been confirmed this many `times`.
    fn repeat(self: Rc<Self>, world: &World, cleanup: Request, since: Instant, times: u32) {
        let voter = self.clone();
        let request = cleanup.clone();
        let report = move |w: &World, result: Outcome| {
            let (delay, times) = match result {
                Ok(_) => (ROLLBACK_REPEAT_DELAY, times - 1),
                Err(_) if w.now() >= since + w.scenario.ttl => {
                    return w.checks.excuse(voter.link.node, cleanup.owner());
                }
                Err(_) => (RETRY_DELAY, times),
            };
            if times > 0 {
                w.after(delay, move |w| voter.repeat(w, cleanup, since, times));
            }
        };
        let deadline = world.now() + IO_TIMEOUT;
        self.requests.submit(world, request, deadline, report);
    }
}
