//! FIFO queues for the threads of one client that contend for the same mutex.
//!
//! Only the head of a queue talks to the server. It may hand the lock off to the next thread
//! without a round trip.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

use super::call::Call;
use super::lease_state::LeaseState;
use super::request::{AcquireRequest, Acquisition};
use crate::error::{Error, Result};
use crate::options::{LeaseOptions, LeasePolicy};
use crate::protocol::{Holder, Identity, Outcome};
use crate::timing::MAX_HANDOFFS;

pub(super) const CONTENDED_LOCALLY: &str = "another thread of this process holds it or is waiting";

/// The queues of one client, by lock key. A queue exists while it has a head.
#[derive(Default)]
pub(crate) struct LocalQueues(Mutex<HashMap<Arc<str>, Queue>>);

#[derive(Default)]
struct Queue {
    waiters: VecDeque<LocalWaiter>,
    /// Reported by the head, so that the threads behind it can give up in time.
    outage: Option<Outage>,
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

/// The head position of a queue. Dropping it promotes the next thread.
pub(super) struct QueueHead {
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

    /// Blocks until the current thread is the head.
    pub(super) fn enter(
        self: &Arc<Self>,
        request: &AcquireRequest,
        identity: Identity,
        call: &Call,
    ) -> Result<Turn> {
        let key = &request.keys.lock;
        let turn = |handoff| Turn {
            head: Some(self.head(key)),
            handoff,
            has_waited: true,
        };
        let (promote, promoted) = bounded(1);
        {
            let mut queues = self.0.lock();
            let Some(queue) = queues.get_mut(key) else {
                queues.insert(key.clone(), Queue::default());
                return Ok(turn(None));
            };
            queue.waiters.push_back(LocalWaiter {
                options: request.options.clone(),
                identity,
                promote: promote.clone(),
            });
        }
        let error = match self.wait(key, &promoted, call) {
            Ok(handoff) => return Ok(turn(handoff)),
            Err(error) => error,
        };
        if let Some(queue) = self.0.lock().get_mut(key) {
            queue
                .waiters
                .retain(|waiter| !waiter.promote.same_channel(&promote));
        }
        // The promotion may have raced with the timeout.
        match promoted.try_recv() {
            Ok(Some(handoff)) => return Ok(turn(Some(handoff))),
            // Dropping the position promotes the next thread instead.
            Ok(None) => drop(self.head(key)),
            Err(_) => {}
        }
        Err(error)
    }

    fn wait<T>(&self, key: &str, promoted: &Receiver<T>, call: &Call) -> Result<T> {
        loop {
            let (now, outage) = (Instant::now(), self.outage(key));
            // Without an outage, wake up in time for one that begins now.
            let since = outage.as_ref().map_or(now, |outage| outage.since);
            let give_up_at = call.deadline.during_outage(since, true);
            if give_up_at.is_some_and(|at| at <= now) {
                return Err(match outage {
                    Some(outage) => outage.error,
                    None => call.busy_error(CONTENDED_LOCALLY),
                });
            }
            if let Some(message) = call.recv(promoted, give_up_at)? {
                return Ok(message);
            }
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
        if let Some(QueueHead {
            queues: Some(queues),
            key,
        }) = &self.head
            && let Some(queue) = queues.0.lock().get_mut(key)
        {
            queue.outage = outage;
        }
    }
}

impl QueueHead {
    /// Passes this position and `lease` to the next thread, without a round trip. The server
    /// granted the lock less than `window` ago, or else other clients get their turn.
    pub(super) fn try_hand_off(
        &mut self,
        lease: &LeaseState,
        outcome: &Outcome,
        window: Duration,
    ) -> bool {
        let Some(queues) = &self.queues else {
            return false;
        };
        let mut queues = queues.0.lock();
        let queue = queues.get_mut(&self.key).expect("a head has a queue");
        let accepts = |next: &LocalWaiter| next.options == lease.request.options;
        if !queue.waiters.front().is_some_and(accepts) || !can_hand_off(lease, window) {
            return false;
        }
        let next = queue.waiters.pop_front().expect("checked above");
        let previous = &lease.acquisition;
        // A waiter keeps its receiver until it has left the queue, so this cannot fail.
        let _ = next.promote.try_send(Some(Acquisition {
            holder: Holder {
                fencing_token: (previous.holder.fencing_token.get() + 1).into(),
                owner: previous.holder.owner,
                identity: next.identity,
            },
            previous_crash: match outcome {
                Outcome::Crashed(crash) => Some(crash.clone()),
                _ => None,
            },
            was_contended: true,
            deadline: lease.deadline.get(),
            handoffs: previous.handoffs + 1,
            ..*previous
        }));
        drop(queues);
        self.queues = None;
        true
    }
}

/// Whether `lease` is as good as a new one. A hold limit or a cooldown needs the server.
fn can_hand_off(lease: &LeaseState, window: Duration) -> bool {
    let (options, acquisition) = (&lease.request.options, &lease.acquisition);
    let LeasePolicy::Renewed {
        ttl,
        max_hold: None,
    } = options.lease
    else {
        return false;
    };
    options.hold_at_least.is_none()
        && lease.context.clock.now().since(acquisition.received_at) < window
        && acquisition.handoffs < MAX_HANDOFFS
        && lease.remaining() > ttl / 2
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
    use std::thread;

    use super::*;
    use crate::protocol::{Keys, LockKind, Mode};
    use crate::raw::deadline::Deadline;

    #[test]
    fn promotion_that_races_with_a_cancellation_is_passed_on() {
        let ms = Duration::from_millis;
        let request = AcquireRequest {
            keys: Arc::new(Keys::new("", "a".into(), LockKind::Mutex).unwrap()),
            mode: Mode::Exclusive,
            options: LeaseOptions {
                lease: LeasePolicy::Fixed(ms(1000)),
                hold_at_least: None,
                label: None,
            },
            is_internal: false,
        };
        let call = Call {
            deadline: Deadline::unlimited(Instant::now(), Duration::from_secs(3600)),
            cancellations: vec![Arc::default()],
        };
        let (queues, key) = (Arc::<LocalQueues>::default(), &request.keys.lock);
        queues.0.lock().insert(key.clone(), Queue::default());
        thread::scope(|scope| {
            scope.spawn(|| drop(queues.enter(&request, Identity::default(), &call)));
            while queues.0.lock()[key].waiters.is_empty() {
                thread::sleep(ms(50));
            }
            // Holding the mutex stalls the waiter between giving up and leaving the queue.
            let mut locked = queues.0.lock();
            call.cancellations[0].send();
            thread::sleep(ms(100));
            let next = locked.get_mut(key).unwrap().waiters.pop_front().unwrap();
            next.promote.try_send(None).unwrap();
        });
        assert!(queues.try_enter(key).is_some());
    }
}
