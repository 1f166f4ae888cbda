//! Fenced transactions: nothing commits after another holder has acquired the lock.

mod open_transaction;

use leasehold::LossReason::{FixedLeaseExpired, IndeterminateTransaction, Revoked};
use redis::{Pipeline, Value, pipe};
use test_support::Action::{
    DelayReply, DelayRequest, DisconnectBeforeReply, DisconnectBeforeRequest,
};

use crate::conformance::fixture::*;

/// In a cluster of two, this hash tag belongs to node 0.
const LOCK: &str = "{b}lock";
const DATA: &str = "{b}data";
const TTL: Duration = secs(60);

/// The lock types that support transactions.
#[derive(Clone, Copy, Debug)]
enum Kind {
    Mutex,
    Fair,
    Reentrant,
    Multi,
    Write,
    Job,
}

#[template]
#[rstest]
#[case::mutex(Kind::Mutex)]
#[ignore = "long level"]
#[case::multi_mutex(Kind::Multi)]
#[ignore = "long level"]
#[case::rw_lock_write(Kind::Write)]
#[ignore = "long level"]
#[case::job(Kind::Job)]
fn guard_types(#[case] kind: Kind) {}

type Transact = dyn Fn(&Pipeline) -> Result<(i64,)>;

/// A guard of any type on [`LOCK`].
struct Guard {
    lease: Lease,
    transact: Box<Transact>,
}

impl Guard {
    fn increment(&self) -> Result<i64> {
        (self.transact)(pipe().incr(DATA, 1)).map(|(value,)| value)
    }
}

impl Kind {
    fn lock(self, client: &Client) -> Guard {
        let (lease, transact): (_, Box<Transact>) = match self {
            Kind::Mutex => {
                let guard = client.mutex(LOCK).lock_with(TIMEOUT).unwrap();
                (
                    guard.lease().clone(),
                    Box::new(move |p| guard.transaction(p)),
                )
            }
            Kind::Fair => {
                let guard = client.fair_mutex(LOCK).lock_with(TIMEOUT).unwrap();
                (
                    guard.lease().clone(),
                    Box::new(move |p| guard.transaction(p)),
                )
            }
            Kind::Reentrant => {
                let guard = client.reentrant_mutex(LOCK).lock_with(TIMEOUT).unwrap();
                (
                    guard.lease().clone(),
                    Box::new(move |p| guard.transaction(p)),
                )
            }
            Kind::Multi => {
                let multi = client.multi_mutex(["{b}first", LOCK]);
                let guard = multi.lock_with(TIMEOUT).unwrap();
                let lease = guard.leases().last().unwrap().clone();
                (lease, Box::new(move |p| guard.transaction(p)))
            }
            Kind::Write => {
                let guard = client.rw_lock(LOCK).write_with(TIMEOUT).unwrap();
                (
                    guard.lease().clone(),
                    Box::new(move |p| guard.transaction(p)),
                )
            }
            Kind::Job => {
                let run = client.job(LOCK).begin(TIMEOUT).unwrap().unwrap();
                (run.lease().clone(), Box::new(move |p| run.transaction(p)))
            }
        };
        Guard { lease, transact }
    }

    fn key(self) -> &'static str {
        match self {
            Kind::Write => "{b}lock:lh:t:rw",
            Kind::Job => "{b}lock:lh:t:job",
            _ => LOCK,
        }
    }
}

/// These guards share the fence of a `Mutex`, so the default level does not repeat its other tests.
#[rstest]
fn other_guards_commit_only_while_they_hold_the_lock(
    #[values(Kind::Fair, Kind::Reentrant, Kind::Job)] kind: Kind,
) -> TestResult {
    let server = ProxiedServer::start();
    let guard = kind.lock(&server.client());
    assert_eq!(guard.increment()?, 1);
    assert!(delete(&mut server.connection(), kind.key()));
    assert_err(guard.increment(), Lost);
    assert_eq!(counter(&server), 1);
    Ok(())
}

#[apply(guard_types)]
fn replicated_commit_requires_acknowledgment(kind: Kind) -> TestResult {
    let servers = Replicated::start();
    let guard = kind.lock(&servers.builder().ttl(secs(6)).build()?);
    assert_eq!(guard.increment()?, 1);
    servers.replica.pause()?;
    let result = guard.increment();
    servers.replica.resume()?;
    let error = assert_err(result, Replication);
    assert!(error.is_indeterminate(), "{error:?}");
    assert_eq!(counter(&servers.node), 2);
    Ok(())
}

