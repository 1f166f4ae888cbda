use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{SystemTime, UNIX_EPOCH};

use leasehold::AttemptOutcome::{self, Abandoned, Failed, Running, Succeeded};
use leasehold::{Completion, Error, Once, OnceRun, Result};

use crate::helpers::*;

fn setup_job() -> (ProxiedServer, Once) {
    let (server, client) = setup();
    (server, client.once("job"))
}

#[track_caller]
fn begin(once: &Once) -> OnceRun {
    let run = once.try_begin_for(TIMEOUT).unwrap();
    run.expect("the job is not completed")
}

/// Calls the job and returns whether it ran.
fn call(once: &Once) -> Result<bool> {
    once.call_once(|_| Ok(())).map(|output| output.is_some())
}

fn get_or_init(once: &Once, value: &str) -> Completion {
    once.get_or_try_init(|_| Ok::<_, Error>(value)).unwrap()
}

fn outcomes(once: &Once) -> Vec<AttemptOutcome> {
    let history = once.history().unwrap();
    history.iter().map(|attempt| attempt.outcome).collect()
}

/// Returns the time in whole milliseconds, the resolution of an occurrence.
fn now() -> SystemTime {
    UNIX_EPOCH + ms(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64)
}

fn between(once: &Once, time: SystemTime, next: SystemTime) -> Once {
    once.clone().for_occurrence(time, next)
}

#[test]
fn exactly_one_waiter_takes_over_from_a_killed_runner() -> TestResult {
    let (server, once) = setup_job();
    let mut runner = spawn_process(&server, LockType::Once, 1);
    let token = runner.recv_line(TIMEOUT).parse()?;
    let run = |once: &Once| once.call_once(|run| Ok::<_, Error>(abandoned_token(run)));
    let callers = [(); 19].map(|()| enqueue(&server, &server.direct_client().once("job"), run));
    runner.kill();
    let outputs = callers.map(|caller| join_thread(caller).unwrap());
    assert_eq!(Vec::from_iter(outputs.into_iter().flatten()), [Some(token)]);
    assert!(once.begin()?.is_none());
    assert_eq!(waiters(&server), 0);
    Ok(())
}

#[test]
fn runs_again_until_completed() -> TestResult {
    let (_server, once) = setup_job();
    drop(begin(&once));
    assert!(!once.is_completed()?);
    let run = begin(&once);
    let token = run.fencing_token().get();
    assert_eq!(*run.predecessor(), Predecessor::Clean);
    lose(&run);
    assert_err(run.complete(), Lost);
    // A failed run does not hide the crash before it.
    begin(&once).fail(127)?;
    let run = begin(&once);
    assert_eq!(abandoned_token(&run), Some(token));
    run.complete()?;
    assert!(once.try_begin()?.is_none());
    Ok(())
}

#[test]
fn run_that_returns_an_error_does_not_hide_an_earlier_crash() -> TestResult {
    let (_server, once) = setup_job();
    let crashed = begin(&once);
    lose(&crashed);
    let called: TestResult<Option<()>> = once.call_once(|_| Err("job failed".into()));
    let initialized: TestResult<_> = once.get_or_try_init::<&str, _>(|_| Err("job failed".into()));
    assert!(called.is_err() && initialized.is_err());
    drop(begin(&once).into_owned());
    assert_err(begin(&once).complete_with(vec![0; 2 << 20]), InvalidOptions);

    let run = begin(&once);
    assert_eq!(abandoned_token(&run), Some(crashed.fencing_token().get()));
    run.complete()?;
    assert_eq!(once.inspect()?.predecessor, Predecessor::Clean);
    Ok(())
}

#[test]
fn runs_again_after_forget() -> TestResult {
    let (server, once) = setup_job();
    let is_stored = || server.query::<bool>("HEXISTS {job}:lh:once:completion value");
    let run = begin(&once);
    assert!(!once.forget()?);
    run.complete_with("result")?;
    assert!(is_stored());
    assert!(once.forget()? && !is_stored());
    assert!(call(&once)?);
    Ok(())
}

#[test]
fn is_independent_of_a_mutex_with_the_same_name() -> TestResult {
    let (_server, client) = setup();
    let guard = client.mutex("job").lock()?;
    assert!(call(&client.once("job"))?);
    Ok(guard.unlock()?)
}

mod outage {
    use super::*;

    /// Longer than `lock()` tolerates with [`SHORT_TTL`].
    const LONG_OUTAGE: Duration = secs(7);

