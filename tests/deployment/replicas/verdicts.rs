//! A call that has its grant awaits the verdict on a silent replica, and so does `extend`.

use std::thread::JoinHandle;

use leasehold::Result;
use rstest::rstest;
use test_support::prelude::*;

use super::shard::Discovery::{self, Cluster, OneAddress, Sentinel};
use super::shard::{Shard, bystander, is_wait};

/// How long a call with a time limit awaits a verdict.
const MAX_HOLD: Duration = secs(8);

#[rstest]
#[ignore = "long level"]
fn dead_replica_makes_no_free_lock_look_busy(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
) {
    let shard = Shard::start(discovery);
    let client = shard.client();
    shard.successor().server.kill().unwrap();
    for_each([Duration::ZERO, ms(100)], |timeout| {
        thread::scope(|scope| {
            let names = ["a", "b"].map(|name| format!("{name}{timeout:?}"));
            let set = client.multi_mutex(names);
            scope.spawn(move || drop(set.try_lock_for(timeout).unwrap()));
            for_each(LockType::ALL, |kind| {
                let lock = kind.of(&client, &format!("{kind:?}{timeout:?}"));
                lock.try_lock_for(timeout).unwrap().verify().unwrap();
            });
        });
    });
}

/// Starts a call whose verdict is delayed until the rule is removed.
fn begin_long_hold(shard: &Shard, wait: Wait) -> (JoinHandle<Result<()>>, RuleHandle) {
    let mutex = shard.client().mutex("job");
    shard.successor().server.kill().unwrap();
    let waits = AtomicUsize::new(0);
    // The first `WAIT` is the caller's own.
    let is_probe = move |it: &Request| is_wait(it) && waits.fetch_add(1, Ordering::SeqCst) == 1;
    let probe = shard.primary.proxy.once(is_probe, Action::WithholdReply);
    let call = thread::spawn(move || mutex.lock_with(wait)?.unlock());
    assert!(probe.wait_hit(TIMEOUT));
    (call, probe)
}

#[test]
#[ignore = "long level"]
fn cancellation_ends_the_hold() {
    let shard = Shard::start(Sentinel);
    let token = CancellationToken::new();
    let (call, _probe) = begin_long_hold(&shard, Wait::default().cancelled_by(&token));
    token.cancel();
    eventually("the call returns", || call.is_finished());
    assert_err(join_thread(call), ErrorKind::Cancelled);
    eventually("the grant is rolled back", || !shard.primary.exists("job"));
}

#[test]
#[ignore = "long level"]
fn call_with_a_time_limit_reports_a_long_hold_as_an_outage() {
    let shard = Shard::start(Sentinel);
    let started_at = Instant::now();
    let (call, _probe) = begin_long_hold(&shard, Wait::for_duration(ms(100)));
    eventually("the call returns", || call.is_finished());
    assert!(started_at.elapsed() >= MAX_HOLD);
    assert_err(join_thread(call), ErrorKind::Unavailable);
    eventually("the grant is rolled back", || !shard.primary.exists("job"));
}

#[test]
#[ignore = "long level"]
fn call_without_a_time_limit_outlasts_a_long_hold() -> TestResult {
    let shard = Shard::start(Sentinel);
    let (call, probe) = begin_long_hold(&shard, Wait::default());
    thread::sleep(MAX_HOLD + secs(1));
    assert!(!call.is_finished());
    probe.remove();
    Ok(join_thread(call)?)
}

