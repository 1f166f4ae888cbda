//! Fenced transactions: nothing commits after another holder has acquired the lock.

use std::thread;
use std::time::Duration;

use leasehold::{Client, Error, ErrorKind, Lease, LossReason};
use redis::{Pipeline, Value, pipe};
use test_support::prelude::*;

/// In a cluster of two, this hash tag belongs to node 0.
const LOCK: &str = "{b}lock";
const DATA: &str = "{b}data";

#[derive(Clone, Copy, Debug)]
enum Kind {
    Mutex,
    Fair,
    Reentrant,
    Multi,
    Write,
    Once,
}

const KINDS: [Kind; 6] = [
    Kind::Mutex,
    Kind::Fair,
    Kind::Reentrant,
    Kind::Multi,
    Kind::Write,
    Kind::Once,
];

type Transact = dyn Fn(&Pipeline) -> Result<(i64,), Error>;

/// A guard of any type on [`LOCK`].
struct Guard {
    lease: Lease,
    transact: Box<Transact>,
}

impl Guard {
    fn increment(&self) -> Result<i64, Error> {
        (self.transact)(pipe().incr(DATA, 1)).map(|(value,)| value)
    }

    fn loss_on_increment(&self) -> Option<LossReason> {
        let error = self.increment().unwrap_err();
        assert!(error.is_lost() && !error.is_indeterminate(), "{error}");
        error.loss_reason()
    }
}

impl Kind {
    fn lock(self, client: &Client) -> Guard {
        self.lock_with_ttl(client, secs(60))
    }

    fn lock_with_ttl(self, client: &Client, ttl: Duration) -> Guard {
        macro_rules! erase {
            ($guard:expr) => {{
                let guard = $guard.unwrap();
                Guard {
                    lease: guard.lease(),
                    transact: Box::new(move |pipeline| guard.transaction(pipeline)),
                }
            }};
        }
        match self {
            Kind::Mutex => erase!(client.mutex(LOCK).with_ttl(ttl).try_lock_for(TIMEOUT)),
            Kind::Fair => erase!(client.fair_mutex(LOCK).with_ttl(ttl).try_lock_for(TIMEOUT)),
            Kind::Reentrant => erase!(
                client
                    .reentrant_mutex(LOCK)
                    .with_ttl(ttl)
                    .try_lock_for(TIMEOUT)
            ),
            Kind::Write => erase!(client.rw_lock(LOCK).with_ttl(ttl).try_write_for(TIMEOUT)),
            Kind::Once => erase!(
                client
                    .once(LOCK)
                    .with_ttl(ttl)
                    .try_begin_for(TIMEOUT)
                    .unwrap()
            ),
            Kind::Multi => {
                let guard = client
                    .multi_mutex(["{b}first", LOCK])
                    .with_ttl(ttl)
                    .try_lock_for(TIMEOUT)
                    .unwrap();
                let lease = guard.leases().last().unwrap().clone();
                Guard {
                    lease,
                    transact: Box::new(move |pipeline| guard.transaction(pipeline)),
                }
            }
        }
    }

    fn key(self) -> &'static str {
        match self {
            Kind::Write => "{b}lock:lh:t:rw",
            Kind::Once => "{b}lock:lh:t:once",
            _ => LOCK,
        }
    }

    /// Revokes [`LOCK`] and leaves it with another holder.
    fn steal(self, client: &Client) {
        use test_support::LockType as Single;
        let single = match self {
            Kind::Write => Single::Write,
            Kind::Once => Single::Once,
            _ => Single::Mutex,
        };
        on_other_thread(|| {
            let lock = single.of(client, LOCK).with_fixed_lease(secs(10));
            assert!(lock.force_unlock().unwrap());
            std::mem::forget(lock.lock().unwrap());
        });
    }
}

/// Runs `test` on each guard type. A pool of one connection exposes any state left on it.
fn for_each_guard(test: impl Fn(&ProxiedServer, Kind, Guard) + Sync) {
    for_each(KINDS, |kind| {
        let scene = ProxiedServer::start();
        let client = client_with_long_timeouts(scene.builder().pool_size(1));
        test(&scene, kind, kind.lock(&client));
    });
}

fn counter(scene: &ProxiedServer) -> i64 {
    scene
        .query::<Option<i64>>(&format!("GET {DATA}"))
        .unwrap_or(0)
}

