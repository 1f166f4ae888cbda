//! Queues for the threads of one client that contend for the same mutex.
//!
//! Of the threads in a queue, only the head talks to the server. It may hand the lock off to the
//! oldest of the others without a round trip.
//!
//! A thread's state in a queue is given by the value that it owns:
//!
//! | Value | The thread | Ends with |
//! |---|---|---|
//! | [`Position`] | Waits to be promoted to the head | `into_clearance`, or `leave` if it gives up |
//! | [`Clearance`] | Is the head, and is acquiring the lock | A new lease, or a drop if that fails |
//! | [`QueueHead`] in a lease | Is the head, and holds the lock | `try_hand_off`, or a drop |
//!
//! A queue has exactly one head. A thread becomes the head as soon as its promotion is sent, even
//! if it has not woken up yet. Every promotion is sent under the mutex that removes the thread from
//! `waiters`, so a thread with a `Position` is always either in that list or promoted.
//!
//! # Choosing the next head
//!
//! | The head leaves | The next head is |
//! |---|---|
//! | After holding the lock, with or without a handoff | The oldest thread |
//! | During an outage, or before any reply | The oldest thread |
//! | After a refusal, as when it times out or is cancelled | The newest thread |
//! | After a refusal, if it was itself chosen as the newest | The oldest thread |
//!
//! A head that gives up takes the client's place in the server's queue with it. If the oldest
//! thread always went next, a busy client might never recover from one slow holder:
//!
//! 1. Calls pile up during the long hold, until the head times out.
//! 2. The oldest thread joins the back of the server's queue, with almost no time left.
//! 3. It times out before it reaches the front, and by then the next thread is just as old.
//!
//! The newest thread usually has the most time left, so it can reach the front, and then pass the
//! lock to the older ones. Overloaded servers use the same idea, which is known as *adaptive LIFO*.
//! The newest is never chosen twice in a row, because a stream of calls with short timeouts could
//! then starve an older call that is willing to wait.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

use super::request::Acquisition;
use crate::options::LeaseOptions;
use crate::protocol::{Busy, Identity, Sighting};
use crate::timing::POLL_INTERVAL;
use crate::transport::Failure;
use crate::util::clock::BootTime;

/// The queues of one client, by lock key. A queue exists while it has a head.
#[derive(Default)]
pub(crate) struct LocalQueues(Mutex<HashMap<Arc<str>, Queue>>);

#[derive(Default)]
struct Queue {
    /// The threads behind the head, oldest first.
    waiters: VecDeque<LocalWaiter>,
    /// `None` until the head's first request has ended. The lock may well be free then.
    status: Option<Status>,
    /// When a head last left the queue with the status `Held` or `Refused`.
    contended_at: Option<Instant>,
    /// Whether `pop_successor` chose the newest thread last time.
    chose_newest: bool,
    /// What the last refusal has said about the holder. It passes to the next head, which has
    /// waited for that holder too, but has sent no request.
    sighting: Option<Sighting>,
}

/// What the head knows about the lock. The other threads send no requests, so they rely on this.
#[derive(Clone)]
pub(super) enum Status {
    /// The head holds the lock.
    Held,
    /// The server has refused the head's last request, at this time.
    Refused(Busy, Instant),
    /// The last request has failed. Unlike the others, this status passes to the next head.
    Failing(Outage),
}

impl Status {
    /// Whether a local thread holds the lock, or the server has told the head that it is busy.
    pub(super) fn is_busy(&self) -> bool {
        match self {
            Self::Held => true,
            // A key without a TTL is probably not a lock at all. An old refusal means that the
            // head's next poll is still unanswered, so an outage may have begun.
            Self::Refused(busy, at) => !busy.lacks_ttl() && at.elapsed() < POLL_INTERVAL,
            Self::Failing(_) => false,
        }
    }
}

impl Queue {
    fn is_contended(&self) -> bool {
        matches!(self.status, Some(Status::Held | Status::Refused(..)))
    }

    /// Removes the thread that succeeds a head that leaves without a handoff. The module's
    /// documentation explains the choice.
    fn pop_successor(&mut self) -> Option<LocalWaiter> {
        let was_refused = matches!(self.status, Some(Status::Refused(..)));
        if was_refused && !self.chose_newest {
            self.chose_newest = true;
            self.waiters.pop_back()
        } else {
            self.chose_newest = false;
            self.waiters.pop_front()
        }
    }
}

/// Makes a waiter the head. It carries the lock if that is handed off.
pub(super) type Promotion = Option<Acquisition>;

struct LocalWaiter {
    options: LeaseOptions,
    identity: Identity,
    joined_at: BootTime,
    promote: Sender<Promotion>,
}