    #[test]
    fn does_not_end_a_wait_that_has_reached_the_server() -> TestResult {
        let (server, once) = setup_job();
        let run = begin(&server.direct_client().once("job"));
        let polls = server.watch(is_acquire);
        let waiter = enqueue(&server, &once.with_ttl(SHORT_TTL), call);
        // A second poll proves that the reply to the first one has arrived.
        assert!(polls.wait_hits(2, TIMEOUT));
        server.proxy.partition();
        run.fail(1)?;
        thread::sleep(LONG_OUTAGE);
        server.proxy.refuse(false);
        assert!(join_thread(waiter)?);
        Ok(())
    }

    #[test]
    fn before_first_contact_is_outlasted_only_with_a_schedule() -> TestResult {
        let (server, once) = setup_job();
        let once = once.with_ttl(SHORT_TTL);
        let scheduled = between(&once, now(), now() + HOUR);
        server.proxy.partition();
        let waiter = thread::spawn(move || call(&scheduled));
        let start = Instant::now();
        assert_err(once.begin(), Unavailable);
        thread::sleep(LONG_OUTAGE.saturating_sub(start.elapsed()));
        server.proxy.refuse(false);
        assert!(join_thread(waiter)?);
        Ok(())
    }

    #[test]
    fn ends_a_wait_at_its_timeout_or_the_next_occurrence() {
        let (server, once) = setup_job();
        server.server.kill().unwrap();
        let hourly = between(&once, now(), now() + HOUR);
        let start = Instant::now();
        assert_err(hourly.try_begin(), Unavailable);
        assert_err(hourly.try_begin_for(ms(300)), Unavailable);
        let next = now() + ms(300);
        assert_err(between(&once, next - HOUR, next).begin(), Unavailable);
        assert!(now() >= next && start.elapsed() < TIMEOUT);
    }

    #[test]
    fn as_the_job_ends_does_not_repeat_it() -> TestResult {
        for fault in [
            Action::DisconnectBeforeRequest,
            Action::DisconnectBeforeReply,
            Action::DropRequest,
        ] {
            let (server, once) = setup_job();
            let faults = if matches!(fault, Action::DropRequest) {
                1
            } else {
                5
            };
            let rule = server.proxy.rule(is_release, fault, Times::N(faults));
            assert!(call(&once)?);
            assert_eq!(rule.hits(), faults);
            assert_eq!(outcomes(&once), [Succeeded]);
        }
        Ok(())
    }

    #[test]
    fn fails_a_completion_after_one_ttl_and_leaves_it_to_the_background() -> TestResult {
        let (server, client) = setup();
        let once = client.once("job").with_ttl(SHORT_TTL);
        let run = begin(&once);
        server.proxy.partition();
        let (elapsed, result) = timed(|| run.complete());
        assert_in_time(elapsed, SHORT_TTL, "the completion");
        assert!(assert_err(result, Unavailable).is_indeterminate());
        server.proxy.refuse(false);
        assert!(client.flush(TIMEOUT) && once.is_completed()?);
        Ok(())
    }
}

mod late_completion {
    use super::*;

    /// Begins a run, and lets its lease expire on the client and on the server.
    fn begin_and_expire(server: &ProxiedServer, client: &Client, once: &Once) -> OnceRun {
        let run = begin(once);
        suspend(client, HOUR);
        assert!(!run.is_held());
        server.query::<()>("PEXPIRE {job}:lh:once 0");
        run
    }

    #[test]
    fn is_accepted_if_nobody_has_acquired_since() -> TestResult {
        for limit in [
            LockOptions::ttl,
            LockOptions::fixed_lease,
            LockOptions::max_hold,
        ] {
            let (server, client) = setup();
            let once = client
                .once("job")
                .with_options(limit(LockOptions::new(), secs(60)));
            begin_and_expire(&server, &client, &once).complete_with("42")?;
            assert_eq!(get_or_init(&once, "again").value(), b"42");
            assert_eq!(outcomes(&once), [Succeeded]);
            assert_eq!(once.inspect()?.predecessor, Predecessor::Clean);
        }
        Ok(())
    }

    #[test]
    fn is_accepted_after_an_eviction() -> TestResult {
        let (server, once) = setup_job();
        let run = begin(&once);
        server.query::<()>("DEL {job}:lh:once");
        assert_err(run.verify(), Lost);
        run.complete()?;
        assert!(!call(&once)?);
        Ok(())
    }

