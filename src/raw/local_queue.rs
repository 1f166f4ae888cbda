//! FIFO queues for the threads of one client that contend for the same mutex.
//!
//! Only the head of a queue talks to the server. It may hand the lock off to the next thread
//! without a round trip.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

use super::request::{AcquireRequest, Acquisition, WaitPolicy};
use crate::error::{Error, Result};
use crate::options::LeaseOptions;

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
    /// Makes this waiter the head, with the lock if it is handed off.
    promote: Sender<Option<Acquisition>>,
}

/// An uninterrupted series of failed requests.
#[derive(Clone)]
pub(super) struct Outage {
    pub(super) since: Instant,
    pub(super) error: Error,
}

/// The head position of a queue. Dropping it promotes the next thread.
pub(super) struct QueueHead {
    /// `None` after a handoff.
    queues: Option<Arc<LocalQueues>>,
    key: Arc<str>,
}

impl LocalQueues {
    /// Becomes the head if the queue is empty.
    pub(super) fn try_enter(self: &Arc<Self>, key: &Arc<str>) -> Option<QueueHead> {
        let mut queues = self.0.lock();
        if queues.contains_key(key) {
            return None;
        }
        queues.insert(key.clone(), Queue::default());
        Some(self.head(key))
    }

    /// Blocks until the current thread is the head. Also returns the lock if it was handed off.
    pub(super) fn enter(
        self: &Arc<Self>,
        request: &AcquireRequest,
        policy: &WaitPolicy,
    ) -> Result<(QueueHead, Option<Acquisition>)> {
        let key = &request.keys.lock;
        let (promote, promoted) = bounded(1);
        {
            let mut queues = self.0.lock();
            let Some(queue) = queues.get_mut(key) else {
                queues.insert(key.clone(), Queue::default());
                return Ok((self.head(key), None));
            };
            queue.waiters.push_back(LocalWaiter {
                options: request.options.clone(),
                promote: promote.clone(),
            });
        }
        let error = match self.wait(key, &promoted, policy) {
            Ok(handoff) => return Ok((self.head(key), handoff)),
            Err(error) => error,
        };
        if let Some(queue) = self.0.lock().get_mut(key) {
            queue
                .waiters
                .retain(|waiter| !waiter.promote.same_channel(&promote));
        }
        // The promotion may have raced with the timeout.
        match promoted.try_recv() {
            Ok(handoff @ Some(_)) => return Ok((self.head(key), handoff)),
            Ok(None) => drop(self.head(key)),
            Err(_) => {}
        }
        Err(error)
    }

    fn wait<T>(&self, key: &str, promoted: &Receiver<T>, policy: &WaitPolicy) -> Result<T> {
        loop {
            let (now, outage) = (Instant::now(), self.outage(key));
            let since = outage
                .as_ref()
                .map_or(now, |outage| outage.since.max(policy.started_at));
            let max_outage = policy.outage_limits.after_contact;
            let outage_deadline = max_outage.map(|max| since + max);
            let deadline = policy
                .limit
                .deadline()
                .into_iter()
                .chain(outage_deadline)
                .min();
            if deadline.is_some_and(|deadline| deadline <= now) {
                return Err(outage.map_or_else(
                    || policy.busy_error(CONTENDED_LOCALLY),
                    |outage| outage.error,
                ));
            }
            if let Some(message) = policy.recv(promoted, deadline)? {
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

impl QueueHead {
    pub(super) fn outage(&self) -> Option<Outage> {
        self.with_queue(|queue| queue.outage.clone())
    }

    pub(super) fn set_outage(&self, outage: Option<Outage>) {
        self.with_queue(|queue| std::mem::replace(&mut queue.outage, outage));
    }

    /// Passes this position and the lock to the next thread, if it asked for the same options.
    pub(super) fn try_hand_off(
        &mut self,
        options: &LeaseOptions,
        acquisition: impl FnOnce() -> Acquisition,
    ) -> bool {
        let sent = self.with_queue(|queue| {
            queue
                .waiters
                .front()
                .filter(|next| next.options == *options)?;
            queue
                .waiters
                .pop_front()?
                .promote
                .try_send(Some(acquisition()))
                .ok()
        });
        self.queues.take_if(|_| sent.is_some()).is_some()
    }

    fn with_queue<T>(&self, f: impl FnOnce(&mut Queue) -> Option<T>) -> Option<T> {
        f(self.queues.as_ref()?.0.lock().get_mut(&self.key)?)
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
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::options::LeasePolicy;
    use crate::protocol::{Keys, LockKind, Mode};
    use crate::raw::wait_state::{OutageLimits, WaitLimit};

    #[test]
    fn promotion_that_races_with_a_cancellation_is_passed_on() {
        let ms = Duration::from_millis;
        let request = AcquireRequest {
            keys: Arc::new(Keys::new("", "job".into(), LockKind::Mutex).unwrap()),
            mode: Mode::Exclusive,
            options: LeaseOptions {
                lease: LeasePolicy::Fixed(ms(1000)),
                hold_at_least: None,
                label: None,
            },
            job: None,
        };
        let policy = WaitPolicy {
            started_at: Instant::now(),
            limit: WaitLimit::Forever,
            caller_deadline: None,
            outage_limits: OutageLimits::default(),
            cancellations: vec![Arc::default()],
        };
        let (queues, key) = (Arc::<LocalQueues>::default(), &request.keys.lock);
        queues.0.lock().insert(key.clone(), Queue::default());
        thread::scope(|scope| {
            scope.spawn(|| drop(queues.enter(&request, &policy)));
            while queues.0.lock()[key].waiters.is_empty() {
                thread::sleep(ms(50));
            }
            // Holding the mutex stalls the waiter between giving up and leaving the queue.
            let mut locked = queues.0.lock();
            policy.cancellations[0].send();
            thread::sleep(ms(100));
            let next = locked.get_mut(key).unwrap().waiters.pop_front().unwrap();
            next.promote.try_send(None).unwrap();
        });
        assert!(queues.try_enter(key).is_some());
    }
}
