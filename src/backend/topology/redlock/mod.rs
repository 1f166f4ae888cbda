//! The [Redlock] algorithm: a lock is held if a majority of independent nodes grant it.
//!
//! Two additions: a restarted node does not vote until the longest lease has expired
//! (`lib/quarantine.lua`), and a quorum stores the fencing token before the lock counts.
//!
//! Cleanup must never remove a vote that a holder counts on. A node whose reply was lost may hold
//! the lock all the same, and a later renewal would count it. Two rules prevent a second holder:
//!
//! - No node is rolled back until the whole attempt or acquisition has ended.
//! - An owner ID that has been rolled back on any node is never used again.
//!
//! The `queue` module decides which client asks for votes, and when.
//!
//! [Redlock]: https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/

mod queue;
mod voter;

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};

pub(crate) use self::queue::Ticket;
use self::queue::{QUEUE_NODE, Queue};
use self::voter::{Voter, recv_parked};
use crate::backend::background::Cleanup;
use crate::backend::budget::{Budget, Timeouts};
use crate::backend::config::NodeConfig;
use crate::backend::connection::{Endpoint, Tls, join_addresses, parse_voters};
use crate::backend::failure::{Cause, Failure};
use crate::backend::node::Node;
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::protocol::{
    Acquire, AcquireReply, Busy, Claim, Command, ForceUnlock, Grant, Inspect, Keys, LockKind,
    Ownership, PastHolders, RaiseToken, Renew, Snapshot,
};

/// The minimum time that a contended acquire waits for stragglers once a quorum has replied.
const STRAGGLER_GRACE: Duration = Duration::from_millis(20);
/// How long cleanup waits for the remaining nodes that granted, once a quorum has replied.
const CLEANUP_GRACE: Duration = Duration::from_millis(100);
/// The time after a deadline in which workers can still report why they failed.
const REPORT_GRACE: Duration = Duration::from_millis(10);

/// The index of a node, and its reply.
type Vote<R> = (usize, Result<R, Failure>);

/// The replies to one request.
type Votes<R> = Receiver<Vote<R>>;

/// Casts one node's vote.
type Ballot<R> = Box<dyn FnOnce(Result<R, Failure>) + Send>;

/// The votes on one attempt to acquire a lock.
#[derive(Default)]
struct Election {
    /// The nodes that have voted or failed.
    voters: Vec<usize>,
    grants: Vec<(usize, Grant)>,
    refusals: Vec<(usize, Busy)>,
    failures: Vec<Failure>,
}

impl Election {
    fn record<R>(&mut self, node: usize, vote: Result<AcquireReply<R>, Failure>) {
        self.voters.push(node);
        match vote {
            Ok(AcquireReply::Granted(grant)) => self.grants.push((node, grant)),
            Ok(AcquireReply::Busy(busy)) => self.refusals.push((node, busy)),
            Ok(AcquireReply::Done(_)) => {}
            Err(failure) => self.failures.push(failure),
        }
    }

    fn refusal_of(&self, node: usize) -> Option<&Busy> {
        let (_, busy) = self.refusals.iter().find(|(voter, _)| *voter == node)?;
        Some(busy)
    }
}

pub(crate) struct Redlock {
    pub(crate) description: Arc<str>,
    /// Sorted by address.
    voters: Vec<Voter>,
    queue: Queue,
    timeouts: Timeouts,
}

impl Redlock {
    pub(crate) fn new(urls: &[String], tls: &Tls, config: &NodeConfig) -> Result<Self> {
        let mut endpoints = parse_voters(urls, tls)?;
        if endpoints.is_empty() {
            return Err(Error::invalid("no Redlock node was specified"));
        }
        let description = format!("Redlock {}", join_addresses(&endpoints)).into();
        endpoints.sort_by_key(Endpoint::address);
        Ok(Self {
            description,
            queue: Queue::default(),
            voters: endpoints
                .into_iter()
                .map(|endpoint| Voter::new(Node::new(endpoint, config), config))
                .collect(),
            timeouts: config.timeouts,
        })
    }

