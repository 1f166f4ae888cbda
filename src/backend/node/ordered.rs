//! Keeps the requests of each lock in order, without making different locks wait for each other.
//!
//! A queue reads the replies to one pipeline before it sends the next, so a request that joins a
//! busy queue takes up to two round trips. There are therefore as many queues as the main pool has
//! connections, and each starts its thread when it is first used. A lock that has no request
//! outstanding joins the queue that is likely to send it first.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::batch::{BatchKind, Batcher};
use super::pools::Pools;
use crate::backend::budget::Budget;
use crate::backend::failure::Failure;
use crate::error::Delivery;
use crate::protocol::Command;

/// Redlock does not wait for a slow node, so its backlog needs a limit. Further requests fail.
const MAX_OUTSTANDING: usize = 4096;

pub(crate) struct OrderedQueues {
    pools: Arc<Pools>,
    queues: Vec<Batcher>,
    load: Arc<Mutex<Load>>,
}

/// The requests whose result is outstanding.
struct Load {
    /// Their number in each queue.
    lengths: Vec<usize>,
    /// The queue of each lock key that has any, and their number.
    locks: HashMap<Arc<str>, (usize, usize)>,
}

impl OrderedQueues {
    pub(super) fn new(pools: Arc<Pools>, count: u32) -> Self {
        let queue = |_| Batcher::new(BatchKind::Ordered, pools.clone());
        let queues: Vec<_> = (0..count).map(queue).collect();
        let load = Arc::new(Mutex::new(Load::new(queues.len())));
        Self {
            pools,
            queues,
            load,
        }
    }

    /// Sends `command` after the earlier ones for its lock, as [`Batcher::submit`] does.
    pub(crate) fn submit<C: Command>(
        &self,
        command: C,
        budget: Budget,
        report: impl FnOnce(Result<C::Reply, Failure>) + Send + 'static,
    ) {
        let load = self.load.clone();
        let lock = command.keys().lock.clone();
        let latency = self.pools.endpoint.health.latency();
        let choose = |lengths: &[usize]| {
            let busy_since = |queue: usize| self.queues[queue].busy_since();
            choose_queue(lengths, busy_since, latency, Instant::now())
        };
        let Some(queue) = self.load.lock().add(&lock, choose) else {
            report(Err(self.pools.endpoint.timed_out(Delivery::NotApplied)));
            return;
        };
        self.queues[queue].submit(command, budget, move |result| {
            load.lock().remove(&lock);
            report(result);
        });
    }

    /// Returns the number of requests whose result is outstanding.
    pub(crate) fn outstanding(&self) -> usize {
        self.load.lock().total()
    }
}

impl Load {
    fn new(queues: usize) -> Self {
        Self {
            lengths: vec![0; queues],
            locks: HashMap::new(),
        }
    }

    fn total(&self) -> usize {
        self.lengths.iter().sum()
    }

    /// Returns the queue that a request must join, or `None` if the backlog is full. If its lock is
    /// in no queue, `choose` picks one, given their lengths.
    fn add(&mut self, lock: &Arc<str>, choose: impl FnOnce(&[usize]) -> usize) -> Option<usize> {
        if self.total() >= MAX_OUTSTANDING {
            return None;
        }
        let entry = self.locks.entry(lock.clone());
        let (queue, count) = entry.or_insert_with(|| (choose(&self.lengths), 0));
        *count += 1;
        self.lengths[*queue] += 1;
        Some(*queue)
    }

    fn remove(&mut self, lock: &str) {
        let (queue, count) = self.locks.get_mut(lock).expect("the request was added");
        self.lengths[*queue] -= 1;
        *count -= 1;
        if *count == 0 {
            self.locks.remove(lock);
        }
    }
}

/// How soon a queue is likely to send another request, from best to worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Prospect {
    Idle,
    /// Its next pipeline is being collected.
    Collecting,
    /// Its pipeline was sent at this time. The one that was sent first should return first.
    Busy(Instant),
    /// Its pipeline should have returned two round trips ago, and it has this many requests. A
    /// pipeline on a dead connection is always the oldest, so without this, it would attract every
    /// new lock.
    Overdue(usize),
}

/// Returns the queue with the best [`Prospect`], on a link whose round trip takes `latency`.
fn choose_queue(
    lengths: &[usize],
    busy_since: impl Fn(usize) -> Option<Instant>,
    latency: Duration,
    now: Instant,
) -> usize {
    let prospect = |queue: &usize| match (lengths[*queue], busy_since(*queue)) {
        (0, _) => Prospect::Idle,
        (_, None) => Prospect::Collecting,
        (_, Some(since)) if now < since + 3 * latency => Prospect::Busy(since),
        (length, Some(_)) => Prospect::Overdue(length),
    };
    let best = (0..lengths.len()).min_by_key(prospect);
    best.expect("a pool has at least one connection")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among queues with these lengths, whose pipelines left so many milliseconds ago, on a
    /// link of 20 ms.
    fn choose(queues: [(usize, Option<u64>); 3]) -> usize {
        let ms = Duration::from_millis;
        let now = Instant::now() + ms(1000);
        let busy_since = |queue: usize| queues[queue].1.map(|age| now - ms(age));
        choose_queue(&queues.map(|(length, _)| length), busy_since, ms(20), now)
    }

    #[test]
    fn new_lock_joins_an_idle_queue_or_the_one_that_left_first() {
        assert_eq!(choose([(1, Some(19)), (0, None), (0, None)]), 1);
        assert_eq!(choose([(1, Some(19)), (1, Some(5)), (9, None)]), 2);
        assert_eq!(choose([(1, Some(5)), (9, Some(19)), (1, Some(10))]), 1);
    }

    #[test]
    fn new_lock_avoids_a_queue_that_is_overdue_by_two_round_trips() {
        assert_eq!(choose([(1, Some(59)), (9, Some(19)), (1, Some(10))]), 0);
        assert_eq!(choose([(1, Some(60)), (9, Some(19)), (1, Some(10))]), 1);
        assert_eq!(choose([(3, Some(900)), (9, Some(60)), (2, Some(70))]), 2);
    }

    #[test]
    fn request_follows_the_outstanding_ones_of_its_lock() {
        let mut load = Load::new(3);
        assert_eq!(load.add(&"a".into(), |_| 1), Some(1));
        assert_eq!(load.add(&"a".into(), |_| 2), Some(1));
        load.remove("a");
        assert_eq!(load.add(&"a".into(), |_| 2), Some(1));
        load.remove("a");
        load.remove("a");
        assert!(load.locks.is_empty());
        assert_eq!(load.add(&"a".into(), |_| 2), Some(2));
    }

    #[test]
    fn limit_applies_to_all_queues_together() {
        let mut load = Load::new(3);
        let add = |lock: usize| load.add(&lock.to_string().into(), |_| lock % 3);
        assert_eq!((0..).map_while(add).count(), MAX_OUTSTANDING);
    }
}
