//! Lock names, options and semaphore limits.

use crate::conformance::fixture::*;

/// See <https://github.com/phpredis/phpredis/issues/640> and
/// <https://github.com/ionelmc/python-redis-lock/issues/73>.
#[apply(standalone_locks)]
fn invalid_names_and_options_are_rejected_without_io(env: Env) {
    for name in ["", "a}b", "{}x", "x:lh:y", &"x".repeat(1025)] {
        let lock = env.named(name);
        for method in all_methods() {
            let error = assert_err(lock.acquire(method), InvalidName);
            assert!(!error.is_retryable(), "{error:?}");
        }
        assert_err(lock.inspect(), InvalidName);
        assert_err(lock.is_locked(), InvalidName);
        assert_err(lock.force_unlock(), InvalidName);
    }
    let lock = || env.named("job");
    let assert_rejected = |lock: AnyLock| {
        for method in all_methods() {
            let error = assert_err(lock.acquire(method), InvalidOptions);
            assert_eq!(error.name(), Some("job"));
        }
    };
    assert_rejected(lock().with_options(fixed_lease(secs(1)).max_hold(secs(1))));
    let limited = lock().with_options(max_hold(secs(1)));
    assert_rejected(limited.with_options(fixed_lease(secs(1))));
    if matches!(env.kind.lock_kind(), LockKind::Job | LockKind::SharedValue) {
        assert_rejected(lock().with_options(hold_at_least(secs(1))));
    }
    for duration in [Duration::ZERO, ms(49), secs(366 * 86_400), Duration::MAX] {
        assert_rejected(lock().with_ttl(duration));
        assert_rejected(lock().with_options(fixed_lease(duration)));
        assert_rejected(lock().with_options(max_hold(duration)));
    }
    assert_eq!(env.proxy().connections_total(), 0);
    assert_eq!(entries(&env.client), 0);
    assert_eq!(env.client.metrics().acquired, 0);
}

#[apply(standalone_locks)]
fn unusual_names_are_accepted(env: Env) -> TestResult {
    let names = " |a b\r\n$1\r\n*0\u{1f}|{x}y|a{b|a{b}c}d|日本 🦀|%s%n\\\"'|-1";
    for name in names.split('|').chain([&*"x".repeat(1024)]) {
        let guard = env.named(name).lock()?;
        assert_eq!(guard.name(), name);
        let is_mutex = env.kind.lock_kind() == LockKind::Mutex;
        assert_eq!(exists(&mut env.connection(), name), is_mutex, "{name:?}");
        let rival = env.rival.kind.of(&env.direct, name);
        let waiter = Contender::spawn(&rival);
        eventually("the thread waits", || rival.waiters() == 1);
        guard.unlock()?;
        waiter.join()?;
    }
    Ok(())
}

#[test]
fn standalone_semaphore_rejects_impossible_permit_counts() -> TestResult {
    let server = Server::start()?;
    let [zero, three, eight] = [0, 3, 8].map(|limit| server.client().semaphore("job", limit));
    assert_err(zero.acquire(), InvalidOptions);
    assert_err(zero.try_acquire(), InvalidOptions);
    assert_err(zero.acquire_many(0), InvalidOptions);
    for count in [0, 4, u32::MAX] {
        // The timed call comes first, so that a wait fails the test instead of hanging it.
        assert_err(three.acquire_many_with(count, TIMEOUT), InvalidOptions);
        assert_err(three.acquire_many(count), InvalidOptions);
        assert_err(three.try_acquire_many(count), InvalidOptions);
    }
    let all = three.acquire_many(3)?;
    assert_eq!((all.permits(), three.available_permits()?), (3, 0));
    assert_err(three.try_acquire(), WouldBlock);
    all.release()?;
    assert_eq!(three.available_permits()?, 3);
    assert_eq!(eight.available_permits()?, 8);
    Ok(())
}
