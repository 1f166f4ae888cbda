//! Uses the wait queue of one node to decide which client asks for votes next.
//!
//! A waiter joins the queue on [`QUEUE_NODE`] and leaves the other nodes alone. That node's grant
//! is the first vote, and the waiter then collects the rest of a quorum. This takes an extra round
//! trip, so a lock is first tried on all nodes at once if it seems uncontended or the caller has
//! little time. That attempt gives way if the queue's node refuses it.
//!
//! The queue provides order, not safety. Every vote that an attempt counts was requested during
//! that attempt, and nothing here rolls a node back. Whenever the queue cannot be used, clients
//! ask all nodes at once and retry with backoff.

use std::collections::HashMap;
use std::iter;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, bounded};
use parking_lot::Mutex;

use super::voter::recv_parked;
use super::{
    Election, REPORT_GRACE, Redlock, STRAGGLER_GRACE, Vote, Votes, ballot, check_supported,
};
use crate::backend::budget::Budget;
use crate::backend::failure::{Cause, Failure};
use crate::error::ErrorKind;
use crate::protocol::{Acquire, AcquireReply, Busy, Claim, Inspect, Keys, Occupant};
use crate::timing::{FAST_POLL_INTERVAL, RESERVATION};

/// The index of the node that keeps the queue. Nodes are sorted by address, so all clients agree.
pub(super) const QUEUE_NODE: usize = 0;
/// How long a queue that is stuck is bypassed.
const BYPASS_PERIOD: Duration = Duration::from_secs(3);
/// How long the head of the queue keeps its vote while no quorum holds the lock.
const MAX_SPLIT: Duration = Duration::from_secs(2);
/// The queue's node gets at least this long, however little time the caller has.
const MIN_QUEUE_TIMEOUT: Duration = Duration::from_millis(100);
/// The number of contended locks that a client remembers. Forgetting one only costs time.
const MAX_CONTENDED: usize = 1024;

/// What the backend remembers between the attempts of one wait.
#[derive(Debug)]
pub(crate) struct Ticket {
    /// When to make the next attempt, if the backend knows better than the waiter.
    pub(crate) retry_in: Option<Duration>,
    /// How long the queue's node may be unresponsive or stuck before it is bypassed.
    queue_timeout: Duration,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The first attempt, which uses the queue only for a fair or contended lock, if there is time.
    First { is_fair: bool },
    /// Attempts go through the queue whenever it is usable.
    Waiting,
    /// The waiter has the vote of the queue's node, but no quorum.
    Head {
        since: Instant,
        /// Since when no other client has had a quorum either.
        split_since: Option<Instant>,
    },
    /// This waiter ignores the queue, even if the client's other waiters use it.
    Bypassing { until: Instant },
}

impl Ticket {
    /// Starts a wait that ends at `deadline`.
    pub(crate) fn new(is_fair: bool, deadline: Option<Instant>) -> Self {
        let timeout = deadline.map(|at| at.saturating_duration_since(Instant::now()));
        Self {
            retry_in: None,
            // Leaves half of the caller's time for the other nodes.
            queue_timeout: (timeout.unwrap_or(Duration::MAX) / 2)
                .clamp(MIN_QUEUE_TIMEOUT, RESERVATION),
            phase: Phase::First { is_fair },
        }
    }

    /// Decides whether the head of the queue keeps its votes after it has missed a quorum.
    ///
    /// Usually it has outrun its predecessor's release. If another client holds a quorum, giving up
    /// would help nobody. But a lasting split may be a deadlock with a client that queues on
    /// another node, which only backoff resolves.
    fn keeps_votes(&mut self, is_split: bool, now: Instant) -> bool {
        let (since, mut split_since) = match self.phase {
            Phase::Head { since, split_since } => (since, split_since),
            _ => (now, None),
        };
        if !is_split {
            split_since = None;
        } else if now - *split_since.get_or_insert(now) >= MAX_SPLIT {
            let until = now + BYPASS_PERIOD;
            self.phase = Phase::Bypassing { until };
            return false;
        }
        self.phase = Phase::Head { since, split_since };
        self.retry_in = Some(((now - since) / 2).min(FAST_POLL_INTERVAL));
        true
    }
}

/// What one client knows about the queue.
#[derive(Debug, Default)]
pub(super) struct Queue {
    status: Arc<Mutex<Status>>,
    /// The locks that this client had to wait for last time, by key.
    contended: Mutex<HashMap<Arc<str>, Contention>>,
}

