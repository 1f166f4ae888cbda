//! A set that waits with a blocked claim leaves its later mutexes alone meanwhile.

use std::marker::PhantomData;
use std::thread::JoinHandle;

use leasehold::ErrorKind::Cancelled;
use leasehold::{MultiMutexGuard, Predecessor, Result, Sendable, Wait};

use super::{blocks, remote_client, stop_at_block};
use crate::faults::util::*;

/// The tests hold `job`, so the caller has to wait between the other mutexes.
const SET: [&str; 4] = ["early", "job", "later", "latest"];
const LATER: [&str; 2] = ["later", "latest"];

type Caller = JoinHandle<Result<Sendable<MultiMutexGuard>>>;

fn spawn_lock(client: &Client, names: &[&str], wait: Wait) -> Caller {
    let set = client.multi_mutex(names);
    thread::spawn(move || set.lock_with(wait).map(MultiMutexGuard::into_sendable))
}

fn wait_until_unlocked(client: &Client, names: &[&str]) {
    for name in names {
        eventually("the mutex is free", || {
            !client.mutex(name).is_locked().unwrap()
        });
    }
}

/// Waits for `caller`, and checks that it holds every mutex and has seen no crash.
fn finish(caller: Caller) -> TestResult {
    let guard = join_thread(caller)?;
    for lease in guard.leases() {
        lease.verify()?;
        assert_eq!(*lease.predecessor(), Predecessor::Clean);
    }
    Ok(guard.unlock()?)
}

#[rstest]
#[case::standalone(PhantomData::<Standalone>)]
#[ignore = "long level"]
#[case::replicated(PhantomData::<Replicated>)]
#[ignore = "long level"]
#[case::sentinel(PhantomData::<Sentinel>)]
#[ignore = "long level"]
#[case::cluster(PhantomData::<Cluster>)]
fn later_mutexes_stay_free_if_the_caller_freezes_during_its_claim<T: Topology>(
    #[case] _topology: PhantomData<T>,
) -> TestResult {
    let topology = T::start();
    let (direct, client) = (topology.direct_client(), remote_client(&topology));
    let proxy = topology.proxy();
    let holder = direct.mutex("job").lock()?;
    let (caller, resume) = stop_at_block(proxy, || spawn_lock(&client, &SET, Wait::default()));
    wait_until_unlocked(&direct, &LATER);
    holder.unlock()?;
    // The client cannot act on a reply that it does not get, just as if it were frozen.
    let frozen = proxy.always(runs_on("acquire", "job"), WithholdReply);
    drop(resume);
    assert!(frozen.wait_hit(TIMEOUT));
    assert!(direct.mutex("job").is_locked()?);
    direct.multi_mutex(LATER).try_lock()?.unlock()?;
    frozen.remove();
    finish(caller)
}

/// Returns a client that is subscribed already, and so blocks right after its first refusal.
fn subscribed_client(redis: &ProxiedServer) -> Result<Client> {
    let (holder, client) = (hold_job(redis), remote_client(redis));
    let (waiter, resume) = stop_at_block(&redis.proxy, || spawn_waiter(&client));
    holder.unlock()?;
    drop(resume);
    join_thread(waiter)?;
    redis.proxy.reset_counts();
    Ok(client)
}

#[test]
fn new_attempts_cannot_overtake_the_rollbacks_of_the_old() -> TestResult {
    let redis = ProxiedServer::start();
    let client = subscribed_client(&redis)?;
    let holder = hold_job(&redis);
    let rollback = redis.proxy.once(is_rollback, DelayRequest(ms(300)));
    let caller = spawn_lock(&client, &SET, Wait::default());
    assert!(rollback.wait_hit(TIMEOUT));
    holder.unlock()?;
    finish(caller)?;
    // An attempt that had found its own earlier grant would have blocked too.
    assert_eq!(blocks(&redis.proxy), 1);
    Ok(())
}