#[test]
fn redlock_mutexes_are_unsupported() {
    let redlock = RedlockFixture::start(3);
    for kind in [Kind::Mutex, Kind::Reentrant, Kind::Multi] {
        let guard = kind.lock(&redlock.client());
        assert_err(guard.increment(), Unsupported);
        guard.lease.verify().unwrap();
    }
}

#[apply(guard_types)]
fn cluster_rejects_keys_in_other_slots(kind: Kind) -> TestResult {
    let cluster = ClusterFixture::start(2, 0);
    let client = client_with_long_timeouts(cluster.builder());
    let guard = kind.lock(&client);
    for node in 0..2 {
        let key = cluster.name_on("other", node);
        assert_err((guard.transact)(pipe().incr(&key, 1)), InvalidOptions);
        assert!(!cluster.nodes[node].exists(&key));
    }
    assert_eq!(guard.increment()?, 1);
    let multi = client.multi_mutex(["{b}second", "other"]).lock()?;
    let result = multi.transaction::<()>(pipe().incr(DATA, 1));
    assert_err(result, InvalidOptions);
    Ok(())
}

#[apply(guard_types)]
fn cluster_slot_migration_does_not_duplicate_a_commit(kind: Kind) {
    let cluster = ClusterFixture::start(2, 0);
    let guard = kind.lock(&client_with_long_timeouts(cluster.builder()));
    let slot = cluster.slot(LOCK);
    for (first, from, to) in [(DATA, 0, 1), (kind.key(), 1, 0)] {
        let before = guard.increment().unwrap();
        cluster.begin_migration(slot, from, to);
        cluster.migrate_key(first, from, to);
        let mut source = cluster.nodes[from].connection();
        query::<()>(&mut source, "CONFIG RESETSTAT");
        thread::scope(|scope| {
            scope.spawn(|| {
                eventually("it retries", || command_calls(&mut source, "multi") >= 2);
                for key in cluster.nodes[from].query::<Vec<String>>("KEYS *") {
                    cluster.migrate_key(&key, from, to);
                }
                // The target goes first, or the nodes would redirect to each other.
                let assign = format!("CLUSTER SETSLOT {slot} NODE {}", cluster.id(to));
                cluster.nodes[to].query::<()>(&assign);
                cluster.finish_migration(slot, to);
            });
            assert_eq!(guard.increment().unwrap(), before + 1);
        });
    }
}

#[rstest]
#[case::sentinel(Sentinel::start())]
#[case::cluster(Cluster::start())]
fn announced_proxy_that_ignores_watch_is_refused(#[case] servers: impl Topology) {
    let client = client_with_long_timeouts(servers.builder());
    servers.proxy().ignore_watch();
    let error = assert_err(Kind::Mutex.lock(&client).increment(), Unsupported);
    assert!(!error.is_indeterminate(), "{error:?}");
    assert_eq!(counter(servers.node()), 0);
}

#[test]
fn cluster_first_write_waits_for_a_migration_on_the_source() {
    let cluster = ClusterFixture::start(2, 0);
    let [source, target] = [&cluster.nodes[0], &cluster.nodes[1]];
    let guard = Kind::Mutex.lock(&client_with_long_timeouts(cluster.builder()));
    let probes = |node: &ProxiedServer| node.proxy.count(|r| r.is_probe && r.name() == "EXEC");
    let slot = cluster.slot(LOCK);
    cluster.begin_migration(slot, 0, 1);
    thread::scope(|scope| {
        scope.spawn(|| {
            eventually("it retries", || probes(source) >= 2);
            let redirected = probes(target);
            for key in source.query::<Vec<String>>("KEYS *") {
                cluster.migrate_key(&key, 0, 1);
            }
            target.query::<()>(&format!("CLUSTER SETSLOT {slot} NODE {}", cluster.id(1)));
            cluster.finish_migration(slot, 1);
            assert_eq!(redirected, 0, "the target would only have redirected back");
        });
        assert_eq!(guard.increment().unwrap(), 1);
    });
    assert_eq!(counter(target), 1);
}

fn counter(server: &ProxiedServer) -> i64 {
    get(&mut server.connection(), DATA).map_or(0, |value| value.parse().unwrap())
}

mod standalone {
    use super::*;

    /// A pool of one connection exposes any state that a transaction leaves on it.
    fn start(ttl: Duration) -> (ProxiedServer, Client) {
        let server = ProxiedServer::start();
        let builder = server.builder().pool_size(1).ttl(ttl).io_timeout(TTL);
        (server, builder.connect_timeout(TTL).build().unwrap())
    }

