//! The state machine that decides what a batch does next.
//!
//! It performs no I/O and never reads the clock: the results of reads and attempts go in, and the
//! coordinator's next [`Action`] comes out. A *read* fetches what Redis has stored for some items,
//! and a *poll* repeats that to follow the other hosts. An *attempt* is a worker's try at running
//! an item. Items are identified by their index.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::time::{Duration, Instant};
use std::{iter, mem};

use crate::admin::PIPELINE_DEPTH;
use crate::timing::LONG_WAIT;
use crate::wait::Outages;

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many busy items those intervals are meant for. With more, they grow in proportion.
const BUSY_PER_INTERVAL: usize = 50;

/// What a read has found for an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Stored {
    Completed,
    /// Another caller holds the lock. The text says who.
    Busy(String),
    Available(LastAttempt),
}

/// When any host last began an item, since the Unix epoch. Sorting by it puts new items first, and
/// the most recent failure last.
type LastAttempt = Option<Duration>;

/// How an attempt has ended.
pub(super) enum Outcome {
    /// This attempt has completed the item, or has found that another one had.
    Completed,
    /// Another caller holds the lock. The text says who.
    Busy(String),
    /// The work has run, but the item has not completed.
    Failed { reason: String, may_retry: bool },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Pass this item to the workers, along with how long they may wait for the end of an outage.
    Attempt(usize, Outages),
    /// Read these items for the first time, and call `on_read`.
    Read(Vec<usize>),
    /// Read these items again, and call `on_poll`.
    Poll(Vec<usize>),
    /// Wait for the workers until this time, if any, and call `on_attempt` with their outcomes.
    Wait(Option<Instant>),
    /// Report a long wait for this busy item.
    LogWait { index: usize, reason: String },
    /// End the batch, because it has waited too long for this busy item.
    TimeOut { index: usize, message: String },
    /// Every item has completed or has been given up.
    Finish,
}

/// The states of all items.
///
/// Each item is in exactly one of these states, unless it is being read. Each state has a field
/// of the same name.
///
/// | State | The item | Its next state |
/// |---|---|---|
/// | `unread` | Has not been read yet | Whatever the read finds |
/// | `ready` | Waits for a worker | `submitted`, or whatever a poll finds |
/// | `submitted` | Is with the workers | `completed`, `busy`, `delayed` or `given_up` |
/// | `busy` | Is running elsewhere | Whatever a poll finds |
/// | `delayed` | Has failed, and has a retry left | `submitted`, after its delay |
/// | `given_up` | Has failed, and has no retry left | None |
/// | `completed` | Has completed on some host | None |
pub(super) struct Scheduler {
    threads: usize,
    retry_delays: Vec<Duration>,
    max_wait: Option<Duration>,

    unread: Range<usize>,
    ready: BTreeSet<(LastAttempt, usize)>,
    submitted: usize,
    /// With a description of the holder.
    busy: BTreeMap<usize, String>,
    /// With the end of the delay.
    delayed: BTreeSet<(Instant, usize)>,
    /// With the last error.
    given_up: HashMap<usize, String>,
    completed: usize,

    retries_used: HashMap<usize, usize>,
    /// Whether any action so far has been a `Wait`.
    has_waited: bool,
    /// How many of the `ready` items the next poll covers.
    lookahead: usize,
    last_poll: Instant,
    /// The size of the fleet, as far as this call knows. `busy` would overstate it, because between
    /// polls it collects items that have long since completed.
    busy_at_last_poll: usize,
    /// When an attempt last ended.
    last_outcome: Instant,
    /// When an attempt last ended, or a read last found a completion.
    last_progress: Instant,
    /// Whether the wait since `last_progress` has been logged.
    is_wait_logged: bool,
}