fn is_exec(command: &Request) -> bool {
    command.name() == "EXEC"
}

/// Calls `hook` after the ownership check of an increment, before its commands reach the server.
fn between_round_trips(
    scene: &ProxiedServer,
    times: Times,
    hook: impl Fn() + Send + Sync + 'static,
) -> RuleHandle {
    let matches = move |command: &Request| (command.name() == "INCRBY").then(&hook).is_some();
    scene.proxy.rule(matches, Action::DelayReply(ms(0)), times)
}

fn sender(scene: &ProxiedServer, command: String) -> impl Fn() + use<> {
    let url = scene.server.url();
    move || query(&mut connect(&url), &command)
}

#[test]
fn commit_takes_two_round_trips() {
    for_each_guard(|scene, _, guard| {
        scene.proxy.reset_counts();
        assert_eq!(guard.increment().unwrap(), 1);
        assert_eq!(scene.proxy.round_trips(), 2);
        assert_eq!(scene.proxy.connections_total(), 0);
        assert_eq!(counter(scene), 1);
    });
}

#[test]
fn replies_match_a_plain_resp2_pipeline() {
    let scene = ProxiedServer::start();
    for protocol in ["resp2", "resp3"] {
        let url = format!("{}?protocol={protocol}", scene.server.url());
        let guard = Client::open(&url).unwrap().rw_lock(LOCK).write().unwrap();
        let mut mixed = pipe();
        mixed.set(DATA, b"\xff\r\n").get(DATA).get("missing");
        mixed.hset("hash", "a", 1).ignore().hgetall("hash");
        for pipeline in [&mixed, mixed.clone().atomic()] {
            let expected: Value = pipeline.query(&mut scene.connection()).unwrap();
            assert_eq!(guard.transaction::<Value>(pipeline).unwrap(), expected);
        }
        guard.transaction::<()>(&pipe()).unwrap();
        guard.transaction::<()>(pipe().atomic()).unwrap();
    }
}

#[test]
fn stale_holder_sends_no_commands() {
    for_each_guard(|scene, kind, guard| {
        kind.steal(&scene.direct_client());
        assert_eq!(guard.loss_on_increment(), Some(LossReason::Revoked));
        assert!(!guard.lease.is_held());
        assert_eq!(scene.proxy.count(|c| c.contains(DATA)), 0);
    });
}

#[test]
fn takeover_between_the_round_trips_aborts_the_commit() {
    for_each_guard(|scene, kind, guard| {
        let rival = scene.direct_client();
        between_round_trips(scene, Times::Once, move || kind.steal(&rival));
        assert_eq!(guard.loss_on_increment(), Some(LossReason::Revoked));
        assert_eq!((scene.proxy.count(is_exec), counter(scene)), (1, 0));
    });
}

#[test]
fn nil_exec_is_not_converted_to_unit_and_the_connection_stays_clean() {
    let scene = ProxiedServer::start();
    let client = client_with_long_timeouts(scene.builder().pool_size(1));
    let guard = client.mutex(LOCK).lock().unwrap();
    between_round_trips(&scene, Times::Once, sender(&scene, format!("DEL {LOCK}")));
    let result = guard.transaction::<()>(pipe().incr(DATA, 1).ignore());
    assert_eq!(error_kind(result), Some(ErrorKind::Lost));

    // A pending `MULTI` would break the acquire, and a pending `WATCH` would force a retry.
    scene.proxy.reset_counts();
    assert_eq!(Kind::Mutex.lock(&client).increment().unwrap(), 1);
    assert_eq!(scene.proxy.count(is_exec), 1);
}

#[test]
fn lock_key_of_the_wrong_type_is_a_loss() {
    for_each_guard(|scene, kind, guard| {
        scene.query::<()>("RPUSH list item");
        scene.query::<()>(&format!("RENAME list {}", kind.key()));
        assert_eq!(guard.loss_on_increment(), Some(LossReason::Revoked));
    });
}

#[test]
fn expired_writer_that_is_still_listed_cannot_commit() {
    let scene = ProxiedServer::start();
    let (guard, key) = (
        Kind::Write.lock(&client_with_long_timeouts(scene.builder())),
        Kind::Write.key(),
    );
    let (owner,): (String,) = scene.query(&format!("ZRANGE {key} -1 -1"));
    scene.query::<()>(&format!("ZINCRBY {key} -61000 {owner}"));
    assert_eq!(guard.loss_on_increment(), Some(LossReason::Revoked));
}

