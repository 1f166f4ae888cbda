//! Wait queues and wakeups.
//!
//! Latency tests check the fastest of several rounds: load can delay a wakeup, but cannot make a
//! poll come early.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use crate::fixture::*;

/// redisson#1763, #763. Missed notifications would cost at least 750 ms per round.
#[apply(all_combinations)]
fn release_wakes_a_waiter_promptly(env: Env) -> TestResult {
    let mut latency = Duration::ZERO;
    for _ in 0..30 {
        let holder = env.rival.lock()?;
        let waiter = Contender::with(&env.lock, AcquireMethod::Blocking);
        env.wait_until_blocked();
        holder.unlock()?;
        latency += timed(|| waiter.join().unwrap()).0;
    }
    assert!(latency < secs(15), "{latency:?}");
    assert_eq!(entries(&env.client), 0);
    assert_eq!(env.client.metrics().contended, 30);
    Ok(())
}

/// go-redis#1798
#[apply(all_combinations)]
fn waiters_do_not_occupy_pooled_connections(env: Env) -> TestResult {
    let client = client_with_long_timeouts(env.builder().pool_size(1));
    let holder = env.rival.lock()?;
    let waiters = [&env.kind.of(&client, "job"); 30].map(Contender::spawn);
    eventually("all threads wait", || entries(&client) >= 30);
    try_contend(&env.kind.of(&client, "free"))?;
    assert!(waiters.iter().all(Contender::is_waiting));
    assert!(env.proxy().connections() <= max_connections(1));
    holder.unlock()?;
    let token = |waiter: Contender| waiter.join().unwrap().fencing_token();
    let tokens = within(secs(10), || waiters.map(token));
    assert_eq!(BTreeSet::from(tokens).len(), 30);
    assert!(env.proxy().connections() <= max_connections(1));
    eventually("no entry remains", || entries(&client) == 0);
    assert!(env.rival.waiters() == 0 && env.is_free("job"));
    Ok(())
}

/// redislock#21
#[apply(all_combinations)]
fn wait_can_outlast_the_ttl(env: Env) -> TestResult {
    let client = env.builder().ttl(SHORT_TTL).build()?;
    let holder = env.rival.clone().with_ttl(SHORT_TTL).lock()?;
    let waiter = Contender::with(&env.kind.of(&client, "job"), AcquireMethod::Blocking);
    wait_for_renewals(&env.direct, 6);
    assert_eq!(env.rival.waiters(), 1);
    assert!(waiter.is_waiting());
    let token = holder.fencing_token();
    holder.unlock()?;
    assert!(waiter.join()?.fencing_token() > token);
    Ok(())
}

#[apply(standalone_locks)]
fn dead_waiter_is_pruned(env: Env, #[values(0, 1)] position: usize) -> TestResult {
    let holder = env.rival.lock()?;
    let size = |command, suffix| {
        let keys: Vec<String> = env.query(&format!("KEYS *:{suffix}"));
        Some(env.query::<usize>(&format!("{command} {}", keys.first()?)))
    };
    let has_length = |n| [size("ZCARD", "queue"), size("HLEN", "waiters")] == [Some(n); 2];
    let proxy = Proxy::start(format!("127.0.0.1:{}", env.proxy().port()));
    let token = CancellationToken::new();
    let doomed = Client::builder().url(&proxy.url()).cancelled_by(&token);
    let doomed = env.kind.of(&doomed.build()?, "job");
    let mut waiters = Vec::new();
    for i in 0..2 {
        let lock = if i == position { &doomed } else { &env.lock };
        waiters.push(Contender::with(lock, AcquireMethod::Blocking));
        eventually("the thread is queued", || has_length(i + 1));
    }
    proxy.partition();
    thread::sleep(secs(3));
    eventually("the dead waiter is pruned", || has_length(1));
    token.cancel();
    assert_err(waiters.remove(position).join(), Cancelled);
    holder.unlock()?;
    waiters.remove(0).join()?;
    Ok(())
}

/// Counts the attempts on `job` that use the pool of a client with `pool_size(1)`, as a first
/// attempt and the answer to a notification do. Polls have a connection of their own.
fn watch_pooled_attempts(env: &Env) -> RuleHandle {
    // The proxy serves each connection on its own thread.
    let (kind, pooled) = (env.kind, OnceLock::new());
    let is_pooled = move |request: &Request| {
        let connection = thread::current().id();
        kind.matches_script("acquire", "job", request)
            && connection == *pooled.get_or_init(|| connection)
    };
    env.proxy().always(is_pooled, Action::DelayReply(ms(0)))
}