    fn start_locked(kind: Kind) -> (ProxiedServer, Guard) {
        let (server, client) = start(TTL);
        (server, kind.lock(&client))
    }

    fn is_exec(request: &Request) -> bool {
        named("EXEC")(request)
    }

    /// Calls `hook` after the ownership check of an increment, before its commands are executed.
    fn before_commit(
        server: &ProxiedServer,
        times: Times,
        hook: impl Fn(&mut Connection) + Send + Sync + 'static,
    ) -> RuleHandle {
        let url = server.server.url();
        let hook = move || hook(&mut connect(&url));
        let matches = move |request: &Request| (request.name() == "INCRBY").then(&hook).is_some();
        server.proxy.rule(matches, DelayReply(ms(0)), times)
    }

    fn rival(kind: Kind, client: &Client) -> AnyLock {
        match kind {
            Kind::Write => LockType::Write.of(client, LOCK),
            Kind::Job => LockType::Job.of(client, LOCK),
            _ => LockType::Fair.of(client, LOCK),
        }
    }

    fn take_over(kind: Kind, client: &Client) {
        let lock = rival(kind, client).with_options(fixed_lease(secs(10)));
        assert!(lock.force_unlock().unwrap());
        on_other_thread(|| std::mem::forget(lock.lock().unwrap()));
    }

    #[apply(guard_types)]
    fn commit_takes_two_round_trips(kind: Kind) {
        let (server, guard) = start_locked(kind);
        // A connection that has been idle for a second costs a `PING`.
        let round_trips = repeat_if_stalled(ms(200), || {
            let expected = guard.increment().unwrap() + 1;
            server.proxy.reset_counts();
            assert_eq!(guard.increment().unwrap(), expected);
            assert_eq!(counter(&server), expected);
            assert_eq!(server.proxy.connections_total(), 0);
            server.proxy.round_trips()
        });
        assert_eq!(round_trips, 2);
    }

    #[apply(guard_types)]
    fn read_takes_one_round_trip_and_is_fenced(kind: Kind) {
        let (server, guard) = start_locked(kind);
        server.query::<()>(&format!("SET {DATA} 7"));
        server.proxy.reset_counts();
        assert_eq!((guard.transact)(pipe().get(DATA)).unwrap(), (7,));
        assert_eq!(server.proxy.round_trips(), 1);
        take_over(kind, &server.direct_client());
        assert_lost((guard.transact)(pipe().get(DATA)), Revoked);
    }

    #[test]
    #[ignore = "long level"]
    fn stale_holder_changes_nothing_with_a_pipeline_that_resembles_a_read() {
        for pipeline in [
            pipe().get(DATA).incr(DATA, 1),
            pipe().incr(DATA, 1).ignore().get(DATA),
            pipe().getset(DATA, 1),
            pipe().cmd("GET\0SET").arg(DATA).arg(1),
            pipe()
                .cmd("EVAL")
                .arg("redis.call('INCR', KEYS[1])")
                .arg(1)
                .arg(DATA),
        ] {
            let (server, guard) = start_locked(Kind::Mutex);
            take_over(Kind::Mutex, &server.direct_client());
            assert_lost((guard.transact)(pipeline), Revoked);
            assert_eq!(server.proxy.count(|request| request.contains(DATA)), 0);
        }
    }

    #[test]
    fn interrupted_read_is_retried_and_keeps_the_lease() -> TestResult {
        let (server, guard) = start_locked(Kind::Mutex);
        let fault = server
            .proxy
            .rule(is_exec, DisconnectBeforeReply, Times::N(4));
        assert_eq!((guard.transact)(pipe().exists(DATA))?, (0,));
        assert_eq!(fault.hits(), 4);
        Ok(guard.lease.verify()?)
    }

    #[test]
    fn read_that_outlasts_the_io_timeout_succeeds() -> TestResult {
        let server = ProxiedServer::start();
        let guard = Kind::Mutex.lock(&server.builder().io_timeout(ms(500)).build()?);
        server.proxy.always(is_exec, DelayReply(secs(1)));
        assert_eq!((guard.transact)(pipe().exists(DATA))?, (0,));
        Ok(())
    }

    #[test]
    fn read_of_a_missing_key_is_final_and_suggests_an_option() {
        let (_server, guard) = start_locked(Kind::Mutex);
        let error = assert_err((guard.transact)(pipe().get(DATA)), Command);
        assert!(
            !error.is_indeterminate() && !error.is_retryable(),
            "{error:?}"
        );
        let message = error.to_string();
        assert!(
            message.contains("`Option`") && !message.contains("committed"),
            "{message}"
        );
    }

