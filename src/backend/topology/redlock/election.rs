//! Collects the votes on one caller's attempts, which arrive on other threads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select, Sender, bounded};
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use super::candidate::{Candidate, Decision, Vote};
use crate::backend::failure::Failure;
use crate::backend::node::{Notifications, Wakeup};
use crate::protocol::{AcquireReply, Busy, Grant, NoReply, Occupant, PastHolders};

/// What Redlock remembers between the attempts of one call.
pub(crate) struct Election {
    ballots: Arc<Mutex<Ballots>>,
    /// Signaled whenever a vote arrives.
    arrivals: (Sender<()>, Receiver<()>),
    /// The round-trip time of the last attempt.
    round_trip: Duration,
}

/// The replies to the current attempt.
pub(super) struct Ballots {
    pub(super) candidate: Candidate<Option<Occupant>>,
    pub(super) grants: Vec<(usize, Grant)>,
    refusals: Vec<Busy>,
    pub(super) failures: Vec<Failure>,
}

impl Election {
    /// `waits` is whether the caller joins the queue.
    pub(crate) fn new(waits: bool) -> Self {
        let ballots = Ballots {
            candidate: Candidate::new(waits),
            grants: Vec::new(),
            refusals: Vec::new(),
            failures: Vec::new(),
        };
        Self {
            ballots: Arc::new(Mutex::new(ballots)),
            arrivals: bounded(1),
            round_trip: Duration::ZERO,
        }
    }

    /// Returns when a caller that does not wait should try again, because nobody won the vote.
    ///
    /// Competitors keep splitting the vote unless their pauses differ by more than a round trip.
    pub(crate) fn retry_in(&self) -> Option<Duration> {
        let may_retry = self.ballots().candidate.may_retry();
        may_retry.then(|| 3 * self.round_trip * u32::from(Uuid::new_v4().as_bytes()[0]) / 255)
    }

    pub(super) fn ballots(&self) -> MutexGuard<'_, Ballots> {
        self.ballots.lock()
    }

    /// Begins an attempt, and returns its number and the ticket.
    pub(super) fn begin(
        &self,
        latencies: impl Iterator<Item = Option<Duration>>,
    ) -> (u32, Option<u64>) {
        let mut ballots = self.ballots();
        ballots.grants.clear();
        ballots.refusals.clear();
        ballots.failures.clear();
        (
            ballots.candidate.begin(latencies),
            ballots.candidate.ticket(),
        )
    }

    /// Returns the function that casts one node's vote on `attempt`.
    pub(super) fn ballot(
        &self,
        attempt: u32,
        node: usize,
        notifications: Option<&Notifications>,
    ) -> impl FnOnce(Result<AcquireReply<NoReply>, Failure>) + Send + use<> {
        let (ballots, arrived) = (self.ballots.clone(), self.arrivals.0.clone());
        let wakeups = notifications.map(|notifications| notifications.sender.clone());
        move |reply| {
            let was_too_hasty = ballots.lock().record(attempt, node, reply);
            if was_too_hasty && let Some(wakeups) = wakeups {
                let _ = wakeups.send(Wakeup::Notified);
            }
            let _ = arrived.try_send(());
        }
    }

    /// Blocks until the attempt is decided, or until `deadline`. Never returns `Pending`.
    pub(super) fn wait(
        &mut self,
        notifications: Option<&Notifications>,
        deadline: Instant,
    ) -> Decision {
        let (start, wakeups) = (Instant::now(), notifications.map(|n| &n.receiver));
        loop {
            let now = Instant::now();
            self.round_trip = now - start;
            if now >= deadline {
                return self.ballots().candidate.decide_now(now);
            }
            // The waiter consumes the notification, after the yield.
            let is_notified = wakeups.is_some_and(|wakeups| !wakeups.is_empty());
            let due = match self.ballots().candidate.decide(now, is_notified) {
                Decision::Pending(due) => due,
                decision => return decision,
            };
            let mut select = Select::new();
            select.recv(&self.arrivals.1);
            if let (Some(wakeups), Some(_)) = (wakeups, due) {
                select.recv(wakeups);
            }
            let _ = select.ready_deadline(due.map_or(deadline, |due| due.min(deadline)));
            let _ = self.arrivals.1.try_recv();
        }
    }
}

impl Ballots {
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
                position: busy.server_time,
            },
            Ok(AcquireReply::Done(reply)) => match *reply {},
            Err(_) => Vote::Failed,
        };
        if !self.candidate.record(attempt, node, vote) {
            return false;
        }
        match reply {
            Ok(AcquireReply::Granted(grant)) => self.grants.push((node, grant)),
            Ok(AcquireReply::Busy(busy)) => self.refusals.push(busy),
            Err(failure) => self.failures.push(failure),
        }
        self.candidate.was_too_hasty()
    }

    /// Combines the refusals into the reply that a single node would give.
    pub(super) fn busy(&self, quorum: usize) -> Busy {
        let needed = quorum.saturating_sub(self.grants.len());
        let mut expiries = Vec::from_iter(self.refusals.iter().map(|busy| busy.expires_in));
        expiries.sort_unstable();
        Busy {
            occupant: self.candidate.occupant().cloned().flatten(),
            expires_in: expiries.into_iter().take(needed).max().unwrap_or_default(),
            is_head: self.refusals.iter().filter(|busy| busy.is_head).count() >= needed,
            server_time: None,
        }
    }

    /// Returns the number of nodes that have granted or refused.
    pub(super) fn replies(&self) -> usize {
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