    /// Adds `votes` to `election` until they decide it.
    fn collect<R>(&self, election: &mut Election, votes: &Votes<AcquireReply<R>>, budget: Budget) {
        let start = Instant::now();
        let mut deadline = budget.deadline() + REPORT_GRACE;
        loop {
            let (grants, refusals) = (election.grants.len(), election.refusals.len());
            let failures = election.failures.len();
            if grants >= self.quorum() || failures > self.minority() {
                return;
            }
            if grants + refusals >= self.quorum() {
                if refusals + failures > self.minority() {
                    return;
                }
                // Only an acquire may give up on the deciding vote, because it can retry.
                deadline = deadline.min(Instant::now() + start.elapsed() + STRAGGLER_GRACE);
            }
            let Some((node, vote)) = recv_parked(votes, Some(deadline)) else {
                return;
            };
            election.record(node, vote);
        }
    }

    /// Returns the result of `election`. Anything but a grant may leave votes to roll back.
    fn conclude<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        election: &Election,
        budget: Budget,
    ) -> Result<AcquireReply<C::Reply>, Failure> {
        if election.grants.len() >= self.quorum() {
            return self.agree_on_token(acquire, &election.grants, budget);
        }
        if election.grants.len() + election.refusals.len() < self.quorum() {
            return Err(self.no_quorum(election.failures.clone()));
        }

        let refusals = || election.refusals.iter().map(|(_, busy)| busy);
        let occupants = || refusals().filter_map(|busy| busy.occupant.as_ref());
        let occupant =
            occupants().find(|a| occupants().filter(|b| a.is_same(b)).count() >= self.quorum());
        Ok(AcquireReply::Busy(Busy {
            occupant: occupant.cloned(),
            expires_in: refusals()
                .map(|busy| busy.expires_in)
                .max()
                .unwrap_or_default(),
            is_head: false,
            is_partial: true,
            server_time: None,
        }))
    }

    /// Stores the highest fencing token on a quorum. Any two quorums share a node, so the next
    /// holder's token is higher.
    fn agree_on_token<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        grants: &[(usize, Grant)],
        budget: Budget,
    ) -> Result<AcquireReply<C::Reply>, Failure> {
        let fencing_token = grants
            .iter()
            .map(|(_, grant)| grant.fencing_token)
            .max()
            .expect("a quorum is not empty");
        let raise = RaiseToken {
            keys: acquire.keys.clone(),
            owner: acquire.owner,
            fencing_token,
        };
        // Nodes that issued this token have stored it. If they are a quorum, nothing is sent.
        let issuers: Vec<_> = grants
            .iter()
            .filter(|(_, grant)| grant.fencing_token == fencing_token)
            .map(|(node, _)| *node)
            .collect();
        let others = (0..self.voters.len())
            .filter(|node| issuers.len() < self.quorum() && !issuers.contains(node));
        let votes = self.ask(others, |voter, ballot| {
            voter.submit(raise.clone(), budget, ballot);
        });
        match self.tally(issuers.len(), &votes, budget)? {
            Ownership::Held => Ok(AcquireReply::Granted(Grant {
                fencing_token,
                past: reconcile(grants.iter().map(|(_, grant)| &grant.past)),
                implicit_limit: None,
            })),
            Ownership::NotHeld => Err(self.no_quorum(Vec::new())),
        }
    }

    pub(crate) fn renew(&self, renew: &Renew, budget: Budget) -> Result<Ownership, Failure> {
        let votes = self.ask_all(|voter, ballot| {
            voter.node.submit_renewal(renew.clone(), budget, ballot);
        });
        self.tally(0, &votes, budget)
    }

    /// Sends a release or a rollback to every node. Waits for a quorum, and briefly for the other
    /// nodes that granted the lock, so that the program can exit afterward.
    pub(crate) fn clean_up(&self, cleanup: &Cleanup, budget: Budget) -> Result<Ownership, Failure> {
        check_supported(cleanup.keys())?;
        let mut cleanup = cleanup.clone();
        if let Cleanup::Release(release) = &mut cleanup {
            release.records_token = true;
        }
        let is_rollback = matches!(cleanup, Cleanup::Rollback(_));
        // Disconnects when the last node that granted has replied.
        let (outstanding, finished) = bounded::<()>(0);
        let votes = self.ask_all(move |voter, ballot| {
            let awaited = voter
                .needs_cleanup(cleanup.owner())
                .then(|| outstanding.clone());
            // The request continues if the caller has less time.
            voter.clean_up(&cleanup, self.timeouts.budget(), move |vote| {
                // A rollback succeeds whether or not it finds the lock.
                match vote {
                    Ok(_) if is_rollback => ballot(Ok(Ownership::Held)),
                    vote => ballot(vote),
                }
                drop(awaited);
            });
        });
        let ownership = self.tally(0, &votes, budget)?;
        let grace = budget.capped_at(Instant::now() + CLEANUP_GRACE);
        recv_parked(&finished, Some(grace.deadline()));
        Ok(ownership)
    }

    pub(crate) fn force_unlock(
        &self,
        command: &ForceUnlock,
        budget: Budget,
    ) -> Result<Ownership, Failure> {
        self.tally(0, &self.broadcast(command, budget)?, budget)
    }

    /// Returns the state that a quorum agrees on, with the waiters of the queue's node. If all
    /// nodes reply and there is no such state, the lock is free.
    pub(crate) fn inspect(&self, inspect: &Inspect, budget: Budget) -> Result<Snapshot, Failure> {
        fn value(snapshot: &Snapshot) -> Option<&[u8]> {
            Some(&snapshot.leases.first()?.value)
        }

        let start = Instant::now();
        let votes = self.broadcast(inspect, budget)?;
        let mut queue = None;
        let (mut snapshots, mut failures) = (Vec::new(), Vec::new());
        let deadline = budget.deadline() + REPORT_GRACE;
        while let Some((node, vote)) = recv_parked(&votes, Some(deadline)) {
            if node == QUEUE_NODE {
                queue = Some(vote.clone());
            }
            let mut snapshot = match vote {
                Ok(snapshot) => snapshot,
                Err(failure) => {
                    failures.push(failure);
                    continue;
                }
            };
            snapshots.push(snapshot.clone());
            let agreeing = snapshots
                .iter()
                .filter(|other| value(other) == value(&snapshot));
            if agreeing.count() < self.quorum() {
                if snapshots.len() < self.voters.len() {
                    continue;
                }
                snapshot.leases.clear();
            }
            snapshot.past = reconcile(snapshots.iter().map(|other| &other.past));
            if queue.is_none() && !inspect.is_from_holder {
                queue = self.wait_for_queue_node(&votes, start, budget);
            }
            if let Some(Ok(queue)) = queue {
                (snapshot.waiters, snapshot.waiter_count) = (queue.waiters, queue.waiter_count);
            }
            return Ok(snapshot);
        }
        Err(self.no_quorum(failures))
    }

    /// Returns the round-trip time of the slowest node in the fastest quorum.
    pub(crate) fn ping(&self) -> Result<Duration, Failure> {
        let (mut times, mut failures) = (Vec::new(), Vec::new());
        for voter in &self.voters {
            match voter.node.ping(self.timeouts.budget()) {
                Ok(time) => times.push(time),
                Err(failure) => failures.push(failure),
            }
        }
        times.sort_unstable();
        times
            .get(self.quorum() - 1)
            .copied()
            .ok_or_else(|| self.no_quorum(failures))
    }

    /// Returns the node that notifies waiters.
    pub(crate) fn queue_node(&self) -> &Node {
        &self.voters[QUEUE_NODE].node
    }

    pub(crate) fn nodes(&self) -> Vec<Arc<Node>> {
        self.voters.iter().map(|voter| voter.node.clone()).collect()
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.voters.iter().any(Voter::has_pending)
    }

    /// Whether waiting for a quorum would only end in another timeout.
    pub(crate) fn is_unresponsive(&self, now: Instant) -> bool {
        let nodes = || self.voters.iter().map(|voter| &voter.node);
        let is_failing =
            |node: &&Arc<Node>| node.endpoint.health.has_timed_out() || node.is_unreachable();
        nodes().any(|node| node.endpoint.health.is_unresponsive(now))
            && nodes().filter(is_failing).count() > self.minority()
    }

    /// Estimates the round-trip time of the slowest node in the fastest quorum.
    pub(crate) fn latency(&self) -> Duration {
        let latencies = self
            .voters
            .iter()
            .map(|voter| voter.node.endpoint.health.latency());
        // A node that has never replied has a latency of zero.
        let mut known: Vec<_> = latencies.filter(|latency| !latency.is_zero()).collect();
        known.sort_unstable();
        known
            .into_iter()
            .take(self.quorum())
            .max()
            .unwrap_or_default()
    }

    fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns how many nodes a quorum can do without.
    fn minority(&self) -> usize {
        self.voters.len() - self.quorum()
    }

    fn broadcast<C: Command>(
        &self,
        command: &C,
        budget: Budget,
    ) -> Result<Votes<C::Reply>, Failure> {
        check_supported(command.keys())?;
        Ok(self.ask_all(|voter, ballot| voter.submit(command.clone(), budget, ballot)))
    }

    fn ask_all<R: Send + 'static>(&self, send: impl Fn(&Voter, Ballot<R>)) -> Votes<R> {
        self.ask(0..self.voters.len(), send)
    }

    fn ask<R: Send + 'static>(
        &self,
        nodes: impl Iterator<Item = usize>,
        send: impl Fn(&Voter, Ballot<R>),
    ) -> Votes<R> {
        let (sender, votes) = bounded(self.voters.len());
        for node in nodes {
            send(&self.voters[node], ballot(&sender, node));
        }
        votes
    }

    /// Counts `votes`, in addition to `held` nodes that are known to hold the lock.
    fn tally(
        &self,
        mut held: usize,
        votes: &Votes<Ownership>,
        budget: Budget,
    ) -> Result<Ownership, Failure> {
        let (mut not_held, mut failures) = (0, Vec::new());
        while held < self.quorum()
            && let Some((_, vote)) = recv_parked(votes, Some(budget.deadline() + REPORT_GRACE))
        {
            match vote {
                Ok(Ownership::Held) => held += 1,
                Ok(Ownership::NotHeld) => not_held += 1,
                Err(failure) => failures.push(failure),
            }
            if not_held > self.minority() {
                return Ok(Ownership::NotHeld);
            }
            let outstanding = self.voters.len() - held - not_held - failures.len();
            if held + outstanding < self.quorum() && not_held + outstanding <= self.minority() {
                break;
            }
        }
        if held >= self.quorum() {
            return Ok(Ownership::Held);
        }
        Err(self.no_quorum(failures))
    }

    fn no_quorum(&self, failures: Vec<Failure>) -> Failure {
        // A specific cause is more useful than a count: one that a quorum shares, an ambiguous
        // release, or a failure in this process.
        let count = |kind| {
            failures
                .iter()
                .filter(|other| other.error.kind() == kind)
                .count()
        };
        let specific = failures.iter().find(|failure| match failure.error.kind() {
            ErrorKind::Indeterminate => true,
            ErrorKind::Unavailable => failure.error.nodes().is_empty(),
            kind => count(kind) >= self.quorum(),
        });
        if let Some(failure) = specific {
            return failure.clone().with_delivery(Delivery::MaybeApplied);
        }

        let summary = format!(
            "no quorum of {} out of {} nodes",
            self.quorum(),
            self.voters.len()
        );
        let error = match failures.first() {
            Some(first) => Error::new(ErrorKind::Quorum, format!("{summary}: {}", first.error))
                .with_hint_of(&first.error),
            None => Error::new(ErrorKind::Quorum, format!("{summary} agreed in time")),
        };
        let mut combined = Failure::maybe_applied(error);
        for failure in &failures {
            combined.error = combined.error.with_nodes_of(&failure.error);
            // Reconnecting may restore the quorum, so an acquire should retry immediately.
            if failure.cause == Cause::Disconnected {
                combined.cause = Cause::Disconnected;
            }
        }
        combined
    }
}

