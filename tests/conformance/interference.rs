//! Other threads and earlier stalls neither delay a call nor fail it.

use std::assert_matches;

use leasehold::telemetry::EventKind;
use test_support::Action::*;

use crate::conformance::fixture::*;

#[template]
#[rstest]
#[case::standalone(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::sentinel(Env::start::<Sentinel>(LockType::Mutex))]
#[ignore = "long level"]
#[case::cluster(Env::start::<Cluster>(LockType::Mutex))]
#[ignore = "long level"]
#[case::redlock(Env::start::<Redlock>(LockType::Mutex))]
fn each_topology(#[case] env: Env) {}

#[apply(each_type_and_topology)]
fn try_lock_does_not_wait_for_the_attempts_of_other_threads(env: Env) -> TestResult {
    let builder = env.builder().io_timeout(secs(1)).connect_timeout(secs(1));
    let lock = env.kind.of(&builder.build()?, "job");
    lock.lock()?.unlock()?;
    env.proxy().black_hole(true);

    let finished = AtomicBool::new(false);
    let attempts = AtomicUsize::new(0);
    let start = Instant::now();
    let (elapsed, error) = thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !finished.load(Ordering::SeqCst) && start.elapsed() < TIMEOUT {
                    assert_err(lock.try_lock_for(ms(500)), env.outage);
                    attempts.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
        eventually("the others are looping", || {
            attempts.load(Ordering::SeqCst) >= 4
        });
        let outcome = timed(|| error_kind(lock.try_lock()));
        finished.store(true, Ordering::SeqCst);
        outcome
    });
    let limit = ms(2500);
    assert_within(elapsed, limit, "try_lock");
    assert_eq!(error, Some(env.outage));
    Ok(())
}

#[apply(each_type_and_topology)]
fn try_lock_does_not_repeat_the_error_of_another_thread(env: Env) -> TestResult {
    let has_failed = CancellationToken::new();
    let failed = has_failed.clone();
    let builder = env.builder().observer(move |event| {
        if matches!(event.kind(), EventKind::AcquireRetrying { .. }) {
            failed.cancel();
        }
    });
    let client = client_with_long_timeouts(builder);
    let lock = env.kind.of(&client, "job");
    lock.lock()?.unlock()?;

    env.proxy().partition();
    let waiter = Contender::with(&lock, AcquireMethod::Blocking);
    assert!(has_failed.wait_timeout(TIMEOUT));
    env.proxy().refuse(false);
    eventually("the outage has ended", || lock.is_locked().is_ok());

    // The waiter is usually still backing off, but may already hold the lock.
    let error = error_kind(lock.try_lock());
    assert_matches!(error, None | Some(WouldBlock), "{error:?}");
    waiter.join()?;
    Ok(())
}

#[apply(each_type_and_topology)]
#[ignore = "long level"]
fn slow_replies_do_not_extend_a_later_timeout(env: Env) -> TestResult {
    let lock = env.lock.clone().with_ttl(secs(60));
    lock.lock()?.unlock()?;
    // The acquire and the release are the two slow replies in a row.
    env.proxy().set_latency(ms(1800));
    lock.lock()?.unlock()?;
    env.proxy().black_hole(true);
    let timeout = ms(50);
    let result = within(timeout + secs(1), || lock.try_lock_for(timeout));
    assert_err(result, env.outage);
    Ok(())
}

/// Runs `work` in a loop on 24 threads, through stalls that are too long only for the two other
/// threads, which keep acquiring and renewing locks with a TTL of one second.
fn work_beside_a_short_ttl(env: &Env, work: impl Fn(&Client, &str) -> Result<()> + Sync) {
    // Most requests share a socket if the pool is small.
    let client = client_with_long_timeouts(env.builder().pool_size(1));
    work(&client, "warm-up").unwrap();
    let finished = CancellationToken::new();
    let (client, finished) = (&client, &finished);
    thread::scope(|scope| {
        for (name, hold) in [("acquired", ms(0)), ("renewed", secs(1))] {
            scope.spawn(move || {
                let mutex = client.mutex(name).with_ttl(secs(1));
                while !finished.wait_timeout(ms(20)) {
                    if let Ok(guard) = mutex.try_lock() {
                        let _ = guard.lease().ended().recv_timeout(hold);
                    }
                }
            });
        }
        scope.spawn(|| {
            for _ in 0..4 {
                thread::sleep(ms(200));
                env.proxy().black_hole(true);
                thread::sleep(ms(600));
                env.proxy().black_hole(false);
            }
            finished.cancel();
        });
        for_each(0..24, |worker| {
            while !finished.wait_timeout(ms(10)) {
                work(client, &format!("job-{worker}")).unwrap();
            }
        });
    });
}

#[apply(each_topology)]
#[ignore = "long level"]
fn short_ttl_does_not_fail_the_calls_of_other_threads(env: Env) {
    work_beside_a_short_ttl(&env, |client, name| {
        let guard = client.mutex(name).try_lock()?;
        guard.lease().verify()?;
        guard.unlock()
    });
}

#[apply(each_topology)]
#[ignore = "long level"]
fn renewals_of_a_short_ttl_do_not_fail_the_extension_of_a_long_lease(env: Env) {
    work_beside_a_short_ttl(&env, |client, name| {
        let mutex = client.mutex(name).with_options(fixed_lease(secs(60)));
        let guard = mutex.lock()?;
        for _ in 0..20 {
            guard.lease().extend(secs(60))?;
            thread::sleep(ms(10));
        }
        guard.unlock()
    });
}

#[apply(each_topology)]
#[ignore = "long level"]
fn leases_survive_a_connection_that_trickles_replies(env: Env) -> TestResult {
    let ttl = secs(6);
    // The proxy serves each connection on a thread of its own. The first connection that carries a
    // renewal delivers five replies a second, and all others are healthy.
    let slow_connection = std::sync::OnceLock::new();
    let is_slow = move |request: &Request| {
        let connection = thread::current().id();
        is_renewal(request) && *slow_connection.get_or_init(|| connection) == connection
    };
    let trickle = env.proxy().always(is_slow, DelayReply(ms(200)));
    let client = env.builder().ttl(ttl).build()?;
    let lock = |i| client.mutex(format!("job-{i}")).lock();
    let guards = (0..50).map(lock).collect::<Result<Vec<_>>>()?;

    // By then, each lease has either been renewed or expired.
    thread::sleep(ttl);
    assert!(trickle.hits() > 1);
    for guard in guards {
        guard.unlock()?;
    }
    Ok(())
}