    #[test]
    fn single_reply_that_is_read_without_a_tuple_suggests_one() -> TestResult {
        let (_server, client) = start(TTL);
        let guard = client.mutex(LOCK).lock()?;
        let message =
            |pipeline: &_| assert_err(guard.transaction::<i64>(pipeline), Command).to_string();
        assert!(message(pipe().exists(DATA)).contains("`(i64,)`"));
        assert!(message(pipe().atomic().del(DATA).ignore().incr(DATA, 1)).contains("`(i64,)`"));
        assert!(!message(pipe().get(DATA).get(DATA)).contains("`(i64,)`"));
        let wrong_type = guard.transaction::<(i64,)>(pipe().key_type(DATA));
        assert!(!assert_err(wrong_type, Command).message().contains("tuple"));
        let wrong_item = guard.transaction::<Vec<i64>>(pipe().key_type(DATA));
        assert!(!assert_err(wrong_item, Command).message().contains("tuple"));
        Ok(())
    }

    /// Envoy drops `EXISTS` from a transaction, and so replies to `EXEC` like this.
    #[test]
    fn exec_with_too_few_results_is_an_error() -> TestResult {
        let (server, client) = start(TTL);
        let guard = client.rw_lock(LOCK).write()?;
        server.proxy.always(is_exec, reply_with("*1\r\n$2\r\n20"));
        for read in [pipe().exists("none").get(DATA), pipe().get(DATA)] {
            let error = assert_err(guard.transaction::<Vec<i64>>(read), Unsupported);
            assert!(!error.is_indeterminate(), "{error:?}");
        }

        // Its reply to `TIME` is wrong too, which must not pass for a lost lock.
        server.proxy.once(named("TIME"), reply_with("+unusable"));
        assert_err(guard.transaction::<()>(pipe().get(DATA)), Unsupported);
        guard.check()?;

        assert_err(guard.transaction::<()>(pipe().incr(DATA, 1)), Indeterminate);
        Ok(())
    }

    #[test]
    fn watch_is_probed_once_per_client() -> TestResult {
        let (server, client) = start(TTL);
        for _ in 0..3 {
            Kind::Mutex.lock(&client).increment()?;
        }
        assert_eq!(server.proxy.count(|r| r.is_probe && r.name() == "EXEC"), 1);
        Ok(())
    }

    #[rstest]
    #[ignore = "long level"]
    #[case::first_probe_works(DelayReply(ms(0)))]
    #[ignore = "long level"]
    #[case::first_probe_is_cut(DisconnectBeforeReply)]
    #[ignore = "long level"]
    #[case::first_probe_is_rejected(loading_error())]
    fn nothing_is_written_behind_a_proxy_that_ignores_watch(#[case] fault: Action) -> TestResult {
        let (server, client) = start(TTL);
        server.proxy.ignore_watch();
        // Envoy rejects this command in a transaction, so the probe must not depend on it.
        let is_unsupported = |r: &Request| r.is_probe && r.name() == "EXISTS";
        server
            .proxy
            .always(is_unsupported, reply_with("-ERR unsupported"));
        let fault = server.proxy.once(|r| r.name() == "EXEC", fault);
        for kind in [Kind::Mutex, Kind::Multi, Kind::Write, Kind::Job] {
            let guard = kind.lock(&client);
            let error = assert_err(guard.increment(), Unsupported);
            assert!(error.to_string().contains("TCP proxy"), "{error}");
            assert!(!error.is_indeterminate(), "{error:?}");
            assert_eq!((guard.transact)(pipe().exists(DATA))?, (0,));
        }
        // Only a long value needs a transaction.
        let value = client.shared_value("value");
        assert_err(value.set(&"x".repeat(1 << 20)), Unsupported);
        value.set(&"x".to_owned())?;
        assert_eq!((fault.hits(), counter(&server)), (1, 0));
        assert_eq!(client.job("job").run(|_| Result::<_>::Ok(7))?, Some(7));

        // Envoy also claims to be a cluster node.
        server
            .proxy
            .always(named("INFO"), reply_with("+cluster_enabled:1"));
        let findings = format!("{:?}", client.doctor()?);
        assert!(
            findings.contains("ignores WATCH") && !findings.contains("cluster"),
            "{findings}"
        );
        Ok(())
    }

