//! A lock's keys never overwrite foreign data, always expire, and share a hash slot.

use std::collections::BTreeSet;
use std::time::SystemTime;

use fastrand::Rng;
use leasehold::Batch;

use crate::conformance::fixture::*;

/// Returns commands that store something other than a lock at `KEY`.
fn foreign_data(kind: LockType) -> impl Iterator<Item = &'static str> {
    let commands = [
        "RPUSH KEY 1 2 3",
        "SADD KEY 1 2 3",
        "HSET KEY field value h1 2",
        "HSET KEY s 1NN x 1,2,3,4,r",
        "XADD KEY 1-1 field value",
        "SET KEY data",
    ];
    // To the other lock types, this is a lock held through another library.
    let expiring = kind.is_counted().then_some("SET KEY data PX 60000");
    commands.into_iter().chain(expiring)
}

/// Overwrites `key` using `command`, and asserts that `test` leaves the value unchanged.
fn assert_preserved<T>(env: &Env, key: &str, command: &str, test: impl FnOnce() -> T) {
    let mut connection = env.connection();
    let mut run = |line: &str| query::<redis::Value>(&mut connection, &line.replace("KEY", key));
    let [.., before] = ["DEL KEY", command, "DUMP KEY"].map(&mut run);
    test();
    assert_eq!(run("DUMP KEY"), before, "{command}");
    run("DEL KEY");
}

#[apply(all_scripts)]
#[ignore = "long level"]
fn foreign_data_is_a_key_conflict(env: Env) -> TestResult {
    let key = env.kind.key("job");
    for command in foreign_data(env.kind) {
        assert_preserved(&env, &key, command, || {
            for method in all_methods() {
                env.proxy().reset_counts();
                // This could be a lock whose library has yet to set the TTL.
                let is_awaited = command == "SET KEY data"
                    && !env.kind.is_counted()
                    && !matches!(method, AcquireMethod::Try);
                let error = assert_err(env.lock.acquire(method), KeyConflict);
                assert_eq!(env.calls("acquire", "job") > 1, is_awaited);
                assert!(
                    error.to_string().contains(&key) && !error.is_retryable(),
                    "{error:?}"
                );
                // The key may be another library's lock.
                assert!(!format!("{error} {:?}", error.hint()).contains("remove"));
            }
            assert_err(env.lock.force_unlock(), KeyConflict);
            let info = env.lock.inspect().unwrap();
            assert!(info.is_locked() && info.state == LockState::Foreign);
        });
    }
    assert_eq!(entries(&env.client), 0);
    Ok(env.lock.try_lock()?.unlock()?)
}

#[apply(all_scripts)]
fn foreign_data_revokes_the_holder(env: Env) -> TestResult {
    for command in foreign_data(env.kind) {
        for detect in [AnyGuard::unlock, |guard: AnyGuard| guard.verify()] {
            let guard = env.lock.try_lock_for(TIMEOUT)?;
            let test = || assert_lost(detect(guard), LossReason::Revoked);
            assert_preserved(&env, &env.kind.key("job"), command, test);
        }
    }
    contend_for(&env.lock, TIMEOUT)?;
    assert_eq!(env.client.metrics().release_errors, 0);
    Ok(())
}

#[apply(standalone_mutex)]
fn foreign_data_in_the_record_or_queue_is_a_key_conflict(env: Env) {
    for key in ["{job}:lh", "{job}:lh:queue"] {
        assert_preserved(&env, key, "RPUSH KEY a b", || {
            assert_err(env.lock.lock(), KeyConflict);
            assert_err(env.lock.try_lock(), KeyConflict);
            assert_eq!(env.query::<Vec<String>>("KEYS *"), [key]);
        });
    }
}

#[apply(standalone_mutex)]
fn wait_fails_when_the_key_becomes_persistent(env: Env) {
    assert_preserved(&env, "job", "SET KEY foreign PX 60000", || {
        let waiter = Contender::with(&env.lock, AcquireMethod::With(Wait::forever()));
        env.wait_until_blocked();
        env.query::<()>("PERSIST job");
        assert_err(waiter.join(), KeyConflict);
    });
}

#[apply(all_scripts)]
fn lock_that_has_lost_its_ttl_can_be_inspected_and_revoked(env: Env) -> TestResult {
    let lock = env.lock.clone().with_options(fixed_lease(secs(60)));
    let _guard = lock.lock()?;
    env.query::<()>(&format!("PERSIST {}", env.kind.key("job")));
    let info = env.rival.inspect()?;
    assert_eq!((info.state, info.holder_count), (LockState::Held, 1));
    // The expiry of a permit does not depend on the TTL of its key.
    assert_eq!(info.expires_in.is_some(), env.kind.is_counted());
    assert!(env.rival.force_unlock()?);
    Ok(on_other_thread(|| env.rival.try_lock()?.unlock())?)
}