#[rstest]
fn rollback_ahead_of_the_block_is_retried_after_a_fault(
    #[values(Reject, DisconnectBeforeRequest, DisconnectBeforeReply)] fault: Action,
) -> TestResult {
    let redis = ProxiedServer::start();
    let client = subscribed_client(&redis)?;
    let holder = hold_job(&redis);
    let fault = redis.proxy.once(runs_on("rollback", "later"), fault);
    let caller = spawn_lock(&client, &SET, Wait::default());
    assert!(fault.wait_hit(TIMEOUT));
    wait_until_unlocked(&redis.direct_client(), &LATER);
    holder.unlock()?;
    finish(caller)
}

#[test]
fn later_mutexes_are_freed_while_the_blocking_connection_is_tested() -> TestResult {
    let redis = ProxiedServer::start();
    let client = subscribed_client(&redis)?;
    let holder = hold_job(&redis);
    // A connection that has been idle for a second is pinged first.
    thread::sleep(ms(1100));
    let attempts = AtomicUsize::new(0);
    let follows_the_attempts = move |request: &Request| {
        let earlier = attempts.fetch_add(is_acquire(request).into(), Ordering::SeqCst);
        earlier >= SET.len() && request.name() == "PING"
    };
    let ping = redis.proxy.once(follows_the_attempts, WithholdReply);
    let caller = spawn_lock(&client, &SET, Wait::default());
    assert!(ping.wait_hit(TIMEOUT));
    wait_until_unlocked(&redis.direct_client(), &LATER);
    ping.remove();
    holder.unlock()?;
    finish(caller)
}

#[test]
fn caller_waits_for_a_later_mutex_that_was_taken_during_the_block() -> TestResult {
    let redis = ProxiedServer::start();
    let (holder, direct) = (hold_job(&redis), redis.direct_client());
    let client = remote_client(&redis);
    let (caller, resume) =
        stop_at_block(&redis.proxy, || spawn_lock(&client, &SET, Wait::default()));
    let rival = direct.mutex("later").try_lock_for(TIMEOUT)?;
    holder.unlock()?;
    drop(resume);
    eventually("the caller is queued", || {
        direct.mutex("later").inspect().unwrap().waiter_count == 1
    });
    direct.mutex("latest").try_lock_for(TIMEOUT)?.unlock()?;
    assert!(direct.mutex("job").is_locked()?);
    rival.unlock()?;
    finish(caller)
}

#[test]
fn cancellation_during_the_block_leaves_nothing_held() -> TestResult {
    let redis = ProxiedServer::start();
    let (holder, token) = (hold_job(&redis), CancellationToken::new());
    let (client, wait) = (remote_client(&redis), Wait::default().cancelled_by(&token));
    let (caller, resume) = stop_at_block(&redis.proxy, || spawn_lock(&client, &SET, wait));
    token.cancel();
    holder.unlock()?;
    drop(resume);
    assert_err(join_thread(caller), Cancelled);
    assert!(client.flush(TIMEOUT));
    finish(spawn_lock(&redis.direct_client(), &SET, Wait::immediate()))
}

#[test]
fn mutex_on_another_shard_stays_free_during_the_block() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let (busy, later) = (cluster.name_on("a", 0), cluster.name_on("b", 1));
    let proxy = &cluster.nodes[0].proxy;
    proxy.set_latency(ms(2));
    let rival = client_with_long_timeouts(cluster.builder());
    let holder = rival.mutex(&busy).lock()?;
    let client = client_with_long_timeouts(cluster.builder());
    let lock = || spawn_lock(&client, &[&busy, &later], Wait::default());
    let (caller, resume) = stop_at_block(proxy, lock);
    wait_until_unlocked(&rival, &[&later]);
    rival.mutex(&later).try_lock()?.unlock()?;
    drop(resume);
    holder.unlock()?;
    finish(caller)
}