    #[rstest]
    fn replies_match_a_plain_resp2_pipeline(#[values(2, 3)] resp: u8) -> TestResult {
        let server = Server::start()?;
        let url = format!("{}?protocol=resp{resp}", server.url());
        let guard = Client::open(&url)?.rw_lock(LOCK).write()?;
        let mut mixed = pipe();
        mixed.set(DATA, b"\xff\r\n").get(DATA).get("missing");
        mixed.hset("hash", "a", 1).ignore().hgetall("hash");
        for pipeline in [&mixed, mixed.clone().atomic()] {
            let expected: Value = pipeline.query(&mut server.connection())?;
            assert_eq!(guard.transaction::<Value>(pipeline)?, expected);
        }
        guard.transaction::<()>(&pipe())?;
        Ok(guard.transaction(pipe().atomic())?)
    }

    #[apply(guard_types)]
    fn script_can_be_loaded_and_invoked(kind: Kind) {
        let (_server, guard) = start_locked(kind);
        let (script, mut pipeline) = (redis::Script::new("return 7"), pipe());
        pipeline.load_script(&script).ignore();
        pipeline.invoke_script(&script.prepare_invoke());
        assert_eq!((guard.transact)(&pipeline).unwrap(), (7,));
    }

    #[apply(guard_types)]
    fn stale_holder_sends_no_commands(kind: Kind) {
        let (server, guard) = start_locked(kind);
        take_over(kind, &server.direct_client());
        assert_lost(guard.increment(), Revoked);
        assert!(!guard.lease.is_held());
        assert_eq!(server.proxy.count(|request| request.contains(DATA)), 0);
    }

    #[apply(guard_types)]
    fn concurrent_takeover_aborts_the_commit(kind: Kind) {
        let (server, guard) = start_locked(kind);
        let client = server.direct_client();
        before_commit(&server, Times::Once, move |_| take_over(kind, &client));
        assert_lost(guard.increment(), Revoked);
        assert_eq!((server.proxy.count(is_exec), counter(&server)), (1, 0));
    }

    #[test]
    fn nil_exec_is_an_error_and_leaves_the_connection_clean() {
        let (server, client) = start(TTL);
        let guard = client.mutex(LOCK).lock().unwrap();
        before_commit(&server, Times::Once, |raw| assert!(delete(raw, LOCK)));
        assert_err(guard.transaction::<()>(pipe().incr(DATA, 1).ignore()), Lost);
        // A pending `MULTI` would break the acquire, and a pending `WATCH` would force a retry.
        assert_eq!(Kind::Mutex.lock(&client).increment().unwrap(), 1);
        assert_eq!(server.proxy.count(is_exec), 2);
    }

    #[apply(guard_types)]
    fn lock_key_of_the_wrong_type_is_a_loss(kind: Kind) {
        let (server, guard) = start_locked(kind);
        server.query::<()>("RPUSH list item");
        server.query::<()>(&format!("RENAME list {}", kind.key()));
        assert_lost(guard.increment(), Revoked);
    }

    #[test]
    fn expired_rw_lock_writer_cannot_commit_before_it_is_pruned() {
        let (server, guard) = start_locked(Kind::Write);
        let key = Kind::Write.key();
        let (owner,): (String,) = server.query(&format!("ZRANGE {key} -1 -1"));
        server.query::<()>(&format!("ZINCRBY {key} -61000 {owner}"));
        assert_lost(guard.increment(), Revoked);
    }

    #[test]
    fn local_deadline_is_checked_before_each_attempt() {
        let (server, client) = start(TTL);
        let guard = client
            .mutex(LOCK)
            .with_options(fixed_lease(secs(2)))
            .lock()
            .unwrap();
        let lease = guard.lease().clone();
        before_commit(&server, Times::Once, move |raw| {
            query::<()>(raw, &format!("PERSIST {LOCK}"));
            wait_until_ended(&lease);
        });
        for _ in 0..2 {
            let result = guard.transaction::<()>(pipe().incr(DATA, 1));
            assert_lost(result, FixedLeaseExpired);
            assert_eq!(server.proxy.count(named("WATCH")), 1);
        }
    }

    #[apply(guard_types)]
    fn concurrent_renewal_causes_a_retry(kind: Kind) {
        let (server, client) = start(secs(4));
        let guard = kind.lock(&client);
        before_commit(&server, Times::Once, move |_| wait_for_renewals(&client, 1));
        assert_eq!(guard.increment().unwrap(), 1);
        assert!(server.proxy.count(is_exec) >= 2);
    }

