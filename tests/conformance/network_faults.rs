//! Lost, delayed and duplicated messages, and unresponsive servers.

use test_support::Action::*;

use crate::conformance::fixture::*;

const IO_TIMEOUT: Duration = ms(600);
const DELAY: Duration = ms(900);
/// Outlasts the test, so that expiry cannot hide a leaked lease.
const TTL: Duration = secs(60);
const FAULTS: [Action; 7] = faults(DELAY);

const fn faults(delay: Duration) -> [Action; 7] {
    [
        DropRequest,
        DropReply,
        DelayRequest(delay),
        DelayReply(delay),
        DisconnectBeforeReply,
        DeliverAfterClose,
        DuplicateRequest,
    ]
}

// Each case injects dozens of faults, so these pair every set of scripts and every topology with
// something, instead of with everything.
#[template]
#[rstest]
#[case::standalone_mutex(Env::start::<Standalone>(LockType::Mutex))]
#[ignore = "long level"]
#[case::standalone_rw_lock_read(Env::start::<Standalone>(LockType::Read))]
#[ignore = "long level"]
#[case::standalone_semaphore_many(Env::start::<Standalone>(LockType::Permits))]
#[ignore = "long level"]
#[case::replicated_job(Env::start::<Replicated>(LockType::Job))]
#[ignore = "long level"]
#[case::sentinel_mutex(Env::start::<Sentinel>(LockType::Mutex))]
#[ignore = "long level"]
#[case::cluster_rw_lock_write(Env::start::<Cluster>(LockType::Write))]
#[ignore = "long level"]
#[case::redlock_mutex(Env::start::<Redlock>(LockType::Mutex))]
fn scripts_and_topologies(#[case] env: Env) {}

/// A fault in one script call, with a client and a lock name of its own.
struct Scenario<'a> {
    env: &'a Env,
    script: &'static str,
    fault: Action,
    client: &'a Client,
    lock: AnyLock,
}

impl Scenario<'_> {
    fn inject(&self) -> RuleHandle {
        let (kind, script, name) = (self.env.kind, self.script, self.lock.name().to_owned());
        let matches = move |request: &_| kind.matches_script(script, &name, request);
        let proxy = self.env.proxy();
        proxy.once(matches, self.fault.clone())
    }

    fn rival(&self, client: &Client) -> AnyLock {
        self.env.kind.conflicting().of(client, self.lock.name())
    }

    /// Accepts success, an outage, or one of `kinds`.
    #[track_caller]
    fn tolerate<T>(&self, result: Result<T>, kinds: &[ErrorKind]) {
        if result.is_err() {
            assert_err_in(result, &[kinds, &[self.env.outage]].concat());
        }
    }

    /// Asserts that another client acquires the lock, and keeps it while stale messages arrive.
    fn next_holder(&self, timeout: Duration) -> TestResult<Lease> {
        let rival = self.rival(&self.env.direct);
        // An acquire that arrives after its rollback keeps the lock until the rollback is repeated,
        // which needs a machine that can complete a round trip within `IO_TIMEOUT`.
        let guard = rival.try_lock_for(timeout)?;
        thread::sleep(DELAY);
        guard.verify()?;
        if let Some(permits) = rival.inspect()?.permits {
            let spare = rival.kind == LockType::Permits;
            assert_eq!(permits.available, u32::from(spare));
        }
        let lease = guard.lease();
        guard.unlock()?;
        eventually("the lock is free", || self.env.is_free(rival.name()));
        Ok(lease)
    }
}

/// Runs `test` concurrently for each fault, then checks the clients for leaks.
fn run(
    env: &Env,
    io_timeout: Duration,
    script: &'static str,
    faults: &[Action],
    test: fn(Scenario) -> TestResult,
) {
    let builder = env.builder().ttl(TTL).io_timeout(io_timeout);
    let build = |_| builder.clone().build().unwrap();
    let clients: Vec<_> = faults.iter().map(build).collect();
    for_each(faults.iter().cloned().enumerate(), |(i, fault)| {
        let client = &clients[i];
        let lock = env.kind.of(client, &format!("{script}{i}"));
        let scenario = Scenario {
            env,
            script,
            fault,
            client,
            lock,
        };
        test(scenario).expect(script);
    });
    for (client, fault) in clients.iter().zip(faults) {
        assert_eq!(entries(client), 0, "leak after {fault:?} in {script}");
    }
}

#[apply(scripts_and_topologies)]
#[ignore = "long level"]
fn fault_in_any_script_preserves_mutual_exclusion(env: Env) {
    for script in [
        "acquire", "renew", "release", "rollback", "inspect", "force",
    ] {
        run(&env, IO_TIMEOUT, script, &FAULTS, call_every_script);
    }
}

