use std::iter;
use std::ops::Range;
use std::sync::LazyLock;

use super::Action::{Attempt, Finish, LogWait, Probe, Read, Take, TimeOut, Wait};
use super::Polled::*;
use super::*;

const NEW: Stored = Stored::Available(None);
/// The item that the counter has handed out last.
const LATEST: usize = 1500;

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
    let idle_limit = IdleLimit {
        wait: crate::Wait::default(),
        max_wait: Some(Duration::from_secs(5)),
    };
    let mut scheduler = Scheduler::new(items.len(), 2, delays, idle_limit, at(0));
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

/// Answers the next action, which must be a poll of `indexes`.
#[track_caller]
fn poll(
    scheduler: &mut Scheduler,
    millis: u64,
    indexes: impl IntoIterator<Item = usize>,
    found: impl Fn(usize) -> Polled,
) {
    let expected: Vec<usize> = indexes.into_iter().collect();
    match scheduler.next(at(millis)) {
        Action::Poll { indexes, .. } => assert_eq!(indexes, expected),
        other => panic!("expected a poll, got {other:?}"),
    }
    let items = expected.into_iter().map(|index| (index, found(index)));
    scheduler.on_poll(items.collect(), at(millis));
}

/// Returns the action after a poll that finds the open items busy.
fn after_poll(scheduler: &mut Scheduler, millis: u64) -> Action {
    let Action::Poll { indexes, .. } = scheduler.next_step_of_poll() else {
        panic!("expected a poll");
    };
    let items = indexes.into_iter().map(|index| (index, Unfinished));
    scheduler.on_poll(items.collect(), at(millis));
    scheduler.next(at(millis))
}

/// Lets a poll and a read find that item 0 has become available.
#[track_caller]
fn find_available(scheduler: &mut Scheduler, millis: u64) {
    poll(scheduler, millis, [0], |_| Available);
    assert_eq!(scheduler.next(at(millis)), Read(vec![0]));
    scheduler.on_read(vec![(0, NEW)], at(millis));
}

/// Answers the next action, which must be a call to the counter, and returns its demand.
#[track_caller]
fn take(scheduler: &mut Scheduler, has_moved: bool, items: Range<usize>) -> Demand {
    let Take(demand) = scheduler.next(at(0)) else {
        panic!("expected a call to the counter");
    };
    let portion = Portion {
        version: demand.known_version + 1,
        has_moved,
        items: items.collect(),
        chunk: 0..0,
        completed: Vec::new(),
        latest: LATEST,
    };
    scheduler.on_take(Some(portion), at(0));
    demand
}

/// Answers the next action, which must be a probe, and returns its first and its last item.
#[track_caller]
fn probe(scheduler: &mut Scheduler, found: impl Fn(usize) -> Polled) -> [usize; 2] {
    let Probe(indexes) = scheduler.next(at(0)) else {
        panic!("expected a probe");
    };
    let items: Vec<_> = indexes.iter().map(|&index| (index, found(index))).collect();
    scheduler.on_probe(&items, at(0));
    [indexes[0], indexes[indexes.len() - 1]]
}

/// Returns a scheduler with two threads that has read its `first` items, and found a counter.
fn arrive(len: usize, first: Stored) -> Scheduler {
    let mut scheduler = Scheduler::new(len, 2, Vec::new(), IdleLimit::default(), at(0));
    assert_eq!(scheduler.next(at(0)), Read(vec![0, 1]));
    scheduler.on_read(vec![(0, first.clone()), (1, first)], at(0));
    assert!(take(&mut scheduler, true, 0..0).restarts);
    scheduler
}

/// Returns a scheduler with two threads that has joined other hosts at their counter.
fn join(len: usize) -> Scheduler {
    let mut scheduler = arrive(len, held());
    probe(&mut scheduler, |_| Unfinished);
    scheduler
}

#[test]
fn counter_is_not_restarted_while_a_recent_item_is_running() {
    let mut scheduler = arrive(2000, NEW);
    let found = |index| if index == 1000 { Unfinished } else { Completed };
    assert_eq!(
        probe(&mut scheduler, found),
        [LATEST, LATEST + 1 - POLL_DEPTH]
    );
    let demand = take(&mut scheduler, false, 0..0);
    assert!(!demand.restarts && demand.found.is_empty());
}

