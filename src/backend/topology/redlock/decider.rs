//! The decisions of one caller that wants a Redlock. Votes and the time go in, and the next step
//! comes out, so that a simulation can run this file. It depends only on `std`.

use std::time::{Duration, Instant};

/// How long to wait for a reply that is unlikely to come, or that would only save a request.
pub(super) const MAX_OPTIONAL_WAIT: Duration = Duration::from_millis(100);
/// How much later than usual a deciding vote may arrive.
const STRAGGLER_GRACE: Duration = Duration::from_millis(20);
/// How often a caller that does not wait tries again after a split vote.
const MAX_SPLIT_RETRIES: u32 = 16;

/// One node's reply to an attempt. `O` identifies what occupies the lock there.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Vote<O> {
    Granted,
    Refused {
        occupant: O,
        /// The caller's position in the node's queue, if it has joined it.
        position: Option<u64>,
    },
    Failed,
}

/// What to do about the current attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Wait for another vote or a notification, at most until this time if there is one.
    Pending(Option<Instant>),
    /// A quorum has granted this attempt.
    Won,
    /// Yield on these nodes. Then wait in the queue, or try again if [`Decider::may_retry`].
    Lost(Vec<usize>),
    /// Too few nodes have replied. Roll back, which also leaves the queue.
    NoQuorum,
}

/// Lasts for one call, even if that continues under a new owner ID.
#[derive(Debug)]
pub(super) struct Decider<O> {
    /// Whether the caller joins the queue.
    waits: bool,
    /// The caller's position in every queue. It affects only order, never safety.
    ticket: Option<u64>,
    /// The number of the current attempt, starting at 1.
    attempt: u32,
    votes: Vec<Option<Vote<O>>>,
    /// How long each node's vote is worth waiting for, once a quorum has replied.
    timeouts: Vec<Duration>,
    first_reply_at: Option<Instant>,
    quorum_replied_at: Option<Instant>,
    /// Set once the attempt may have been yielded. It must then never win.
    is_lost: bool,
}

impl<O: PartialEq> Decider<O> {
    pub(super) fn new(waits: bool) -> Self {
        Self {
            waits,
            ticket: None,
            attempt: 0,
            votes: Vec::new(),
            timeouts: Vec::new(),
            first_reply_at: None,
            quorum_replied_at: None,
            is_lost: false,
        }
    }

    pub(super) fn ticket(&self) -> Option<u64> {
        self.ticket
    }

    /// Begins an attempt and returns its number. `latencies` has each node's round-trip time, or
    /// `None` if its last request failed.
    pub(super) fn begin(&mut self, latencies: impl Iterator<Item = Option<Duration>>) -> u32 {
        let timeout = |latency| 2 * latency + STRAGGLER_GRACE;
        self.timeouts = Vec::from_iter(latencies.map(|l| l.map_or(Duration::ZERO, timeout)));
        self.votes = Vec::from_iter(self.timeouts.iter().map(|_| None));
        self.first_reply_at = None;
        self.quorum_replied_at = None;
        self.is_lost = false;
        self.attempt += 1;
        self.attempt
    }

    /// Records a node's reply. Returns `false` if it belongs to an earlier attempt.
    pub(super) fn record(&mut self, attempt: u32, node: usize, vote: Vote<O>) -> bool {
        if attempt != self.attempt {
            return false;
        }
        self.votes[node] = Some(vote);
        true
    }

    /// Whether late votes would have won the attempt, so that the next one should begin at once.
    pub(super) fn has_late_quorum(&self) -> bool {
        self.is_lost && self.grants() >= self.quorum()
    }

    /// Whether `attempt` has ended without a quorum.
    pub(super) fn has_lost(&self, attempt: u32) -> bool {
        attempt < self.attempt || self.is_lost
    }