    #[test]
    fn is_rejected_once_another_run_has_begun() -> TestResult {
        let (server, client) = setup();
        let late = begin_and_expire(&server, &client, &client.once("job"));
        let once = server.direct_client().once("job");
        let next = on_other_thread(|| begin(&once).into_owned());
        assert_lost(late.complete(), LossReason::Expired);
        assert_eq!(outcomes(&once), [Running, Abandoned]);
        assert!(!once.is_completed()?);
        Ok(next.verify()?)
    }
}

mod retention {
    use super::*;

    #[test]
    fn starts_at_completion() -> TestResult {
        let (_server, client) = setup();
        let once = client.once("job").with_ttl(WEEK).with_retention(HOUR);
        let run = begin(&once);
        suspend(&client, HOUR / 2);
        run.complete()?;
        assert!((HOUR - TIMEOUT..=HOUR).contains(&once.get()?.unwrap().expires_in()));
        Ok(())
    }

    /// ShedLock#1502.
    #[test]
    fn waiters_accept_an_expired_completion_but_not_an_expired_value() -> TestResult {
        let skips_the_job = |once: &Once| assert!(!call(once).unwrap());
        let recomputes = |once: &Once| assert_eq!(get_or_init(once, "new").value(), b"new");
        for waiter in [skips_the_job, recomputes] {
            let (server, once) = setup_job();
            let direct = server.direct_client().once("job").with_retention(ms(50));
            let run = begin(&direct);
            let queue = [(); 2].map(|()| enqueue(&server, &once, waiter));
            // A second poll proves that the reply to the first one has arrived.
            for owner in server.query::<Vec<Vec<u8>>>("ZRANGE {job}:lh:once:queue 0 -1") {
                let polls = server.watch(move |request| request.args.contains(&owner));
                assert!(polls.wait_hit(TIMEOUT));
            }
            server.proxy.partition();
            run.complete_with("old")?;
            eventually("the retention ends", || !direct.is_completed().unwrap());
            server.proxy.refuse(false);
            queue.into_iter().for_each(join_thread);
        }
        Ok(())
    }

    #[test]
    fn waiter_ignores_a_completion_that_expired_before_it_queued() -> TestResult {
        let (server, once) = setup_job();
        assert!(call(&once.clone().with_retention(ms(50)))?);
        eventually("the retention ends", || !once.is_completed().unwrap());
        let run = begin(&once);
        let waiter = enqueue(&server, &once, call);
        drop(run);
        assert!(join_thread(waiter)?);
        Ok(())
    }
}

mod value {
    use super::*;

    #[test]
    fn is_binary_and_at_most_one_mebibyte() -> TestResult {
        let server = Server::start()?;
        let once = server.client().once("job");
        let largest = Vec::from_iter(0..=u8::MAX).repeat(4096);
        let too_large = vec![0; largest.len() + 1];
        assert_err(begin(&once).complete_with(too_large), InvalidOptions);
        begin(&once).complete_with(&largest)?;
        assert!(once.get()?.unwrap().value() == largest);
        Ok(())
    }

    #[test]
    fn is_refreshed_once_when_ten_callers_invalidate_it() {
        let (server, once) = setup_job();
        let (stale, refreshes) = (get_or_init(&once, "stale"), AtomicUsize::new(0));
        for_each(0..10, |_| {
            let once = server.direct_client().once("job");
            once.invalidate(&stale).unwrap();
            let fresh = once.get_or_try_init(|_| {
                refreshes.fetch_add(1, Ordering::SeqCst);
                Ok::<_, Error>("fresh")
            });
            assert_eq!(fresh.unwrap().value(), b"fresh");
        });
        assert_eq!(refreshes.into_inner(), 1);
        assert!(!once.invalidate(&stale).unwrap());
    }

    #[test]
    fn is_not_restored_by_a_duplicate_completion() -> TestResult {
        let (server, once) = setup_job();
        let disconnect = server.proxy.once(is_release, Action::DisconnectBeforeReply);
        assert!(once.invalidate(&get_or_init(&once, "stale"))?);
        assert_eq!(disconnect.hits(), 1);
        server.replay(&server.last_request("release"));
        assert!(once.get()?.is_none());
        assert_eq!(outcomes(&once), [Succeeded]);
        Ok(())
    }

