//! The attempts and the releases of a `MultiMutex` share a round trip.
//!
//! The tests withhold replies instead of measuring time: a request that arrives meanwhile has not
//! waited for them.

mod forgotten;
mod shards;

use leasehold::testing::begin_exit;
use leasehold::{CancellationToken, LockOptions, MultiMutex, MultiMutexGuard, Sendable};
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
fn topologies(#[case] env: Env) {}

#[template]
#[rstest]
#[case::standalone(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::redlock(Env::start::<Redlock>(LockType::Mutex))]
fn stores(#[case] env: Env) {}

const SIZE: usize = 64;

fn names() -> Vec<String> {
    (0..SIZE).map(|i| format!("item-{i:02}")).collect()
}

type Caller = thread::JoinHandle<Result<Sendable<MultiMutexGuard>>>;

fn spawn_lock(client: &Client, names: &[impl AsRef<str>], wait: impl Into<Wait>) -> Caller {
    let set = client.multi_mutex(names);
    let wait = wait.into();
    thread::spawn(move || set.lock_with(wait).map(MultiMutexGuard::into_sendable))
}

/// Returns the result of `call`, which must send the `expected` number of matching requests
/// through `proxies` before it has any of their replies.
fn assert_pipelined<T: Send>(
    proxies: &[&Proxy],
    matches: fn(&Request) -> bool,
    expected: usize,
    call: impl FnOnce() -> T + Send,
) -> T {
    proxies.iter().for_each(|proxy| proxy.reset_counts());
    let withhold = |proxy: &&Proxy| proxy.always(matches, WithholdReply);
    let rules: Vec<_> = proxies.iter().map(withhold).collect();
    let sent = || {
        proxies
            .iter()
            .map(|proxy| proxy.count(matches))
            .sum::<usize>()
    };
    thread::scope(|scope| {
        let caller = scope.spawn(call);
        eventually("all requests are sent", || sent() == expected);
        rules.iter().for_each(RuleHandle::remove);
        caller.join().unwrap()
    })
}

/// `copies` is the number of nodes that get each request.
fn assert_one_round_trip(client: &Client, proxies: &[&Proxy], copies: usize) -> TestResult {
    let set = client.multi_mutex(names());
    // This loads the scripts.
    set.lock()?.unlock()?;
    assert!(client.flush(TIMEOUT));
    let lock = || set.lock().map(MultiMutexGuard::into_sendable);
    let guard = assert_pipelined(proxies, is_acquire, copies * SIZE, lock)?;
    assert_eq!(guard.leases().len(), SIZE);
    assert_pipelined(proxies, is_release, copies * SIZE, || guard.unlock())?;
    assert_eq!(entries(client), 0);
    Ok(())
}

#[apply(topologies)]
fn free_set_is_locked_and_released_in_one_round_trip(env: Env) -> TestResult {
    assert_one_round_trip(&env.client, &[env.proxy()], 1)
}

#[test]
#[ignore = "long level"]
fn shards_share_that_round_trip() -> TestResult {
    let cluster = ClusterFixture::start(3, 0);
    let proxies: Vec<_> = cluster.nodes.iter().map(|node| &*node.proxy).collect();
    assert_one_round_trip(&client_with_long_timeouts(cluster.builder()), &proxies, 1)?;
    assert!(proxies.iter().all(|proxy| proxy.count(is_release) > 0));
    Ok(())
}

#[test]
fn releases_share_one_wait_for_the_slot_map() -> TestResult {
    const IO_TIMEOUT: Duration = secs(2);
    let cluster = ClusterFixture::start(1, 0);
    let client = cluster
        .builder()
        .ttl(secs(600))
        .io_timeout(IO_TIMEOUT)
        .build()?;
    let guard = client.multi_mutex(names()).lock()?;
    // After such a pause, a release first asks who serves its slot.
    thread::sleep(ms(1100));
    let questions = cluster.nodes[0]
        .proxy
        .always(named("CLUSTER"), WithholdReply);
    let (elapsed, result) = timed(|| guard.unlock());
    result?;
    assert!(questions.hits() > 0);
    assert_within(elapsed, IO_TIMEOUT, "the release");
    assert_eq!(entries(&client), 0);
    Ok(())
}

/// Returns a set whose slot has moved from node 0 to node 1 since its client last used it.
fn moved_set(cluster: &ClusterFixture, client: &Client) -> Result<MultiMutex> {
    let tag = cluster.name_on("tag", 0);
    let set = client.multi_mutex(names().iter().map(|name| format!("{{{tag}}}{name}")));
    set.lock()?.unlock()?;
    let slot = cluster.slot(&tag);
    cluster.begin_migration(slot, 0, 1);
    let list = format!("CLUSTER GETKEYSINSLOT {slot} 1000");
    for key in cluster.nodes[0].query::<Vec<String>>(&list) {
        cluster.migrate_key(&key, 0, 1);
    }
    cluster.finish_migration(slot, 1);
    Ok(set)
}

#[test]
#[ignore = "long level"]
fn each_redirected_attempt_has_its_own_timeouts() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let set = moved_set(&cluster, &cluster.builder().build()?)?;
    // Together, the attempts take longer than the default timeouts allow for one.
    cluster.nodes[1]
        .proxy
        .always(is_acquire, DelayReply(ms(100)));
    Ok(set.try_lock_for(TIMEOUT)?.unlock()?)
}

#[test]
#[ignore = "long level"]
fn redirected_attempts_are_not_resent_only_to_be_rolled_back() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let set = moved_set(&cluster, &client_with_long_timeouts(cluster.builder()))?;
    let target = &cluster.nodes[1].proxy;
    let token = CancellationToken::new();
    let wait = Wait::from(TIMEOUT).cancelled_by(&token);
    let cancel = move |request: &Request| {
        if is_acquire(request) {
            token.cancel();
        }
        false
    };
    target.always(cancel, Reject);
    cluster.nodes[0].proxy.reset_counts();
    assert_err(set.lock_with(wait), Cancelled);
    // If the client has refreshed its slot map meanwhile, the one attempt goes to the target.
    let is_later = |request: &Request| is_acquire(request) && request.contains("item-01");
    let mut attempts = cluster.nodes[0].proxy.count(is_later);
    attempts += target.count(|request| is_later(request) && request.name() == "EVALSHA");
    assert_eq!(attempts, 1);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn redlock_nodes_share_that_round_trip() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let proxies: Vec<_> = redlock.nodes.iter().map(|node| &*node.proxy).collect();
    assert_one_round_trip(&client_with_long_timeouts(redlock.builder()), &proxies, 3)
}

