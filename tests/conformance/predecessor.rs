//! What a holder learns about the previous one after a release, panic, crash or rollback.

use std::assert_matches;

use leasehold::MutexGuard;
use leasehold::Predecessor::{Clean, Panicked};
use leasehold::inspect::LockInfo;
use leasehold::testing::queued;

use crate::conformance::fixture::*;

fn hold_lock() -> TestResult {
    let (builder, kind) = child_env();
    let client = builder.ttl(SHORT_TTL).label("victim").build()?;
    let guard = kind.of(&client, "job").lock()?;
    send_line(guard.fencing_token().to_string());
    recv_line();
    Ok(guard.unlock()?)
}
entry_point!(hold_lock);

#[apply(all_scripts)]
fn first_use_and_release_are_not_crashes(env: Env) -> TestResult {
    assert_eq!(*env.named("new").try_lock()?.predecessor(), Clean);
    let mut child = env.spawn(hold_lock);
    child.send_line("release");
    child.assert_success(TIMEOUT);
    for _ in 0..2 {
        let next = env.lock.try_lock()?;
        env.lock.assert_released_before(&next.lease());
    }
    Ok(())
}

#[apply(each_type_and_topology)]
fn panic_releases_the_lock_and_is_reported_to_the_next_holder(env: Env) -> TestResult {
    let guard = env.lock.lock()?;
    let (lease, token) = (guard.lease(), env.crash_token(&guard));
    drop_while_panicking(guard);
    assert!(env.is_free("job") && !lease.is_held());
    assert_eq!(panicked_token(&try_contend(&env.rival)?), token);
    // Unlocking a `Job` fails its run, which preserves the crash.
    let preserved = token.filter(|_| env.kind == LockType::Job);
    assert_eq!(panicked_token(&try_contend(&env.lock)?), preserved);
    assert_eq!(env.client.metrics().lost, 0);
    Ok(())
}

#[apply(standalone_mutex)]
fn unlock_while_unwinding_counts_as_a_panic(env: Env) -> TestResult {
    struct UnlockOnDrop(Option<AnyGuard>);
    impl Drop for UnlockOnDrop {
        fn drop(&mut self) {
            let _ = self.0.take().map(AnyGuard::unlock);
        }
    }
    drop_while_panicking(UnlockOnDrop(Some(env.lock.lock()?)));
    assert!(panicked_token(&try_contend(&env.rival)?).is_some());
    Ok(())
}

/// See <https://github.com/redis/redis-py/issues/554>.
#[apply(all_combinations)]
fn killed_holder_is_replaced_after_its_ttl(env: Env) -> TestResult {
    let mut child = env.spawn(hold_lock);
    let token: u64 = child.recv_line(TIMEOUT).parse()?;
    let info = env.lock.inspect()?;
    assert_eq!(info.holders[0].label.as_deref(), Some("victim"));
    let waiter = Contender::spawn(&env.rival);
    env.wait_until_blocked();
    child.kill();
    let next = waiter.join()?;
    if env.kind.is_shared() {
        assert_eq!(*next.predecessor(), Clean);
    } else {
        assert_eq!(abandoned_token(&next), Some(token));
        let (Predecessor::Abandoned { holder, .. } | Predecessor::Panicked { holder, .. }) =
            next.predecessor()
        else {
            panic!("{:?}", next.predecessor());
        };
        assert_eq!(holder.label.as_deref(), Some("victim"));
    }
    assert!(next.fencing_token().get() > token && env.is_free("job"));
    Ok(())
}

#[apply(all_scripts)]
fn eviction_does_not_hide_the_holder(env: Env) -> TestResult {
    let evicted = env.lock.lock()?;
    env.delete_key();
    let inspected = env.rival.inspect()?.predecessor;
    let next = try_contend(&env.rival)?;
    assert_eq!(abandoned_token(&next), env.crash_token(&evicted));
    // Unlike a lease, an inspection reports the holder of a semaphore's only permit.
    let is_recorded = !env.kind.is_shared() || env.kind == LockType::Permit;
    assert_eq!(inspected != Clean, is_recorded);
    Ok(())
}