/// How the queue's node handled its latest request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Status {
    #[default]
    Prompt,
    /// Much slower than a quorum. Only waiters wait for it.
    Lagging,
    /// Unreachable, unresponsive or in quarantine. Nobody waits for it.
    Failing,
}

#[derive(Debug, Default)]
struct Contention {
    /// The holder on the queue's node, and since when it has been there without a confirmation.
    holder: Option<(Occupant, Instant)>,
    bypass_until: Option<Instant>,
}

impl Queue {
    /// Makes the next wait for this lock start in the queue, and updates what is known about it.
    fn mark_contended<T>(&self, keys: &Keys, update: impl FnOnce(&mut Contention) -> T) -> T {
        let mut contended = self.contended.lock();
        if contended.len() >= MAX_CONTENDED && !contended.contains_key(&keys.lock) {
            contended.clear();
        }
        update(contended.entry(keys.lock.clone()).or_default())
    }

    fn mark_uncontended(&self, keys: &Keys) {
        self.contended.lock().remove(&keys.lock);
    }

    fn is_contended(&self, keys: &Keys) -> bool {
        self.contended.lock().contains_key(&keys.lock)
    }

    /// Whether all of this client's waiters for the lock bypass the queue.
    fn is_bypassed(&self, keys: &Keys, now: Instant) -> bool {
        let contended = self.contended.lock();
        let until = contended.get(&keys.lock).and_then(|lock| lock.bypass_until);
        until.is_some_and(|until| now < until)
    }

    fn is_failing(&self) -> bool {
        *self.status.lock() == Status::Failing
    }
}

impl Contention {
    /// Returns how long `holder` has been on the queue's node. A waiting head takes a new fencing
    /// token with every attempt, so it always counts as new.
    fn observe(&mut self, holder: &Occupant, now: Instant) -> Duration {
        if let Some((known, since)) = &self.holder
            && known == holder
        {
            return now.saturating_duration_since(*since);
        }
        self.holder = Some((holder.clone(), now));
        Duration::ZERO
    }
}

