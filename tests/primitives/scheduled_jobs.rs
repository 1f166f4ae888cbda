//! Occurrences, retention, shared values and the history of a `Once`.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold::AttemptOutcome::{self, Abandoned, Failed, Running, Succeeded};
use leasehold::{Completion, Error, ErrorKind, LockState, Once, OnceRun, Result, Wait};
use test_support::prelude::*;

const HOUR: Duration = Duration::from_secs(3600);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);

fn start() -> (ProxiedServer, Once) {
    let scene = ProxiedServer::start();
    let once = scene.client().once("job");
    (scene, once)
}

fn now() -> SystemTime {
    UNIX_EPOCH + ms(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64)
}

fn between(once: &Once, time: SystemTime, next: SystemTime) -> Once {
    once.clone().for_occurrence(time, next)
}

#[track_caller]
fn begin(once: &Once) -> OnceRun {
    once.try_begin_for(TIMEOUT)
        .unwrap()
        .expect("already completed")
}

/// Calls the job and returns whether it ran.
fn call(once: &Once) -> Result<bool> {
    once.call_once(|_| Ok(())).map(|output| output.is_some())
}

fn get_or_init(once: &Once, value: &str) -> Completion {
    once.get_or_try_init(|_| Ok::<_, Error>(value)).unwrap()
}

/// Runs `f` on another thread and returns when it has joined the queue.
fn enqueue<T: Send + 'static>(once: &Once, f: fn(&Once) -> T) -> JoinHandle<T> {
    let waiters = || once.inspect().unwrap().waiter_count;
    let (before, handle) = (waiters(), once.clone());
    let waiter = thread::spawn(move || f(&handle));
    eventually("the caller is queued", || waiters() > before);
    waiter
}

fn outcomes(once: &Once) -> Vec<AttemptOutcome> {
    once.history()
        .unwrap()
        .iter()
        .map(|attempt| attempt.outcome)
        .collect()
}

fn failed(code: i32) -> AttemptOutcome {
    Failed {
        exit_code: Some(code),
    }
}

fn key_ttl(scene: &ProxiedServer, suffix: &str) -> Duration {
    let key = format!("{{job}}:lh:once{suffix}");
    ms(pttl(&mut scene.connection(), &key).try_into().unwrap())
}

/// ShedLock#1502. The waiters only see the completion after its retention has ended.
#[test]
fn waiters_accept_an_expired_completion_but_not_an_expired_value() {
    for needs_value in [false, true] {
        let (scene, once) = start();
        let direct = scene.direct_client().once("job").with_retention(ms(50));
        let run = begin(&direct);
        let waiters = [(); 2].map(|()| {
            if needs_value {
                enqueue(&once, |once| get_or_init(once, "new").value() == b"new")
            } else {
                enqueue(&once, |once| !call(once).unwrap())
            }
        });
        // A second poll proves that the reply to the first one has arrived.
        for waiter in scene.query::<Vec<Vec<u8>>>("ZRANGE {job}:lh:once:queue 0 -1") {
            eventually("the waiter polls again", || {
                scene
                    .proxy
                    .commands()
                    .iter()
                    .filter(|c| c.args.contains(&waiter))
                    .count()
                    > 1
            });
        }
        scene.proxy.refuse(true);
        scene.proxy.disconnect_all();
        run.complete_with("old").unwrap();
        eventually("the retention ends", || !direct.is_completed().unwrap());
        scene.proxy.refuse(false);
        assert_eq!(waiters.map(|waiter| waiter.join().unwrap()), [true; 2]);
    }
}

#[test]
fn waiter_ignores_a_completion_that_expired_before_it_queued() {
    let (_scene, once) = start();
    assert!(call(&once.clone().with_retention(ms(50))).unwrap());
    eventually("the retention ends", || !once.is_completed().unwrap());
    let run = begin(&once);
    let waiter = enqueue(&once, call);
    drop(run);
    assert!(waiter.join().unwrap().unwrap());
}

/// celery-once#110.
#[test]
fn late_rerun_does_not_suppress_the_next_occurrence() {
    let ((_scene, once), now) = (start(), now());
    let yesterday = between(&once, now - 24 * HOUR, now);
    let today = between(&once, now, now + 24 * HOUR);
    begin(&yesterday).fail(1).unwrap();
    assert!(call(&yesterday).unwrap());
    assert!(!today.is_completed().unwrap());
    assert!(today.get().unwrap().is_none());
    assert!(call(&today).unwrap());
    assert!(!call(&today).unwrap());
    assert!(today.forget().unwrap());
    assert!(call(&today).unwrap());
}

#[test]
fn occurrences_share_one_lock_and_a_completion_covers_earlier_ones() {
    let ((_scene, once), now) = (start(), now());
    let at = |time| between(&once, time, now + HOUR);
    let run = begin(&at(now));
    let waiters = [now - ms(1), now, now + ms(1)].map(|time| enqueue(&at(time), call));
    run.complete().unwrap();
    assert_eq!(
        waiters.map(|waiter| waiter.join().unwrap().unwrap()),
        [false, false, true]
    );
    assert_eq!(once.inspect().unwrap().waiter_count, 0);
}