    #[test]
    fn is_stored_read_and_invalidated_when_out_of_memory() -> TestResult {
        let server = ProxiedServer::with_args(LOW_MEMORY_ARGS);
        let once = server.client().once("job");
        let run = begin(&once);
        exhaust_memory(&mut server.connection());
        run.complete_with("42")?;
        let stored = get_or_init(&once, "other");
        assert_eq!(stored.value(), b"42");
        assert_eq!(once.inspect()?.state, LockState::Completed);
        assert!(once.invalidate(&stored)?);
        assert_err(once.try_begin(), OutOfMemory);
        assert_eq!(outcomes(&once), [Succeeded]);
        Ok(())
    }

    #[test]
    fn is_not_served_to_a_later_occurrence() -> TestResult {
        let ((_server, once), now) = (setup_job(), now());
        let earlier = between(&once, now - HOUR, now);
        let later = between(&once, now, now + HOUR);
        assert!(later.invalidate(&get_or_init(&later, "stale"))?);
        assert_eq!(get_or_init(&earlier, "earlier").value(), b"earlier");
        assert!(later.is_completed()?);
        assert_eq!(get_or_init(&later, "later").value(), b"later");
        Ok(())
    }
}

mod schedule {
    use super::*;

    /// celery-once#110.
    #[test]
    fn late_rerun_does_not_suppress_the_next_occurrence() -> TestResult {
        let ((_server, once), now) = (setup_job(), now());
        let yesterday = between(&once, now - 24 * HOUR, now);
        let today = between(&once, now, now + 24 * HOUR);
        begin(&yesterday).fail(1)?;
        assert!(call(&yesterday)?);
        assert!(!today.is_completed()? && today.get()?.is_none());
        assert_eq!([call(&today)?, call(&today)?], [true, false]);
        assert!(today.forget()?);
        assert!(call(&today)?);
        Ok(())
    }

    #[test]
    fn occurrences_share_one_lock_and_a_completion_covers_earlier_ones() {
        let ((server, once), now) = (setup_job(), now());
        let at = |time| between(&once, time, now + HOUR);
        let run = begin(&at(now));
        let queue = [now - ms(1), now, now + ms(1)].map(|time| enqueue(&server, &at(time), call));
        run.complete().unwrap();
        let ran = queue.map(|waiter| join_thread(waiter).unwrap());
        assert_eq!((ran, waiters(&server)), ([false, false, true], 0));
    }

    #[test]
    fn period_and_offset_select_the_occurrence() {
        let ((_server, once), before) = (setup_job(), now());
        let run = begin(&once.every_with_offset(HOUR, ms(7)));
        let time = run.occurrence().unwrap();
        assert!(before - HOUR < time && time <= now());
        let since_epoch = time.duration_since(UNIX_EPOCH).unwrap();
        assert_eq!(since_epoch.as_millis() % HOUR.as_millis(), 7);
    }

    /// Some servers format round Lua numbers in scientific notation.
    #[test]
    fn round_occurrence_is_stored_exactly() -> TestResult {
        let (_server, once) = setup_job();
        let time = UNIX_EPOCH + secs(1_700_000_000);
        let once = between(&once, time, now() + HOUR);
        assert!(call(&once)?);
        assert_eq!(once.get()?.unwrap().occurrence(), Some(time));
        Ok(())
    }

    #[test]
    fn occurrence_outlives_its_value() -> TestResult {
        let (server, once) = setup_job();
        let once = once.with_retention(ms(50));
        let monthly = between(&once, now(), now() + 4 * WEEK);
        let mut run = begin(&monthly);
        run.set_lifetime(ms(50))?;
        run.complete()?;
        eventually("the value expires", || monthly.get().unwrap().is_none());
        assert!(!call(&monthly)?);
        for key in ["{job}:lh:once:completion", "{job}:lh:once:history"] {
            assert!(server.ttl(key).abs_diff(5 * WEEK) < secs(120), "{key}");
        }
        Ok(())
    }

    #[test]
    fn omitting_the_schedule_is_an_error_until_the_job_is_forgotten() -> TestResult {
        let ((server, once), now) = (setup_job(), now());
        let run = begin(&between(&once, now - 24 * HOUR, now));
        let waiter = enqueue(&server, &once, call);
        run.complete()?;
        assert_err(join_thread(waiter), InvalidOptions);
        assert_eq!(waiters(&server), 0);

        begin(&between(&once, now, now + 24 * HOUR)).fail(1)?;
        assert_err(call(&once), InvalidOptions);
        assert_err(
            once.get_or_try_init(|_| Result::Ok("value")),
            InvalidOptions,
        );
        assert!(once.forget()?);
        assert!(call(&once)?);
        Ok(())
    }