fn call_every_script(s: Scenario) -> TestResult {
    let rule = s.inject();
    let ttl = if s.script == "renew" { secs(9) } else { TTL };
    let guard = s.lock.clone().with_ttl(ttl).try_lock_for(TIMEOUT)?;
    let token = guard.fencing_token();
    s.tolerate(guard.verify(), &[Replication, Indeterminate]);
    // Under load, a call can time out before it sends its script.
    let call_until_hit = |script, call: &dyn Fn()| {
        repeat_if_missed("the script is sent", || {
            call();
            (s.script != script || rule.wait_hit(DELAY)).then_some(())
        });
    };
    call_until_hit("inspect", &|| s.tolerate(s.lock.inspect(), &[]));
    let rival = s.rival(&s.env.builder().ttl(ttl).io_timeout(IO_TIMEOUT).build()?);
    call_until_hit("rollback", &|| {
        assert_err_in(contend_for(&rival, ms(150)), &[TimedOut, s.env.outage]);
    });
    if s.script == "renew" {
        assert!(rule.wait_hit(TIMEOUT));
        let is_renewed = || s.client.metrics().renewals > 0;
        eventually("a retry succeeds", || is_renewed() || !guard.is_held());
        guard.check()?;
    } else if s.script == "force" {
        let force = || s.tolerate(s.lock.force_unlock(), &[Replication, Indeterminate]);
        call_until_hit("force", &force);
    }
    s.tolerate(guard.unlock(), &[Lost, Indeterminate]);
    assert!(rule.wait_hit(TIMEOUT), "{} was never called", s.script);
    assert!(s.next_holder(TTL / 4)?.fencing_token() > token);
    Ok(())
}

/// Two clients contend for the same names. Each has a thread per name, but only one connection, so a
/// fault hits a pipeline and all of the callers in it.
#[apply(scripts_and_topologies)]
#[ignore = "long level"]
fn fault_in_a_pipeline_preserves_mutual_exclusion_and_leaves_no_lock(env: Env) {
    const NAMES: usize = 8;
    let builder = env.builder().ttl(TTL).io_timeout(IO_TIMEOUT).pool_size(1);
    env.proxy().set_latency(ms(5));
    let exercise = |script: &'static str, prefix: String, fault: Action| -> TestResult {
        let clients = [builder.clone().build()?, builder.clone().build()?];
        let names: Vec<_> = (0..NAMES).map(|i| format!("{prefix}-{i}")).collect();
        let (kind, name) = (env.kind, names[NAMES / 2].clone());
        let matches = move |request: &_| kind.matches_script(script, &name, request);
        let rule = env.proxy().once(matches, fault);

        let leases = parking_lot::Mutex::new(Vec::<Lease>::new());
        for_each(0..2 * NAMES, |thread| {
            let lock = env
                .kind
                .of(&clients[thread / NAMES], &names[thread % NAMES]);
            let guard = lock.try_lock_for(TIMEOUT).unwrap();
            let mut leases = leases.lock();
            let is_rival = |other: &Lease| other.name() == lock.name() && other.is_held();
            assert!(env.kind == LockType::Read || !leases.iter().any(is_rival));
            leases.push(guard.lease());
            drop(leases);
            // Gives the rival time to find the lock held.
            thread::sleep(ms(20));
            if let Err(error) = guard.unlock() {
                assert_err_in(Err::<(), _>(error), &[env.outage, Indeterminate]);
            }
        });
        assert!(rule.wait_hit(TIMEOUT));
        assert!(clients.iter().all(|client| client.flush(TIMEOUT)));
        assert!(names.iter().all(|name| env.is_free(name)));
        Ok(())
    };
    for script in ["acquire", "release"] {
        for_each(FAULTS.into_iter().enumerate(), |(i, fault)| {
            exercise(script, format!("{script}{i}"), fault).expect(script);
        });
    }
    assert_eq!(entries(&env.client), 0);
}