#[test]
fn local_deadline_is_checked_before_each_attempt() {
    let scene = ProxiedServer::start();
    let mutex = client_with_long_timeouts(scene.builder()).mutex(LOCK);
    let guard = mutex.with_fixed_lease(secs(2)).lock().unwrap();
    let (lease, persist) = (guard.lease(), sender(&scene, format!("PERSIST {LOCK}")));
    between_round_trips(&scene, Times::Once, move || {
        persist();
        wait_until_ended(&lease);
    });
    for _ in 0..2 {
        let error = guard.transaction::<()>(pipe().incr(DATA, 1)).unwrap_err();
        assert_eq!(error.loss_reason(), Some(LossReason::FixedLeaseExpired));
        assert_eq!(scene.proxy.count(|c| c.name() == "WATCH"), 1);
    }
}

#[test]
fn transaction_survives_a_renewal() {
    for_each(KINDS, |kind| {
        let scene = ProxiedServer::start();
        let client = client_with_long_timeouts(scene.builder());
        let guard = kind.lock_with_ttl(&client, secs(4));
        between_round_trips(&scene, Times::Once, move || {
            let before = client.metrics().renewals;
            eventually("a renewal", || client.metrics().renewals > before);
        });
        assert_eq!(guard.increment().unwrap(), 1);
        assert!(scene.proxy.count(is_exec) >= 2);
    });
}

#[test]
fn retries_stop_at_the_deadline_as_it_stood_on_entry() {
    for_each(KINDS, |kind| {
        let scene = ProxiedServer::start();
        let guard = kind.lock_with_ttl(&client_with_long_timeouts(scene.builder()), secs(3));
        let touch = sender(&scene, format!("PEXPIRE {} 60000", kind.key()));
        let rule = between_round_trips(&scene, Times::Always, move || {
            touch();
            thread::sleep(ms(20));
        });
        assert_eq!(
            error_kind(guard.increment()),
            Some(ErrorKind::LeaseTooShort)
        );
        assert!(rule.hits() > 1);
        rule.remove();
        assert_eq!(guard.increment().unwrap(), 1);
    });
}

#[test]
fn waiters_and_observers_do_not_abort_a_transaction() {
    for_each_guard(|scene, kind, guard| {
        let rival = scene.direct_client();
        between_round_trips(scene, Times::Once, move || {
            let result = match kind {
                Kind::Write => {
                    let lock = rival.rw_lock(LOCK);
                    assert!(lock.try_read_for(ms(200)).is_err());
                    lock.try_write_for(ms(200)).map(drop)
                }
                Kind::Once => rival.once(LOCK).try_begin_for(ms(200)).map(drop),
                _ => rival.fair_mutex(LOCK).try_lock_for(ms(200)).map(drop),
            };
            assert!(result.is_err() && rival.flush(TIMEOUT));
            rival.list("*").unwrap();
        });
        assert_eq!(guard.increment().unwrap(), 1);
        assert_eq!(scene.proxy.count(is_exec), 1);
    });
}

