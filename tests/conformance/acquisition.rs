//! Mutual exclusion, timeouts, cancellation and fencing tokens.

use std::time::UNIX_EPOCH;

use leasehold::BusyAsNone;

use crate::conformance::fixture::*;

/// See <https://github.com/redis/redis-py/issues/621>.
#[apply(all_combinations)]
fn clients_exclude_each_other(env: Env) -> TestResult {
    for (first, second) in [(&env.lock, &env.rival), (&env.rival, &env.lock)] {
        let guard = first.lock()?;
        assert!(second.is_locked()?);
        let error = assert_err(try_contend(second), WouldBlock);
        assert_eq!(error.name(), Some("job"));
        guard.verify()?;
        guard.unlock()?;
        assert!(!second.is_locked()? && env.is_free("job"));
        try_contend(second)?;
    }
    let is_occupied = AtomicBool::new(false);
    for_each([&env.lock, &env.rival], |lock| {
        for _ in 0..20 {
            let guard = lock.try_lock_for(TIMEOUT).unwrap();
            assert!(!is_occupied.swap(true, Ordering::SeqCst));
            thread::sleep(ms(1));
            is_occupied.store(false, Ordering::SeqCst);
            guard.unlock().unwrap();
        }
    });
    Ok(())
}

#[apply(standalone_locks)]
fn local_conflict_does_not_blame_another_client(env: Env) -> TestResult {
    let _guard = env.kind.of(&env.direct, "job").lock()?;
    let error = assert_err(try_contend(&env.rival), WouldBlock);
    assert!(error.is_busy(), "{error:?}");
    assert!(!error.to_string().contains("another client"), "{error}");
    Ok(())
}

#[test]
fn standalone_rw_lock_conflict_names_the_current_thread() -> TestResult {
    let server = Server::start()?;
    let lock = server.client().rw_lock("job");
    let _writer = lock.write()?;
    for error in [lock.try_read().unwrap_err(), lock.try_write().unwrap_err()] {
        assert!(error.to_string().contains("current thread"), "{error}");
    }
    Ok(())
}

fn assert_no_waiter_remains(env: &Env, holder: AnyGuard) -> TestResult {
    eventually("the queue is empty", || env.rival.waiters() == 0);
    holder.verify()?;
    holder.unlock()?;
    assert!(env.is_free("job"), "granted to a departed waiter");
    try_contend(&env.lock)?;
    assert_eq!(env.client.metrics().acquired, 1);
    Ok(())
}

/// The timeout spans several polls, each of which restarted it in python-redis-lock.
#[apply(each_type_and_topology)]
fn timed_wait_ends_at_its_deadline(env: Env) -> TestResult {
    let timeout = secs(3);
    let holder = env.rival.lock()?;
    let capped = client_with_long_timeouts(env.builder().max_wait(timeout));
    let start = Instant::now();
    let mut waits = vec![(AcquireMethod::Blocking, &capped)];
    waits.extend(timed_methods(timeout).map(|method| (method, &env.client)));
    for_each(waits, |(method, client)| {
        let (_, result) = timed(|| env.kind.of(client, "job").acquire(method));
        assert_in_time(start.elapsed(), timeout, "the wait");
        assert_eq!(result.as_ref().unwrap_err().kind(), TimedOut);
        assert!(result.busy_as_none().unwrap().is_none());
    });
    assert_eq!((entries(&env.client), entries(&capped)), (0, 0));
    assert_no_waiter_remains(&env, holder)
}

#[apply(all_combinations)]
fn cancellation_ends_current_and_future_waits(env: Env) -> TestResult {
    let holder = env.rival.lock()?;
    let (per_client, per_wait) = (CancellationToken::new(), CancellationToken::new());
    let cancellable = env.builder().cancelled_by(&per_client).build()?;
    let wait = Wait::default().cancelled_by(&per_wait);
    for (token, client, method) in [
        (per_client, &cancellable, AcquireMethod::Blocking),
        (per_wait, &env.client, AcquireMethod::With(wait)),
    ] {
        let lock = env.kind.of(client, "job");
        let waiter = Contender::with(&lock, method.clone());
        env.wait_until_blocked();
        token.cancel();
        assert_err(waiter.join(), Cancelled);
        eventually("the queue is empty", || env.rival.waiters() == 0);
        assert_err(env.kind.of(client, "free").acquire(method), Cancelled);
        assert_eq!((env.calls("acquire", "free"), entries(client)), (0, 0));
    }
    assert_no_waiter_remains(&env, holder)
}

#[apply(each_type_and_topology)]
fn fencing_tokens_increase_across_clients_and_threads(env: Env) -> TestResult {
    let mut tokens = Vec::new();
    for client in [&env.client, &env.direct].repeat(2) {
        for kind in [env.kind, env.kind.conflicting()] {
            let lock = kind.of(client, "job");
            tokens.push(lock.lock()?.fencing_token());
            tokens.push(contend_for(&lock, TIMEOUT)?.fencing_token());
        }
    }
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert_eq!(env.lock.inspect()?.fencing_token, tokens.pop());
    Ok(())
}

#[test]
#[ignore = "long level"]
fn standalone_fencing_tokens_increase_despite_data_loss() {
    for_each(LockType::ALL, |kind| lose_data(kind).unwrap());
}

fn lose_data(kind: LockType) -> TestResult {
    let server = Server::start()?;
    let key = kind.key("job");
    let record = match kind.lock_kind() {
        LockKind::Mutex => "{job}:lh".to_owned(),
        _ => format!("{key}:record"),
    };
    // A new client each time, so that only the server can remember a token.
    let lock = || kind.of(&server.client(), "job");
    let mut tokens = Vec::new();
    let mut acquire = |lock: AnyLock| lock.lock().inspect(|g| tokens.push(g.fencing_token()));

    lose(&acquire(lock())?.lease());
    let expiring = acquire(lock().with_options(fixed_lease(secs(1))))?;
    eventually("the lease expires", || !lock().is_locked().unwrap());
    drop(expiring);
    assert!(acquire(lock()).and_then(|_guard| lock().force_unlock())?);
    acquire(lock()).map(|_guard| server.query::<()>(&format!("DEL {key}")))?;
    for command in [&format!("DEL {record}"), "FLUSHALL"] {
        acquire(lock())?.unlock()?;
        assert!(server.query::<bool>(command));
        assert!(acquire(lock()).map(|_guard| server.query::<bool>(command))?);
    }
    acquire(lock())?.unlock()?;
    server.restart()?;
    let future = acquire(lock())?.fencing_token().get() + 3_600_000_000;
    // Equivalent to setting the server's clock back by an hour.
    server.query::<()>(&format!("HSET {record} fencing {future}"));
    assert!(acquire(lock())?.fencing_token().get() > future);
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    Ok(())
}

#[apply(standalone_locks)]
fn fencing_token_is_the_server_time_in_microseconds(env: Env) -> TestResult {
    let before: (u64, u64) = env.query("TIME");
    let guard = env.lock.lock()?;
    let token = guard.fencing_token().get();
    let time = (token / 1_000_000, token % 1_000_000);
    assert!(before < time && time < env.query("TIME"));
    let since = env.lock.inspect()?.holders[0].since;
    assert_eq!(since, UNIX_EPOCH + Duration::from_micros(token));
    Ok(())
}