impl Redlock {
    /// Acquires the lock on a quorum, or joins the queue if `acquire` has a channel.
    ///
    /// After a failure or a partial result, the caller must roll back and change its owner ID.
    pub(crate) fn acquire<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        ticket: &mut Ticket,
        budget: Budget,
    ) -> Result<AcquireReply<C::Reply>, Failure> {
        check_supported(&acquire.keys)?;
        let now = Instant::now();
        let mut is_bypassed = self.queue.is_bypassed(&acquire.keys, now);
        let mut is_optimistic = false;
        match ticket.phase {
            Phase::First { is_fair } => {
                // The queue takes up to three round trips, and its node may not reply at all.
                let is_hurried = budget.remaining() < MIN_QUEUE_TIMEOUT + 3 * self.latency();
                let prefers_queue = is_fair || self.queue.is_contended(&acquire.keys);
                is_optimistic = is_hurried || !prefers_queue;
            }
            Phase::Bypassing { until } if now < until => is_bypassed = true,
            Phase::Waiting | Phase::Head { .. } | Phase::Bypassing { .. } => {}
        }
        let can_queue = acquire.channel.is_some() && !is_bypassed && !self.queue.is_failing();

        ticket.retry_in = None;
        let reply = if can_queue && !is_optimistic {
            self.acquire_in_turn(acquire, ticket, budget)
        } else {
            self.acquire_in_parallel(acquire, ticket, is_bypassed, budget)
        };
        let is_queued = matches!(&reply, Ok(AcquireReply::Busy(busy)) if !busy.is_partial);
        match ticket.phase {
            Phase::First { .. } => ticket.phase = Phase::Waiting,
            Phase::Head { .. } if !is_queued => ticket.phase = Phase::Waiting,
            _ => {}
        }
        reply
    }

    /// Asks all nodes in parallel, without joining the queue.
    fn acquire_in_parallel<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        ticket: &mut Ticket,
        is_bypassed: bool,
        budget: Budget,
    ) -> Result<AcquireReply<C::Reply>, Failure> {
        let (start, can_wait) = (Instant::now(), acquire.channel.is_some());
        let (sender, votes) = bounded(self.voters.len());
        self.ask_queue_node(&acquire.without_queueing(), &sender, budget);
        self.ask_other_nodes(acquire, sender, budget);
        let mut election = Election::default();
        self.collect(&mut election, &votes, budget);
        if is_bypassed {
            return self.conclude(acquire, &election, budget);
        }

        let has_quorum = election.grants.len() >= self.quorum();
        if has_quorum
            && !election.voters.contains(&QUEUE_NODE)
            && let Some(vote) = self.wait_for_queue_node(&votes, start, budget)
        {
            election.record(QUEUE_NODE, vote);
        }
        // A caller that does not wait has no time to tell a stale holder from the head of the
        // queue, so it gives way only to a reservation.
        let gives_way = |busy: &&Busy| can_wait || busy.occupant == Some(Occupant::Reserved);
        let reply = match election.refusal_of(QUEUE_NODE).filter(gives_way) {
            Some(refusal) if has_quorum => AcquireReply::Busy(Busy {
                is_partial: true,
                ..refusal.clone()
            }),
            _ => self.conclude(acquire, &election, budget)?,
        };
        if can_wait && matches!(reply, AcquireReply::Busy(_)) && !self.queue.is_failing() {
            // The queue takes the place of the backoff.
            ticket.retry_in = Some(Duration::ZERO);
        }
        Ok(reply)
    }

    /// Asks the queue's node, and the other nodes only if it grants the lock or fails.
    fn acquire_in_turn<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        ticket: &mut Ticket,
        budget: Budget,
    ) -> Result<AcquireReply<C::Reply>, Failure> {
        let (sender, votes) = bounded(self.voters.len());
        self.ask_queue_node(acquire, &sender, budget);

        let mut election = Election::default();
        match recv_parked(&votes, Some(reply_deadline(ticket, budget))) {
            Some((_, Ok(AcquireReply::Busy(busy)))) => {
                self.watch_holder(&acquire.keys, &busy, ticket, budget);
                return Ok(AcquireReply::Busy(busy));
            }
            Some((node, vote)) => election.record(node, vote),
            None if is_cut_short(budget) => {}
            None => *self.queue.status.lock() = Status::Failing,
        }
        let is_head = !election.grants.is_empty();

        self.ask_other_nodes(acquire, sender, budget);
        self.collect(&mut election, &votes, budget);
        let mut reply = self.conclude(acquire, &election, budget)?;
        match &mut reply {
            AcquireReply::Busy(busy) => {
                if is_head && ticket.keeps_votes(busy.occupant.is_none(), Instant::now()) {
                    (busy.is_head, busy.is_partial) = (true, false);
                }
            }
            _ if matches!(ticket.phase, Phase::First { .. }) => {
                self.queue.mark_uncontended(&acquire.keys);
            }
            _ => self
                .queue
                .mark_contended(&acquire.keys, |lock| lock.holder = None),
        }
        Ok(reply)
    }

    /// Bypasses the queue if its node has long refused the lock for a holder or a cooldown that
    /// has no quorum.
    fn watch_holder(&self, keys: &Arc<Keys>, refusal: &Busy, ticket: &mut Ticket, budget: Budget) {
        let holder = match &refusal.occupant {
            Some(holder @ (Occupant::Holder(_) | Occupant::Anonymous)) => holder,
            // All cooldowns look alike, so a series of short ones must not count as a long one.
            Some(cooldown @ Occupant::Cooldown) if refusal.expires_in > ticket.queue_timeout => {
                cooldown
            }
            // Anything else ends soon.
            _ => {
                self.queue.mark_contended(keys, |lock| lock.holder = None);
                return;
            }
        };
        let now = Instant::now();
        let age = self
            .queue
            .mark_contended(keys, |lock| lock.observe(holder, now));
        if age < ticket.queue_timeout {
            ticket.retry_in = Some(ticket.queue_timeout - age);
        } else if self.is_stale(keys, holder, ticket, budget) {
            let until = Instant::now() + BYPASS_PERIOD;
            if ticket.queue_timeout < RESERVATION {
                // A hasty verdict may be wrong, so it must not cost other waiters their positions.
                ticket.phase = Phase::Bypassing { until };
            } else {
                self.queue
                    .mark_contended(keys, |lock| lock.bypass_until = Some(until));
            }
            ticket.retry_in = Some(Duration::ZERO);
        } else {
            self.queue.mark_contended(keys, |lock| lock.holder = None);
        }
    }

    /// Whether no quorum confirms `holder`, although it is still on the queue's node afterward.
    fn is_stale(
        &self,
        keys: &Arc<Keys>,
        holder: &Occupant,
        ticket: &Ticket,
        budget: Budget,
    ) -> bool {
        let confirm = |nodes: Range<usize>, needed: usize| {
            let votes = self.ask(nodes, |voter, ballot| {
                voter.submit(Inspect::new(keys), budget, ballot);
            });
            let deadline = reply_deadline(ticket, budget);
            let confirmations = iter::from_fn(|| recv_parked(&votes, Some(deadline)))
                .filter_map(|(_, vote)| vote.ok()?.leases.pop())
                .filter(|lease| lease.occupant.is_same(holder));
            confirmations.take(needed).count() == needed
        };
        !confirm(0..self.voters.len(), self.quorum()) && confirm(QUEUE_NODE..QUEUE_NODE + 1, 1)
    }

    /// Waits briefly for the queue's node, once a quorum has replied to a request sent at `start`.
    pub(super) fn wait_for_queue_node<R>(
        &self,
        votes: &Votes<R>,
        start: Instant,
        budget: Budget,
    ) -> Option<Result<R, Failure>> {
        let mut deadline = Instant::now();
        if *self.queue.status.lock() == Status::Prompt {
            deadline = budget
                .deadline()
                .min(deadline + start.elapsed() + STRAGGLER_GRACE);
        }
        while let Some((node, vote)) = recv_parked(votes, Some(deadline)) {
            if node == QUEUE_NODE {
                return Some(vote);
            }
        }
        let mut status = self.queue.status.lock();
        if *status == Status::Prompt {
            *status = Status::Lagging;
        }
        None
    }

    /// Asks for the vote of the queue's node, which updates its status even if it comes too late.
    fn ask_queue_node<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        sender: &Sender<Vote<AcquireReply<C::Reply>>>,
        budget: Budget,
    ) {
        let (status, ballot) = (self.queue.status.clone(), ballot(sender, QUEUE_NODE));
        let due = Instant::now() + 2 * self.latency() + STRAGGLER_GRACE;
        self.voters[QUEUE_NODE].acquire(acquire, budget, move |vote| {
            match &vote {
                Ok(_) if Instant::now() <= due => *status.lock() = Status::Prompt,
                Ok(_) => *status.lock() = Status::Lagging,
                Err(_) if is_cut_short(budget) => {}
                Err(failure) if is_outage(failure) => *status.lock() = Status::Failing,
                Err(_) => {}
            }
            ballot(vote);
        });
    }

    fn ask_other_nodes<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        sender: Sender<Vote<AcquireReply<C::Reply>>>,
        budget: Budget,
    ) {
        let acquire = acquire.without_queueing();
        for (node, voter) in self.voters.iter().enumerate() {
            if node != QUEUE_NODE {
                voter.acquire(&acquire, budget, ballot(&sender, node));
            }
        }
    }
}