#[test]
fn period_and_offset_select_the_occurrence() {
    let ((_scene, once), before) = (start(), now());
    let time = begin(&once.every_with_offset(HOUR, ms(7)))
        .occurrence()
        .unwrap();
    assert!(before - HOUR < time && time <= now());
    assert_eq!(
        time.duration_since(UNIX_EPOCH).unwrap().as_millis() % HOUR.as_millis(),
        7
    );
}

/// Some servers format round Lua numbers in scientific notation.
#[test]
fn round_occurrence_is_stored_exactly() {
    let (_scene, once) = start();
    let time = UNIX_EPOCH + secs(1_700_000_000);
    let once = between(&once, time, now() + HOUR);
    assert!(call(&once).unwrap());
    assert_eq!(once.get().unwrap().unwrap().occurrence(), Some(time));
}

#[test]
fn waiter_gives_up_when_the_next_occurrence_is_due() {
    let (scene, once) = start();
    let _run = begin(&scene.direct_client().once("job")).into_owned();
    let next = now() + ms(300);
    assert_eq!(
        error_kind(call(&between(&once, next - HOUR, next))),
        Some(ErrorKind::Missed)
    );
    assert!(now() >= next);
    eventually("the waiter leaves", || {
        once.inspect().unwrap().waiter_count == 0
    });
    let once = between(&once, next, next + HOUR);
    assert_eq!(
        error_kind(once.try_begin_for(ms(50))),
        Some(ErrorKind::TimedOut)
    );
    assert_eq!(error_kind(once.try_begin()), Some(ErrorKind::WouldBlock));
    assert_eq!(outcomes(&once), [Running]);
}

#[test]
fn schedule_does_not_hide_a_deadlock() {
    let (_scene, once) = start();
    let once = between(&once, now(), now() + TIMEOUT);
    let _run = begin(&once);
    assert_eq!(error_kind(once.begin()), Some(ErrorKind::Deadlock));
}

#[test]
fn schedule_does_not_prolong_the_wait_for_an_unreachable_server() {
    let ((scene, once), next) = (start(), now() + TIMEOUT);
    let once = between(&once, now(), next).with_ttl(ms(300));
    once.inspect().unwrap();
    scene.proxy.refuse(true);
    scene.proxy.disconnect_all();
    assert_eq!(error_kind(once.begin()), Some(ErrorKind::Unavailable));
    assert!(now() + ms(2500) < next);
    let once = between(&once, now(), now() + ms(600));
    let result = once.begin_with(Wait::forever().through_outages());
    assert_eq!(error_kind(result), Some(ErrorKind::Unavailable));
}

#[test]
fn clock_skew_is_tolerated_for_one_minute() {
    let (scene, once) = start();
    let ahead = |skew| call(&between(&once, now() + secs(skew), now() + HOUR));
    let behind = |skew| call(&between(&once, now() - HOUR, now() - secs(skew)));
    assert_eq!(error_kind(ahead(70)), Some(ErrorKind::InvalidOptions));
    assert_eq!(error_kind(behind(61)), Some(ErrorKind::Missed));
    assert_eq!(scene.query::<u32>("DBSIZE"), 0);
    assert!(behind(50).unwrap());
    assert!(ahead(60).unwrap());
    assert!(!behind(61).unwrap(), "a completed occurrence is not missed");
}

#[test]
fn occurrence_outlives_its_value_and_unscheduled_runs() {
    let ((scene, once), now) = (start(), now());
    let once = once.with_retention(ms(50));
    let monthly = between(&once, now, now + 4 * WEEK);
    let mut run = begin(&monthly);
    run.set_lifetime(ms(50)).unwrap();
    run.complete().unwrap();
    eventually("the value expires", || monthly.get().unwrap().is_none());
    assert!(call(&once).unwrap());
    assert!(!call(&monthly).unwrap());
    for key in [":completion", ":history"] {
        assert!(key_ttl(&scene, key).abs_diff(5 * WEEK) < secs(120), "{key}");
    }
}

#[test]
fn value_of_an_earlier_occurrence_is_not_served_to_a_later_one() {
    let ((_scene, once), now) = (start(), now());
    let (earlier, later) = (
        between(&once, now - HOUR, now),
        between(&once, now, now + HOUR),
    );
    assert!(later.invalidate(&get_or_init(&later, "stale")).unwrap());
    assert_eq!(get_or_init(&earlier, "earlier").value(), b"earlier");
    assert!(later.is_completed().unwrap());
    assert_eq!(get_or_init(&later, "later").value(), b"later");
}

