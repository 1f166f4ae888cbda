//! On a slow link, the head of the queue sends its claim in advance, behind a `BLPOP`.

mod permits;
mod sets;

use std::marker::PhantomData;
use std::sync::mpsc::{Sender, channel};

use leasehold::ErrorKind::{Cancelled, TimedOut};
use parking_lot::Mutex;

use crate::faults::util::*;

const WAKE_KEY: &str = "{job}:lh:wake";

/// Returns a client whose link is slow enough for blocking, and whose timeouts survive a stall.
fn remote_client(topology: &impl Topology) -> Client {
    topology.proxy().set_latency(ms(2));
    client_with_long_timeouts(topology.builder())
}

fn blocks(proxy: &Proxy) -> usize {
    proxy.count(named("BLPOP"))
}

/// Calls `start`, and stops `proxy` at the first blocked claim until the sender is dropped.
fn stop_at_block<T>(proxy: &Proxy, start: impl FnOnce() -> T) -> (T, Sender<()>) {
    let ((arrived, arrival), (resume, resumed)) = (channel(), channel());
    let resumed = Mutex::new(resumed);
    let stop = move |request: &Request| {
        request.name() == "BLPOP" && arrived.send(()).is_ok() && resumed.lock().recv().is_err()
    };
    proxy.once(stop, DelayReply(ms(0)));
    let started = start();
    arrival.recv_timeout(TIMEOUT).expect("no claim was blocked");
    (started, resume)
}

#[rstest]
#[case::standalone(PhantomData::<Standalone>)]
#[ignore = "long level"]
#[case::replicated(PhantomData::<Replicated>)]
#[ignore = "long level"]
#[case::sentinel(PhantomData::<Sentinel>)]
#[ignore = "long level"]
#[case::cluster(PhantomData::<Cluster>)]
fn release_grants_the_lock_without_another_request<T: Topology>(
    #[case] _topology: PhantomData<T>,
    #[values(LockType::Mutex, LockType::Read, LockType::Permits)] kind: LockType,
) {
    let topology = T::start();
    let (proxy, mut raw) = (topology.proxy(), topology.connection());
    let (holder, client) = (topology.direct_client(), remote_client(&topology));
    let guard = kind.conflicting().of(&holder, "job").lock().unwrap();
    let lock = kind.of(&client, "job");
    let (waiter, resume) = stop_at_block(proxy, || thread::spawn(move || lock.lock()?.unlock()));
    proxy.reset_counts();
    guard.unlock().unwrap();
    drop(resume);
    join_thread(waiter).unwrap();
    // The claim's own `WAIT` was sent along with it, so this one has followed the release.
    assert_eq!(proxy.count(named("WAIT")), T::COMMANDS - 1);
    assert_eq!(proxy.count(|r| kind.matches_script("acquire", "job", r)), 0);
    let (_, wakeups): (u64, Vec<String>) = query(&mut raw, "SCAN 0 COUNT 100 TYPE list");
    assert_eq!(wakeups, [""; 0]);
}

fn wait_with_default_settings() -> TestResult {
    let client = Client::open(child_args()[0].as_str())?;
    Ok(client.fair_mutex("job").lock()?.unlock()?)
}
entry_point!(wait_with_default_settings);

/// The server runs the claim without the waiter, so it grants a lease rather than a reservation.
#[test]
#[ignore = "long level"]
fn waiter_that_is_paused_during_its_block_stalls_the_queue_for_one_ttl() -> TestResult {
    const DEFAULT_TTL: Duration = secs(30);
    let redis = ProxiedServer::start();
    redis.proxy.set_latency(ms(2));
    let holder = hold_job(&redis);
    let program = Child::builder(wait_with_default_settings).arg(redis.proxy.url());
    let (program, resume) = stop_at_block(&redis.proxy, || program.spawn());
    program.pause();
    let start = Instant::now();
    holder.unlock()?;
    drop(resume);
    let mutex = redis.direct_client().fair_mutex("job");
    eventually("the paused waiter holds the lock", || {
        !mutex.inspect().unwrap().holders.is_empty()
    });
    let next = mutex.try_lock_for(DEFAULT_TTL + TIMEOUT)?;
    assert!(start.elapsed() >= DEFAULT_TTL);
    assert!(abandoned_token(next.lease()).is_some());
    Ok(())
}

