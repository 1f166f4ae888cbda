//! Round trips, and leaks of local entries, threads, connections, channels and keys.

use crate::conformance::fixture::*;

#[apply(all_combinations)]
fn uncontended_acquire_and_release_take_one_round_trip_each(env: Env) -> TestResult {
    env.lock.lock()?.unlock()?;
    let traffic = || {
        let requests = env.proxy().commands();
        let names: Vec<_> = requests
            .iter()
            .map(|request| request.script().unwrap_or(request.name()))
            .collect();
        // This is shown only if the test fails.
        println!("the proxy received {names:?}");
        [env.proxy().round_trips(), requests.len()]
    };
    let fixed = env.named("job").with_options(fixed_lease(secs(10)));
    let capped = env.named("job").with_options(max_hold(TIMEOUT));
    let cycle = |lock: &AnyLock, method, unlocks: bool| -> Result<_> {
        env.proxy().reset_counts();
        let guard = lock.acquire(method)?;
        guard.check()?;
        assert!(guard.is_held() && !guard.remaining().is_zero());
        let acquire = traffic();
        assert!(guard.name() == lock.name() && !env.is_free("job"));
        guard.verify()?;

        env.proxy().reset_counts();
        if unlocks {
            guard.unlock()?;
        } else {
            drop(guard);
        }
        assert!(env.is_free("job"));
        Ok([acquire, traffic()])
    };
    // The release of a client's last guard waits for the same replicas as its acquire.
    let expected = [[1, env.commands_per_acquire]; 2];
    let is_refresh = |request: &Request| request.name() == "CLUSTER" || is_survey(request);
    let refreshes = env.proxy().always(is_refresh, Action::DelayReply(ms(0)));
    for lock in [&env.lock, &fixed, &capped] {
        for (i, method) in all_methods().enumerate() {
            // A connection that has been idle for a second costs a `PING`. A cluster's slot map and
            // the number of replicas are refreshed now and then.
            let traffic = repeat_if_missed("neither a `PING` nor a refresh is due", || {
                let refreshed = refreshes.hits();
                let traffic = unless_stalled(ms(100), || {
                    lock.is_locked().unwrap();
                    cycle(lock, method.clone(), i % 2 == 0).unwrap()
                })?;
                (refreshes.hits() == refreshed).then_some(traffic)
            });
            assert_eq!(traffic, expected);
        }
    }
    assert_eq!(env.proxy().connections(), 1);
    Ok(())
}

/// Makes local and remote waiters succeed, a wait time out, and a lease expire.
fn churn(lock: &AnyLock, rival: &AnyLock) -> TestResult<Option<AnyGuard>> {
    let holder = rival.lock()?;
    let waiters = [lock, lock, lock, rival].map(Contender::spawn);
    assert_err_in(contend_for(lock, ms(20)), &[TimedOut, Unavailable, Quorum]);
    holder.unlock()?;
    for waiter in waiters {
        waiter.join()?;
    }
    // Under load, this lease can expire before it is returned.
    let expiring = lock
        .clone()
        .with_options(fixed_lease(ms(50)))
        .try_lock()
        .ok();
    Ok(expiring.inspect(|guard| wait_until_ended(guard)))
}

fn churn_and_drop_clients() -> TestResult {
    let (builder, kind) = child_env();
    let baseline = thread_count();
    let names: usize = recv_line().parse()?;
    let clients = [(); 2].map(|()| builder.clone().ttl(secs(5)).build().unwrap());
    let workers = names.div_ceil(30);
    for_each(0..workers, |worker| {
        for name in (worker..names).step_by(workers).map(|i| format!("job{i}")) {
            let rival = kind.conflicting().of(&clients[1], &name);
            let _expired = churn(&kind.of(&clients[0], &name), &rival).unwrap();
            if workers == 1 {
                eventually("expiry frees its entry", || entries(&clients[0]) == 0);
            }
        }
    });
    for client in &clients {
        eventually("no entry remains", || entries(client) == 0);
    }
    // Per client: three pool threads, the subscriber, the poller and eight watchdogs.
    let limit = baseline.map(|count| count + 2 * (3 + 2 + 8));
    eventually("idle threads exit", || thread_count() <= limit);
    send_line("idle");
    recv_line();
    drop(clients);
    eventually("all threads exit", || thread_count() <= baseline);
    send_line("dropped");
    // Exiting would close leaked connections.
    recv_line();
    Ok(())
}
entry_point!(churn_and_drop_clients);