    #[test]
    fn waiter_gives_up_when_the_next_occurrence_is_due() {
        let (server, once) = setup_job();
        let _run = begin(&once).into_owned();
        let next = now() + ms(300);
        assert_err(call(&between(&once, next - HOUR, next)), Missed);
        assert!(now() >= next);
        let late = between(&once, next - HOUR, now() + ms(300));
        assert_err(late.try_begin_for(secs(5)), Missed);
        eventually("the waiter is dequeued", || waiters(&server) == 0);
        let once = between(&once, next, next + HOUR);
        assert_times_out(|timeout| once.try_begin_for(timeout));
        assert_err(once.try_begin(), WouldBlock);
        assert_eq!(outcomes(&once), [Running]);
    }

    #[test]
    fn does_not_cut_a_request_short() {
        let (server, once) = setup_job();
        server.proxy.always(is_acquire, Action::DelayReply(ms(300)));
        assert!(call(&between(&once, now() - HOUR, now() + ms(100))).unwrap());
    }

    #[test]
    fn does_not_hide_a_deadlock() {
        let (_server, once) = setup_job();
        let once = between(&once, now(), now() + TIMEOUT);
        let _run = begin(&once);
        assert_err(once.begin(), Deadlock);
    }

    #[test]
    fn tolerates_one_minute_of_clock_skew() -> TestResult {
        let (server, once) = setup_job();
        let ahead = |skew| call(&between(&once, now() + secs(skew), now() + HOUR));
        let behind = |skew| call(&between(&once, now() - HOUR, now() - secs(skew)));
        assert_err(ahead(70), InvalidOptions);
        assert_err(behind(61), Missed);
        assert_eq!(server.query::<u32>("DBSIZE"), 0);
        assert!(behind(50)? && ahead(60)?);
        assert!(!behind(61)?, "a completed occurrence is not missed");
        Ok(())
    }
}

mod history {
    use super::*;

    const KEY: &str = "{job}:lh:once:history";

    fn failed(exit_code: Option<i32>) -> AttemptOutcome {
        Failed { exit_code }
    }

    /// ShedLock#4.
    #[test]
    fn records_every_outcome_and_expires() -> TestResult {
        let ((server, once), time) = (setup_job(), now());
        let once = between(&once, time, time + HOUR);
        let mut expected = Vec::new();
        let mut assert_recorded = |outcome| {
            expected.insert(0, outcome);
            assert_eq!(outcomes(&once), expected);
            assert_eq!(keys_without_ttl(&mut server.connection()), [""; 0]);
            assert!(server.ttl(KEY).abs_diff(WEEK + HOUR) < secs(120));
        };
        let revoked = begin(&once);
        assert!(once.force_unlock()?);
        assert_err(revoked.complete(), Lost);
        assert_recorded(Abandoned);

        begin(&once).fail(-3)?;
        assert_recorded(failed(Some(-3)));

        let result: TestResult<Option<()>> = once.call_once(|_| Err("job failed".into()));
        assert_eq!(result.unwrap_err().to_string(), "job failed");
        assert_recorded(failed(None));

        let panics = || once.call_once::<(), Error>(|_| resume_unwind(Box::new(())));
        catch_unwind(AssertUnwindSafe(panics)).unwrap_err();
        assert_recorded(failed(None));

        let run = begin(&once);
        let runner = once.inspect()?.holders.remove(0);
        thread::sleep(ms(20));
        run.complete()?;
        assert_recorded(Succeeded);
        let last = once.history()?.remove(0);
        assert_eq!((last.occurrence, last.runner), (Some(time), runner));
        assert!((ms(20)..=time.elapsed()?).contains(&last.duration.unwrap()));
        Ok(())
    }

    #[test]
    fn keeps_twenty_attempts_despite_retries_and_rollbacks() -> TestResult {
        let (server, once) = setup_job();
        (0..30).try_for_each(|code| begin(&once).fail(code))?;
        let expected: Vec<_> = (10..30).rev().map(Some).map(failed).collect();
        assert_eq!(outcomes(&once), expected);

        let disconnect = server.proxy.once(is_acquire, Action::DisconnectBeforeReply);
        let run = begin(&once);
        server.replay(&server.last_request("acquire"));
        run.rollback()?;
        assert_eq!(disconnect.hits(), 1);
        assert_eq!(outcomes(&once), expected);
        assert_eq!(server.query::<u32>(&format!("HLEN {KEY}")), 20);
        Ok(())
    }
}