#[rstest]
#[case::release(LockOptions::new(), false)]
#[case::cooldown(hold_at_least(LONG_TTL), false)]
#[case::forced_unlock(LockOptions::new(), true)]
fn ending_a_hold_pushes_one_expiring_wakeup(
    #[case] options: LockOptions,
    #[case] is_forced: bool,
) -> TestResult {
    let redis = ProxiedServer::start();
    let mutex = redis.direct_client_with_ttl(LONG_TTL).mutex("job");
    let guard = mutex.clone().with_options(options).lock()?;
    let (waiter, resume) = stop_at_block(&redis.proxy, || spawn_waiter(&remote_client(&redis)));
    // The field and the key are part of the stored format, because other versions must push too.
    let [entry]: [String; 1] = redis.query("HVALS {job}:lh:waiters");
    assert!(entry.contains(" blocks=shared "), "{entry}");
    redis.query::<()>(&format!("RPUSH {WAKE_KEY} stale stale"));
    if is_forced {
        mutex.force_unlock()?;
    } else {
        guard.unlock()?;
    }
    assert_eq!(redis.query::<u32>(&format!("LLEN {WAKE_KEY}")), 1);
    assert!((ms(1)..=secs(3)).contains(&redis.ttl(WAKE_KEY)));
    if redis.query::<String>("GET job").starts_with("cooldown") {
        mutex.force_unlock()?;
    }
    drop(resume);
    Ok(join_thread(waiter)?)
}

#[test]
fn completion_of_a_job_pushes_a_wakeup() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = LockType::Job
        .of(&redis.direct_client_with_ttl(LONG_TTL), "job")
        .lock()?;
    let lock = LockType::Job.of(&remote_client(&redis), "job");
    let (waiter, resume) = stop_at_block(&redis.proxy, || {
        thread::spawn(move || lock.lock().map(drop))
    });
    holder.unlock()?;
    assert_eq!(redis.query::<u32>("LLEN {job}:lh:job:wake"), 1);
    drop(resume);
    Ok(join_thread(waiter)?)
}

#[test]
fn claim_clears_the_wakeup_and_tells_the_new_head() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    let block = redis.watch(named("BLPOP"));
    let mutex = remote_client(&redis).fair_mutex("job");
    let first = thread::spawn(move || mutex.lock().map(|guard| guard.into_sendable()));
    assert!(block.wait_hit(TIMEOUT));
    let second = spawn_waiter(&remote_client(&redis));
    let entries = || redis.query::<Vec<String>>("HVALS {job}:lh:waiters");
    let may_block = || {
        entries()
            .iter()
            .filter(|entry| entry.contains("blocks="))
            .count()
    };
    let channels = || redis.query::<Vec<String>>("PUBSUB CHANNELS").len();
    eventually("only the second waiter may still block", || {
        channels() == 2 && entries().len() == 2 && may_block() == 1
    });
    redis.query::<()>(&format!("RPUSH {WAKE_KEY} unconsumed"));
    let [owner]: [String; 1] = redis.query("ZRANGE {job}:lh:queue 1 1");
    let mut listener = redis.connection();
    let mut messages = listener.as_pubsub();
    messages.psubscribe("leasehold:*")?;
    holder.unlock()?;
    let guard = join_thread(first)?;
    while messages.get_message()?.get_payload::<String>()? != format!("next {owner}") {}
    assert!(!redis.exists(WAKE_KEY));
    eventually("the new head blocks", || blocks(&redis.proxy) == 2);
    guard.unlock()?;
    Ok(join_thread(second)?)
}

#[rstest]
#[case::head_may_block(" blocks=shared", false)]
#[case::nobody_blocks("", true)]
fn claim_clears_a_stale_wakeup_only_for_a_head_that_may_block(
    #[case] blocks: &str,
    #[case] is_left: bool,
) -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    // A waiter with a fixed lease never blocks.
    let mutex = redis.direct_client().mutex("job");
    let mutex = mutex.with_options(fixed_lease(LONG_TTL));
    let first = thread::spawn(move || mutex.lock().map(|guard| guard.into_sendable()));
    eventually("the first waiter is queued", || queue_len(&redis) == 1);
    // A real head would consume the element. This one stays live but never responds.
    let entry = format!("polled=1e15 channel=nobody{blocks}");
    let mut enqueue = redis::pipe();
    enqueue.zadd("{job}:lh:queue", "head", "9e15");
    enqueue.hset("{job}:lh:waiters", "head", entry);
    enqueue.rpush(WAKE_KEY, "stale");
    enqueue.exec(&mut redis.connection())?;
    holder.unlock()?;
    let _guard = join_thread(first)?;
    assert_eq!(redis.exists(WAKE_KEY), is_left);
    Ok(())
}

