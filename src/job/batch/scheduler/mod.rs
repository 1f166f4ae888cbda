//! The state machine that decides what a batch does next.
//!
//! It performs no I/O and never reads the clock: the results of requests and attempts go in, and
//! the coordinator's next [`Action`] comes out. A *read* fetches all that Redis has stored for some
//! items. A *poll* follows the other hosts, and fetches much less. An *attempt* is a worker's try at
//! running an item. Items are identified by their index.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::reader::{CHUNK_LEN, POLL_DEPTH, Polled, Stored};
use super::supply::{Refill, Supply};
use crate::protocol::{Demand, Portion};
use crate::timing::LONG_WAIT;
use crate::wait::{Outages, Wait};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many unfinished items each of those is meant for. With more, it grows in proportion.
const ITEMS_PER_MIN_INTERVAL: usize = 250;
const ITEMS_PER_MAX_INTERVAL: usize = 50;
/// For how long a host's threads can work from the items that it takes in advance.
const RESERVE: Duration = Duration::from_millis(50);

/// How an attempt has ended.
pub(super) enum Outcome {
    /// This attempt has completed the item, or has found that another one had.
    Completed,
    /// Another caller holds the lock.
    Busy,
    /// The work has run, but the item has not completed.
    Failed { reason: String, may_retry: bool },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Pass this item to the workers, along with how long they may wait for the end of an outage.
    Attempt(usize, Outages),
    /// Read these items, and call `on_read`.
    Read(Vec<usize>),
    /// Poll these items and their locks, and call `on_probe`.
    Probe(Vec<usize>),
    /// Call the counter, and then `on_take`.
    Take(Demand),
    /// Poll these items, and call `on_poll`.
    Poll {
        indexes: Vec<usize>,
        with_locks: bool,
    },
    /// Wait for the workers until this time, if any, and call `on_attempt` with their outcomes.
    Wait(Option<Instant>),
    /// Report a long wait for this busy item.
    LogWait(usize),
    /// End the batch, because it has waited too long for this busy item.
    TimeOut { index: usize, waited: Duration },
    /// Every item has completed or has been given up.
    Finish,
}

/// A poll that is under way. It goes through the open items in steps, so that the workers get more
/// items in between.
struct Poll {
    /// Whether it looks for items to attempt. It needs none while the counter has some.
    with_locks: bool,
    /// Where its next step begins.
    cursor: usize,
    /// How many of the items so far have not completed.
    unfinished: usize,
    available: Vec<usize>,
}

/// What limits the wait for other hosts. A timeout counts from the last progress.
#[derive(Default)]
pub(super) struct IdleLimit {
    pub(super) wait: Wait,
    pub(super) max_wait: Option<Duration>,
}

/// The states of all items.
///
/// Each item is in exactly one of these states. Each state has a field of the same name.
///
/// | State | The item | Its next state |
/// |---|---|---|
/// | `open` | Is not known to have completed, and may be running elsewhere | `submitted` or `completed` |
/// | `submitted` | Is with the workers | `completed`, `open`, `delayed` or `given_up` |
/// | `delayed` | Has failed, and has a retry left | `submitted`, after its delay |
/// | `given_up` | Has failed, and has no retry left | None |
/// | `completed` | Has completed on some host | None |
pub(super) struct Scheduler {
    threads: usize,
    retry_delays: Vec<Duration>,
    idle_limit: IdleLimit,

    open: BTreeSet<usize>,
    submitted: usize,
    /// With the end of the delay.
    delayed: BTreeSet<(Instant, usize)>,
    /// With the last error.
    given_up: HashMap<usize, String>,
    completed: usize,

    /// Chooses among the open items.
    supply: Supply,
    retries_used: HashMap<usize, usize>,
    /// How often the work has run, and for how long in total.
    runs: usize,
    time_at_work: Duration,
    /// Whether the call has waited, or an attempt has ended.
    is_under_way: bool,
    /// The item of the latest attempt. Other hosts have probably taken those before it.
    frontier: usize,
    poll: Option<Poll>,
    last_poll: Instant,
    /// The size of the fleet, as far as this call knows.
    unfinished_at_last_poll: usize,
    /// When an attempt last ended.
    last_outcome: Instant,
    /// When an attempt last ended, or a read or a poll last found a completion.
    last_progress: Instant,
    /// Whether the wait since `last_progress` has been logged.
    is_wait_logged: bool,
}

impl Scheduler {
    pub(super) fn new(
        len: usize,
        threads: usize,
        retry_delays: Vec<Duration>,
        idle_limit: IdleLimit,
        now: Instant,
    ) -> Self {
        Self {
            threads,
            retry_delays,
            idle_limit,
            open: (0..len).collect(),
            submitted: 0,
            delayed: BTreeSet::new(),
            given_up: HashMap::new(),
            completed: 0,
            supply: Supply::new(len, threads),
            retries_used: HashMap::new(),
            runs: 0,
            time_at_work: Duration::ZERO,
            is_under_way: false,
            frontier: 0,
            poll: None,
            last_poll: now,
            unfinished_at_last_poll: 0,
            last_outcome: now,
            last_progress: now,
            is_wait_logged: false,
        }
    }