impl Scheduler {
    pub(super) fn new(
        len: usize,
        threads: usize,
        retry_delays: Vec<Duration>,
        max_wait: Option<Duration>,
        now: Instant,
    ) -> Self {
        Self {
            threads,
            retry_delays,
            max_wait,
            unread: 0..len,
            ready: BTreeSet::new(),
            submitted: 0,
            busy: BTreeMap::new(),
            delayed: BTreeSet::new(),
            given_up: HashMap::new(),
            completed: 0,
            retries_used: HashMap::new(),
            has_waited: false,
            lookahead: 1,
            last_poll: now,
            busy_at_last_poll: 0,
            last_outcome: now,
            last_progress: now,
            is_wait_logged: false,
        }
    }

    pub(super) fn next(&mut self, now: Instant) -> Action {
        // Items are read as they are needed, so that a large batch starts at once. This comes
        // first, so an item that has failed gets its turn only after all the new ones.
        let has_new_item = matches!(self.ready.first(), Some((None, _)));
        if !has_new_item && !self.unread.is_empty() {
            return Action::Read(self.unread.by_ref().take(PIPELINE_DEPTH).collect());
        }
        // Each worker gets a second item, so that it can continue while the coordinator polls.
        let has_room = self.submitted < self.threads.saturating_mul(2);
        if has_room && let Some(index) = self.take_item_to_attempt(now) {
            let outages = self.outages_of_next_attempt();
            self.submitted += 1;
            return Action::Attempt(index, outages);
        }
        if self.is_idle()
            && let Some(action) = self.next_when_idle()
        {
            return action;
        }
        let needs_poll = !self.busy.is_empty() || !self.ready.is_empty();
        let next_poll = self.last_poll + self.poll_interval();
        if needs_poll && next_poll <= now {
            return Action::Poll(self.take_items_to_poll());
        }
        let poll_at = needs_poll.then_some(next_poll);
        let retry_at = match self.delayed.first() {
            Some(&(due, _)) if has_room => Some(due),
            _ => None,
        };
        self.has_waited = true;
        Action::Wait(poll_at.into_iter().chain(retry_at).min())
    }

    /// Whether the workers have nothing to do, now or after a delay.
    fn is_idle(&self) -> bool {
        self.ready.is_empty() && self.submitted == 0 && self.delayed.is_empty()
    }

    fn take_item_to_attempt(&mut self, now: Instant) -> Option<usize> {
        if let Some((_, index)) = self.ready.pop_first() {
            return Some(index);
        }
        if self.delayed.first().is_some_and(|&(due, _)| due <= now) {
            return self.delayed.pop_first().map(|(_, index)| index);
        }
        None
    }

    /// Decides whether the next attempt gives up during an outage.
    ///
    /// A server such as a replica answers reads but never grants a lock, so the attempts that start
    /// at once give up as `Job::run` does. A later one must not, even if it is the call's first.
    /// It may be a standby's takeover, during the very outage that has stopped the previous holder.
    fn outages_of_next_attempt(&self) -> Outages {
        let starts_at_once = !self.has_waited && self.submitted < self.threads;
        if starts_at_once {
            Outages::Limited
        } else {
            Outages::Unlimited
        }
    }

    /// Returns the pause between polls.
    ///
    /// Polls compete with attempts for the server, so they are frequent only when the call has just
    /// run out of work, and the other hosts are probably about to finish too.
    ///
    /// Every host polls the running items of all the others, so fixed intervals would make the load
    /// grow with the square of the fleet. Scaling them limits a long wait to 100 reads a second.
    fn poll_interval(&self) -> Duration {
        let scale = (self.busy_at_last_poll as f64 / BUSY_PER_INTERVAL as f64).max(1.0);
        let min = MIN_POLL_INTERVAL.mul_f64(scale);
        let max = MAX_POLL_INTERVAL.mul_f64(scale);
        if !self.is_idle() {
            return max;
        }
        let idle_for = self.last_poll.saturating_duration_since(self.last_outcome);
        idle_for.clamp(min, max)
    }

