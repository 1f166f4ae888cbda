//! Wait queues and wakeups.

use std::collections::BTreeSet;

use crate::conformance::fixture::*;

/// See <https://github.com/redisson/redisson/issues/1763>.
#[apply(all_combinations)]
fn release_notifies_a_waiter(env: Env) {
    assert_notifies(|| {
        let holder = env.rival.lock().unwrap();
        let client = client_with_long_timeouts(env.builder());
        // A fixed lease rules out a blocked claim.
        let lock = env
            .kind
            .of(&client, "job")
            .with_options(fixed_lease(secs(60)));
        let waiter = Contender::with(&lock, AcquireMethod::Blocking);
        let is_notified = is_notified_by(env.proxy(), 1, is_attempt(env.kind), || {
            holder.unlock().unwrap()
        });
        waiter.join().unwrap();
        assert_eq!((entries(&client), client.metrics().contended), (0, 1));
        is_notified
    });
}

/// See <https://github.com/redis/go-redis/issues/1798>.
#[apply(each_type_and_topology)]
fn waiters_do_not_occupy_pooled_connections(env: Env) -> TestResult {
    let client = client_with_long_timeouts(env.builder().pool_size(1));
    // As documented on `Client`, waiting for a replica can take three more connections.
    let has_replica = env.query::<String>("INFO replication").contains("slave0:");
    let limit = max_connections(1) + if has_replica { 3 } else { 0 };
    let holder = env.rival.lock()?;
    let waiters = [&env.kind.of(&client, "job"); 30].map(Contender::spawn);
    eventually("all threads wait", || entries(&client) >= 30);
    try_contend(&env.kind.of(&client, "free"))?;
    assert!(waiters.iter().all(Contender::is_waiting));
    assert!(env.proxy().connections() <= limit);
    holder.unlock()?;
    let token = |waiter: Contender| waiter.join().unwrap().fencing_token();
    let tokens = waiters.map(token);
    assert_eq!(BTreeSet::from(tokens).len(), 30);
    assert!(env.proxy().connections() <= limit);
    eventually("no entry remains", || entries(&client) == 0);
    assert!(env.rival.waiters() == 0 && env.is_free("job"));
    Ok(())
}