#[test]
fn claim_without_a_block_clears_its_wakeup() -> TestResult {
    let redis = ProxiedServer::start();
    let mutex = redis.direct_client().mutex("job");
    let cooling = mutex.clone().with_options(hold_at_least(LONG_TTL));
    cooling.lock()?.unlock()?;
    // Nobody blocks during a cooldown, so nothing consumes the wakeup.
    let waiter = spawn_waiter(&remote_client(&redis));
    eventually("the waiter may block", || {
        let entries: Vec<String> = redis.query("HVALS {job}:lh:waiters");
        entries.iter().any(|entry| entry.contains("blocks="))
    });
    mutex.force_unlock()?;
    join_thread(waiter)?;
    assert!(!redis.exists(WAKE_KEY));
    Ok(())
}

#[test]
fn expiry_counts_from_the_request_but_a_cooldown_from_the_reply() -> TestResult {
    let redis = ProxiedServer::start();
    let (holder, client) = (hold_job(&redis), remote_client(&redis));
    let mutex = client.mutex("job").with_ttl(LONG_TTL);
    let mutex = mutex.with_options(hold_at_least(LONG_TTL));
    let lock = move || mutex.lock().map(|guard| guard.lease().remaining());
    let (waiter, resume) = stop_at_block(&redis.proxy, || thread::spawn(lock));
    suspend(&client, secs(600));
    holder.unlock()?;
    drop(resume);
    assert!(join_thread(waiter)? < LONG_TTL - secs(600));
    assert!(redis.ttl("job") > LONG_TTL - secs(60));
    Ok(())
}

#[test]
fn local_handoff_window_counts_from_the_reply() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    redis.proxy.set_latency(ms(2));
    let builder = redis.builder().ttl(LONG_TTL).io_timeout(secs(60));
    let client = builder.local_handoff(secs(60)).build()?;
    let (waiters, resume) = stop_at_block(&redis.proxy, || [&client; 2].map(spawn_waiter));
    eventually("the other thread is queued", || queued(&client) == 1);
    suspend(&client, secs(600));
    holder.unlock()?;
    drop(resume);
    waiters.into_iter().try_for_each(join_thread)?;
    assert_eq!(redis.proxy.count(is_release), 1);
    Ok(())
}

#[rstest]
#[case::fixed_lease(fixed_lease(LONG_TTL), secs(60))]
#[ignore = "long level"]
#[case::max_hold(max_hold(LONG_TTL), secs(60))]
#[ignore = "long level"]
#[case::short_ttl(LockOptions::new().ttl(secs(6)), secs(60))]
#[ignore = "long level"]
#[case::short_io_timeout(LockOptions::new(), ms(1100))]
fn waiter_without_time_to_spare_does_not_block(
    #[case] options: LockOptions,
    #[case] io_timeout: Duration,
) -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.set_latency(ms(2));
    let (holder, polls) = (hold_job(&redis), redis.watch(is_acquire));
    let client = redis.builder().io_timeout(io_timeout).build()?;
    let mutex = client.mutex("job").with_options(options);
    let waiter = thread::spawn(move || mutex.lock().map(drop));
    assert!(polls.wait_hits(4, TIMEOUT));
    holder.unlock()?;
    join_thread(waiter)?;
    assert_eq!(blocks(&redis.proxy), 0);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn waiter_blocks_only_if_its_timeout_is_longer_than_a_block() {
    let redis = ProxiedServer::start();
    let (_holder, client) = (hold_job(&redis), remote_client(&redis));
    for _ in 0..3 {
        assert!(client.mutex("job").try_lock_for(secs(1)).is_err());
    }
    assert_eq!(blocks(&redis.proxy), 0);
    // A stall can use up the time that a block needs.
    let result = repeat_if_stalled(ms(300), || client.mutex("job").try_lock_for(secs(3)));
    assert_err(result, TimedOut);
    assert!(blocks(&redis.proxy) > 0);
}