/// What a handoff asks of the next thread.
#[derive(Clone, Copy)]
pub(super) struct Offer<'a> {
    /// Those of the lease, which the thread must have asked for.
    pub(super) options: &'a LeaseOptions,
    /// The age of a shared value that comes along. The thread must have been waiting by then.
    pub(super) as_of: Option<BootTime>,
}

impl Offer<'_> {
    fn suits(self, waiter: &LocalWaiter) -> bool {
        waiter.options == *self.options && self.as_of.is_none_or(|at| waiter.joined_at <= at)
    }
}

/// An uninterrupted series of failed requests.
#[derive(Clone)]
pub(super) struct Outage {
    pub(super) since: Instant,
    /// When it begins to count toward a caller's limit. A restart quarantine moves this, because it
    /// has a known end and is worth waiting for.
    pub(super) counts_from: Instant,
    pub(super) failure: Failure,
}

/// A thread's permission to ask the server for the lock.
pub(super) struct Clearance {
    /// `None` if the thread bypasses the local queue.
    pub(super) head: Option<QueueHead>,
    /// The lock, if the previous thread handed it off.
    pub(super) handoff: Option<Acquisition>,
}

/// A thread's place behind the head of a queue.
///
/// It must end with `into_clearance` or `leave`. If it were just dropped, its entry would still be
/// promoted, and the queue would be stuck behind a head that does not exist.
#[must_use]
pub(super) struct Position {
    queues: Arc<LocalQueues>,
    key: Arc<str>,
    joined_at: Instant,
    /// Identifies the thread's entry in the queue.
    promote: Sender<Promotion>,
    /// Receives a message when the thread becomes the head, with the lock if it is handed off.
    pub(super) promoted: Receiver<Promotion>,
}

/// The head position of a queue. Dropping it promotes the next thread.
pub(crate) struct QueueHead {
    /// `None` after a handoff, which has already promoted the next thread.
    queues: Option<Arc<LocalQueues>>,
    key: Arc<str>,
}

impl LocalQueues {
    /// Becomes the head if the queue is empty.
    pub(super) fn try_enter(self: &Arc<Self>, key: &Arc<str>) -> Option<Clearance> {
        let mut queues = self.0.lock();
        if queues.contains_key(key) {
            return None;
        }
        queues.insert(key.clone(), Queue::default());
        Some(Clearance {
            head: Some(self.head(key)),
            ..Clearance::unqueued()
        })
    }

    /// Joins the end of the queue, or becomes its head if it is empty.
    pub(super) fn join(
        self: &Arc<Self>,
        key: &Arc<str>,
        options: LeaseOptions,
        identity: Identity,
        now: BootTime,
    ) -> Position {
        let (promote, promoted) = bounded(1);
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get_mut(key) {
            queue.waiters.push_back(LocalWaiter {
                options,
                identity,
                joined_at: now,
                promote: promote.clone(),
            });
        } else {
            // The queue has emptied since the caller's `try_enter`, so no head is left to promote
            // this thread.
            queues.insert(key.clone(), Queue::default());
            let _ = promote.try_send(None);
        }
        Position {
            queues: self.clone(),
            key: key.clone(),
            joined_at: Instant::now(),
            promote,
            promoted,
        }
    }

    /// Returns the outage that the current or the previous head has run into.
    pub(super) fn outage(&self, key: &str) -> Option<Outage> {
        match self.status(key)? {
            Status::Failing(outage) => Some(outage),
            _ => None,
        }
    }

    pub(super) fn status(&self, key: &str) -> Option<Status> {
        self.0.lock().get(key)?.status.clone()
    }

    fn head(self: &Arc<Self>, key: &Arc<str>) -> QueueHead {
        QueueHead {
            queues: Some(self.clone()),
            key: key.clone(),
        }
    }

    #[cfg(all(feature = "testing", unix))]
    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }

    #[cfg(all(feature = "testing", unix))]
    pub(crate) fn waiting(&self) -> usize {
        self.0
            .lock()
            .values()
            .map(|queue| queue.waiters.len())
            .sum()
    }
}

impl Position {
    /// Whether a head has held the lock, or been refused, since this thread joined the queue.
    pub(super) fn has_seen_contention(&self) -> bool {
        self.queues.0.lock().get(&self.key).is_some_and(|queue| {
            queue.is_contended() || queue.contended_at.is_some_and(|at| at >= self.joined_at)
        })
    }

    /// Takes the head position, given the message from `promoted`.
    pub(super) fn into_clearance(self, handoff: Option<Acquisition>) -> Clearance {
        Clearance {
            head: Some(self.queues.head(&self.key)),
            handoff,
        }
    }

