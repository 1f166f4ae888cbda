//! Keeps the requests of each lock in order, without making different locks wait for each other.
//!
//! A queue reads the replies to one pipeline before it sends the next, so a request that joins a
//! busy queue takes two round trips. There are therefore as many queues as the main pool has
//! connections, and each starts its thread when it is first used.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::batch::Batcher;
use super::pools::Pools;
use crate::backend::budget::Budget;
use crate::backend::failure::Failure;
use crate::error::Delivery;
use crate::protocol::{Command, Route};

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
        let queues = Vec::from_iter((0..count).map(|_| Batcher::new(Route::Main, pools.clone())));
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
        let (load, lock) = (self.load.clone(), command.keys().lock.clone());
        let Some(queue) = self.load.lock().add(&lock) else {
            let address = self.pools.endpoint.address();
            return report(Err(Failure::timed_out(&address, Delivery::NotApplied)));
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

    /// Returns the queue that a request must join, or `None` if the backlog is full.
    fn add(&mut self, lock: &Arc<str>) -> Option<usize> {
        if self.total() >= MAX_OUTSTANDING {
            return None;
        }
        let shortest = (0..self.lengths.len()).min_by_key(|queue| self.lengths[*queue])?;
        let (queue, count) = self.locks.entry(lock.clone()).or_insert((shortest, 0));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_follows_its_lock_or_joins_the_first_of_the_shortest_queues() {
        let mut load = Load::new(3);
        let queues = ["a", "b", "a", "c", "d"].map(|lock| load.add(&lock.into()).unwrap());
        assert_eq!(queues, [0, 1, 0, 2, 1]);
        for lock in ["a", "c"] {
            load.remove(lock);
        }
        assert_eq!(load.add(&"a".into()), Some(0));
        for lock in ["a", "a", "b", "d"] {
            load.remove(lock);
        }
        assert!(load.locks.is_empty());
        assert_eq!(load.add(&"c".into()), Some(0));
    }

    #[test]
    fn limit_applies_to_all_queues_together() {
        let mut load = Load::new(3);
        let added = (0..).map_while(|lock: u32| load.add(&lock.to_string().into()));
        assert_eq!(added.count(), MAX_OUTSTANDING);
    }
}