/// Nothing pushes to the wake key when a lease expires, or when another library releases it.
#[test]
fn waiter_does_not_block_on_a_lock_that_may_end_silently() -> TestResult {
    let redis = ProxiedServer::start();
    let mutex = remote_client(&redis).mutex("job");
    set_foreign_lock(&mut redis.connection(), "job", secs(2));
    mutex.lock()?.unlock()?;
    let short = redis
        .direct_client()
        .mutex("job")
        .with_options(fixed_lease(secs(1)));
    let _expiring = short.lock()?.into_sendable();
    mutex.lock()?.unlock()?;
    assert_eq!(blocks(&redis.proxy), 0);
    Ok(())
}

/// With `hz 1`, an idle server ends the block up to a second late.
#[test]
fn overshoot_is_not_an_outage_and_keeps_the_queue_position() {
    let redis = ProxiedServer::with_args(["--hz", "1", "--dynamic-hz", "no"]);
    redis.proxy.set_latency(ms(2));
    let queue = || redis.query::<Vec<String>>("ZRANGE {job}:lh:queue 0 -1 WITHSCORES");
    let ride_out_a_block = || {
        redis.proxy.reset_counts();
        let holder = hold_job(&redis);
        let (waiter, resume) = stop_at_block(&redis.proxy, || spawn_waiter(&redis.client()));
        let (position, claims) = (queue(), redis.watch(is_acquire));
        drop(resume);
        // Any request would make the server check the timeout, so only the proxy is asked.
        let (block, _) = timed(|| assert!(claims.wait_hit(TIMEOUT)));
        assert!(claims.wait_hits(2, TIMEOUT));
        let positions = [position, queue()];
        claims.remove();
        holder.unlock().unwrap();
        join_thread(waiter).unwrap();
        (block, positions)
    };
    // The server's timer may happen to be due, and a stall may exceed the default I/O timeout.
    let [before, after] = repeat_if_missed("the block overshoots", || {
        let (block, positions) = unless_stalled(ms(300), ride_out_a_block)?;
        (block > ms(250)).then_some(positions)
    });
    assert_eq!(before, after);
    assert_eq!(redis.proxy.count(is_rollback), 0);
    assert_eq!(blocks(&redis.proxy), 1);
}

#[test]
#[ignore = "long level"]
fn blocked_claims_do_not_delay_a_hundred_other_locks() -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.set_latency(ms(2));
    let guards = lock_many(&redis.direct_client_with_ttl(LONG_TTL), 100)?;
    let builder = redis.builder().ttl(LONG_TTL).io_timeout(secs(60));
    let client = builder.connect_timeout(secs(60)).pool_size(1).build()?;
    let stuck = redis.proxy.always(named("BLPOP"), DelayRequest(LONG_TTL));
    let waiters = Vec::from_iter((0..100).map(|i| {
        let mutex = client.mutex(format!("job-{i}"));
        thread::spawn(move || mutex.lock()?.unlock())
    }));
    assert!(stuck.wait_hits(2, TIMEOUT));
    drop(guards);
    let finished = || waiters.iter().filter(|waiter| waiter.is_finished()).count();
    eventually("the other locks are acquired and released", || {
        finished() == 98
    });
    assert_eq!(stuck.hits(), 2);
    redis.proxy.disconnect_all();
    Ok(waiters.into_iter().try_for_each(join_thread)?)
}

#[test]
fn cancellation_rolls_back_the_grant_of_a_blocked_claim() -> TestResult {
    let redis = ProxiedServer::start();
    let (holder, token) = (hold_job(&redis), CancellationToken::new());
    let (client, wait) = (remote_client(&redis), Wait::default().cancelled_by(&token));
    let mutex = client.mutex("job");
    let lock = move || mutex.lock_with(wait).map(drop);
    let (waiter, resume) = stop_at_block(&redis.proxy, || thread::spawn(lock));
    token.cancel();
    holder.unlock()?;
    drop(resume);
    assert_err(join_thread(waiter), Cancelled);
    assert!(client.flush(TIMEOUT));
    assert!(!redis.exists("job"));
    let next = redis.direct_client().mutex("job").try_lock()?;
    assert_eq!(abandoned_token(next.lease()), None);
    Ok(())
}