    pub(super) fn next(&mut self, now: Instant) -> Action {
        // Each worker gets a second item, so that it can continue while the coordinator polls.
        let has_room = self.submitted < 2 * self.threads;
        if has_room && let Some(index) = self.take_open_item() {
            return self.submit(index);
        }
        match self.supply.refill(self.wanted(), &self.open) {
            Some(Refill::Read(indexes)) => return Action::Read(indexes),
            Some(Refill::Probe(indexes)) => return Action::Probe(indexes),
            Some(Refill::Take(demand)) => return Action::Take(demand),
            None => {}
        }
        // The last unread items may have completed meanwhile, which frees those that have failed.
        if has_room && let Some(index) = self.take_open_item() {
            return self.submit(index);
        }
        let mut retry_at = None;
        if has_room
            && self.supply.is_exhausted()
            && let Some(&(due, index)) = self.delayed.first()
        {
            if due <= now {
                self.delayed.pop_first();
                return self.submit(index);
            }
            retry_at = Some(due);
        }
        if self.is_idle()
            && let Some(action) = self.next_when_idle()
        {
            return action;
        }
        let needs_poll = !self.open.is_empty();
        let next_poll = self.last_poll + self.poll_interval();
        if needs_poll && (self.poll.is_some() || next_poll <= now) {
            return self.next_step_of_poll();
        }
        let poll_at = needs_poll.then_some(next_poll);
        self.is_under_way = true;
        Action::Wait(poll_at.into_iter().chain(retry_at).min())
    }

    /// Whether the workers have nothing to do, now or after a delay.
    fn is_idle(&self) -> bool {
        self.supply.is_exhausted() && self.submitted == 0 && self.delayed.is_empty()
    }

    fn take_open_item(&mut self) -> Option<usize> {
        loop {
            let index = self.supply.pop()?;
            if self.open.remove(&index) {
                return Some(index);
            }
        }
    }

    fn submit(&mut self, index: usize) -> Action {
        let outages = self.outages_of_next_attempt();
        self.submitted += 1;
        self.frontier = index;
        Action::Attempt(index, outages)
    }

    /// Returns how many items to take from the counter now.
    ///
    /// A reserve hides the counter's round trip, and lets several items share one. But at the end of
    /// a batch, it would wait here while other hosts are idle, so it shrinks as items get longer.
    fn wanted(&self) -> usize {
        let mut reserve = 0;
        if self.runs > 0 {
            let mean = self.time_at_work.div_f64(self.runs as f64);
            let per_thread = RESERVE.div_duration_f64(mean);
            reserve = ((per_thread * self.threads as f64) as usize).min(CHUNK_LEN);
        }
        if !self.supply.has_company() {
            reserve = reserve.max(2 * self.threads);
        }
        let held = self.submitted + self.supply.taken();
        if held > self.threads + reserve / 2 {
            return 0;
        }
        self.threads + reserve - held
    }

    /// Decides whether the next attempt gives up during an outage.
    ///
    /// A server such as a replica answers reads but never grants a lock, so the attempts that start
    /// at once give up as `Job::run` does. A later one must not, even if it is the call's first.
    /// It may be a standby's takeover, during the very outage that has stopped the previous holder.
    fn outages_of_next_attempt(&self) -> Outages {
        let starts_at_once = !self.is_under_way && self.submitted < self.threads;
        if starts_at_once {
            Outages::Limited
        } else {
            Outages::Unlimited
        }
    }

    /// Returns the pause between polls.
    ///
    /// Polls compete with attempts for the server, so they are frequent only when a thread has just
    /// run out of work, and the other hosts are probably about to finish too.
    ///
    /// Every host polls the running items of all the others, so fixed intervals would make the load
    /// grow with the square of the fleet. Scaling them limits a long wait to 100 items a second.
    fn poll_interval(&self) -> Duration {
        let scale = |items| (self.unfinished_at_last_poll as f64 / items as f64).max(1.0);
        let min = MIN_POLL_INTERVAL.mul_f64(scale(ITEMS_PER_MIN_INTERVAL));
        let max = MAX_POLL_INTERVAL.mul_f64(scale(ITEMS_PER_MAX_INTERVAL));
        if self.submitted >= self.threads || !self.supply.is_exhausted() {
            return max;
        }
        let idle_for = self.last_poll.saturating_duration_since(self.last_outcome);
        let pause = idle_for.mul_f64(scale(ITEMS_PER_MAX_INTERVAL));
        pause.clamp(min, max)
    }

    /// Takes the open items that other hosts have reached, and then one chunk of the rest.
    ///
    /// Without the latter, the progress would stand still during a long item.
    fn next_step_of_poll(&mut self) -> Action {
        let with_locks = !self.supply.uses_counter();
        // A poll that began in the other mode does not have what this one needs.
        self.poll.take_if(|poll| poll.with_locks != with_locks);
        let poll = self.poll.get_or_insert(Poll {
            with_locks,
            cursor: 0,
            unfinished: 0,
            available: Vec::new(),
        });
        let rest = self.open.range(poll.cursor..).copied();
        let reached = rest.clone().take_while(|&index| index < self.frontier);
        let len = reached.take(POLL_DEPTH).count().max(CHUNK_LEN);
        Action::Poll {
            indexes: rest.take(len).collect(),
            with_locks,
        }
    }