#[test]
fn idle_counter_is_restarted_at_the_first_unfinished_item() {
    let mut scheduler = arrive(2000, Stored::Completed);
    let found = |index| if index == 600 { Available } else { Completed };
    for first in [LATEST, 2, 2 + POLL_DEPTH] {
        assert_eq!(probe(&mut scheduler, found)[0], first);
    }
    let demand = take(&mut scheduler, false, 0..0);
    assert_eq!((demand.restarts, demand.first_open), (true, 600));

    let mut scheduler = arrive(2000, NEW);
    probe(&mut scheduler, |_| Completed);
    let demand = take(&mut scheduler, false, 0..0);
    assert_eq!((demand.restarts, demand.first_open), (true, 0));
}

#[test]
fn failing_counter_is_called_only_a_few_times() {
    let mut scheduler = join(1000);
    for now in [10_000, 20_000, 30_000] {
        assert!(matches!(scheduler.next(at(0)), Take(_)));
        scheduler.on_take(None, at(0));
        while let Read(indexes) = scheduler.next(at(0)) {
            let items = indexes.into_iter().map(|index| (index, held()));
            scheduler.on_read(items.collect(), at(0));
        }
        scheduler.record_progress(at(now));
        poll(&mut scheduler, now, 0..CHUNK_LEN, |_| Available);
        poll(&mut scheduler, now, CHUNK_LEN..2 * CHUNK_LEN, |_| Available);
    }
    assert_eq!(scheduler.next(at(0)), Read((0..CHUNK_LEN).collect()));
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
    find_available(&mut scheduler, 50);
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
    scheduler.on_attempt(0, Outcome::Busy, at(0));
    assert_eq!(scheduler.next(at(0)), Wait(Some(at(50))));
    find_available(&mut scheduler, 100);
    assert_eq!(next_item(&mut scheduler, 100), 0);
    scheduler.on_attempt(0, failed("down", true), at(100));
    assert_eq!(scheduler.next(at(100)), Wait(Some(at(1100))));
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
    poll(&mut scheduler, 500, [0], |_| Unfinished);
}

#[test]
fn wait_is_logged_once_and_times_out_only_after_a_poll() {
    let mut scheduler = start([held()]);
    assert!(matches!(after_poll(&mut scheduler, 1999), Wait(_)));
    assert!(matches!(after_poll(&mut scheduler, 2000), LogWait { .. }));
    assert!(matches!(after_poll(&mut scheduler, 5000), Wait(_)));
    poll(&mut scheduler, 6000, [0], |_| Unfinished);
    assert!(matches!(scheduler.next(at(6000)), TimeOut { .. }));
}