#[test]
fn cancellation_repeats_the_rollback_of_a_claim_without_a_reply() {
    let redis = ProxiedServer::start();
    let (_holder, token) = (hold_job(&redis), CancellationToken::new());
    let (client, wait) = (remote_client(&redis), Wait::default().cancelled_by(&token));
    let mutex = client.mutex("job");
    let lock = move || mutex.lock_with(wait).map(drop);
    let (waiter, resume) = stop_at_block(&redis.proxy, || thread::spawn(lock));
    token.cancel();
    redis.proxy.once(is_acquire, DisconnectBeforeReply);
    drop(resume);
    assert_err(join_thread(waiter), Cancelled);
    eventually("it is repeated", || redis.proxy.count(is_rollback) >= 3);
}

#[rstest]
fn claim_without_a_reply_is_rolled_back(
    #[values(DropReply, DisconnectBeforeReply, DeliverAfterClose)] fault: Action,
) -> TestResult {
    let redis = ProxiedServer::start();
    redis.proxy.set_latency(ms(2));
    let holder = hold_job(&redis);
    let block = redis.proxy.once(named("BLPOP"), fault);
    let client = redis.client_with_ttl(LONG_TTL);
    let waiter = spawn_waiter(&client);
    assert!(block.wait_hit(TIMEOUT));
    holder.unlock()?;
    join_thread(waiter)?;
    assert!(client.flush(TIMEOUT));
    wait_until_free(&redis, "job");
    assert!(redis.proxy.count(is_rollback) >= 2);
    Ok(())
}

#[test]
fn claim_is_resent_without_blocking_if_the_script_is_missing() -> TestResult {
    let redis = ProxiedServer::start();
    let holder = hold_job(&redis);
    let (waiter, resume) = stop_at_block(&redis.proxy, || spawn_waiter(&remote_client(&redis)));
    holder.unlock()?;
    redis.flush_scripts();
    drop(resume);
    join_thread(waiter)?;
    assert_eq!(
        (blocks(&redis.proxy), redis.proxy.count(is_rollback)),
        (1, 0)
    );
    Ok(())
}

#[test]
fn claim_is_resent_without_blocking_after_a_redirect() -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let (slot, from) = (cluster.slot("job"), cluster.primary_of("job"));
    let source = &cluster.nodes[from];
    source.proxy.set_latency(ms(2));
    let holder = client_with_long_timeouts(cluster.builder())
        .mutex("job")
        .lock()?;
    let client = client_with_long_timeouts(cluster.builder());
    let (waiter, resume) = stop_at_block(&source.proxy, || spawn_waiter(&client));
    cluster.begin_migration(slot, from, 1 - from);
    for key in source.query::<Vec<String>>(&format!("CLUSTER GETKEYSINSLOT {slot} 100")) {
        cluster.migrate_key(&key, from, 1 - from);
    }
    cluster.finish_migration(slot, 1 - from);
    drop(resume);
    holder.unlock()?;
    join_thread(waiter)?;
    let rollbacks = cluster
        .nodes
        .iter()
        .map(|node| node.proxy.count(is_rollback));
    assert_eq!(rollbacks.sum::<usize>(), 0);
    Ok(())
}

#[rstest]
#[case::blpop_denied("-blpop", &[])]
#[ignore = "long level"]
#[case::push_denied("-rpush", &[])]
#[ignore = "long level"]
#[case::blpop_unsupported("+@all", &["--rename-command", "BLPOP", "hidden"])]
#[ignore = "long level"]
#[case::push_unsupported("+@all", &["--rename-command", "RPUSH", "hidden"])]
fn waiter_stops_blocking_if_the_server_does_not_allow_it(
    #[case] permissions: &str,
    #[case] args: &[&str],
) -> TestResult {
    let redis = ProxiedServer::with_args(args.iter().copied());
    redis.query::<()>(&format!("ACL SETUSER default {permissions}"));
    let (holder, client) = (hold_job(&redis), remote_client(&redis));
    let (waiter, resume) = stop_at_block(&redis.proxy, || spawn_waiter(&client));
    holder.unlock()?;
    drop(resume);
    join_thread(waiter)?;

    let holder = hold_job(&redis);
    let (polls, waiter) = (redis.watch(is_acquire), spawn_waiter(&client));
    assert!(polls.wait_hits(2, TIMEOUT));
    holder.unlock()?;
    join_thread(waiter)?;
    assert_eq!(
        (blocks(&redis.proxy), redis.proxy.count(is_rollback)),
        (1, 0)
    );
    Ok(())
}