#[test]
#[ignore = "long level"]
fn second_rounds_of_redlock_share_a_round_trip() -> TestResult {
    let redlock = RedlockFixture::start(2);
    // A node whose tokens are ahead of its clock disagrees with the other about each one.
    for name in names() {
        let command = format!("HSET {{{name}}}:lh fencing 8000000000000000");
        redlock.nodes[0].query::<()>(&command);
    }
    load_scripts(&mut redlock.nodes[1].connection(), &["redlock/"]);
    let set = client_with_long_timeouts(redlock.builder()).multi_mutex(names());
    let is_second_round = |request: &Request| request.runs("redlock/raise_token");
    let lock = || set.lock()?.unlock();
    Ok(assert_pipelined(
        &[&redlock.nodes[1].proxy],
        is_second_round,
        SIZE,
        lock,
    )?)
}

#[apply(stores)]
fn try_lock_takes_the_first_mutex_alone(env: Env) -> TestResult {
    let set = env.client.multi_mutex(names());
    let first = env.direct.mutex("item-00").lock()?;
    assert_err(set.try_lock(), WouldBlock);
    assert_err(set.try_lock_for(Duration::ZERO), TimedOut);
    assert_eq!(env.calls("acquire", "item-01"), 0);
    first.unlock()?;

    let is_later = |request: &Request| is_acquire(request) && !request.contains("item-00");
    let lock = || set.try_lock()?.unlock();
    Ok(assert_pipelined(&[env.proxy()], is_later, SIZE - 1, lock)?)
}