    /// Takes the busy items, and the ready ones that other hosts are likely to have reached.
    ///
    /// Without the latter, a host would learn of the others' work only through its own attempts.
    /// Its progress would stand still during a long item, and a distant host would fall behind.
    fn take_items_to_poll(&mut self) -> Vec<usize> {
        let mut indexes: Vec<_> = mem::take(&mut self.busy).into_keys().collect();
        let ahead = iter::from_fn(|| self.ready.pop_first()).take(self.lookahead);
        indexes.extend(ahead.map(|(_, index)| index));
        indexes
    }

    /// Returns what to do besides polling, when this call has no work of its own left.
    fn next_when_idle(&mut self) -> Option<Action> {
        let Some((&index, reason)) = self.busy.first_key_value() else {
            return Some(Action::Finish);
        };
        // The wait counts only up to the last poll, because items may have completed since then.
        let waited = self.last_poll.saturating_duration_since(self.last_progress);
        if self.max_wait.is_some_and(|max| waited > max) {
            let message = format!("the batch has made no progress for {waited:.1?}: {reason}");
            return Some(Action::TimeOut { index, message });
        }
        if waited >= LONG_WAIT && !self.is_wait_logged {
            self.is_wait_logged = true;
            let reason = reason.clone();
            return Some(Action::LogWait { index, reason });
        }
        None
    }

    pub(super) fn on_read(&mut self, items: Vec<(usize, Stored)>, now: Instant) {
        self.set_states(items, now);
        // The reads at the start have just seen every busy item, so they count as the first poll.
        if !self.has_waited {
            self.record_poll(now);
        }
    }

    pub(super) fn on_poll(&mut self, items: Vec<(usize, Stored)>, now: Instant) {
        // If even the last item was taken, the other hosts may be further ahead still.
        let lookahead = match items.last() {
            Some((_, Stored::Completed | Stored::Busy(_))) => self.lookahead * 4,
            _ => self.lookahead / 2,
        };
        self.lookahead = lookahead.clamp(1, PIPELINE_DEPTH);
        self.set_states(items, now);
        self.record_poll(now);
    }

    fn record_poll(&mut self, now: Instant) {
        self.last_poll = now;
        self.busy_at_last_poll = self.busy.len();
    }

    /// Puts each item into the state that a read has found it in.
    fn set_states(&mut self, items: Vec<(usize, Stored)>, now: Instant) {
        for (index, stored) in items {
            match stored {
                Stored::Completed => {
                    self.completed += 1;
                    self.record_progress(now);
                }
                Stored::Busy(reason) => {
                    self.busy.insert(index, reason);
                }
                Stored::Available(last_attempt) => {
                    self.ready.insert((last_attempt, index));
                }
            }
        }
    }