#[apply(standalone_locks)]
fn eviction_does_not_hide_a_panic(env: Env) -> TestResult {
    let evicted = env.lock.lock()?;
    env.delete_key();
    drop_while_panicking(evicted);
    let next = try_contend(&env.rival)?;
    assert_eq!(*next.predecessor() == Clean, env.kind.is_shared());
    Ok(())
}

#[apply(all_scripts)]
fn killed_waiter_does_not_hide_a_panic(env: Env) -> TestResult {
    let guard = env.rival.lock()?;
    let token = (!env.rival.kind.is_shared()).then(|| guard.fencing_token().get());
    let mut child = env.spawn(hold_lock);
    eventually("the child waits", || {
        env.calls("acquire", "job") > 0 && env.rival.waiters() == 1
    });
    child.kill();
    eventually("it disconnects", || env.proxy().connections() == 0);
    drop_while_panicking(guard);
    assert_eq!(panicked_token(&contend_for(&env.rival, TIMEOUT)?), token);
    Ok(())
}

#[track_caller]
fn assert_free_after_panic(info: LockInfo) {
    assert_eq!(info.state, LockState::Free);
    assert_matches!(info.predecessor, Panicked { .. }, "{info:?}");
}

#[test]
fn standalone_rollback_preserves_the_predecessor() -> TestResult {
    let server = Server::start()?;
    let client = server.client();
    let (mutex, rw_lock, job) = (client.mutex("a"), client.rw_lock("a"), client.job("a"));
    drop_while_panicking((mutex.lock()?, rw_lock.write()?, job.begin(Wait::default())?));
    mutex.try_lock()?.release_unused()?;
    client.fair_mutex("a").try_lock()?.release_unused()?;
    client.reentrant_mutex("a").try_lock()?.release_unused()?;
    client
        .multi_mutex(["a", "b"])
        .try_lock()?
        .release_unused()?;
    assert_free_after_panic(mutex.inspect()?);
    rw_lock.try_write()?.release_unused()?;
    rw_lock.try_read()?.release_unused()?;
    assert_free_after_panic(rw_lock.inspect()?);
    job.begin(Wait::immediate())?.unwrap().release_unused()?;
    assert_free_after_panic(job.inspect()?);
    Ok(())
}

#[test]
fn standalone_rollback_starts_no_cooldown() -> TestResult {
    let server = Server::start()?;
    let client = server.client();
    let mutex = client.mutex("job").with_options(hold_at_least(secs(600)));
    mutex.lock()?.release_unused()?;
    mutex.try_lock()?.unlock()?;
    assert_eq!(mutex.inspect()?.state, LockState::Cooldown);
    let semaphore = client
        .semaphore("job", 1)
        .with_options(hold_at_least(secs(600)));
    semaphore.acquire()?.release_unused()?;
    semaphore.try_acquire()?.release()?;
    assert_eq!(semaphore.available_permits()?, 0);
    Ok(())
}

#[apply(standalone_mutex)]
fn rollback_after_a_local_handoff_records_the_previous_outcome(env: Env) -> TestResult {
    let client = env.builder().local_handoff(secs(60)).build()?;
    let mutex = client.mutex("job");
    let hand_off_and_roll_back = |guard, release: fn(MutexGuard)| {
        env.proxy().reset_counts();
        thread::scope(|scope| {
            scope.spawn(|| mutex.lock().unwrap().release_unused().unwrap());
            eventually("the thread is queued", || queued(&client) == 1);
            release(guard);
        });
        assert_eq!(env.calls("acquire", "job"), 0);
    };
    hand_off_and_roll_back(mutex.lock()?, drop_while_panicking);
    assert_free_after_panic(mutex.inspect()?);
    hand_off_and_roll_back(mutex.lock()?, drop);
    assert_eq!(*mutex.try_lock()?.predecessor(), Clean);
    Ok(())
}

#[apply(standalone_mutex)]
fn failed_multi_mutex_preserves_predecessors(env: Env) -> TestResult {
    let crashed = env.direct.mutex("a").lock()?;
    lose(crashed.lease());
    let _blocker = env.rival.hold_in_background();
    let multi = env.client.multi_mutex(["a", "b", "job"]);
    assert_err(multi.try_lock(), WouldBlock);
    assert_err(multi.try_lock_for(secs(2)), TimedOut);
    let next = env.named("a").lock()?;
    assert_eq!(abandoned_token(&next), env.crash_token(crashed.lease()));
    assert_eq!(*env.named("b").lock()?.predecessor(), Clean);
    Ok(())
}