/// See <https://github.com/bsm/redislock/issues/21>.
#[apply(each_type_and_topology)]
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
#[ignore = "long level"]
fn dead_waiter_is_pruned(env: Env, #[values(0, 1)] position: usize) -> TestResult {
    let holder = env.rival.lock()?;
    let size = |command, suffix| {
        let keys: Vec<String> = env.query(&format!("KEYS *:{suffix}"));
        Some(env.query::<usize>(&format!("{command} {}", keys.first()?)))
    };
    let has_length = |n| [size("ZCARD", "queue"), size("HLEN", "waiters")] == [Some(n); 2];
    let proxy = Proxy::start(format!("127.0.0.1:{}", env.proxy().port()));
    let token = CancellationToken::new();
    let doomed = Client::builder().url(proxy.url()).cancelled_by(&token);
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
fn standalone_waiters_do_not_hold_up_other_locks() -> TestResult {
    const WAITERS: usize = 10;
    let env = Env::start::<Standalone>(LockType::Fair);
    let client = client_with_long_timeouts(env.builder().pool_size(1));
    let holder = env.rival.clone().with_ttl(secs(3600)).lock()?;
    let lock = env.kind.of(&client, "job");
    let waiters = [(); WAITERS].map(|()| Contender::with(&lock, AcquireMethod::Blocking));
    eventually("the threads poll", || {
        env.calls("acquire", "job") >= 3 * WAITERS
    });
    client.mutex("other").lock()?.unlock()?;
    assert_eq!(env.calls("acquire", "other"), 1);
    assert!(env.proxy().connections() <= max_connections(1));
    holder.unlock()?;
    for waiter in waiters {
        waiter.join()?;
    }
    Ok(())
}

/// Counts the commands that the server runs to enqueue a waiter behind `waiters` others, answer its
/// poll, and hand the lock to the first waiter.
fn commands_per_handoff(waiters: usize) -> TestResult<u64> {
    let server = ProxiedServer::start();
    let client = client_with_long_timeouts(server.builder());
    client.fair_mutex("job").lock()?.unlock()?;
    let [acquire, release] = ["acquire", "release"].map(|script| server.last_request(script));
    let sent_by = |request: &Request, owner: &str| {
        let mut command = redis::cmd(request.name());
        for arg in &request.args[1..] {
            let is_owner = request.owner() == Some(arg);
            command.arg(if is_owner { owner.as_bytes() } else { arg });
        }
        command
    };

    // These waiters are never pruned, and no key expires during a transaction.
    let mut transaction = redis::pipe();
    transaction.atomic();
    transaction.add_command(sent_by(&acquire, "holder"));
    for position in 1..=waiters {
        let owner = format!("waiter-{position}");
        transaction.zadd("{job}:lh:queue", &owner, position);
        transaction.hset("{job}:lh:waiters", &owner, "polled=1e15 channel=nobody");
    }
    transaction.cmd("CONFIG").arg("RESETSTAT");
    transaction.add_command(sent_by(&acquire, "last"));
    transaction.add_command(sent_by(&acquire, "last"));
    transaction.add_command(sent_by(&release, "holder"));
    transaction.add_command(sent_by(&acquire, "waiter-1"));
    transaction.cmd("INFO").arg("stats");
    let mut replies: Vec<redis::Value> = transaction.query(&mut server.connection())?;

    assert_eq!(server.query::<String>("GET job"), "waiter-1");
    assert_eq!(command_calls(&mut server.connection(), "publish"), 1);
    let stats: redis::InfoDict = redis::from_redis_value(replies.pop().unwrap())?;
    Ok(stats.get("total_commands_processed").unwrap())
}

#[test]
fn standalone_handoff_costs_the_same_with_500_waiters_as_with_5() -> TestResult {
    assert_eq!(commands_per_handoff(500)?, commands_per_handoff(5)?);
    Ok(())
}

/// Asserts that the waiter for `job` is told that it is next, and that the lock becomes available
/// after at most `period`. A unit test of `Waiter` checks that it then sleeps no longer than that.
#[track_caller]
fn assert_told_to_retry_after(env: &Env, period: Duration) {
    let mut requests = env.proxy().commands().into_iter();
    let request = requests.rfind(|request| env.kind.matches_script("acquire", "job", request));
    let request = request.unwrap();
    let mut replay = redis::cmd(request.name());
    replay.arg(&request.args[1..]);
    let reply: Vec<redis::Value> = replay.query(&mut env.connection()).unwrap();
    let left = ms(redis::from_redis_value_ref(&reply[1]).unwrap());
    assert!((period / 2..=period).contains(&left), "{left:?}");
    assert_eq!(reply[2], redis::Value::BulkString(b"head".into()));
}

#[apply(standalone_mutex)]
fn expiry_wakes_a_waiter(env: Env) -> TestResult {
    set_foreign_lock(&mut env.connection(), "job", secs(3600));
    let waiter = Contender::with(&env.lock, AcquireMethod::Blocking);
    env.wait_until_blocked();
    assert_told_to_retry_after(&env, secs(3600));
    env.query::<()>("PEXPIRE job 30");
    waiter.join()?;
    Ok(())
}

#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[case::standalone_semaphore(Env::start::<Standalone>(LockType::Permit))]
fn end_of_a_cooldown_wakes_a_waiter(#[case] env: Env) {
    let lock = env.lock.clone().with_options(hold_at_least(ms(250)));
    // Subscribing causes an extra attempt, so the client does that beforehand.
    let holder = env.rival.hold_in_background();
    assert_err(lock.try_lock_for(secs(2)), TimedOut);
    holder.unlock().unwrap();
    // A stall can outlast the cooldown.
    let attempts = repeat_if_stalled(ms(50), || {
        drop(lock.lock().unwrap());
        env.proxy().reset_counts();
        drop(lock.lock().unwrap());
        env.calls("acquire", "job")
    });
    assert_eq!(attempts, 2, "the attempt after a refusal is granted");
}

/// The waiter last saw a full lease, which a release replaces with a cooldown.
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[case::standalone_semaphore(Env::start::<Standalone>(LockType::Permit))]
fn start_of_a_cooldown_notifies_the_head_of_the_queue(#[case] env: Env) {
    let hour = secs(3600);
    assert_notifies(|| {
        env.query::<()>("FLUSHALL");
        let rival = env.rival.clone().with_ttl(2 * hour);
        let guard = rival.with_options(hold_at_least(hour)).lock().unwrap();
        let stop = CancellationToken::new();
        let client = client_with_long_timeouts(env.builder().cancelled_by(&stop));
        // A fixed lease rules out a blocked claim.
        let lock = env.kind.of(&client, "job").with_options(fixed_lease(hour));
        let waiter = Contender::with(&lock, AcquireMethod::Blocking);
        let is_notified = is_notified_by(env.proxy(), 1, is_attempt(env.kind), || {
            guard.unlock().unwrap()
        });

        // As the head, it will ask again as soon as the cooldown ends, however short that is.
        assert_told_to_retry_after(&env, hour);
        stop.cancel();
        assert_err(waiter.join(), Cancelled);
        is_notified
    });
}

#[test]
fn standalone_job_completion_wakes_all_waiters() {
    assert_notifies(|| {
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
        let is_notified = is_notified_by(&server.proxy, 3, is_acquire, || run.complete().unwrap());
        assert!(waiters.into_iter().all(join_thread));
        is_notified
    });
}

#[apply(each_type_and_topology)]
fn long_wait_is_reported_once_after_two_seconds(env: Env) -> TestResult {
    let (sender, messages) = crossbeam_channel::unbounded();
    let builder = env.builder().observer(move |event| {
        let _ = sender.send(event.to_string());
    });
    let client = client_with_long_timeouts(builder);
    let holder = env.rival.lock()?;
    let lock = env.kind.of(&client, "job");
    // The two seconds count from the first reply, so connecting must not be part of the time.
    assert_err(try_contend(&lock), WouldBlock);
    assert!(messages.recv_timeout(TIMEOUT)?.starts_with("failed"));

    let (elapsed, (waiter, message)) = timed(|| {
        let waiter = Contender::spawn(&lock);
        (waiter, messages.recv_timeout(TIMEOUT))
    });
    let message = message?;
    assert_in_time(elapsed, secs(2), &message);
    let prefix = match env.kind {
        LockType::Job => "waiting for job \"job\": ",
        _ => "waiting for lock \"job\": ",
    };
    assert!(message.starts_with(prefix), "{message}");
    let pid = format!("/{}/", std::process::id());
    assert_eq!(message.contains(&pid), !env.kind.is_counted(), "{message}");

    let polls = env.calls("acquire", "job");
    eventually("the waiter polls again", || {
        env.calls("acquire", "job") >= polls + 2
    });
    holder.unlock()?;
    waiter.join()?;
    let message = messages.recv_timeout(TIMEOUT)?;
    assert!(message.starts_with("acquired"), "{message}");
    Ok(())
}

fn is_attempt(kind: LockType) -> impl Matcher {
    move |request: &Request| kind.matches_script("acquire", "job", request)
}