    #[apply(guard_types)]
    #[ignore = "long level"]
    fn retries_stop_if_renewals_abort_every_attempt(kind: Kind) {
        let (server, client) = start(secs(3));
        let guard = kind.lock(&client);
        let rule = before_commit(&server, Times::Always, move |raw| {
            query::<()>(raw, &format!("PEXPIRE {} 60000", kind.key()));
            thread::sleep(ms(20));
        });
        assert_err(guard.increment(), LeaseTooShort);
        assert!(rule.hits() > 1);
        rule.remove();
        assert_eq!(guard.increment().unwrap(), 1);
    }

    #[apply(guard_types)]
    fn waiters_and_observers_cause_no_retry(kind: Kind) {
        let (server, guard) = start_locked(kind);
        let client = server.direct_client();
        before_commit(&server, Times::Once, move |_| {
            if let Kind::Write = kind {
                client.rw_lock(LOCK).try_read_for(ms(200)).unwrap_err();
            }
            rival(kind, &client).try_lock_for(ms(200)).unwrap_err();
            assert!(client.flush(TIMEOUT));
            client.list("*").unwrap();
        });
        assert_eq!(guard.increment().unwrap(), 1);
        assert_eq!(server.proxy.count(is_exec), 1);
    }

    #[apply(guard_types)]
    fn denied_command_writes_nothing(kind: Kind, #[values(false, true)] has_probed: bool) {
        let (server, guard) = start_locked(kind);
        if has_probed {
            (guard.transact)(pipe().del(DATA)).unwrap();
        }
        for command in ["multi", "watch", "time", "exec", "exists", "incrby"] {
            server.query::<()>(&format!("ACL SETUSER default -{command}"));
            let result = (guard.transact)(pipe().set(DATA, 7).ignore().incr(DATA, 1));
            let error = assert_err(result, Unsupported);
            assert!(!error.is_indeterminate(), "{error:?}");
            assert_eq!(counter(&server), 0, "{command}");
            server.query::<()>(&format!("ACL SETUSER default +{command}"));
        }
        assert_eq!(guard.increment().unwrap(), 1);
    }

    #[apply(guard_types)]
    fn concurrent_acl_change_does_not_bypass_fencing(kind: Kind) {
        for command in ["multi", "watch", "exec"] {
            let (server, guard) = start_locked(kind);
            let client = server.direct_client();
            before_commit(&server, Times::Once, move |raw| {
                take_over(kind, &client);
                query::<()>(raw, &format!("ACL SETUSER default -{command}"));
            });
            assert_err(guard.increment(), Unsupported);
            assert_eq!(counter(&server), 0, "{command}");
        }
    }

    #[apply(guard_types)]
    fn disconnect_in_the_first_round_trip_is_harmless(kind: Kind) {
        let (server, guard) = start_locked(kind);
        let fault = server
            .proxy
            .rule(named("MULTI"), DisconnectBeforeReply, Times::N(3));
        assert_eq!(guard.increment().unwrap(), 1);
        assert_eq!(fault.hits(), 3);
    }

    #[test]
    fn exec_gets_time_for_its_reply_after_a_slow_check() {
        let server = ProxiedServer::start();
        let builder = server.builder().ttl(TTL).io_timeout(secs(1));
        let guard = Kind::Mutex.lock(&builder.connect_timeout(secs(1)).build().unwrap());
        // The four replies each arrive in time, but together they use up the budget.
        server.proxy.always(|r| !r.is_probe, DelayRequest(ms(550)));
        assert_eq!(guard.increment().unwrap(), 1);
    }

    #[apply(guard_types)]
    fn indeterminate_exec_is_not_retried_and_ends_the_lease(kind: Kind) {
        for (fault, commits) in [(DisconnectBeforeReply, 1), (DisconnectBeforeRequest, 0)] {
            let (server, client) = start(TTL);
            let guard = kind.lock(&client);
            server.proxy.once(is_exec, fault);
            let error = assert_err(guard.increment(), Indeterminate);
            assert!(!error.is_retryable() && !guard.lease.is_held(), "{error:?}");
            assert_lost(guard.increment(), IndeterminateTransaction);
            assert_eq!(server.proxy.count(is_exec), 1);
            drop(guard);
            let next = kind.lock(&server.direct_client());
            assert_eq!(next.increment().unwrap(), commits + 1);
        }
    }