#[test]
fn completion_elsewhere_restarts_the_wait() {
    let mut scheduler = start([held(), held()]);
    assert!(matches!(after_poll(&mut scheduler, 2000), LogWait { .. }));
    poll(&mut scheduler, 4000, [0, 1], |index| {
        [Unfinished, Completed][index]
    });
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

/// Returns when a call polls its `len` items in the first `millis`, if all of them stay busy.
fn poll_times(len: usize, millis: u64) -> Vec<Instant> {
    let mut scheduler = join(len);
    take(&mut scheduler, true, 0..0);
    let mut now = at(0);
    let mut times = Vec::new();
    while now < at(millis) {
        match scheduler.next(now) {
            Action::Poll { indexes, .. } => {
                times.extend(iter::repeat_n(now, indexes.len()));
                let items = indexes.into_iter().map(|index| (index, Unfinished));
                scheduler.on_poll(items.collect(), now);
            }
            Wait(Some(until)) => now = until,
            LogWait { .. } => {}
            other => panic!("unexpected {other:?}"),
        }
    }
    times
}

#[test]
fn long_wait_polls_at_most_100_items_a_second() {
    for len in [200, 250, 1000, 2000] {
        let times = poll_times(len, 120_000);
        let late = times.iter().filter(|&&time| time >= at(40_000));
        assert_eq!(late.count(), 100 * 80, "{len} items");
    }
}

#[test]
fn polls_speed_up_as_the_fleet_finishes() {
    let mut scheduler = join(500);
    take(&mut scheduler, true, 0..0);
    for (now, busy, next) in [(1000, 500, 6000), (6000, 1, 6500)] {
        scheduler.record_progress(at(now));
        while let Action::Poll { indexes, .. } = scheduler.next(at(now)) {
            let found = |index| if index < busy { Unfinished } else { Completed };
            let items = indexes.into_iter().map(|index| (index, found(index)));
            scheduler.on_poll(items.collect(), at(now));
        }
        assert_eq!(scheduler.next(at(now)), Wait(Some(at(next))));
    }
}

#[test]
fn poll_looks_further_ahead_while_it_finds_mostly_completions() {
    let mut scheduler = join(1000);
    take(&mut scheduler, true, 0..2);
    while let Attempt(..) = scheduler.next(at(0)) {}
    let second = 2 + CHUNK_LEN;
    poll(&mut scheduler, 500, 2..second, |_| Completed);
    let half = |index| [Unfinished, Completed][index % 2];
    poll(&mut scheduler, 500, second..second + CHUNK_LEN, half);
    assert_eq!(scheduler.next(at(500)), Wait(Some(at(1140))));
}

#[test]
fn host_of_a_fleet_takes_only_quick_items_in_advance() {
    for (millis, expected) in [(1000, 2), (10, 2 + 10), (0, 2 + CHUNK_LEN)] {
        let mut scheduler = join(1000);
        scheduler.on_run(Duration::from_millis(millis));
        assert_eq!(take(&mut scheduler, true, 0..0).wanted, expected);
    }
}

#[test]
fn host_that_cannot_use_the_counter_starts_at_once_and_failures_still_go_last() {
    let mut scheduler = Scheduler::new(CHUNK_LEN + 3, 2, Vec::new(), IdleLimit::default(), at(0));
    assert_eq!(scheduler.next(at(0)), Read(vec![0, 1]));
    let failure = Stored::Available(Some(Duration::ZERO));
    scheduler.on_read(vec![(0, failure), (1, NEW)], at(0));
    assert!(matches!(scheduler.next(at(0)), Take(_)));
    scheduler.on_take(None, at(0));
    assert_eq!(next_item(&mut scheduler, 0), 1);

    let last = CHUNK_LEN + 2;
    assert_eq!(scheduler.next(at(0)), Read((2..last).collect()));
    let items = (2..last).map(|index| (index, Stored::Completed));
    scheduler.on_read(items.collect(), at(0));
    assert_eq!(scheduler.next(at(0)), Read(vec![last]));
    scheduler.on_read(vec![(last, NEW)], at(0));
    assert_eq!(next_item(&mut scheduler, 0), last);
    assert_eq!(next_item(&mut scheduler, 0), 0);
}

#[test]
fn counter_that_never_gives_an_item_is_restarted_only_a_few_times() {
    let mut scheduler = join(1000);
    take(&mut scheduler, true, 0..0);
    for now in [10_000, 20_000, 30_000, 40_000] {
        poll(&mut scheduler, now, 0..CHUNK_LEN, |_| Available);
        poll(&mut scheduler, now, CHUNK_LEN..2 * CHUNK_LEN, |_| Available);
        if now < 40_000 {
            assert!(take(&mut scheduler, false, 0..0).restarts);
            scheduler.record_progress(at(now));
        }
    }
    assert_eq!(scheduler.next(at(40_000)), Read((0..CHUNK_LEN).collect()));
}

#[test]
fn refused_attempts_do_not_slow_the_polls() {
    let mut scheduler = start(vec![NEW; 100]);
    while let Attempt(index, _) = scheduler.next(at(0)) {
        scheduler.on_attempt(index, Outcome::Busy, at(0));
    }
    assert_eq!(scheduler.next(at(0)), Wait(Some(at(50))));
}
