//! FIFO queues for the threads of one client that contend for the same mutex.
//!
//! Only the head of a queue talks to the server. It may hand the lock off to the next thread
//! without a round trip.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

use super::request::Acquisition;
use crate::error::Error;
use crate::options::LeaseOptions;
use crate::protocol::{Busy, Identity};

/// The queues of one client, by lock key. A queue exists while it has a head.
#[derive(Default)]
pub(crate) struct LocalQueues(Mutex<HashMap<Arc<str>, Queue>>);

#[derive(Default)]
struct Queue {
    waiters: VecDeque<LocalWaiter>,
    /// Reported by the head, so that the threads behind it can give up in time.
    outage: Option<Outage>,
    /// The server's last refusal of the head, so that the threads behind it can name the holder.
    busy: Option<Busy>,
}

struct LocalWaiter {
    options: LeaseOptions,
    identity: Identity,
    /// Makes this waiter the head, with the lock if it is handed off.
    promote: Sender<Option<Acquisition>>,
}

/// An uninterrupted series of failed requests.
#[derive(Clone)]
pub(super) struct Outage {
    pub(super) since: Instant,
    pub(super) error: Error,
}

/// A thread's turn to acquire the lock.
pub(super) struct Turn {
    pub(super) head: Option<QueueHead>,
    /// The lock, if the previous thread handed it off.
    pub(super) handoff: Option<Acquisition>,
    pub(super) has_waited: bool,
}

/// A thread's place behind the head of a queue. It must end with `into_turn` or `leave`.
#[must_use]
pub(super) struct Position {
    queues: Arc<LocalQueues>,
    key: Arc<str>,
    /// Identifies the thread's entry in the queue.
    promote: Sender<Option<Acquisition>>,
    /// Receives a message when the thread becomes the head, with the lock if it is handed off.
    pub(super) promoted: Receiver<Option<Acquisition>>,
}

/// The head position of a queue. Dropping it promotes the next thread.
pub(crate) struct QueueHead {
    /// `None` after a handoff.
    queues: Option<Arc<LocalQueues>>,
    key: Arc<str>,
}

impl LocalQueues {
    /// Becomes the head if the queue is empty.
    pub(super) fn try_enter(self: &Arc<Self>, key: &Arc<str>) -> Option<Turn> {
        let mut queues = self.0.lock();
        if queues.contains_key(key) {
            return None;
        }
        queues.insert(key.clone(), Queue::default());
        Some(Turn {
            head: Some(self.head(key)),
            ..Turn::unqueued()
        })
    }

    /// Joins the end of the queue, or becomes its head if it is empty.
    pub(super) fn join(
        self: &Arc<Self>,
        key: &Arc<str>,
        options: LeaseOptions,
        identity: Identity,
    ) -> Position {
        let (promote, promoted) = bounded(1);
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get_mut(key) {
            queue.waiters.push_back(LocalWaiter {
                options,
                identity,
                promote: promote.clone(),
            });
        } else {
            queues.insert(key.clone(), Queue::default());
            let _ = promote.try_send(None);
        }
        Position {
            queues: self.clone(),
            key: key.clone(),
            promote,
            promoted,
        }
    }

    fn outage(&self, key: &str) -> Option<Outage> {
        self.0.lock().get(key)?.outage.clone()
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
    /// Returns the outage that the head has run into.
    pub(super) fn outage(&self) -> Option<Outage> {
        self.queues.outage(&self.key)
    }

    /// Returns why the server refuses the head, unless that holds the lock or has yet to ask.
    pub(super) fn busy(&self) -> Option<Busy> {
        self.queues.0.lock().get(&self.key)?.busy.clone()
    }

    /// Takes the head position, given the message from `promoted`.
    pub(super) fn into_turn(self, handoff: Option<Acquisition>) -> Turn {
        Turn {
            head: Some(self.queues.head(&self.key)),
            handoff,
            has_waited: true,
        }
    }

    /// Leaves the queue. Returns the turn if the lock itself was handed off in the meantime.
    pub(super) fn leave(self) -> Option<Turn> {
        if let Some(queue) = self.queues.0.lock().get_mut(&self.key) {
            queue
                .waiters
                .retain(|waiter| !waiter.promote.same_channel(&self.promote));
        }
        let handoff = self.promoted.try_recv().ok()?;
        // Dropping a turn promotes the next thread instead.
        Some(self.into_turn(handoff)).filter(|turn| turn.handoff.is_some())
    }
}

impl Turn {
    /// Creates a turn for a thread that bypasses the local queue.
    pub(super) fn unqueued() -> Self {
        Self {
            head: None,
            handoff: None,
            has_waited: false,
        }
    }

    /// Returns the outage that the previous head ran into.
    pub(super) fn outage(&self) -> Option<Outage> {
        let head = self.head.as_ref()?;
        head.queues.as_ref()?.outage(&head.key)
    }

    pub(super) fn set_outage(&self, outage: Option<Outage>) {
        self.update_queue(|queue| queue.outage = outage);
    }

    pub(super) fn set_busy(&self, busy: Option<&Busy>) {
        self.update_queue(|queue| queue.busy = busy.cloned());
    }

    fn update_queue(&self, update: impl FnOnce(&mut Queue)) {
        if let Some(QueueHead {
            queues: Some(queues),
            key,
        }) = &self.head
            && let Some(queue) = queues.0.lock().get_mut(key)
        {
            update(queue);
        }
    }
}

impl QueueHead {
    /// Passes this position and the lock to the next thread, if that asked for the same `options`.
    pub(super) fn try_hand_off(
        &mut self,
        options: &LeaseOptions,
        successor: impl FnOnce(Identity) -> Acquisition,
    ) -> bool {
        let Some(queues) = &self.queues else {
            return false;
        };
        let mut queues = queues.0.lock();
        let queue = queues.get_mut(&self.key).expect("a head has a queue");
        if queue.waiters.front().map(|next| &next.options) != Some(options) {
            return false;
        }
        let next = queue.waiters.pop_front().expect("checked above");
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
        match queues
            .get_mut(&self.key)
            .and_then(|queue| queue.waiters.pop_front())
        {
            Some(next) => drop(next.promote.try_send(None)),
            None => drop(queues.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::options::LeasePolicy;

    #[test]
    fn promotion_that_races_with_a_cancellation_is_passed_on() {
        let options = LeaseOptions {
            lease: LeasePolicy::Fixed(Duration::from_secs(1)),
            hold_at_least: None,
            label: None,
        };
        let (queues, key) = (Arc::<LocalQueues>::default(), "a".into());
        let head = queues.try_enter(&key).unwrap();
        let [cancelled, last] =
            [(); 2].map(|()| queues.join(&key, options.clone(), Identity::default()));
        drop(head);
        assert!(last.promoted.is_empty());
        assert!(cancelled.leave().is_none());
        assert!(!last.promoted.is_empty());
        assert!(last.leave().is_none());
        assert!(queues.try_enter(&key).is_some());
    }
}