#[test]
fn ten_callers_refresh_a_stale_value_once() {
    let (scene, once) = start();
    let (stale, refreshes) = (get_or_init(&once, "stale"), AtomicU32::new(0));
    thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(|| {
                let once = scene.direct_client().once("job");
                once.invalidate(&stale).unwrap();
                let fresh = once.get_or_try_init(|_| {
                    refreshes.fetch_add(1, Ordering::SeqCst);
                    Ok::<_, Error>("fresh")
                });
                assert_eq!(fresh.unwrap().value(), b"fresh");
            });
        }
    });
    assert_eq!(refreshes.into_inner(), 1);
    assert!(!once.invalidate(&stale).unwrap());
}

/// ShedLock#4.
#[test]
fn history_records_every_outcome_and_every_key_expires() {
    let ((scene, once), time) = (start(), now());
    let once = between(&once, time, time + HOUR);
    let mut expected = Vec::new();
    let mut assert_recorded = |outcome| {
        expected.insert(0, outcome);
        assert_eq!(outcomes(&once), expected);
        assert_eq!(keys_without_ttl(&mut scene.connection()), [""; 0]);
        assert!(key_ttl(&scene, ":history").abs_diff(WEEK + HOUR) < secs(120));
    };
    let revoked = begin(&once);
    assert!(once.force_unlock().unwrap());
    assert!(revoked.complete().unwrap_err().is_lost());
    assert_recorded(Abandoned);
    begin(&once).fail(-3).unwrap();
    assert_recorded(failed(-3));
    once.call_once(|_| Err::<(), Box<dyn std::error::Error>>("failed".into()))
        .unwrap_err();
    assert_recorded(Failed { exit_code: None });
    let panics = || once.call_once::<(), Error>(|_| resume_unwind(Box::new(())));
    catch_unwind(AssertUnwindSafe(panics)).unwrap_err();
    assert_recorded(Failed { exit_code: None });
    let run = begin(&once);
    let runner = once.inspect().unwrap().holders.remove(0);
    thread::sleep(ms(20));
    run.complete().unwrap();
    assert_recorded(Succeeded);
    let last = once.history().unwrap().remove(0);
    assert_eq!((last.occurrence, last.runner), (Some(time), runner));
    assert!((ms(20)..=time.elapsed().unwrap()).contains(&last.duration.unwrap()));
}

#[test]
fn history_keeps_twenty_attempts_despite_retries_and_rollbacks() {
    let (scene, once) = start();
    for code in 0..30 {
        begin(&once).fail(code).unwrap();
    }
    let expected: Vec<_> = (10..30).rev().map(failed).collect();
    assert_eq!(outcomes(&once), expected);
    let lost = scene
        .proxy
        .rule(is_acquire, Action::DisconnectBeforeReply, Times::Once);
    let run = begin(&once);
    scene.replay(
        &scene
            .proxy
            .commands()
            .into_iter()
            .rfind(|c| is_acquire(c))
            .unwrap(),
    );
    run.rollback().unwrap();
    assert_eq!(lost.hits(), 1);
    assert_eq!(outcomes(&once), expected);
    assert_eq!(scene.query::<u32>("HLEN {job}:lh:once:history"), 20);
}

#[test]
fn duplicate_completion_does_not_restore_an_invalidated_value() {
    let (scene, once) = start();
    let lost = scene
        .proxy
        .rule(is_release, Action::DisconnectBeforeReply, Times::Once);
    assert!(once.invalidate(&get_or_init(&once, "stale")).unwrap());
    assert_eq!(lost.hits(), 1);
    scene.replay(
        &scene
            .proxy
            .commands()
            .into_iter()
            .rfind(|c| is_release(c))
            .unwrap(),
    );
    assert!(once.get().unwrap().is_none());
    assert_eq!(outcomes(&once), [Succeeded]);
}

#[test]
fn full_server_completes_reads_and_invalidates() {
    let scene = ProxiedServer::with_args(LOW_MEMORY_ARGS);
    let once = scene.client().once("job");
    let run = begin(&once);
    exhaust_memory(&mut scene.connection());
    run.complete_with("42").unwrap();
    let stored = get_or_init(&once, "other");
    assert_eq!(stored.value(), b"42");
    assert_eq!(once.inspect().unwrap().state, LockState::Completed);
    assert!(once.invalidate(&stored).unwrap());
    assert_eq!(error_kind(once.try_begin()), Some(ErrorKind::OutOfMemory));
    assert_eq!(outcomes(&once), [Succeeded]);
}

#[test]
fn next_occurrence_does_not_cut_a_request_short() {
    let (scene, once) = start();
    scene
        .proxy
        .rule(is_acquire, Action::DelayReply(ms(300)), Times::Always);
    assert!(call(&between(&once, now() - HOUR, now() + ms(100))).unwrap());
}

#[test]
fn failed_run_preserves_an_earlier_crash() {
    let (_scene, once) = start();
    leasehold::testing::lose(&begin(&once));
    begin(&once).fail(127).unwrap();
    assert_ne!(*begin(&once).predecessor(), leasehold::Predecessor::Clean);
}