    #[test]
    #[ignore = "long level"]
    fn late_exec_cannot_commit_under_the_next_local_thread() {
        let server = ProxiedServer::start();
        let builder = server.builder().io_timeout(secs(1)).local_handoff(secs(10));
        let client = builder.ttl(secs(5)).build().unwrap();
        let guard = Kind::Mutex.lock(&client);
        let (deliver, gate) = crossbeam_channel::unbounded();
        let block = move |_: &mut _| gate.recv_timeout(TIMEOUT).unwrap();
        before_commit(&server, Times::Once, block);
        let mut raw = server.connection();
        let next = thread::spawn(move || {
            let _guard = Kind::Mutex.lock(&client);
            deliver.send(()).unwrap();
            // The first `EXEC` was the probe's.
            eventually("EXEC arrives", || command_calls(&mut raw, "exec") == 2);
        });
        assert_err(guard.increment(), Indeterminate);
        drop(guard);
        join_thread(next);
        assert_eq!(counter(&server), 0);
    }

    #[test]
    fn job_does_not_complete_after_an_indeterminate_exec() {
        let (server, client) = start(TTL);
        let (job, proxy) = (client.job(LOCK), &server.proxy);
        proxy.once(is_exec, DisconnectBeforeRequest);
        let run = job.begin(Wait::default()).unwrap().unwrap();
        assert_err(run.transaction::<()>(pipe().incr(DATA, 1)), Indeterminate);
        assert_err(run.complete(), Lost);
        assert!(client.flush(TIMEOUT));
        for expected in [Some((1,)), None] {
            let result = job.run(|run| run.transaction::<(i64,)>(pipe().incr(DATA, 1)));
            assert_eq!(result.unwrap(), expected);
        }
    }

    #[test]
    fn job_does_not_complete_if_its_lease_expires_during_an_exec() -> TestResult {
        let server = ProxiedServer::start();
        let job = server
            .client()
            .job(LOCK)
            .with_options(fixed_lease(ms(1900)));
        server.proxy.once(is_exec, Action::DropRequest);
        let run = job.begin(Wait::default())?.unwrap();
        assert_err(run.transaction::<()>(pipe().incr(DATA, 1)), Indeterminate);
        assert_lost(run.complete(), FixedLeaseExpired);
        assert!(job.begin(TIMEOUT)?.is_some());
        Ok(())
    }

    #[apply(guard_types)]
    fn commands_that_change_connection_state_are_rejected(kind: Kind) {
        let (server, guard) = start_locked(kind);
        server.proxy.reset_counts();
        let names = "exec Discard MULTI WATCH UNWATCH SELECT RESET AUTH HELLO CLIENT SUBSCRIBE \
            MONITOR READONLY QUIT quit\0x";
        for command in names.split(' ').map(redis::cmd).chain([redis::Cmd::new()]) {
            let result = (guard.transact)(pipe().incr(DATA, 1).add_command(command));
            assert_err(result, InvalidOptions);
        }
        assert_eq!(server.proxy.round_trips(), 0);
    }

    #[apply(guard_types)]
    fn commands_on_the_keys_of_the_lock_are_rejected(kind: Kind) {
        let (server, guard) = start_locked(kind);
        let keys: Vec<String> = server.query("KEYS *");
        assert!(keys.iter().any(|key| key == kind.key()));
        server.proxy.reset_counts();
        for key in &keys {
            for pipeline in [
                pipe().set(key, 1),
                pipe().get(key),
                pipe().del(&[DATA, key]),
                pipe().cmd("MSETEX").arg(&["1", key, "5", "PX", "100"]),
                pipe().cmd("SORT").arg(&[DATA, "STORE", DATA, "STORE", key]),
            ] {
                let error = assert_err((guard.transact)(pipeline), InvalidOptions);
                assert!(error.to_string().contains(key), "{error}");
            }
        }
        for command in ["FLUSHDB", "FLUSHALL", "SFLUSH", "TRIMSLOTS"] {
            assert_err((guard.transact)(pipe().cmd(command)), InvalidOptions);
        }
        let result = (guard.transact)(pipe().cmd("CLUSTER").arg("flushslot").arg(0));
        assert_err(result, InvalidOptions);
        assert_eq!(server.proxy.round_trips(), 0);
        assert_eq!(
            (guard.transact)(pipe().rpush(DATA, kind.key())).unwrap(),
            (1,)
        );
        guard.lease.verify().unwrap();
    }

    #[test]
    fn lock_may_share_its_name_with_data_under_another_key() -> TestResult {
        let server = ProxiedServer::start();
        let set = |key| pipe().set(key, 1).clone();
        let writer = server.client().rw_lock("stock").write()?;
        writer.transaction::<()>(&set("stock"))?;
        let guard = server
            .builder()
            .namespace("shop")
            .build()?
            .mutex("stock")
            .lock()?;
        guard.transaction::<()>(&set("stock"))?;
        assert_err(guard.transaction::<()>(&set("shop:stock")), InvalidOptions);
        Ok(())
    }