#[apply(standalone_mutex)]
fn data_that_resembles_an_owner_id_is_not_revoked(env: Env) {
    let command = "SET KEY 0123456789abcdef0123456789abcdef";
    assert_preserved(&env, "job", command, || {
        assert_err(env.lock.force_unlock(), KeyConflict)
    });
}

#[test]
fn lock_without_a_ttl_or_a_record_is_recognized_by_its_value() -> TestResult {
    const OWNER: &str = "0123456789abcdef0123456789abcdef";
    let server = ProxiedServer::start();
    let client = server.client();
    let set = |key, value: &str| redis::Cmd::set(key, value).exec(&mut server.connection());
    for prefix in ["reserved", "cooldown"] {
        set("job", &format!("{prefix} {OWNER}"))?;
        assert!(client.mutex("job").force_unlock()?);
    }
    // A bare owner ID counts only under a key that no application would use.
    set("{job}:lh:job", OWNER)?;
    assert!(client.job("job").force_unlock()?);
    set("{job}:lh:job", "data")?;
    assert_err(client.job("job").force_unlock(), KeyConflict);
    Ok(())
}

/// Runs one step of a mixed workload. Contention and injected faults make many of them fail.
fn workload_step(server: &ProxiedServer, client: &Client, step: u32) -> Result<()> {
    fn hold<G>(_guard: G) {
        thread::sleep(ms(120));
    }
    let (mutex, rw_lock) = (client.mutex("m"), client.rw_lock("m"));
    let semaphore = client.semaphore("m", 2);
    match step % 11 {
        0 => drop(mutex.try_lock()?),
        1 => hold(mutex.try_lock_for(ms(300))?),
        2 => drop(
            mutex
                .with_options(hold_at_least(ms(40)))
                .try_lock_for(ms(100))?,
        ),
        3 => hold(
            mutex
                .with_options(fixed_lease(ms(50)))
                .try_lock_for(ms(100))?,
        ),
        4 => lose(mutex.try_lock_for(ms(100))?.lease()),
        5 => _ = mutex.force_unlock()?,
        6 => drop(rw_lock.try_write_for(ms(200))?.downgrade()?),
        7 => hold(rw_lock.try_read_for(ms(200))?),
        8 => drop(semaphore.acquire_many_with(2, ms(50))?),
        9 => hold(client.semaphore("m", 1 + step % 3).try_acquire()?),
        _ if step.is_multiple_of(2) => server.query("SET m foreign NX PX 50"),
        _ => server.query("DEL {m}:lh {m}:lh:queue {m}:lh:rw {m}:lh:sem:record"),
    }
    Ok(())
}

/// See <https://github.com/redis/redis-py/issues/554>.
#[test]
#[ignore = "long level"]
fn standalone_keys_have_a_ttl_at_all_times() {
    let server = ProxiedServer::start();
    let scripts = "acquire renew release rollback force_unlock permits/acquire permits/renew \
        permits/release permits/downgrade";
    let watch = |script: &'static str| {
        let matches = move |request: &Request| request.runs(script);
        // Lost replies cause rollbacks and repeated releases.
        server.proxy.rule(matches, Action::DropReply, Times::N(3));
        server.watch(matches)
    };
    let calls: Vec<_> = scripts.split(' ').map(watch).collect();
    let is_covered = || calls.iter().all(|calls| calls.hits() >= 7);
    let start = Instant::now();
    let is_running = || !is_covered() && start.elapsed() < secs(60);
    let work = |first| {
        let builder = server.builder().io_timeout(ms(200)).ttl(ms(300));
        let client = builder.build().unwrap();
        for step in (first..).take_while(|_| is_running()) {
            let _ = workload_step(&server, &client, step);
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| for_each(0..6, work));
        let mut connection = server.connection();
        while is_running() {
            assert_eq!(keys_without_ttl(&mut connection), [""; 0]);
        }
    });
    assert!(is_covered());
}

#[test]
fn standalone_job_and_rw_lock_recreate_records_with_a_ttl() -> TestResult {
    let server = Server::start()?;
    let run = server.client().job("job").begin(Wait::default())?.unwrap();
    let writer = server.client().rw_lock("job").write()?;
    assert!(server.query::<bool>("DEL {job}:lh:job:record"));
    assert!(server.query::<bool>("DEL {job}:lh:rw:record"));
    run.complete()?;
    let _reader = writer.downgrade()?;
    assert_eq!(keys_without_ttl(&mut server.connection()), [""; 0]);
    Ok(())
}