/// See <https://github.com/redisson/redisson/issues/5358>.
#[apply(scripts_and_topologies)]
fn indeterminate_acquire_succeeds_or_rolls_back(env: Env) {
    // This outlasts the timeout, but ends well before the rollback is repeated.
    const LONG_DELAY: Duration = ms(2300);
    // The release meets no fault and must succeed, so it needs a timeout that survives a stall.
    run(&env, secs(2), "acquire", &faults(LONG_DELAY), |s| {
        eventually("the client connects", || s.lock.inspect().is_ok());
        let (rule, name) = (s.inject(), s.lock.name());
        let result = s.lock.try_lock();
        assert!(rule.wait_hit(TIMEOUT));
        if let Ok(guard) = result {
            eventually("the server confirms it", || guard.verify().is_ok());
            guard.unlock()?;
            assert!(s.env.is_free(name));
        } else {
            s.tolerate(result, &[Replication]);
        }
        // A delayed request must find the lock free, and still not take it.
        thread::sleep(LONG_DELAY);
        let rival = s.rival(&s.env.direct);
        let next = rival.try_lock_for(secs(5))?;
        rival.assert_released_before(&next.lease());
        next.unlock()?;
        eventually("the lock is free", || s.env.is_free(name));
        assert_eq!(s.env.calls("renew", name), 0);
        Ok(())
    });
}

/// See <https://github.com/redisson/redisson/issues/5066> and
/// <https://github.com/madelson/DistributedLock/issues/191>.
#[apply(scripts_and_topologies)]
fn repeated_release_does_not_affect_the_next_holder(env: Env) {
    let faults = [DisconnectBeforeReply, DuplicateRequest, DropReply];
    run(&env, IO_TIMEOUT, "release", &faults, |s| {
        let guard = s.lock.try_lock_for(TIMEOUT)?;
        let rule = s.inject();
        s.tolerate(guard.unlock(), &[Indeterminate]);
        assert!(rule.wait_hit(TIMEOUT));
        let next = s.next_holder(TIMEOUT)?;
        s.rival(&s.env.direct).assert_released_before(&next);
        assert_eq!(s.client.metrics().releases_refused, 0);
        Ok(())
    });
}

/// See <https://github.com/redisson/redisson/issues/2790>.
#[apply(each_type_and_topology)]
fn deadline_holds_when_the_server_is_unresponsive(env: Env) -> TestResult {
    for phase in ["before connecting", "while connected"] {
        env.proxy().black_hole(true);
        let (elapsed, result) = timed(|| env.lock.try_lock_for(ms(600)));
        env.proxy().black_hole(false);
        assert_err(result, env.outage);
        assert_in_time(elapsed, ms(600), phase);
        contend_for(&env.rival, TIMEOUT)?;
        eventually("no entry remains", || entries(&env.client) == 0);
        contend_for(&env.lock, TIMEOUT)?;
    }
    let holder = env.rival.lock()?;
    let lock = env.lock.clone();
    let waiter = spawn_timed(move || {
        let (elapsed, result) = timed(|| lock.try_lock_for(ms(2400)).map(drop));
        assert_in_time(elapsed, ms(2400), "while queued");
        result
    });
    env.wait_until_blocked();
    env.proxy().black_hole(true);
    assert_err_in(join_thread(waiter), &[env.outage, TimedOut]);
    env.proxy().black_hole(false);
    eventually("the queue is empty", || env.rival.waiters() == 0);
    holder.verify()?;
    holder.unlock()?;
    Ok(env.rival.try_lock_for(TIMEOUT)?.unlock()?)
}

/// In Lettuce, after a firewall dropped the pooled connections, each one cost a timeout.
/// See <https://github.com/redis/lettuce/issues/2082>.
#[apply(standalone_mutex)]
#[ignore = "long level"]
fn one_timeout_evicts_all_dead_connections(env: Env) -> TestResult {
    let client = env.builder().pool_size(8).io_timeout(secs(5)).build()?;
    let proxy = env.proxy();
    // Slow replies force each thread onto its own connection.
    proxy.always(is_acquire, DelayReply(secs(1)));
    let lock = |i| drop(client.mutex(format!("job{i}")).lock().unwrap());
    for_each(0..8, lock);
    assert!(proxy.connections() >= 8);
    proxy.black_hole_existing();
    lock(0);
    // An acquire on another dead connection would time out, and be rolled back.
    assert!(client.flush(TIMEOUT));
    proxy.reset_counts();
    for_each(0..8, lock);
    assert_eq!(proxy.count(is_rollback), 0);
    Ok(())
}

#[apply(standalone_mutex)]
#[ignore = "long level"]
fn many_leases_survive_an_outage_of_almost_half_their_ttl(env: Env) -> TestResult {
    let client = env.builder().ttl(secs(18)).build()?;
    let lock = |i| client.mutex(format!("job{i}")).lock().unwrap();
    let guards: Vec<_> = (0..100).map(lock).collect();
    wait_for_renewals(&client, 100);
    env.proxy().partition();
    thread::sleep(secs(8));
    env.proxy().refuse(false);
    for guard in &guards {
        eventually("the lease is renewed", || {
            guard.lease().remaining() > secs(12)
        });
    }
    assert_eq!(client.metrics().lost, 0);
    Ok(())
}