fn assert_churn_leaves_only_records(env: &Env, names: usize) -> TestResult {
    let mut child = env.spawn(churn_and_drop_clients);
    child.send_line(names.to_string());
    child.wait_for("idle", secs(120));
    let limit = 2 * max_connections(DEFAULT_POOL_SIZE);
    assert!((1..=limit).contains(&env.proxy().connections()));
    child.send_line("drop");
    child.wait_for("dropped", secs(40));
    eventually("connections close", || env.proxy().connections() == 0);
    let channels = || env.query::<Vec<String>>("PUBSUB CHANNELS leasehold:*");
    eventually("channels close", || channels().is_empty());
    for i in 0..names {
        let lock = env.kind.of(&env.direct, &format!("job{i}"));
        eventually("the last lease expires", || !lock.is_locked().unwrap());
        assert_eq!(lock.waiters(), 0);
        lock.try_lock()?.unlock()?;
    }
    // Redlock's restart quarantine marker is permanent.
    env.query::<()>("DEL leasehold:lh:boot");
    let keys: Vec<String> = env.query("KEYS *");
    assert!(keys.iter().all(|key| key.contains(":lh")), "{keys:?}");
    // A `Job` keeps its history in addition to the record.
    let per_lock = if env.kind == LockType::Job { 2 } else { 1 };
    assert_eq!(keys.len(), names * per_lock, "{keys:?}");
    assert_eq!(keys_without_ttl(&mut env.connection()), [""; 0]);
    Ok(())
}

/// See <https://github.com/redisson/redisson/issues/2575>.
#[apply(each_type_and_topology)]
#[ignore = "long level"]
fn dropped_clients_leave_only_expiring_records(env: Env) -> TestResult {
    assert_churn_leaves_only_records(&env, 10)
}

#[apply(standalone_mutex)]
#[ignore = "long level"]
fn usage_is_bounded_across_many_contended_names(env: Env) -> TestResult {
    let _serial = serialize_cpu_heavy();
    assert_churn_leaves_only_records(&env, 300)
}

#[apply(standalone_mutex)]
#[ignore = "long level"]
fn connections_are_bounded_with_many_holders_and_waiters(env: Env) -> TestResult {
    let token = CancellationToken::new();
    let builder = env.builder().ttl(secs(9)).pool_size(4);
    let client = builder.cancelled_by(&token).build()?;
    let hold = |i| client.mutex(format!("held{i}")).lock().unwrap();
    let guards: Vec<_> = (0..20).map(hold).collect();
    let mut waiters = Vec::new();
    for lock in (0..100).map(|i| env.kind.of(&client, &format!("job{i}"))) {
        set_foreign_lock(&mut env.connection(), lock.name(), secs(600));
        waiters.push(Contender::with(&lock, AcquireMethod::Blocking));
        eventually("the thread waits", || lock.waiters() == 1);
    }
    wait_for_renewals(&client, 20);
    guards.into_iter().try_for_each(|guard| guard.unlock())?;
    assert!(env.proxy().connections() <= max_connections(4));
    token.cancel();
    for waiter in waiters {
        assert_err(waiter.join(), Cancelled);
    }
    eventually("no entry remains", || entries(&client) == 0);
    drop(client);
    eventually("connections close", || env.proxy().connections() == 0);
    Ok(())
}

#[apply(standalone_mutex)]
fn local_entries_are_removed_when_a_wait_or_lease_ends(env: Env) -> TestResult {
    let assert_empty = |after| assert_eq!(entries(&env.client), 0, "after {after}");
    set_foreign_lock(&mut env.connection(), "job", secs(60));
    assert_err(env.lock.try_lock(), WouldBlock);
    assert_empty("contention");
    assert_err(env.lock.try_lock_for(secs(2)), TimedOut);
    assert_empty("a timeout");
    let token = CancellationToken::new();
    let wait = || AcquireMethod::With(Wait::default().cancelled_by(&token));
    let waiters = [wait(), wait()].map(|wait| Contender::with(&env.lock, wait));
    eventually("both threads wait", || entries(&env.client) >= 4);
    token.cancel();
    assert_eq!(waiters.map(|w| error_kind(w.join())), [Some(Cancelled); 2]);
    assert_empty("cancellation");
    env.delete_key();

    let mutex = env.client.mutex("job");
    let guard = mutex.lock()?;
    assert_err(mutex.lock(), Deadlock);
    let owned = guard.into_sendable();
    assert!(entries(&env.client) > 0);
    drop(owned);
    assert_empty("a release");
    let revoked = mutex.lock()?;
    env.delete_key();
    assert_err(revoked.lease().verify(), Lost);
    assert_empty("revocation");
    let expired = mutex.lock()?;
    suspend(&env.client, env.default_ttl + secs(1));
    assert!(!expired.lease().is_held());
    assert_empty("expiry");
    drop((revoked, expired));
    drop(mutex.with_options(hold_at_least(secs(60))).lock()?);
    assert!(!env.is_free("job"));
    assert_empty("a cooldown starts");
    Ok(())
}