#[apply(standalone_mutex)]
fn waiting_multi_mutex_rolls_back_when_it_loses_a_lock(env: Env) -> TestResult {
    let _blocker = env.rival.lock()?;
    let multi = env.client.multi_mutex(["a", "b", "job"]).with_ttl(secs(3));
    let waiter = thread::spawn(move || multi.lock().map(drop));
    env.wait_until_blocked();
    assert!(env.direct.mutex("a").force_unlock()?);
    let result = join_thread(waiter);
    assert_eq!(assert_lost(result, LossReason::Revoked).name(), Some("a"));
    assert_eq!(*env.named("b").try_lock_for(TIMEOUT)?.predecessor(), Clean);
    eventually("the queue is empty", || env.rival.waiters() == 0);
    Ok(())
}

/// Acquires `job` while one node is unreachable, so that both of the others must grant it.
fn lock_without(redlock: &RedlockFixture, excluded: usize) -> Result<MutexGuard> {
    let mut urls: Vec<_> = redlock.nodes.iter().map(|node| node.server.url()).collect();
    urls[excluded] = redlock.nodes[excluded].proxy.url();
    redlock.set_partitioned(excluded, true);
    let client = Client::builder().redlock(urls).build()?;
    client.mutex("job").try_lock_for(TIMEOUT)
}

#[test]
fn redlock_mutex_reports_no_crash_when_a_node_missed_the_release() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let guard = redlock.client().mutex("job").lock()?;
    eventually("all grant", || redlock.count_with_key(0..3, "job") == 3);
    redlock.set_partitioned(0, true);
    guard.unlock()?;
    redlock.nodes[0].query::<()>("DEL job");
    // The stale node replies first. Its proxy stays closed, so the release never reaches it.
    let mut urls = vec![redlock.nodes[0].server.url()];
    for ProxiedServer { proxy, .. } in &redlock.nodes[1..] {
        proxy.always(is_admin, Action::DelayReply(ms(200)));
        urls.push(proxy.url());
    }
    let client = Client::builder().redlock(urls).build()?;
    assert_eq!(client.mutex("job").inspect()?.predecessor, Clean);
    assert_eq!(*lock_without(&redlock, 2)?.predecessor(), Clean);
    Ok(())
}

/// Such a vote has a higher fencing token than the release, so only its owner ID refutes it.
#[test]
fn redlock_mutex_reports_no_crash_when_a_vote_follows_its_release() -> TestResult {
    let redlock = RedlockFixture::start(1);
    let node = &redlock.nodes[0];
    let mutex = client_with_long_timeouts(redlock.builder()).mutex("job");
    mutex.lock()?.unlock()?;
    node.replay(&node.last_request("acquire"));
    assert!(delete(&mut node.connection(), "job"));
    assert_eq!(*mutex.lock()?.predecessor(), Clean);
    Ok(())
}

#[test]
fn redlock_mutex_reports_a_crash_to_the_next_holder_only() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let crashed = lock_without(&redlock, 2)?.into_sendable();
    for node in &redlock.nodes {
        node.query::<()>("DEL job");
    }
    let next = lock_without(&redlock, 0)?;
    assert_eq!(
        abandoned_token(next.lease()),
        Some(crashed.fencing_token().get())
    );
    next.unlock()?;
    assert_eq!(*lock_without(&redlock, 1)?.predecessor(), Clean);
    Ok(())
}

#[apply(each_type_and_topology)]
fn abandoned_lock_is_freed_and_reported_as_a_crash(env: Env) -> TestResult {
    let guard = env.lock.lock()?;
    let token = guard.fencing_token().get();
    guard.abandon();
    assert_lost(guard.unlock(), LossReason::Abandoned);
    let next = env.rival.try_lock_for(TIMEOUT)?;
    assert_eq!(
        abandoned_token(&next),
        (!env.kind.is_shared()).then_some(token)
    );
    Ok(())
}
