//! Collects the votes on one caller's attempts, which arrive on other threads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select, Sender, bounded};
use parking_lot::{Mutex, MutexGuard};

use super::decider::{Decider, Decision, Vote};
use crate::backend::failure::Failure;
use crate::backend::node::{Notifications, Wakeup};
use crate::protocol::{AcquireReply, Busy, Grant, NoReply, Occupant, PastHolders};
use crate::util::random;

/// What Redlock remembers between the attempts of one call.
pub(crate) struct VoteCollector {
    replies: Arc<Mutex<Replies>>,
    /// Signaled whenever a vote arrives.
    arrivals: (Sender<()>, Receiver<()>),
    /// When a caller that does not wait should try again, because nobody has won the last attempt.
    pub(crate) retry_in: Option<Duration>,
}

/// The replies to the current attempt.
pub(super) struct Replies {
    pub(super) decider: Decider<Option<Occupant>>,
    pub(super) grants: Vec<(usize, Grant)>,
    refusals: Vec<Busy>,
    pub(super) failures: Vec<Failure>,
}

impl VoteCollector {
    /// `waits` is whether the caller joins the queue.
    pub(crate) fn new(waits: bool) -> Self {
        let replies = Replies {
            decider: Decider::new(waits),
            grants: Vec::new(),
            refusals: Vec::new(),
            failures: Vec::new(),
        };
        Self {
            replies: Arc::new(Mutex::new(replies)),
            arrivals: bounded(1),
            retry_in: None,
        }
    }

    pub(super) fn replies(&self) -> MutexGuard<'_, Replies> {
        self.replies.lock()
    }

    /// Begins an attempt, and returns its number and the ticket.
    pub(super) fn begin(
        &self,
        latencies: impl Iterator<Item = Option<Duration>>,
    ) -> (u32, Option<u64>) {
        let mut replies = self.replies();
        replies.grants.clear();
        replies.refusals.clear();
        replies.failures.clear();
        (replies.decider.begin(latencies), replies.decider.ticket())
    }

    /// Returns the function that records one node's reply to `attempt`.
    pub(super) fn on_reply(
        &self,
        attempt: u32,
        node: usize,
        blocks: bool,
        notifications: Option<&Notifications>,
    ) -> impl FnOnce(Result<AcquireReply<NoReply>, Failure>) + Send + use<> {
        let (replies, arrived) = (self.replies.clone(), self.arrivals.0.clone());
        let wakeups = notifications.map(|notifications| notifications.sender.clone());
        move |reply| {
            let mut replies = replies.lock();
            // A yield can overtake a blocked claim. The next attempt then yields in its place.
            let is_granted = matches!(reply, Ok(AcquireReply::Granted(_)));
            let is_stray = blocks && is_granted && replies.decider.has_lost(attempt);
            let has_late_quorum = replies.record(attempt, node, reply);
            drop(replies);
            if (is_stray || has_late_quorum)
                && let Some(wakeups) = wakeups
            {
                let _ = wakeups.send(Wakeup::Notified);
            }
            let _ = arrived.try_send(());
        }
    }

    /// Blocks until the attempt is decided, which it is at `deadline` at the latest. `interrupts`
    /// ends the wait for a deciding vote.
    pub(super) fn wait(
        &mut self,
        interrupts: Option<&Notifications>,
        deadline: Instant,
    ) -> Decision {
        let start = Instant::now();
        let decision = self.decide(interrupts.map(|n| &n.receiver), deadline);
        // Competitors keep splitting the vote unless their pauses differ by more than a round trip.
        let pause = || random::up_to(3 * start.elapsed());
        let may_retry = self.replies().decider.may_retry();
        self.retry_in = may_retry.then(pause);
        decision
    }

    fn decide(&self, wakeups: Option<&Receiver<Wakeup>>, deadline: Instant) -> Decision {
        loop {
            let now = Instant::now();
            if now >= deadline {
                return self.replies().decider.decide_now(now);
            }
            // The waiter consumes the notification, after the yield.
            let is_notified = wakeups.is_some_and(|wakeups| !wakeups.is_empty());
            let due = match self.replies().decider.decide(now, is_notified) {
                Decision::Pending(due) => due,
                decision => return decision,
            };
            let mut select = Select::new();
            select.recv(&self.arrivals.1);
            if let Some(wakeups) = wakeups
                && !is_notified
            {
                select.recv(wakeups);
            }
            let _ = select.ready_deadline(due.map_or(deadline, |due| due.min(deadline)));
            let _ = self.arrivals.1.try_recv();
        }
    }
}

impl Replies {
    /// Returns whether this reply would have won the attempt, had it come in time.
    fn record(
        &mut self,
        attempt: u32,
        node: usize,
        reply: Result<AcquireReply<NoReply>, Failure>,
    ) -> bool {
        let vote = match &reply {
            Ok(AcquireReply::Granted(_)) => Vote::Granted,
            Ok(AcquireReply::Busy(busy)) => Vote::Refused {
                occupant: busy.occupant.clone().map(Occupant::without_token),
                position: busy.queued_at,
            },
            Ok(AcquireReply::Done(reply)) => match *reply {},
            Err(_) => Vote::Failed,
        };
        if !self.decider.record(attempt, node, vote) {
            return false;
        }
        match reply {
            Ok(AcquireReply::Granted(grant)) => self.grants.push((node, grant)),
            Ok(AcquireReply::Busy(busy)) => self.refusals.push(busy),
            Err(failure) => self.failures.push(failure),
        }
        self.decider.has_late_quorum()
    }

    /// Combines the refusals into the reply that a single node would give.
    pub(super) fn busy(&self, quorum: usize) -> Busy {
        let needed = quorum.saturating_sub(self.grants.len());
        let mut expiries = Vec::from_iter(self.refusals.iter().map(|busy| busy.expires_in));
        expiries.sort_unstable();
        Busy {
            occupant: self.decider.occupant().cloned().flatten(),
            expires_in: expiries.into_iter().take(needed).max().unwrap_or_default(),
            is_head: self.refusals.iter().filter(|busy| busy.is_head).count() >= needed,
            queued_at: None,
            limit: None,
        }
    }

    /// Returns the number of nodes that have granted or refused.
    pub(super) fn count(&self) -> usize {
        self.grants.len() + self.refusals.len()
    }
}

/// Keeps the latest crash that the nodes report, unless one of them saw a clean release by the
/// same or a later holder. A node that missed a release mistakes it for a crash.
pub(super) fn reconcile<'a>(reports: impl Iterator<Item = &'a PastHolders> + Clone) -> PastHolders {
    let releases = reports.clone().filter_map(|past| past.released.as_ref());
    let crash = reports
        .filter_map(|past| past.crash.as_ref())
        .filter(|crash| {
            let crashed = crash.holder();
            releases.clone().all(|released| {
                released.fencing_token < crashed.fencing_token
                    && released.owner != crashed.owner.without_attempt()
            })
        })
        .max_by_key(|crash| crash.holder().fencing_token);
    PastHolders {
        crash: crash.cloned(),
        released: None,
    }
}