fn ballot<R: Send + 'static>(sender: &Sender<Vote<R>>, node: usize) -> Ballot<R> {
    let sender = sender.clone();
    Box::new(move |vote| drop(sender.send((node, vote))))
}

fn check_supported(keys: &Keys) -> Result<(), Failure> {
    if keys.kind != LockKind::Mutex {
        return Err(unsupported());
    }
    Ok(())
}

pub(crate) fn unsupported() -> Failure {
    let message = "Redlock supports only mutexes";
    Failure::not_applied(
        Error::new(ErrorKind::Unsupported, message)
            .with_hint("use a standalone server, Sentinel or Cluster"),
    )
}

/// Keeps the latest crash that the nodes report, unless one of them saw a clean release by the
/// same or a later holder. A node that missed a release mistakes it for a crash.
fn reconcile<'a>(reports: impl Iterator<Item = &'a PastHolders> + Clone) -> PastHolders {
    let releases = reports.clone().filter_map(|past| past.released.as_ref());
    let crash = reports
        .filter_map(|past| past.crash.as_ref())
        .filter(|crash| {
            let crashed = crash.holder();
            releases.clone().all(|released| {
                released.fencing_token < crashed.fencing_token && released.owner != crashed.owner
            })
        })
        .max_by_key(|crash| crash.holder().fencing_token);
    PastHolders {
        crash: crash.cloned(),
        released: None,
    }
}