/// Whether the node timed out, is unreachable or serves nobody, as in quarantine. An error that
/// concerns one key or one connection must not take the client's other waiters out of the queue.
fn is_outage(failure: &Failure) -> bool {
    failure.error.kind() == ErrorKind::Unavailable && failure.cause != Cause::Disconnected
}

/// Whether the caller has run out of time, which says nothing about the node.
fn is_cut_short(budget: Budget) -> bool {
    budget.remaining().is_zero()
}

/// Returns when to stop waiting for one round of replies, so that there is time for another.
fn reply_deadline(ticket: &Ticket, budget: Budget) -> Instant {
    let timeout = (budget.remaining() / 2).clamp(MIN_QUEUE_TIMEOUT, ticket.queue_timeout);
    (Instant::now() + timeout).min(budget.deadline() + REPORT_GRACE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{Holder, Identity, Mode, Owner};

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn head_retries_with_backoff_and_gives_up_only_on_a_lasting_split() {
        let (mut ticket, start) = (Ticket::new(true, None), Instant::now());
        for (at, is_split, retry_in) in [
            (0, true, 0),
            (10, true, 5),
            (1999, true, 100),
            (60_000, false, 100),
            (60_100, true, 100),
        ] {
            assert!(ticket.keeps_votes(is_split, start + at * MS), "{at}");
            assert_eq!(ticket.retry_in, Some(retry_in * MS));
        }
        let now = start + 60_100 * MS + MAX_SPLIT;
        assert!(!ticket.keeps_votes(true, now));
        let until = now + BYPASS_PERIOD;
        assert_eq!(ticket.phase, Phase::Bypassing { until });
    }

    #[test]
    fn holder_ages_only_while_its_fencing_token_stays_the_same() {
        let (mut lock, start) = (Contention::default(), Instant::now());
        let owner = Owner::generate(Mode::Exclusive);
        for (at, token, age) in [(0, 1, 0), (900, 1, 900), (1000, 2, 0), (5000, 2, 4000)] {
            let holder = Occupant::Holder(Holder {
                fencing_token: token.into(),
                owner,
                identity: Identity::default(),
            });
            assert_eq!(lock.observe(&holder, start + at * MS), age * MS);
        }
    }
}