#[test]
fn denied_command_writes_nothing() {
    for_each_guard(|scene, _, guard| {
        for command in ["multi", "watch", "time", "exec", "exists", "incrby"] {
            scene.query::<()>(&format!("ACL SETUSER default -{command}"));
            let error = (guard.transact)(pipe().set(DATA, 7).ignore().incr(DATA, 1)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{command}: {error}");
            assert!(!error.is_indeterminate());
            assert_eq!(counter(scene), 0, "{command}");
            scene.query::<()>(&format!("ACL SETUSER default +{command}"));
        }
        assert_eq!(guard.increment().unwrap(), 1);
    });
}

#[test]
fn acl_change_between_the_round_trips_does_not_unfence() {
    for command in ["multi", "watch", "exec"] {
        for_each_guard(|scene, kind, guard| {
            let rival = scene.direct_client();
            let deny = sender(scene, format!("ACL SETUSER default -{command}"));
            between_round_trips(scene, Times::Once, move || {
                kind.steal(&rival);
                deny();
            });
            assert_eq!(error_kind(guard.increment()), Some(ErrorKind::Unsupported));
            assert_eq!(counter(scene), 0, "{command}");
        });
    }
}

#[test]
fn disconnect_in_the_first_round_trip_is_harmless() {
    for_each_guard(|scene, _, guard| {
        scene.proxy.rule(
            |c| c.name() == "MULTI",
            Action::DisconnectBeforeReply,
            Times::N(3),
        );
        assert!(!guard.increment().unwrap_err().is_indeterminate());
        assert_eq!(guard.increment().unwrap(), 1);
    });
}

#[test]
fn exec_is_not_sent_without_time_for_its_reply() {
    let scene = ProxiedServer::start();
    let builder = scene.builder().io_timeout(secs(1)).connect_timeout(secs(1));
    let guard = Kind::Mutex.lock(&builder.build().unwrap());
    // The four replies each arrive in time, but together they use up the budget.
    let slow = scene
        .proxy
        .rule(|_| true, Action::DelayRequest(ms(550)), Times::Always);
    let error = guard.increment().unwrap_err();
    assert!(error.is_retryable() && !error.is_indeterminate(), "{error}");
    slow.remove();
    assert_eq!(guard.increment().unwrap(), 1);
}

#[test]
fn indeterminate_exec_is_not_retried_and_ends_the_lease() {
    for (action, commits) in [
        (Action::DisconnectBeforeReply, 1),
        (Action::DisconnectBeforeRequest, 0),
    ] {
        for_each_guard(|scene, kind, guard| {
            scene.proxy.rule(is_exec, action.clone(), Times::Once);
            let error = guard.increment().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Indeterminate);
            assert!(!error.is_retryable() && !guard.lease.is_held());
            assert_eq!(
                guard.loss_on_increment(),
                Some(LossReason::IndeterminateTransaction)
            );
            assert_eq!((scene.proxy.count(is_exec), counter(scene)), (1, commits));
            drop(guard);
            assert_eq!(
                kind.lock(&scene.direct_client()).increment().unwrap(),
                commits + 1
            );
        });
    }
}

#[test]
fn late_exec_cannot_commit_under_the_next_local_thread() {
    let scene = ProxiedServer::start();
    let builder = scene.builder().io_timeout(secs(1)).local_handoff(secs(10));
    let client = builder.ttl(secs(60)).build().unwrap();
    let guard = Kind::Mutex.lock(&client);
    let (deliver, gate) = crossbeam_channel::unbounded();
    between_round_trips(&scene, Times::Once, move || {
        gate.recv_timeout(TIMEOUT).unwrap()
    });
    thread::scope(|scope| {
        scope.spawn(|| {
            let _next = Kind::Mutex.lock(&client);
            deliver.send(()).unwrap();
            eventually("the EXEC arrives", || {
                command_calls(&mut scene.connection(), "exec") == 1
            });
            assert_eq!(counter(&scene), 0);
        });
        assert_eq!(
            error_kind(guard.increment()),
            Some(ErrorKind::Indeterminate)
        );
        drop(guard);
    });
}

#[test]
fn once_does_not_complete_after_an_indeterminate_transaction() {
    let scene = ProxiedServer::start();
    let client = scene.client();
    let once = client.once(LOCK);
    scene
        .proxy
        .rule(is_exec, Action::DisconnectBeforeRequest, Times::Once);
    let run = once.begin().unwrap().unwrap();
    run.transaction::<()>(pipe().incr(DATA, 1)).unwrap_err();
    assert_eq!(error_kind(run.complete()), Some(ErrorKind::Lost));
    assert!(client.flush(TIMEOUT));
    for expected in [Some((1,)), None] {
        let result = once.call_once(|run| run.transaction::<(i64,)>(pipe().incr(DATA, 1)));
        assert_eq!(result.unwrap(), expected);
    }
}

#[test]
fn commands_that_change_connection_state_are_rejected_before_sending() {
    for_each_guard(|scene, _, guard| {
        scene.proxy.reset_counts();
        let names = "exec Discard MULTI WATCH UNWATCH SELECT RESET AUTH HELLO CLIENT SUBSCRIBE \
            MONITOR READONLY QUIT quit\0x";
        for name in names.split(' ') {
            let result = (guard.transact)(pipe().incr(DATA, 1).cmd(name));
            assert_eq!(
                error_kind(result),
                Some(ErrorKind::InvalidOptions),
                "{name}"
            );
        }
        let result = (guard.transact)(pipe().add_command(redis::Cmd::new()));
        assert_eq!(error_kind(result), Some(ErrorKind::InvalidOptions));
        assert_eq!(scene.proxy.round_trips(), 0);
    });
}