    /// Puts the lock's name in place of each `_`, and asks the server whether that makes it a key.
    #[test]
    #[ignore = "long level"]
    fn keys_are_told_from_values_as_the_server_does() {
        let commands = "SET _ _, hset _ _ _, ECHO _, PUBLISH _ _, KEYS _, DEL _ _ _, UNLINK _ _, \
            EXISTS _ _, TOUCH _ _, MGET _ _, MSET _ _ _ _, MSETNX _ _ _ _, RENAME _ _, \
            RENAMENX _ _, COPY _ _, LCS _ _, RPOPLPUSH _ _, LMOVE _ _ _ _, LMPOP 2 _ _ _, \
            SMOVE _ _ _, SDIFF _ _, SINTER _ _, SUNION _ _, SDIFFSTORE _ _ _, SINTERSTORE _ _ _, \
            SUNIONSTORE _ _ _, SINTERCARD 2 _ _ LIMIT _, ZDIFF 2 _ _, ZINTER 2 _ _, ZUNION 2 _ _, \
            ZINTERCARD 2 _ _, ZDIFFSTORE _ 2 _ _, ZINTERSTORE _ 2 _ _, ZMPOP 2 _ _ _, \
            ZUNIONSTORE _ 2 _ _ AGGREGATE _, \
            ZRANGESTORE _ _ _ _, PFCOUNT _ _, PFMERGE _ _ _, BITOP _ _ _ _, OBJECT ENCODING _, \
            MEMORY USAGE _, XINFO STREAM _, XGROUP CREATE _ _ _, XREAD COUNT _ STREAMS _ _ _ _, \
            XREADGROUP GROUP _ _ streams _ _, EVAL _ 2 _ _ _, EVAL _ 0 _, EVALSHA _ 1 _ _, \
            EVAL_RO _ 1 _ _, EVALSHA_RO _ 1 _ _, FCALL _ 1 _ _, FCALL_RO _ 1 _ _, \
            SORT _ LIMIT _ _ STORE _, GEORADIUS _ _ _ _ _ STOREDIST _, \
            GEORADIUSBYMEMBER _ _ _ _ STORE _, GEOSEARCHSTORE _ _ FROMMEMBER _ BYRADIUS _ _, \
            MIGRATE _ _ _ _ _, MIGRATE _ _  _ _ KEYS _ _";
        let (server, guard) = start_locked(Kind::Mutex);
        let mut raw = server.connection();
        for template in commands.split(", ") {
            let words = Vec::from_iter(template.split(' '));
            // Older servers lack some of the commands.
            let known: Vec<Value> = query(&mut raw, &format!("COMMAND INFO {}", words[0]));
            if known == [Value::Nil] {
                continue;
            }
            for position in (1..words.len()).filter(|i| words[*i] == "_") {
                let mut args = words.clone();
                args[position] = LOCK;
                let mut get_keys = redis::cmd("COMMAND");
                let keys: Vec<String> = get_keys
                    .arg("GETKEYS")
                    .arg(&args)
                    .query(&mut raw)
                    .unwrap_or_default();
                let result = (guard.transact)(pipe().cmd(args[0]).arg(&args[1..]));
                let is_rejected = error_kind(result) == Some(InvalidOptions);
                assert_eq!(is_rejected, keys.iter().any(|key| key == LOCK), "{args:?}");
            }
        }
        guard.lease.verify().unwrap();
    }

    #[apply(guard_types)]
    fn command_error_reports_whether_anything_was_written(kind: Kind) {
        let (server, guard) = start_locked(kind);
        let increment = || pipe().incr(DATA, 1).clone();
        for (pipeline, is_committed) in [
            (increment().cmd("GET"), false),
            (increment().cmd("TYPO").arg("s3cret"), false),
            (increment().lpush(DATA, "s3cret").ignore(), true),
            (increment().atomic().lpush(DATA, 1).ignore(), true),
            (increment().ignore().cmd("ECHO").arg("s3cret"), true),
        ] {
            let before = counter(&server);
            let error = assert_err((guard.transact)(pipeline), Command);
            assert_eq!(error.is_indeterminate(), is_committed, "{error}");
            assert!(!format!("{error:?}").contains("s3cret"));
            assert_eq!(counter(&server) - before, i64::from(is_committed));
        }
    }
}
