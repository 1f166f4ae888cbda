//! Wait queues and wakeups.
//!
//! Latency tests check the fastest of several rounds: load can delay a wakeup, but cannot make a
//! poll come early.

use std::collections::BTreeSet;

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

#[test]
fn standalone_fair_mutex_stays_fast_with_500_waiters() -> TestResult {
    let _serial = serialize_cpu_heavy();
    let server = Server::start()?;
    let client = client_with_long_timeouts(Client::builder().url(&server.url()));
    let holder = server.client().fair_mutex("job").lock()?;
    let mutex = client.fair_mutex("job");
    let spawn = |mutex: leasehold::FairMutex| thread::spawn(move || mutex.lock().map(drop));
    let waiters = [&mutex; 500].map(Clone::clone).map(spawn);
    eventually("all threads wait", || {
        mutex.inspect().unwrap().waiter_count == 500
    });
    let lock_another = |i| client.mutex(format!("job{i}")).lock().map(drop);
    roughly_within(secs(19), || (0..1000).try_for_each(lock_another))?;
    holder.unlock()?;
    roughly_within(secs(19), || waiters.into_iter().try_for_each(join_thread))?;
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

#[rstest]
#[case::standalone_mutex(LockType::Mutex)]
#[case::standalone_semaphore(LockType::Permit)]
fn end_of_a_cooldown_wakes_a_waiter(#[case] kind: LockType) {
    let server = Server::start().unwrap();
    let hold = |client: &Client, cooldown, duration| {
        let work = |lease: &Lease| {
            thread::sleep(duration);
            Duration::from_micros(lease.fencing_token().get())
        };
        if kind.is_semaphore() {
            let semaphore = client
                .semaphore("job", 1)
                .with_options(hold_at_least(cooldown));
            work(semaphore.acquire().unwrap().lease())
        } else {
            let mutex = client.mutex("job").with_options(hold_at_least(cooldown));
            work(mutex.lock().unwrap().lease())
        }
    };
    let [holder, first, second] = [&server; 3].map(Server::client);
    assert_wakes_after(&holder, ms(20), || _ = hold(&holder, ms(20), ms(0)));

    // The second waiter last saw a full lease, which a release replaces with a short cooldown.
    let lock = kind.of(&holder, "job");
    let time_between_waiters = || {
        let guard = lock.lock().unwrap();
        thread::scope(|scope| {
            let first = scope.spawn(|| hold(&first, ms(40), ms(10)));
            eventually("one client waits", || lock.waiters() == 1);
            let second = scope.spawn(|| hold(&second, ms(40), ms(10)));
            eventually("two clients wait", || lock.waiters() == 2);
            guard.unlock().unwrap();
            second.join().unwrap().abs_diff(first.join().unwrap())
        })
    };
    for _ in 0..8 {
        eventually("a handoff is prompt", || time_between_waiters() < ms(70));
    }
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