    /// Returns what to do besides polling, when this call has no work of its own left.
    fn next_when_idle(&mut self) -> Option<Action> {
        let Some(&index) = self.open.first() else {
            return Some(Action::Finish);
        };
        // The wait counts only up to the last poll, because items may have completed since then.
        let waited = self.last_poll.saturating_duration_since(self.last_progress);
        let IdleLimit { wait, max_wait } = &self.idle_limit;
        let deadline = wait.deadline(self.last_progress, *max_wait);
        if !waited.is_zero() && deadline.is_some_and(|at| self.last_poll > at) {
            return Some(Action::TimeOut { index, waited });
        }
        if waited >= LONG_WAIT && !self.is_wait_logged {
            self.is_wait_logged = true;
            return Some(Action::LogWait(index));
        }
        None
    }

    pub(super) fn on_read(&mut self, items: Vec<(usize, Stored)>, now: Instant) {
        for (index, stored) in items {
            match stored {
                Stored::Completed => {
                    self.supply.on_completed(index);
                    self.on_completed_elsewhere(index, now);
                }
                Stored::Busy(_) => {}
                Stored::Available(last_failure) => self.supply.on_available(index, last_failure),
            }
        }
    }

    pub(super) fn on_probe(&mut self, items: &[(usize, Polled)], now: Instant) {
        for &(index, polled) in items {
            if polled == Polled::Completed {
                self.on_completed_elsewhere(index, now);
            }
        }
        self.supply.on_probe(items, &self.open);
    }

    pub(super) fn on_take(&mut self, portion: Option<Portion>, now: Instant) {
        for &index in portion.iter().flat_map(|portion| &portion.completed) {
            self.on_completed_elsewhere(index, now);
        }
        self.supply.on_take(portion, &self.open);
    }

    pub(super) fn on_poll(&mut self, items: Vec<(usize, Polled)>, now: Instant) {
        let mut poll = self.poll.take().expect("a poll is under way");
        let completions = items
            .iter()
            .filter(|(_, polled)| *polled == Polled::Completed);
        // If so, the other hosts may be further ahead still.
        let has_mostly_completed = 2 * completions.count() > items.len();
        for (index, polled) in items {
            poll.cursor = poll.cursor.max(index + 1);
            match polled {
                Polled::Completed => self.on_completed_elsewhere(index, now),
                Polled::Unfinished => poll.unfinished += 1,
                Polled::Available => {
                    poll.unfinished += 1;
                    poll.available.push(index);
                }
            }
        }
        let mut rest = self.open.range(poll.cursor..).peekable();
        let is_behind = poll.cursor < self.frontier || has_mostly_completed;
        let has_seen_enough = if poll.with_locks {
            poll.available.len() > CHUNK_LEN
        } else {
            !is_behind
        };
        if rest.peek().is_some() && !has_seen_enough {
            self.poll = Some(poll);
            return;
        }
        self.last_poll = now;
        self.unfinished_at_last_poll = poll.unfinished;
        if poll.with_locks {
            poll.available.extend(rest);
            self.supply.on_poll(poll.available);
        }
    }

    fn on_completed_elsewhere(&mut self, index: usize, now: Instant) {
        if self.open.remove(&index) {
            self.completed += 1;
            self.record_progress(now);
        }
    }

    /// Records how long a run of the work has taken, with the requests around it.
    pub(super) fn on_run(&mut self, duration: Duration) {
        self.runs += 1;
        self.time_at_work += duration;
    }

    pub(super) fn on_attempt(&mut self, index: usize, outcome: Outcome, now: Instant) {
        self.submitted -= 1;
        self.is_under_way = true;
        self.last_outcome = now;
        self.record_progress(now);
        match outcome {
            Outcome::Completed => {
                self.completed += 1;
                self.supply.on_completed(index);
            }
            Outcome::Busy => {
                self.open.insert(index);
            }
            Outcome::Failed { reason, may_retry } => {
                if may_retry && let Some(delay) = self.retry_delay(index) {
                    *self.retries_used.entry(index).or_default() += 1;
                    self.delayed.insert((now + delay, index));
                } else {
                    self.given_up.insert(index, reason);
                }
            }
        }
    }

    /// Returns the delay before the next retry of an item, or `None` if it has none left.
    pub(super) fn retry_delay(&self, index: usize) -> Option<Duration> {
        let used = self.retries_used.get(&index).copied().unwrap_or(0);
        self.retry_delays.get(used).copied()
    }

    fn record_progress(&mut self, now: Instant) {
        self.last_progress = now;
        self.is_wait_logged = false;
    }

    pub(super) fn completed(&self) -> usize {
        self.completed
    }

    /// Returns why an item was given up, or `None` if it was not.
    pub(super) fn last_error(&self, index: usize) -> Option<&str> {
        self.given_up.get(&index).map(String::as_str)
    }
}