/// Asserts that nobody holds or awaits any of `names`, and that no holder is reported as crashed.
fn assert_untouched(env: &Env, names: &[&str]) -> TestResult {
    assert!(env.client.flush(TIMEOUT));
    assert_eq!(entries(&env.client), 0);
    for name in names {
        let guard = env.direct.mutex(name).try_lock()?;
        assert_eq!(*guard.predecessor(), Predecessor::Clean, "{name}");
    }
    Ok(())
}

#[apply(topologies)]
fn waiter_holds_the_earlier_mutexes_and_has_no_claim_on_the_later(env: Env) -> TestResult {
    let busy = env.direct.multi_mutex(["b", "d"]).lock()?;
    let caller = spawn_lock(&env.client, &["a", "b", "c", "d"], TIMEOUT);
    let waiters = |name| env.direct.mutex(name).inspect().unwrap().waiter_count;
    eventually("the later attempts are rolled back", || {
        let has_rolled_back = env.calls("rollback", "c") > 0 && env.calls("rollback", "d") > 0;
        has_rolled_back && env.is_free("c") && waiters("d") == 0
    });
    assert!(!env.is_free("a"));
    assert_eq!(waiters("b"), 1);
    assert_eq!(env.client.metrics().acquired, 1);

    busy.unlock()?;
    join_thread(caller)?.unlock()?;
    assert_eq!(env.client.metrics().acquired, 4);
    assert_untouched(&env, &["a", "b", "c", "d"])
}

#[apply(stores)]
fn grant_that_is_rolled_back_starts_no_cooldown_and_keeps_the_predecessor(env: Env) -> TestResult {
    let failed: TestResult = env.direct.mutex("b").lock()?.run(|_| Err("failed".into()));
    assert!(failed.is_err());
    let _busy = env.direct.mutex("a").lock()?;
    let options = LockOptions::new().hold_at_least(secs(50));
    let set = env.client.multi_mutex(["a", "b"]).with_options(options);
    let token = CancellationToken::new();
    let wait = Wait::from(TIMEOUT).cancelled_by(&token);
    let caller = thread::spawn(move || set.lock_with(wait).map(drop));
    eventually("the grant is rolled back", || {
        env.calls("rollback", "b") > 0
    });
    token.cancel();
    assert_err(join_thread(caller), Cancelled);
    assert!(env.client.flush(TIMEOUT));
    assert_eq!(env.client.metrics().acquired, 0);
    let guard = env.direct.mutex("b").try_lock()?;
    assert_ne!(*guard.predecessor(), Predecessor::Clean);
    Ok(())
}

#[apply(stores)]
fn set_does_not_overtake_a_queued_waiter(env: Env) -> TestResult {
    let holder = env.direct.mutex("job").lock()?;
    let rival = Contender::spawn(&env.lock);
    env.wait_until_blocked();
    let caller = spawn_lock(&env.builder().build()?, &["a", "job"], TIMEOUT);
    eventually("the set waits too", || env.rival.waiters() == 2);
    holder.unlock()?;
    let guard = join_thread(caller)?;
    assert!(rival.join()?.fencing_token() < guard.leases()[1].fencing_token());
    Ok(())
}

#[apply(stores)]
fn cancellation_during_the_attempts_leaves_nothing(env: Env) -> TestResult {
    let busy = env.direct.mutex("b").lock()?;
    let withheld = env.proxy().always(is_acquire, WithholdReply);
    let token = CancellationToken::new();
    let caller = spawn_lock(
        &env.client,
        &["a", "b", "c"],
        Wait::from(TIMEOUT).cancelled_by(&token),
    );
    eventually("all attempts are sent", || {
        env.proxy().count(is_acquire) >= 3
    });
    token.cancel();
    withheld.remove();
    assert_err(join_thread(caller), Cancelled);
    assert!(env.client.flush(TIMEOUT));
    busy.unlock()?;
    assert_untouched(&env, &["a", "b", "c"])
}

