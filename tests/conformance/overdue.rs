//! `inspect` says whether each holder is still renewing its lease.

use crate::conformance::fixture::*;

const TTL: Duration = secs(60);

fn overdue(lock: &AnyLock) -> Vec<bool> {
    let holders = lock.inspect().unwrap().holders;
    holders
        .iter()
        .map(|holder| holder.renewal_overdue)
        .collect()
}

/// Leaves a third of the TTL to the oldest holder, as if it had missed two renewals.
fn age_lease(env: &Env) {
    let key = env.kind.key("job");
    if env.kind.is_counted() {
        // The first member is the number of permits in use.
        let members: Vec<String> = env.query(&format!("ZRANGE {key} 0 -1"));
        env.query::<()>(&format!("ZINCRBY {key} -40000 {}", members[1]));
    } else {
        env.query::<()>(&format!("PEXPIRE {key} 20000"));
    }
}

#[apply(each_type_and_topology)]
fn holder_is_overdue_with_less_than_half_of_its_ttl(env: Env) -> TestResult {
    for options in [LockOptions::new(), max_hold(secs(3600))] {
        let guard = env
            .named("job")
            .with_options(options)
            .with_ttl(TTL)
            .lock()?;
        assert_eq!(overdue(&env.rival), [false]);
        age_lease(&env);
        assert_eq!(overdue(&env.rival), [true]);
        guard.unlock()?;
    }
    Ok(())
}

#[apply(all_scripts)]
fn fixed_lease_is_never_overdue(env: Env) -> TestResult {
    let guard = env.named("job").with_options(fixed_lease(TTL)).lock()?;
    guard.lease().extend(TTL)?;
    age_lease(&env);
    assert_eq!(overdue(&env.rival), [false]);
    Ok(())
}

#[apply(all_scripts)]
fn lease_at_its_max_hold_is_not_overdue(env: Env) -> TestResult {
    let lock = env.named("job").with_options(max_hold(secs(6)));
    let guard = lock.with_ttl(secs(4)).lock()?;
    // If this renewal is late, it reaches the limit, and no other follows.
    eventually("it is renewed", || env.client.metrics().renewals > 0);
    eventually("the end is near", || guard.lease().remaining() < ms(1800));
    assert_eq!(overdue(&env.rival), [false]);
    Ok(())
}

#[apply(standalone_mutex)]
fn abandoned_lease_becomes_overdue(env: Env) -> TestResult {
    let guard = env.named("job").with_ttl(secs(6)).lock()?;
    guard.lease().abandon();
    eventually("it is overdue", || overdue(&env.rival) == [true]);
    Ok(())
}

#[test]
fn downgraded_writer_is_judged_apart_from_other_readers() -> TestResult {
    let env = Env::start::<Standalone>(LockType::Read);
    let _first = env
        .client
        .rw_lock("job")
        .with_ttl(TTL)
        .write()?
        .downgrade()?;
    age_lease(&env);
    let _second = env.lock.hold_in_background();
    assert_eq!(overdue(&env.rival), [true, false]);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn redlock_holder_is_overdue_only_on_a_quorum() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let nodes = &redlock.nodes;
    let lock = LockType::Mutex.of(&redlock.client(), "job").with_ttl(TTL);
    // The vote of node 0 is a restored one.
    set_foreign_lock(&mut nodes[0].connection(), "job", ms(500));
    let _guard = lock.lock()?;
    let vote = |node: usize| get(&mut nodes[node].connection(), "job");
    eventually("the vote is restored", || vote(0) == vote(1));

    for (aged, expected) in [(0, false), (1, true)] {
        nodes[aged].query::<()>("PEXPIRE job 20000");
        for last_to_reply in nodes {
            let delay = Action::DelayReply(ms(100));
            let lock = LockType::Mutex.of(&redlock.client(), "job");
            last_to_reply.proxy.once(runs_on("inspect", "job"), delay);
            assert_eq!(overdue(&lock), [expected]);
        }
    }
    redlock.set_partitioned(0, true);
    assert_eq!(overdue(&lock), [false]);
    Ok(())
}