    /// Leaves the queue. Returns the clearance if the lock itself was handed off in the meantime.
    pub(super) fn leave(self) -> Option<Clearance> {
        if let Some(queue) = self.queues.0.lock().get_mut(&self.key) {
            queue
                .waiters
                .retain(|waiter| !waiter.promote.same_channel(&self.promote));
        }
        // The thread may have been promoted after it stopped waiting:
        //
        // 1. Its wait times out or is cancelled.
        // 2. The head chooses it as its successor, and promotes it.
        // 3. It gets here, and has no entry left to remove.
        //
        // It is the head now, and the threads behind it would wait forever if it just returned. No
        // promotion can be sent once the entry is gone, so one look at the channel is enough.
        let Ok(handoff) = self.promoted.try_recv() else {
            return None;
        };
        let clearance = self.into_clearance(handoff);
        if clearance.handoff.is_none() {
            // This promotes the next thread.
            drop(clearance);
            return None;
        }
        Some(clearance)
    }
}

impl Clearance {
    /// Creates the clearance of a thread that bypasses the local queue.
    pub(super) fn unqueued() -> Self {
        Self {
            head: None,
            handoff: None,
        }
    }

    /// Shares the outcome of a request with the other threads that want the lock.
    pub(super) fn report(&self, status: Status) {
        if let Some(head) = &self.head
            && let Some(queues) = &head.queues
            && let Some(queue) = queues.0.lock().get_mut(&head.key)
        {
            match &status {
                Status::Held => queue.sighting = None,
                Status::Refused(busy, _) => queue.sighting = busy.sighting.clone(),
                Status::Failing(_) => {}
            }
            queue.status = Some(status);
        }
    }

    /// Returns what an earlier head has seen of the holder.
    pub(super) fn sighting(&self) -> Option<Sighting> {
        let head = self.head.as_ref()?;
        let queues = head.queues.as_ref()?.0.lock();
        queues.get(&head.key)?.sighting.clone()
    }
}

impl QueueHead {
    /// Whether [`try_hand_off`](Self::try_hand_off) would succeed now.
    #[cfg(feature = "serde")]
    pub(super) fn has_successor(&self, offer: Offer<'_>) -> bool {
        let Some(queues) = &self.queues else {
            return false;
        };
        let queues = queues.0.lock();
        let next = queues[&self.key].waiters.front();
        next.is_some_and(|next| offer.suits(next))
    }

    /// Passes this position and the lock to the oldest thread, if the `offer` suits that.
    /// Returns whether it did.
    ///
    /// `successor` builds that thread's acquisition. It runs while the queues are locked.
    pub(super) fn try_hand_off(
        &mut self,
        offer: Offer<'_>,
        successor: impl FnOnce(Identity) -> Acquisition,
    ) -> bool {
        let Some(queues) = &self.queues else {
            return false;
        };
        let mut queues = queues.0.lock();
        let queue = queues.get_mut(&self.key).expect("a head has a queue");
        let Some(next) = queue.waiters.pop_front_if(|next| offer.suits(next)) else {
            return false;
        };
        // A waiter keeps its receiver until it has left the queue, so this cannot fail.
        let _ = next.promote.try_send(Some(successor(next.identity)));
        drop(queues);
        self.queues = None;
        true
    }
}

impl Drop for QueueHead {
    fn drop(&mut self) {
        let Some(queues) = &self.queues else { return };
        let mut queues = queues.0.lock();
        if let Some(queue) = queues.get_mut(&self.key)
            && let Some(next) = queue.pop_successor()
        {
            if queue.is_contended() {
                queue.status = None;
                queue.contended_at = Some(Instant::now());
            }
            let _ = next.promote.try_send(None);
        } else {
            queues.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::options::LeasePolicy;

    /// Returns the head of a new queue, and the threads behind it, oldest first.
    fn fill<const N: usize>(queues: &Arc<LocalQueues>) -> (Clearance, [Position; N]) {
        let options = LeaseOptions {
            lease: LeasePolicy::Fixed(Duration::from_secs(1)),
            hold_at_least: None,
            label: None,
        };
        let key = "a".into();
        let head = queues.try_enter(&key).unwrap();
        let now = BootTime::from_nanos(0);
        let join = |()| queues.join(&key, options.clone(), Identity::default(), now);
        (head, [(); N].map(join))
    }

    #[test]
    fn oldest_thread_succeeds_a_head_that_has_had_no_reply() {
        let (head, [oldest, newest]) = fill(&Arc::default());
        drop(head);
        assert!(!oldest.promoted.is_empty());
        assert!(newest.promoted.is_empty());
    }

    #[test]
    fn promotion_that_races_with_a_cancellation_is_passed_on() {
        let queues = Arc::default();
        let (head, [cancelled, last]) = fill(&queues);
        drop(head);
        assert!(last.promoted.is_empty());
        assert!(cancelled.leave().is_none());
        assert!(!last.promoted.is_empty());
        assert!(last.leave().is_none());
        assert!(queues.try_enter(&"a".into()).is_some());
    }
}