    /// Returns the next step. `is_notified` means that a new attempt has better prospects.
    pub(super) fn decide(&mut self, now: Instant, is_notified: bool) -> Decision {
        let (quorum, grants) = (self.quorum(), self.grants());
        let (replies, missing) = (grants + self.occupants().count(), self.missing().count());
        if grants >= quorum && !self.is_lost {
            return Decision::Won;
        }
        if replies + missing < quorum {
            return Decision::NoQuorum;
        }
        if replies < quorum {
            return self.await_quorum(now, replies);
        }
        let due = *self.quorum_replied_at.get_or_insert(now) + self.straggler_timeout();
        if now < due && !is_notified {
            return Decision::Pending(Some(due));
        }
        Decision::Lost(self.concede())
    }

    /// Like [`decide`](Self::decide), for a caller that has run out of time.
    pub(super) fn decide_now(&mut self, now: Instant) -> Decision {
        match self.decide(now, true) {
            Decision::Pending(_) => Decision::NoQuorum,
            decision => decision,
        }
    }

    /// Decides how long to wait for a quorum of replies. A waiter that needs a failed node for that
    /// holds up the others, attempt after attempt, so it leaves soon. A late reply shows that the
    /// node has recovered.
    fn await_quorum(&mut self, now: Instant, replies: usize) -> Decision {
        let healthy = self
            .missing()
            .filter(|node| !self.timeouts[*node].is_zero());
        if !self.waits || replies == 0 || replies + healthy.count() >= self.quorum() {
            return Decision::Pending(None);
        }
        let due = *self.first_reply_at.get_or_insert(now) + MAX_OPTIONAL_WAIT;
        if now < due {
            Decision::Pending(Some(due))
        } else {
            Decision::NoQuorum
        }
    }

    /// Returns how long to wait for the missing votes.
    fn straggler_timeout(&self) -> Duration {
        let timeout = self.missing().map(|node| self.timeouts[node]).max();
        let timeout = timeout.unwrap_or_default();
        if self.grants() + self.missing().count() >= self.quorum() {
            timeout
        } else if self.grants() > 0 || self.needs_ticket() {
            // Others are waiting for the yield.
            Duration::ZERO
        } else {
            // A node that refuses needs no yield.
            timeout.min(MAX_OPTIONAL_WAIT)
        }
    }

    /// Ends the attempt, and returns the nodes on which to yield.
    fn concede(&mut self) -> Vec<usize> {
        self.is_lost = true;
        let nodes = 0..self.votes.len();
        if self.needs_ticket() {
            // Any two quorums share a node, so the largest proposal is behind every earlier waiter.
            let positions = self.votes.iter().flatten().filter_map(|vote| match vote {
                Vote::Refused { position, .. } => *position,
                Vote::Granted | Vote::Failed => None,
            });
            self.ticket = positions.max();
            return nodes.collect();
        }
        let has_refused = |node: &usize| matches!(self.votes[*node], Some(Vote::Refused { .. }));
        nodes.filter(|node| !has_refused(node)).collect()
    }

    /// Whether a caller that does not wait should try again, because nobody may have won.
    pub(super) fn may_retry(&self) -> bool {
        let is_split = self.grants() > 0 && self.occupant().is_none();
        !self.waits && self.is_lost && is_split && self.attempt <= MAX_SPLIT_RETRIES
    }

    /// Returns the occupant for which a quorum has refused.
    pub(super) fn occupant(&self) -> Option<&O> {
        let count = |a: &O| self.occupants().filter(|b| a == *b).count();
        self.occupants().find(|a| count(a) >= self.quorum())
    }

    /// Returns the nodes that have neither replied nor failed.
    pub(super) fn missing(&self) -> impl Iterator<Item = usize> {
        (0..self.votes.len()).filter(|node| self.votes[*node].is_none())
    }

    fn needs_ticket(&self) -> bool {
        self.waits && self.ticket.is_none()
    }

    fn quorum(&self) -> usize {
        self.votes.len() / 2 + 1
    }

