//! Servers that are out of memory, deny Pub/Sub or lose their script cache.

use crate::conformance::fixture::*;

#[apply(each_type_and_topology)]
fn out_of_memory_server_rejects_acquisitions(env: Env) -> TestResult {
    env.named("known").lock()?.unlock()?;
    env.query::<()>("CONFIG SET maxmemory 1");
    for_each(["job", "known"], |name| {
        assert_err(env.named(name).try_lock(), OutOfMemory);
        let (elapsed, result) = timed(|| env.named(name).try_lock_for(secs(2)));
        assert_in_time(elapsed, secs(2), name);
        assert_err(result, OutOfMemory);
        assert!(env.is_free(name));
    });
    assert!(!exists(&mut env.connection(), &env.kind.key("job")));
    assert_eq!(entries(&env.client), 0);
    lift_memory_limit(&mut env.connection());
    Ok(env.lock.try_lock_for(TIMEOUT)?.unlock()?)
}

#[apply(each_type_and_topology)]
fn out_of_memory_server_renews_and_releases(env: Env) -> TestResult {
    let guard = env.named("job").with_ttl(SHORT_TTL).lock()?;
    let dropped = env.named("dropped").with_ttl(SHORT_TTL).lock()?;
    env.query::<()>("CONFIG SET maxmemory 1");
    wait_for_renewals(&env.client, 8);
    guard.verify()?;
    assert_err(try_contend(&env.rival), WouldBlock);
    let waiter = Contender::spawn(&env.rival);
    eventually("the thread waits", || entries(&env.direct) > 0);
    guard.unlock()?;
    drop(dropped);
    assert!(env.is_free("dropped"));
    assert!(waiter.is_waiting() || env.kind.is_counted());

    lift_memory_limit(&mut env.connection());
    waiter.join()?;
    let metrics = env.client.metrics();
    assert_eq!((metrics.lost, metrics.releases_refused), (0, 0));
    Ok(env.lock.try_lock_for(TIMEOUT)?.unlock()?)
}

#[apply(each_type_and_topology)]
fn waiters_poll_when_channels_are_denied(env: Env) -> TestResult {
    if skip_before((6, 2), "ACL rules on channels") {
        return Ok(());
    }
    env.query::<()>("ACL SETUSER restricted reset on >secret ~* resetchannels +@all");
    let holder = env.restricted.clone().build()?;
    for client in [&env.restricted.clone().build()?, &env.direct] {
        let guard = env.rival.kind.of(&holder, "job").lock()?;
        let waiter = Contender::spawn(&env.kind.of(client, "job"));
        env.wait_until_blocked();
        guard.unlock()?;
        waiter.join()?;
        assert_eq!((entries(client), holder.metrics().release_errors), (0, 0));
        assert!(env.is_free("job"));
    }
    Ok(())
}

/// See <https://github.com/leandromoreira/redlock-rb/issues/148> and
/// <https://github.com/symfony/symfony/issues/59795>.
#[apply(each_type_and_topology)]
fn scripts_are_reloaded_after_a_flush(env: Env) -> TestResult {
    let flush = || env.flush_scripts();
    flush();
    let guard = env.named("job").with_ttl(SHORT_TTL).lock()?;
    flush();
    guard.verify()?;
    flush();
    wait_for_renewals(&env.client, 1);
    flush();
    assert!(env.lock.inspect()?.is_locked());
    flush();
    guard.unlock()?;
    flush();
    assert!(!env.lock.force_unlock()? && env.is_free("job"));
    Ok(())
}