/// An exit may not leave time for a second round trip.
#[apply(stores)]
fn failed_set_is_rolled_back_in_one_round_trip(env: Env) -> TestResult {
    let set = env.client.multi_mutex(["a", "b", "c", "d"]);
    set.lock()?.unlock()?;
    assert!(env.client.flush(TIMEOUT));
    let busy = env.direct.mutex("c").lock()?;
    // Only on Redlock does the refusal need a rollback too.
    let is_cleanup = |request: &Request| request.runs("rollback") && !request.contains("{c}");
    let lock = || set.try_lock().map(drop);
    assert_err(
        assert_pipelined(&[env.proxy()], is_cleanup, 3, lock),
        WouldBlock,
    );
    busy.unlock()?;
    assert_untouched(&env, &["a", "b", "c", "d"])
}

#[apply(stores)]
fn exit_during_the_attempts_leaves_nothing(env: Env) -> TestResult {
    let withheld = env.proxy().always(is_acquire, WithholdReply);
    let mut program = env.spawn(exit_while_locking);
    eventually("all attempts are sent", || {
        env.proxy().count(is_acquire) >= 3
    });
    program.send_line("exit");
    program.wait_for("exiting", TIMEOUT);
    withheld.remove();
    eventually("all three are rolled back", || {
        ["a", "b", "c"].iter().all(|name| env.is_free(name))
    });
    assert_untouched(&env, &["a", "b", "c"])
}

fn exit_while_locking() -> TestResult {
    let client = client_with_long_timeouts(child_env().0.ttl(secs(60)));
    let _caller = spawn_lock(&client, &["a", "b", "c"], TIMEOUT);
    recv_line();
    begin_exit(&client);
    send_line("exiting");
    recv_line();
    Ok(())
}
entry_point!(exit_while_locking);

#[apply(topologies)]
fn lost_reply_in_the_middle_is_rolled_back_and_retried(env: Env) -> TestResult {
    let set = env.client.multi_mutex(["a", "b", "c"]);
    set.lock()?.unlock()?;
    let fault = env
        .proxy()
        .once(runs_on("acquire", "b"), DisconnectBeforeReply);
    let guard = set.try_lock_for(TIMEOUT)?;
    assert_eq!(fault.hits(), 1);
    for lease in guard.leases() {
        lease.verify()?;
        assert_eq!(*lease.predecessor(), Predecessor::Clean);
    }
    guard.unlock()?;
    assert_untouched(&env, &["a", "b", "c"])
}

#[apply(topologies)]
fn lost_reply_in_the_middle_of_a_release_leaves_nothing(env: Env) -> TestResult {
    let guard = env.client.multi_mutex(["a", "b", "c"]).lock()?;
    let fault = env
        .proxy()
        .once(runs_on("release", "b"), DisconnectBeforeReply);
    guard.unlock()?;
    assert_eq!(fault.hits(), 1);
    assert_untouched(&env, &["a", "b", "c"])
}

#[apply(stores)]
fn failed_rollback_of_a_later_mutex_is_retried_during_the_wait(env: Env) -> TestResult {
    let busy = env.direct.mutex("a").lock()?;
    let fault = env.proxy().once(runs_on("rollback", "b"), Reject);
    let caller = spawn_lock(&env.client, &["a", "b"], TIMEOUT);
    assert!(fault.wait_hit(TIMEOUT));
    eventually("the later mutex is free", || env.is_free("b"));
    busy.unlock()?;
    join_thread(caller)?.unlock()?;
    assert_untouched(&env, &["a", "b"])
}

#[apply(stores)]
fn overlapping_sets_exclude_each_other_and_never_deadlock(env: Env) {
    let holders = [const { AtomicUsize::new(0) }; 5];
    for_each(0..6, |_| {
        let client = client_with_long_timeouts(env.builder());
        for _ in 0..15 {
            let members = fastrand::choose_multiple(0..holders.len(), 3);
            let set = client.multi_mutex(members.iter().map(usize::to_string));
            let guard = set.try_lock_for(TIMEOUT).unwrap();
            for &member in &members {
                assert_eq!(holders[member].fetch_add(1, Ordering::SeqCst), 0);
            }
            for lease in guard.leases() {
                lease.verify().unwrap();
                assert_eq!(*lease.predecessor(), Predecessor::Clean);
            }
            for &member in &members {
                holders[member].fetch_sub(1, Ordering::SeqCst);
            }
        }
    });
}