#[test]
fn redlock_mutex_second_round_leaves_no_persistent_record() -> TestResult {
    let redlock = RedlockFixture::start(3);
    redlock.set_partitioned(2, true);
    // Node 1 issues the higher fencing token, so node 0 has to be raised.
    redlock.nodes[1].query::<()>("HSET {job}:lh fencing 8000000000000000");
    let node = &redlock.nodes[0];
    let raise = node.watch(|request| request.runs("raise_token"));
    let _guard = redlock.client().mutex("job").lock()?;
    assert!(raise.wait_hit(TIMEOUT) && node.query("DEL {job}:lh"));
    // Replaying the request avoids racing with it.
    node.replay(&node.last_request("raise_token"));
    assert_ne!(node.query::<i64>("PTTL {job}:lh"), -1);
    Ok(())
}

/// Returns a name that is rich in hash tags and separators.
fn random_name(rng: &mut Rng) -> String {
    const PARTS: [&str; 15] = [
        "{", "{", "{", "}", "}", "}", ":", ":", "%3A", ":lh:", "a", "b", "ab", "abc", "é",
    ];
    let length = rng.usize(1..7);
    (0..length).filter_map(|_| rng.choice(PARTS)).collect()
}

/// Starts a batch that is long enough to use a counter, and ends it at its second item.
fn call_counter(client: &Client, first_name: &str) -> Result<()> {
    let job = |&item: &u32| match item {
        0 => client.job(first_name),
        _ => client.job(format!("item:{item}")),
    };
    let now = SystemTime::now();
    let scheduled = job(&1).for_occurrence(now, now + secs(3600));
    scheduled.run(|run| run.check())?;
    let result = Batch::new(0..200, job).run(|_, run| run.check());
    assert_err(result, InvalidOptions);
    job(&0).forget().map(drop)
}

fn call_every_script(client: &Client, name: &str) -> Result<()> {
    let mutex = client.mutex(name).with_options(fixed_lease(secs(30)));
    let guard = mutex.try_lock()?;
    guard.lease().extend(secs(20))?;
    for kind in [LockType::Mutex, LockType::Fair] {
        contend_for(&kind.of(client, name), ms(20)).unwrap_err();
    }
    assert!(mutex.force_unlock()?);
    drop(guard);
    drop(mutex.try_lock_for(TIMEOUT)?);
    let job = client.job(name);
    job.begin(Wait::default())?.unwrap().release_unused()?;
    job.history()?;
    job.begin(Wait::immediate())?.unwrap().complete()?;
    assert!(job.forget()?);
    call_counter(client, name)?;
    let rw_lock = client.rw_lock(name).with_options(fixed_lease(secs(30)));
    let reader = rw_lock.try_write()?.downgrade()?;
    reader.lease().extend(secs(20))?;
    assert!(rw_lock.force_unlock()?);
    let semaphore = client.semaphore(name, 3);
    let permit = semaphore.try_acquire()?;
    semaphore.acquire_many_with(3, ms(20)).unwrap_err();
    permit.release()?;
    let value = client.shared_value::<String>(name);
    // A long value is compared by a script of its own.
    value.set(&"a".repeat(20_000))?;
    value.update(|text| text.push('b'))?;
    value.remove().map(drop)
}

#[test]
#[ignore = "long level"]
fn keys_of_a_script_call_share_a_cluster_slot() -> TestResult {
    let server = ProxiedServer::start();
    let oracle = Server::start_with(["--cluster-enabled", "yes"])?;
    let mut rejected = 0;
    let mut called = BTreeSet::new();
    let mut rng = Rng::with_seed(1);
    for _ in 0..60 {
        let name = random_name(&mut rng);
        let namespace = if rng.bool() {
            random_name(&mut rng)
                .replace(['{', '}'], "")
                .replace(":lh:", ":")
                .trim_end_matches(':')
                .to_owned()
        } else {
            String::new()
        };
        let proxy = server.another_proxy();
        let builder = Client::builder().url(proxy.url()).namespace(&namespace);
        if let Err(error) = call_every_script(&builder.pool_size(1).build()?, &name) {
            assert_eq!((error.kind(), proxy.round_trips()), (InvalidName, 0));
            rejected += 1;
        }
        let mut oracle = oracle.connection();
        for request in proxy.commands() {
            called.extend(request.script());
            let mut slots = BTreeSet::<u16>::new();
            for key in request.keys() {
                let args = ("KEYSLOT", key);
                slots.insert(redis::cmd("CLUSTER").arg(args).query(&mut oracle)?);
            }
            assert!(slots.len() <= 1, "{request:?}");
        }
    }
    assert!((6..50).contains(&rejected), "{rejected:?}");
    // These are used only by Redlock, during a slot migration, or when the process exits.
    let exempt = "job/release_completion job/release_history mutex/check_quarantine \
        mutex/end_quarantine mutex/release_key mutex/release_record mutex/shorten \
        permits/shorten";
    called.extend(exempt.split(' '));
    let redlock = script_names().filter(|name| name.starts_with("redlock/"));
    called.extend(redlock);
    assert_eq!(called, script_names().collect());
    Ok(())
}