#[test]
fn command_errors_tell_whether_anything_was_written() {
    for_each_guard(|scene, _, guard| {
        for (pipeline, is_committed) in [
            (pipe().incr(DATA, 1).cmd("GET"), false),
            (pipe().incr(DATA, 1).cmd("TYPO").arg("s3cret"), false),
            (pipe().incr(DATA, 1).lpush(DATA, "s3cret").ignore(), true),
            (pipe().atomic().incr(DATA, 1).lpush(DATA, 1).ignore(), true),
            (
                pipe().incr(DATA, 1).ignore().cmd("ECHO").arg("s3cret"),
                true,
            ),
        ] {
            let before = counter(scene);
            let error = (guard.transact)(pipeline).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Command, "{error}");
            assert_eq!(error.is_indeterminate(), is_committed, "{error}");
            assert!(!format!("{error:?}").contains("s3cret"));
            assert_eq!(counter(scene) - before, i64::from(is_committed));
        }
    });
}

#[test]
fn min_replicas_applies() {
    for_each(KINDS, |kind| {
        let servers = Replicated::start();
        let guard = kind.lock(&servers.builder().build().unwrap());
        assert_eq!(guard.increment().unwrap(), 1);
        servers.replica.pause().unwrap();
        let error = guard.increment().unwrap_err();
        servers.replica.resume().unwrap();
        assert_eq!(error.kind(), ErrorKind::Replication);
        assert!(error.is_indeterminate());
        assert_eq!(counter(&servers.node), 2);
    });
}

#[test]
fn redlock_is_unsupported() {
    let nodes = RedlockFixture::start(3);
    for kind in [Kind::Mutex, Kind::Reentrant, Kind::Multi] {
        let guard = kind.lock_with_ttl(&nodes.client(), TIMEOUT);
        assert_eq!(error_kind(guard.increment()), Some(ErrorKind::Unsupported));
        guard.lease.verify().unwrap();
    }
}

#[test]
fn cluster_rejects_keys_in_other_slots() {
    let cluster = ClusterFixture::start(2, 0);
    let client = client_with_long_timeouts(cluster.builder());
    for kind in KINDS {
        let guard = kind.lock(&client);
        for node in 0..2 {
            let key = cluster.name_on("other", node);
            let result = (guard.transact)(pipe().incr(&key, 1));
            assert_eq!(error_kind(result), Some(ErrorKind::InvalidOptions));
            assert!(!cluster.nodes[node].query::<bool>(&format!("EXISTS {key}")));
        }
        guard.increment().unwrap();
    }
    let guard = client.multi_mutex([LOCK, "other"]).lock().unwrap();
    let result = guard.transaction::<()>(pipe().incr(DATA, 1));
    assert_eq!(error_kind(result), Some(ErrorKind::InvalidOptions));
}

#[test]
fn transaction_commits_once_across_a_slot_migration() {
    for_each(KINDS, |kind| {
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
                    eventually("a retry", || command_calls(&mut source, "multi") >= 2);
                    for key in cluster.nodes[from].query::<Vec<String>>("KEYS *") {
                        cluster.migrate_key(&key, from, to);
                    }
                    // The target goes first, or the nodes would redirect to each other.
                    cluster.nodes[to]
                        .query::<()>(&format!("CLUSTER SETSLOT {slot} NODE {}", cluster.id(to)));
                    cluster.finish_migration(slot, to);
                });
                assert_eq!(guard.increment().unwrap(), before + 1);
            });
        }
    });
}

#[test]
fn script_can_be_loaded_in_the_transaction_that_invokes_it() {
    let scene = ProxiedServer::start();
    let guard = scene.client().mutex("job").lock().unwrap();
    let script = redis::Script::new("return 7");
    let mut pipeline = redis::pipe();
    pipeline
        .load_script(&script)
        .ignore()
        .invoke_script(&script.prepare_invoke());
    assert_eq!(guard.transaction::<(u8,)>(&pipeline).unwrap(), (7,));
}