    pub(super) fn on_attempt(&mut self, index: usize, outcome: Outcome, now: Instant) {
        self.submitted -= 1;
        self.last_outcome = now;
        self.record_progress(now);
        match outcome {
            Outcome::Completed => self.completed += 1,
            Outcome::Busy(reason) => {
                self.busy.insert(index, reason);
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

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::Action::*;
    use super::*;

    const NEW: Stored = Stored::Available(None);

    fn at(millis: u64) -> Instant {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        *START + Duration::from_millis(millis)
    }

    fn held() -> Stored {
        Stored::Busy("held by b".into())
    }

    fn failed(reason: &str, may_retry: bool) -> Outcome {
        let reason = reason.into();
        Outcome::Failed { reason, may_retry }
    }

    /// Returns a scheduler with two threads, delays of 1 and 10 s, and a `max_wait` of 5 s.
    fn start(items: impl IntoIterator<Item = Stored>) -> Scheduler {
        let items: Vec<_> = items.into_iter().enumerate().collect();
        let delays = [1, 10].map(Duration::from_secs).into();
        let max_wait = Some(Duration::from_secs(5));
        let mut scheduler = Scheduler::new(items.len(), 2, delays, max_wait, at(0));
        assert_eq!(scheduler.next(at(0)), Read((0..items.len()).collect()));
        scheduler.on_read(items, at(0));
        scheduler
    }

    /// Returns the item of the next action, which must be an attempt.
    #[track_caller]
    fn next_item(scheduler: &mut Scheduler, millis: u64) -> usize {
        match scheduler.next(at(millis)) {
            Attempt(index, _) => index,
            other => panic!("expected an attempt, got {other:?}"),
        }
    }

    /// Returns the action after a poll that finds item 0 busy.
    fn after_poll(scheduler: &mut Scheduler, millis: u64) -> Action {
        scheduler.on_poll(vec![(0, held())], at(millis));
        scheduler.next(at(millis))
    }

    #[test]
    fn new_items_go_first_and_the_latest_failure_last() {
        let begun = |seconds| Stored::Available(Some(Duration::from_secs(seconds)));
        let mut scheduler = start([begun(9), NEW, Stored::Completed, begun(7), NEW]);
        for index in [1, 4, 3, 0] {
            assert_eq!(next_item(&mut scheduler, 0), index);
        }
        assert_eq!(scheduler.next(at(0)), Wait(None));
        assert_eq!(scheduler.completed(), 1);
    }

    #[test]
    fn work_begins_before_all_items_are_read_but_failures_still_go_last() {
        let last = PIPELINE_DEPTH;
        let mut scheduler = Scheduler::new(last + 1, 2, Vec::new(), None, at(0));
        assert_eq!(scheduler.next(at(0)), Read((0..last).collect()));
        let mut items = vec![(0, Stored::Available(Some(Duration::ZERO))), (1, NEW)];
        items.extend((2..last).map(|index| (index, Stored::Completed)));
        scheduler.on_read(items, at(0));
        assert_eq!(next_item(&mut scheduler, 0), 1);
        assert_eq!(scheduler.next(at(0)), Read(vec![last]));
        scheduler.on_read(vec![(last, NEW)], at(0));
        assert_eq!(next_item(&mut scheduler, 0), last);
        assert_eq!(next_item(&mut scheduler, 0), 0);
    }

    #[test]
    fn only_the_attempts_that_start_at_once_give_up_during_an_outage() {
        let mut scheduler = start([NEW; 3]);
        assert_eq!(scheduler.next(at(0)), Attempt(0, Outages::Limited));
        assert_eq!(scheduler.next(at(0)), Attempt(1, Outages::Limited));
        assert_eq!(scheduler.next(at(0)), Attempt(2, Outages::Unlimited));
    }

    #[test]
    fn takeover_outlasts_an_outage_even_as_the_first_attempt() {
        let mut scheduler = start([held()]);
        assert_eq!(scheduler.next(at(0)), Wait(Some(at(50))));
        assert_eq!(scheduler.next(at(50)), Poll(vec![0]));
        scheduler.on_poll(vec![(0, NEW)], at(50));
        assert_eq!(scheduler.next(at(50)), Attempt(0, Outages::Unlimited));
    }

    #[test]
    fn delays_of_all_items_overlap() {
        let mut scheduler = start(vec![NEW; 120]);
        for (now, retry_at) in [(0, Some(1000)), (1000, Some(11_000)), (11_000, None)] {
            for index in 0..120 {
                assert_eq!(next_item(&mut scheduler, now), index);
                scheduler.on_attempt(index, failed(&format!("at {now}"), true), at(now));
            }
            if let Some(retry_at) = retry_at {
                assert_eq!(scheduler.next(at(retry_at - 1)), Wait(Some(at(retry_at))));
            }
        }
        assert_eq!(scheduler.next(at(11_000)), Finish);
        assert_eq!(scheduler.last_error(119), Some("at 11000"));
    }

    #[test]
    fn failure_that_may_not_be_retried_is_final() {
        let mut scheduler = start([NEW]);
        assert_eq!(next_item(&mut scheduler, 0), 0);
        scheduler.on_attempt(0, failed("panicked", false), at(0));
        assert_eq!(scheduler.next(at(0)), Finish);
    }

    #[test]
    fn busy_item_is_polled_and_taken_over_without_using_a_retry() {
        let mut scheduler = start([NEW]);
        assert_eq!(next_item(&mut scheduler, 0), 0);
        scheduler.on_attempt(0, Outcome::Busy("held by b".into()), at(0));
        assert_eq!(scheduler.next(at(0)), Wait(Some(at(50))));
        assert_eq!(scheduler.next(at(100)), Poll(vec![0]));
        scheduler.on_poll(vec![(0, NEW)], at(100));
        assert_eq!(next_item(&mut scheduler, 100), 0);
        scheduler.on_attempt(0, failed("down", true), at(100));
        assert_eq!(scheduler.next(at(100)), Wait(Some(at(1100))));
    }

    #[test]
    fn polls_look_further_ahead_while_they_find_completions() {
        let mut scheduler = start(vec![NEW; 100]);
        while let Attempt(..) = scheduler.next(at(0)) {}
        for (now, indexes, found) in [
            (500, 4..5, NEW),
            (1000, 4..5, Stored::Completed),
            (1500, 5..9, Stored::Completed),
            (2000, 9..25, NEW),
            (2500, 9..17, NEW),
        ] {
            assert_eq!(scheduler.next(at(now)), Poll(indexes.clone().collect()));
            let items = indexes.map(|index| (index, found.clone()));
            scheduler.on_poll(items.collect(), at(now));
        }
    }

    #[test]
    fn due_retry_waits_for_a_worker_without_spinning() {
        let mut scheduler = start(vec![NEW; 5]);
        while let Attempt(..) = scheduler.next(at(0)) {}
        scheduler.on_attempt(0, failed("down", true), at(0));
        assert_eq!(next_item(&mut scheduler, 0), 4);
        assert_eq!(scheduler.next(at(2000)), Wait(None));
        scheduler.on_attempt(1, Outcome::Completed, at(3000));
        assert_eq!(next_item(&mut scheduler, 3000), 0);
    }

    #[test]
    fn attempts_do_not_postpone_a_poll() {
        let mut scheduler = start([held(), NEW, NEW]);
        assert_eq!(next_item(&mut scheduler, 0), 1);
        assert_eq!(next_item(&mut scheduler, 0), 2);
        scheduler.on_attempt(1, Outcome::Completed, at(499));
        assert_eq!(scheduler.next(at(500)), Poll(vec![0]));
    }

    #[test]
    fn wait_is_logged_once_and_times_out_only_after_a_poll() {
        let mut scheduler = start([held()]);
        assert!(matches!(after_poll(&mut scheduler, 1999), Wait(_)));
        assert!(matches!(after_poll(&mut scheduler, 2000), LogWait { .. }));
        assert!(matches!(after_poll(&mut scheduler, 5000), Wait(_)));
        assert_eq!(scheduler.next(at(6000)), Poll(vec![0]));
        assert!(matches!(after_poll(&mut scheduler, 6000), TimeOut { .. }));
    }

    #[test]
    fn completion_elsewhere_restarts_the_wait() {
        let mut scheduler = start([held(), held()]);
        assert!(matches!(after_poll(&mut scheduler, 2000), LogWait { .. }));
        assert_eq!(scheduler.next(at(4000)), Poll(vec![0, 1]));
        scheduler.on_poll(vec![(0, held()), (1, Stored::Completed)], at(4000));
        assert!(matches!(after_poll(&mut scheduler, 9000), LogWait { .. }));
        assert!(matches!(after_poll(&mut scheduler, 9001), TimeOut { .. }));
    }

    #[test]
    fn own_work_and_its_delays_do_not_count_as_waiting() {
        let mut scheduler = start([held(), NEW]);
        assert_eq!(next_item(&mut scheduler, 0), 1);
        assert!(matches!(after_poll(&mut scheduler, 9000), Wait(_)));
        scheduler.on_attempt(1, failed("down", true), at(9000));
        assert_eq!(next_item(&mut scheduler, 10_000), 1);
        scheduler.on_attempt(1, failed("down", true), at(10_000));
        assert!(matches!(after_poll(&mut scheduler, 19_000), Wait(_)));
        assert_eq!(next_item(&mut scheduler, 20_000), 1);
        scheduler.on_attempt(1, Outcome::Completed, at(20_000));
        assert!(matches!(after_poll(&mut scheduler, 21_000), Wait(_)));
    }

    #[test]
    fn idle_call_polls_less_and_less_often() {
        let mut scheduler = start([held()]);
        for [now, next] in [0, 50, 100, 200, 400, 800, 1300, 1800].array_windows() {
            assert_eq!(after_poll(&mut scheduler, *now), Wait(Some(at(*next))));
        }
    }

    /// Returns when a call reads its `len` items in the first `millis`, if all of them stay busy.
    fn read_times(len: usize, millis: u64) -> Vec<Instant> {
        let mut scheduler = Scheduler::new(len, 2, Vec::new(), None, at(0));
        let mut now = at(0);
        let mut times = Vec::new();
        while now < at(millis) {
            let mut read = |indexes: Vec<usize>| {
                times.extend(iter::repeat_n(now, indexes.len()));
                indexes.into_iter().map(|index| (index, held())).collect()
            };
            match scheduler.next(now) {
                Read(indexes) => scheduler.on_read(read(indexes), now),
                Poll(indexes) => scheduler.on_poll(read(indexes), now),
                Wait(Some(until)) => now = until,
                LogWait { .. } => {}
                other => panic!("unexpected {other:?}"),
            }
        }
        times
    }

    #[test]
    fn long_wait_takes_at_most_100_reads_a_second() {
        for (len, per_second) in [(10, 20), (50, 100), (80, 100), (800, 100), (1600, 100)] {
            let times = read_times(len, 120_000);
            let late = times.iter().filter(|&&time| time >= at(40_000));
            assert_eq!(late.count(), per_second * 80, "{len} items");
        }
    }

    #[test]
    fn joining_a_large_fleet_reads_each_item_once() {
        assert_eq!(read_times(1600, 1).len(), 1600);
    }

    #[test]
    fn polls_speed_up_as_the_fleet_finishes() {
        let mut scheduler = start(vec![held(); 100]);
        assert_eq!(scheduler.next(at(1000)), Poll((0..100).collect()));
        let mut items = vec![(0, held())];
        items.extend((1..100).map(|index| (index, Stored::Completed)));
        scheduler.on_poll(items, at(1000));
        assert_eq!(scheduler.next(at(1000)), Wait(Some(at(1500))));
    }

    #[test]
    fn later_reads_do_not_postpone_a_poll() {
        let mut scheduler = Scheduler::new(2 * PIPELINE_DEPTH, 1, Vec::new(), None, at(0));
        let first = 0..PIPELINE_DEPTH;
        assert_eq!(scheduler.next(at(0)), Read(first.clone().collect()));
        scheduler.on_read(first.map(|index| (index, NEW)).collect(), at(0));
        while let Attempt(..) = scheduler.next(at(0)) {}
        for index in 2..PIPELINE_DEPTH {
            scheduler.on_attempt(index - 2, Outcome::Completed, at(400));
            assert_eq!(next_item(&mut scheduler, 400), index);
        }
        let second = PIPELINE_DEPTH..2 * PIPELINE_DEPTH;
        assert_eq!(scheduler.next(at(400)), Read(second.clone().collect()));
        scheduler.on_read(second.map(|index| (index, held())).collect(), at(400));
        assert_eq!(scheduler.next(at(400)), Wait(Some(at(500))));
    }

    #[test]
    fn refused_attempts_do_not_slow_the_polls() {
        let mut scheduler = start(vec![NEW; 100]);
        while let Attempt(index, _) = scheduler.next(at(0)) {
            scheduler.on_attempt(index, Outcome::Busy("held by b".into()), at(0));
        }
        assert_eq!(scheduler.next(at(0)), Wait(Some(at(50))));
    }
}