#[test]
fn standalone_fair_mutex_stays_fast_with_500_waiters() -> TestResult {
    let _serial = serialize_cpu_heavy();
    let env = Env::start::<Standalone>(LockType::Fair);
    let client = client_with_long_timeouts(env.builder().pool_size(1));
    let holder = env.rival.clone().with_ttl(secs(3600)).lock()?;
    let pooled = watch_pooled_attempts(&env);
    let mutex = client.fair_mutex("job");
    let spawn = |mutex: leasehold::FairMutex| thread::spawn(move || mutex.lock().map(drop));
    let waiters = [&mutex; 500].map(Clone::clone).map(spawn);
    assert!(pooled.wait_hits(500, 3 * TIMEOUT));

    // Polls leave the pool to other locks, which cost one attempt each.
    for i in 0..100 {
        let name = format!("job{i}");
        client.mutex(&name).lock()?.unlock()?;
        assert_eq!(env.calls("acquire", &name), 1);
    }
    eventually("all threads poll", || env.calls("acquire", "job") >= 1000);
    assert_eq!(pooled.hits(), 500);

    // A handoff notifies one waiter, and no script walks the queue.
    env.query::<()>("CONFIG RESETSTAT");
    holder.unlock()?;
    waiters.into_iter().try_for_each(join_thread)?;
    let calls = |command| command_calls(&mut env.connection(), command);
    // A stalled waiter may find the queue empty, and then needs no notification.
    assert!(calls("publish") >= 250, "{}", calls("publish"));
    assert!(pooled.hits() <= 3 * 500, "{}", pooled.hits());
    let (lookups, scripts) = (calls("hget"), calls("evalsha") + calls("eval"));
    assert!(lookups < 5 * scripts, "{lookups} in {scripts} scripts");
    Ok(())
}

/// Asserts that `acquire`, which blocks its next call for `period`, can follow itself promptly.
///
/// Only contended calls count, since a stall can outlast `period`. Subscribing can wake one early.
#[track_caller]
fn assert_wakes_after(client: &Client, period: Duration, mut acquire: impl FnMut()) {
    for _ in 0..3 {
        eventually("the waiter wakes before its next poll", || {
            let contended = client.metrics().contended;
            timed(&mut acquire).0 < period + ms(20) && client.metrics().contended > contended
        });
    }
}

#[apply(standalone_mutex)]
fn expiry_wakes_a_waiter(env: Env) {
    let mut connection = env.connection();
    assert_wakes_after(&env.direct, ms(30), || {
        query::<()>(&mut connection, "SET job crashed PX 30");
        drop(env.rival.lock().unwrap());
    });
}

/// A unit test of `Waiter` covers the exact delay that follows from the server's reply.
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[case::standalone_semaphore(Env::start::<Standalone>(LockType::Permit))]
fn end_of_a_cooldown_wakes_a_waiter(#[case] env: Env) {
    let lock = env.lock.clone().with_options(hold_at_least(ms(250)));
    // The second attempt is neither too early, nor the poll that is due 950 ms after the first.
    for _ in 0..3 {
        eventually("the attempt after a refusal is granted", || {
            env.proxy().reset_counts();
            let (elapsed, _) = timed(|| drop(lock.lock().unwrap()));
            env.calls("acquire", "job") == 2 && elapsed < ms(950)
        });
    }
}

/// The waiter last saw a full lease, which a release replaces with a cooldown.
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[case::standalone_semaphore(Env::start::<Standalone>(LockType::Permit))]
fn start_of_a_cooldown_notifies_the_head_of_the_queue(#[case] env: Env) -> TestResult {
    let (hour, stop) = (secs(3600), CancellationToken::new());
    let rival = env.rival.clone().with_ttl(hour);
    let guard = rival.with_options(hold_at_least(hour)).lock()?;
    let pooled = watch_pooled_attempts(&env);
    let client = client_with_long_timeouts(env.builder().pool_size(1).cancelled_by(&stop));
    // A fixed lease rules out a blocked claim.
    let lock = env.kind.of(&client, "job").with_options(fixed_lease(hour));
    let waiter = Contender::with(&lock, AcquireMethod::Blocking);
    eventually("the waiter has subscribed and polled", || {
        let channels: Vec<String> = env.query("PUBSUB CHANNELS");
        !channels.is_empty() && env.calls("acquire", "job") >= 3 && env.rival.waiters() == 1
    });
    assert_eq!(pooled.hits(), 1);
    guard.unlock()?;
    assert!(pooled.wait_hits(2, TIMEOUT));

    // As the head, it will ask again as soon as the cooldown ends, however short that is.
    let request = env
        .proxy()
        .commands()
        .into_iter()
        .rev()
        .find(|request| env.kind.matches_script("acquire", "job", request));
    let mut replay = redis::cmd(request.as_ref().unwrap().name());
    replay.arg(&request.unwrap().args[1..]);
    let reply: Vec<redis::Value> = replay.query(&mut env.connection())?;
    assert_eq!(reply[2], redis::Value::BulkString(b"head".into()));
    stop.cancel();
    assert_err(waiter.join(), Cancelled);
    Ok(())
}

#[test]
fn standalone_job_completion_wakes_all_waiters() {
    let server = ProxiedServer::start();
    let run = server
        .direct_client()
        .job("job")
        .begin(Wait::default())
        .unwrap()
        .unwrap();
    let jobs = [(); 3].map(|()| server.client().job("job"));
    let waiters =
        jobs.map(|job| thread::spawn(move || job.begin(Wait::default()).unwrap().is_none()));
    let channels = || server.query::<Vec<String>>("PUBSUB CHANNELS");
    eventually("the waiters subscribe", || channels().len() == 3);
    // Put a waiter that never responds, and is never pruned, at the head of the queue.
    let [queue, polls] =
        ["queue", "waiters"].map(|key| server.query::<(String,)>(&format!("KEYS *:{key}")).0);
    let mut enqueue = redis::pipe();
    enqueue.zadd(queue, "stalled", 1);
    enqueue.hset(polls, "stalled", "polled=1e15 channel=nobody");
    enqueue.exec(&mut server.connection()).unwrap();
    server.assert_notifies(3, is_acquire, || {
        run.complete().unwrap();
        assert!(waiters.into_iter().all(join_thread));
    });
}