#[rstest]
#[ignore = "long level"]
fn call_that_does_not_wait_tries_again_after_a_promotion(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
    #[values(Duration::ZERO, ms(100))] timeout: Duration,
) -> TestResult {
    let shard = Shard::start(discovery);
    let mutex = shard.client().mutex("job");
    shard.links[0].cut();
    let shortfall = shard.primary.proxy.once(is_wait, Action::DelayReply(ms(0)));
    let call = thread::spawn(move || mutex.try_lock_for(timeout).map(|it| it.into_sendable()));
    assert!(shortfall.wait_hit(TIMEOUT));
    shard.fail_over();
    let _guard = join_thread(call)?;
    assert!(shard.successor().exists("job"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn set_awaits_its_verdicts_together() -> TestResult {
    const NAMES: usize = 32;
    let shard = Shard::start(Sentinel);
    let set = shard
        .client()
        .multi_mutex((0..NAMES).map(|n| n.to_string()));
    shard.links[0].set_lag(ms(400));
    let _guard = set.lock()?;
    let waits = shard.count(is_wait);
    assert!(waits < NAMES / 4, "{waits} waits for replicas");
    Ok(())
}

/// The lease is shorter than the hold.
#[rstest]
#[ignore = "long level"]
fn extension_keeps_its_lease_during_the_hold(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
    #[values(false, true)] is_promoted: bool,
) -> TestResult {
    let shard = Shard::start(discovery);
    let mutex = shard.client().mutex("job");
    let guard = mutex.with_options(fixed_lease(ms(2900))).lock()?;
    shard.links[0].cut();
    let shortfall = shard.primary.proxy.once(is_wait, Action::DelayReply(ms(0)));
    let lease = guard.lease().clone();
    let extension = thread::spawn(move || lease.extend(secs(600)));
    assert!(shortfall.wait_hit(TIMEOUT));
    let mut primary = &shard.primary;
    if is_promoted {
        shard.fail_over();
        primary = shard.successor();
    }
    join_thread(extension)?;
    guard.check()?;
    assert!(primary.ttl("job") > secs(300));
    Ok(())
}

/// The caller plans its next extension from the moment that this one returns.
#[test]
#[ignore = "long level"]
fn extension_counts_from_the_end_of_its_hold() -> TestResult {
    const LEASE: Duration = secs(60);
    let shard = Shard::start(Sentinel);
    let mutex = shard.client().mutex("job");
    let guard = mutex.with_options(fixed_lease(LEASE / 2)).lock()?;
    shard.successor().server.kill()?;
    let started_at = Instant::now();
    guard.lease().extend(LEASE)?;
    // The hold lasts for three seconds. A stall can only make this sum larger.
    let ends_after = guard.lease().remaining() + started_at.elapsed();
    assert!(ends_after > LEASE + secs(2), "{ends_after:?}");
    Ok(())
}

/// Otherwise, each would pause in turn, while it has the lock.
#[rstest]
#[ignore = "long level"]
fn queue_pauses_once_for_a_dead_replica(
    #[values(Sentinel, Cluster, OneAddress)] discovery: Discovery,
) -> TestResult {
    const CLIENTS: u64 = 30;
    let shard = Shard::start(discovery);
    let mutex = bystander(&shard.primary).fair_mutex("job");
    let guard = mutex.lock()?;
    let enqueue = |_| {
        let mutex = shard.client().fair_mutex("job");
        thread::spawn(move || mutex.lock()?.unlock())
    };
    let waiters: Vec<_> = (0..CLIENTS).map(enqueue).collect();
    eventually("all clients are queued", || {
        mutex.inspect().unwrap().waiter_count == CLIENTS
    });
    shard.successor().server.kill()?;
    within(secs(5), || {
        guard.unlock().unwrap();
        eventually("the queue is empty", || {
            mutex.inspect().unwrap().waiter_count == 0
        });
    });
    Ok(waiters.into_iter().try_for_each(join_thread)?)
}

#[test]
#[ignore = "long level"]
fn hold_costs_no_mutex_of_a_set_its_lease() -> TestResult {
    let shard = Shard::start(Sentinel);
    let set = shard.client().multi_mutex(["a", "b", "c"]);
    shard.successor().server.kill()?;
    let guard = set.with_ttl(secs(3)).try_lock_for(secs(1))?;
    Ok(guard.unlock()?)
}