    fn grants(&self) -> usize {
        let votes = self.votes.iter().flatten();
        votes.filter(|vote| **vote == Vote::Granted).count()
    }

    fn occupants(&self) -> impl Iterator<Item = &O> {
        self.votes.iter().flatten().filter_map(|vote| match vote {
            Vote::Refused { occupant, .. } => Some(occupant),
            Vote::Granted | Vote::Failed => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::*;
    use super::Vote::{Failed, Granted};
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn refused(occupant: char, position: u64) -> Vote<char> {
        let position = Some(position);
        Vote::Refused { occupant, position }
    }

    /// Begins an attempt on links of 1, 1 and 60 ms, and records the votes of the first nodes.
    fn attempt(decider: &mut Decider<char>, votes: &[Vote<char>]) -> u32 {
        let number = decider.begin([1, 1, 60].map(|ms| Some(ms * MS)).into_iter());
        for (node, vote) in votes.iter().enumerate() {
            assert!(decider.record(number, node, vote.clone()));
        }
        number
    }

    #[test]
    fn first_attempt_takes_the_largest_position_and_tells_every_node() {
        let (mut decider, now) = (Decider::new(true), Instant::now());
        attempt(&mut decider, &[refused('a', 7), refused('a', 5)]);
        assert_eq!(decider.decide(now, false), Lost(vec![0, 1, 2]));
        attempt(&mut decider, &[refused('a', 9), refused('a', 9), Granted]);
        assert_eq!(decider.decide(now, false), Lost(vec![2]));
        assert_eq!(decider.ticket(), Some(7));
    }

    #[test]
    fn deciding_vote_is_awaited_until_it_is_overdue_or_a_notification_arrives() {
        let (mut decider, now) = (Decider::new(true), Instant::now());
        let due = now + 140 * MS;
        for (at, is_notified) in [(due, false), (now, true)] {
            attempt(&mut decider, &[Granted, refused('a', 1)]);
            assert_eq!(decider.decide(now, false), Pending(Some(due)));
            assert!(matches!(decider.decide(at, is_notified), Lost(_)));
        }
    }

    #[test]
    fn waiter_does_not_keep_a_vote_while_it_waits_for_failed_nodes() {
        let (mut decider, now) = (Decider::<char>::new(true), Instant::now());
        let number = decider.begin([Some(MS), None, None].into_iter());
        decider.record(number, 0, Granted);
        let due = now + MAX_OPTIONAL_WAIT;
        assert_eq!(decider.decide(now, false), Pending(Some(due)));
        assert_eq!(decider.decide(due, false), NoQuorum);
    }

    #[test]
    fn late_vote_never_wins_but_asks_for_another_attempt() {
        let (mut decider, now) = (Decider::new(true), Instant::now());
        let first = attempt(&mut decider, &[Granted, refused('a', 1)]);
        assert!(matches!(decider.decide_now(now), Lost(_)) && !decider.has_late_quorum());
        assert!(decider.record(first, 2, Granted) && decider.has_late_quorum());
        assert_ne!(decider.decide(now, false), Won);

        attempt(&mut decider, &[Granted]);
        assert!(!decider.record(first, 2, Granted));
        assert_eq!(decider.decide(now, false), Pending(None));
        assert_eq!(decider.decide_now(now), NoQuorum);
    }

    #[test]
    fn one_attempt_retries_only_a_split_vote_and_not_forever() {
        let (mut decider, now) = (Decider::new(false), Instant::now());
        let mut retries = |votes: &[Vote<char>]| {
            attempt(&mut decider, votes);
            assert!(matches!(decider.decide(now, false), Lost(_)));
            decider.may_retry()
        };
        assert!(!retries(&[Granted, refused('a', 1), refused('a', 1)]));
        assert!(!retries(&[Failed, refused('a', 1), refused('b', 1)]));
        let split = [Granted, refused('a', 1), Failed];
        assert_eq!((2..99).take_while(|_| retries(&split)).count(), 14);
    }
}
