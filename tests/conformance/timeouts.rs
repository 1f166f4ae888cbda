//! A timed wait ends with the right error, and never before its timeout.
//!
//! `acquisition.rs` covers a wait in the server's queue, for every lock type and method. How soon
//! after the timeout a wait ends is decided in `src/raw/acquire`, whose unit tests need no clock.

use crate::conformance::fixture::*;

/// Shorter than any poll interval.
const SHORT_WAIT: Duration = ms(40);

/// Asserts that `acquire` fails with `kind`, but not before `timeout`.
#[track_caller]
fn assert_gives_up(
    kind: ErrorKind,
    timeout: Duration,
    acquire: impl FnOnce(Duration) -> Result<()> + Send + 'static,
) {
    let waiter = thread::spawn(move || timed(|| acquire(timeout)));
    eventually("the wait ends", || waiter.is_finished());
    let (elapsed, result) = join_thread(waiter);
    let error = assert_err(result, kind);
    assert!(elapsed >= timeout, "gave up after {elapsed:?}: {error}");
}

#[apply(standalone_mutex)]
fn wait_behind_a_thread_of_the_same_client_times_out(env: Env) {
    let _holder = env.lock.hold_in_background();
    let lock = env.lock.clone();
    assert_gives_up(TimedOut, SHORT_WAIT, move |timeout| {
        lock.try_lock_for(timeout).map(drop)
    });
}

#[apply(standalone_mutex)]
#[ignore = "long level"]
fn wait_on_an_unresponsive_server_reports_an_outage(env: Env) {
    // Only the caller's timeout can end a request before the test gives up.
    let client = client_with_long_timeouts(env.builder());
    env.proxy().black_hole(true);
    for kind in LockType::ALL {
        let lock = kind.of(&client, "job").with_ttl(secs(3600));
        assert_gives_up(Unavailable, SHORT_WAIT, move |timeout| {
            lock.try_lock_for(timeout).map(drop)
        });
    }
}

#[rstest]
#[case::standalone(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::cluster(Env::start::<Cluster>(LockType::Mutex))]
#[ignore = "long level"]
#[case::redlock(Env::start::<Redlock>(LockType::Mutex))]
fn multi_mutex_times_out(#[case] env: Env) {
    let _holder = env.rival.hold_in_background();
    let multi = env.client.multi_mutex(["free", "job"]);
    // Long enough for a reply, without which the error would report an outage.
    assert_gives_up(TimedOut, secs(3), move |timeout| {
        multi.try_lock_for(timeout).map(drop)
    });
    eventually("the first lock is rolled back", || env.is_free("free"));
}

#[apply(each_type_and_topology)]
fn outage_is_not_reported_as_contention(env: Env) -> TestResult {
    let client = env.builder().io_timeout(secs(1)).build()?;
    let lock = env.kind.of(&client, "job");
    env.proxy().black_hole(true);
    for wait in [Wait::immediate(), Duration::ZERO.into(), ms(200).into()] {
        let threads = [(); 8].map(|()| Contender::with(&lock, AcquireMethod::With(wait.clone())));
        for thread in threads {
            assert_err(thread.join(), env.outage);
        }
    }
    Ok(())
}

#[apply(standalone_mutex)]
fn wait_behind_an_unanswered_request_ends_with_an_attempt_of_its_own(env: Env) {
    let request = env.proxy().once(is_acquire, Action::DropRequest);
    let lock = env.named("job").with_ttl(secs(3600));
    let head = Contender::with(&lock, AcquireMethod::Blocking);
    assert!(request.wait_hit(TIMEOUT));
    contend_for(&lock, SHORT_WAIT).unwrap();
    env.proxy().disconnect_all();
    head.join().unwrap();
}

/// The server is slow for the first thread's timeout, but not for the I/O timeout.
#[apply(standalone_mutex)]
fn timeout_of_one_thread_does_not_fail_the_attempt_of_another(env: Env) -> TestResult {
    let client = client_with_long_timeouts(env.builder());
    let lock = env.kind.of(&client, "job");
    let request = env.proxy().once(is_acquire, Action::DropRequest);
    let hurried = Contender::with(&lock, AcquireMethod::With(secs(1).into()));
    assert!(request.wait_hit(TIMEOUT));
    lock.try_lock()?.unlock()?;
    assert_err(hurried.join(), Unavailable);
    Ok(())
}

#[apply(standalone_mutex)]
fn one_of_several_simultaneous_attempts_gets_a_free_mutex(env: Env) -> TestResult {
    env.lock.lock()?.unlock()?;
    env.proxy().always(is_acquire, Action::DelayReply(ms(200)));
    let all_have_tried = Barrier::new(8);
    let refusals = AtomicUsize::new(0);
    for_each(0..8, |_| {
        let result = env.lock.try_lock();
        all_have_tried.wait();
        if result.is_err() {
            assert_err(result, WouldBlock);
            refusals.fetch_add(1, Ordering::SeqCst);
        }
    });
    assert_eq!(refusals.into_inner(), 7);
    Ok(())
}

#[apply(each_type_and_topology)]
fn timed_wait_for_a_lock_of_the_same_thread_times_out(env: Env) -> TestResult {
    // Clients recognize each other's locks only if they use the same address.
    let other = client_with_long_timeouts(env.builder());
    let _guard = env.kind.conflicting().of(&other, "job").lock()?;
    for timeout in [Duration::ZERO, secs(2)] {
        let (elapsed, result) = timed(|| env.lock.try_lock_for(timeout));
        assert_err(result, TimedOut);
        assert!(elapsed >= timeout, "gave up after {elapsed:?}");
    }
    Ok(())
}

/// The last request of a call gets only the time that is left, which means nothing to the user.
#[apply(each_type_and_topology)]
fn outage_at_the_timeout_names_that_timeout(env: Env) {
    env.proxy().black_hole(true);
    let error = assert_err(env.lock.try_lock_for(ms(200)), env.outage).to_string();
    assert!(error.contains("the call's timeout of 200.0ms"), "{error}");
}
