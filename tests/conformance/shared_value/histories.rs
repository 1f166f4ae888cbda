//! Threads of several clients append unique IDs to a list, while a fault disturbs their turns.
//!
//! The work proceeds in *rounds*, in which every thread makes two updates. One of the first writers
//! of a round stops in its closure while the test injects its fault, so the fault always hits a
//! turn in progress. [`History::check`] then compares each result with the list that is left.
//!
//! Every third update is one of a set. It also appends to a *mirror*, which has to agree with the
//! list.
//!
//! With `--nocapture`, each test prints how many updates have failed.

use std::collections::{BTreeMap, BTreeSet};

use crossbeam_channel::bounded;
use leasehold::SharedValues;
use leasehold::testing::queued;

use super::*;

const CLIENTS: usize = 3;
const THREADS: usize = 8;
const UPDATES_PER_THREAD: usize = 2;
const ROUNDS: usize = 10;
/// Threads share a turn only while the value is short, so a long test moves on to a new list.
const ROUNDS_PER_LIST: usize = 10;
/// Keeps several stores of a turn in flight at once.
const LATENCY: Duration = ms(2);
const IO_TIMEOUT: Duration = secs(1);
/// Every list has this hash tag, which belongs to the first node of a cluster.
const TAG: &str = "{b}";

const MIRRORS: usize = 5;

type List = Vec<usize>;

/// Returns the name of the mirror that the update `id` of the list called `name` uses, if any.
fn mirror_of(name: &str, id: usize) -> Option<String> {
    id.is_multiple_of(3)
        .then(|| format!("{name}:mirror{}", id % MIRRORS))
}

/// What the closure of an update does.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
enum Step {
    Append,
    Read,
    /// Appends, and then returns an error of its own.
    Fail,
    /// Appends, and then panics.
    Panic,
}

#[derive(Debug, Deserialize, Serialize)]
enum Outcome {
    /// The update has returned what its closure did.
    Completed {
        seen: List,
    },
    Panicked,
    /// An error of this kind says that nothing was written.
    Failed(String),
    /// The error says that the write may have been applied, or the process has exited first.
    Indeterminate,
}

#[derive(Debug, Deserialize, Serialize)]
struct Record {
    id: usize,
    step: Step,
    outcome: Outcome,
}

impl Record {
    /// Panics unless this agrees with the final `list`, in which no ID occurs twice.
    fn check(&self, list: &[usize]) {
        let position = list.iter().position(|id| *id == self.id);
        let is_append = self.step == Step::Append;
        let agrees = match &self.outcome {
            Outcome::Completed { seen } => {
                list.starts_with(seen) && position == is_append.then_some(seen.len())
            }
            Outcome::Panicked => self.step == Step::Panic && position.is_none(),
            Outcome::Failed(_) => position.is_none(),
            Outcome::Indeterminate => is_append || position.is_none(),
        };
        assert!(agrees, "{self:?} contradicts {list:?}");
    }

    fn failure(&self) -> Option<&str> {
        match &self.outcome {
            Outcome::Completed { .. } | Outcome::Panicked => None,
            Outcome::Failed(kind) => Some(kind),
            Outcome::Indeterminate => Some("Indeterminate"),
        }
    }
}

enum Abort {
    Closure { seen: List },
    Library(leasehold::Error),
}

impl From<leasehold::Error> for Abort {
    fn from(error: leasehold::Error) -> Self {
        Self::Library(error)
    }
}

/// Which updates the threads make, in addition to appends, reads and closures that fail.
#[derive(Clone, Copy, PartialEq)]
enum Mix {
    Plain,
    Panics,
    Timeouts,
}

impl Mix {
    fn step(self, id: usize) -> Step {
        match id % 11 {
            3 => Step::Read,
            7 => Step::Fail,
            5 | 9 if self == Mix::Panics => Step::Panic,
            _ => Step::Append,
        }
    }

    fn wait(self, id: usize) -> Wait {
        if self == Mix::Timeouts && id % 2 == 1 {
            ms(id as u64 % 97).into()
        } else {
            Wait::default()
        }
    }

    /// Makes the update `id`. If that is an append, its closure calls `on_append` first.
    fn update(self, client: &Client, name: &str, id: usize, on_append: impl FnOnce()) -> Record {
        let step = self.step(id);
        let closure = |list: &mut List| {
            let seen = list.clone();
            if step != Step::Read {
                list.push(id);
            }
            match step {
                Step::Append => on_append(),
                Step::Read => {}
                Step::Fail => return Err(Abort::Closure { seen }),
                Step::Panic => resume_unwind(Box::new(())),
            }
            Ok(seen)
        };
        let list = client.shared_value(name);
        let update = || match mirror_of(name, id) {
            None => list.try_update_with(self.wait(id), closure),
            Some(mirror) => {
                let set = (list, client.shared_value::<List>(mirror));
                set.try_update_with(self.wait(id), |(list, mirror)| {
                    if step != Step::Read {
                        mirror.push(id);
                    }
                    closure(list)
                })
            }
        };
        let outcome = match catch_unwind(AssertUnwindSafe(update)) {
            Ok(Ok(seen) | Err(Abort::Closure { seen })) => Outcome::Completed { seen },
            Ok(Err(Abort::Library(error))) if error.is_indeterminate() => Outcome::Indeterminate,
            Ok(Err(Abort::Library(error))) => Outcome::Failed(format!("{:?}", error.kind())),
            Err(_) => Outcome::Panicked,
        };
        Record { id, step, outcome }
    }
}

struct History {
    clients: [Client; CLIENTS],
    mix: Mix,
    rounds: usize,
    next_id: usize,
    /// The updates of each list, by its name.
    records: BTreeMap<String, Vec<Record>>,
}

impl History {
    fn new(builder: ClientBuilder) -> Self {
        // A slow machine would otherwise end most turns after their first update.
        let builder = builder.local_handoff(HOUR).ttl(secs(60));
        Self {
            clients: [(); CLIENTS].map(|()| builder.clone().build().unwrap()),
            mix: Mix::Plain,
            rounds: 0,
            next_id: 0,
            records: BTreeMap::new(),
        }
    }

    fn standalone() -> (Standalone, Self) {
        let servers = Standalone::start();
        load_scripts(&mut servers.connection(), &["value/"]);
        servers.proxy.set_latency(LATENCY);
        let history = Self::new(servers.builder().io_timeout(IO_TIMEOUT));
        (servers, history)
    }

    /// Returns the name of the list that the next round appends to.
    fn list_name(&self) -> String {
        format!("{TAG}list{}", self.rounds / ROUNDS_PER_LIST)
    }

    /// Reserves `count` consecutive IDs, and returns the first.
    fn take_ids(&mut self, count: usize) -> usize {
        self.next_id += count;
        self.next_id - count
    }

    fn add(&mut self, list_name: &str, records: impl IntoIterator<Item = Record>) {
        let list = self.records.entry(list_name.into()).or_default();
        list.extend(records);
    }

    /// Runs a round. It calls `inject` while a writer is in its closure and other threads are
    /// queued, and passes the result to `recover` once that writer has been resumed.
    fn round<F>(&mut self, inject: impl FnOnce() -> F, recover: impl FnOnce(F)) {
        let name = self.list_name();
        let mut first_id = self.take_ids(CLIENTS * THREADS * UPDATES_PER_THREAD);
        // Any six IDs in a row include two that have neither a mirror nor a timeout.
        let late_ids = [(); CLIENTS].map(|()| {
            let ids = (self.take_ids(6)..).take(6);
            ids.filter(|id| matches!(id % 6, 2 | 4))
        });
        let mix = self.mix;
        let (pause, paused) = bounded(1);
        let (resume, resumed) = bounded::<()>(0);
        let appends = AtomicUsize::new(0);
        let pause_at = self.rounds % 5;
        let on_append = || {
            if appends.fetch_add(1, Ordering::SeqCst) == pause_at {
                pause.send(()).unwrap();
                let _ = resumed.recv();
            }
        };

        let records: Vec<_> = thread::scope(|scope| {
            let mut workers = Vec::new();
            for client in &self.clients {
                for _ in 0..THREADS {
                    let name = &name;
                    let ids = first_id..first_id + UPDATES_PER_THREAD;
                    first_id = ids.end;
                    let updates = ids.map(move |id| mix.update(client, name, id, on_append));
                    workers.push(scope.spawn(|| updates.collect::<Vec<_>>()));
                }
            }
            paused.recv_timeout(3 * TIMEOUT).expect("nobody appends");
            // All other threads of a client may have finished, or be waiting at the server for a set.
            // Of two more, at least one has to queue.
            for (client, ids) in self.clients.iter().zip(late_ids) {
                for id in ids {
                    let name = &name;
                    workers.push(scope.spawn(move || vec![mix.update(client, name, id, || {})]));
                }
            }
            eventually("threads queue", || {
                self.clients.iter().all(|client| queued(client) > 0)
            });
            let fault = inject();
            drop(resume);
            recover(fault);
            let results = workers.into_iter().map(|worker| worker.join().unwrap());
            results.flatten().collect()
        });
        self.add(&name, records);
        self.rounds += 1;
    }

    fn quiet_round(&mut self) {
        self.round(|| {}, |()| {});
    }

    /// Runs rounds before, during and after `event`, which begins in the middle of a turn.
    fn run_during(&mut self, event: impl FnOnce() + Send) {
        self.quiet_round();
        thread::scope(|scope| {
            let mut running = None;
            self.round(|| scope.spawn(event), |thread| running = Some(thread));
            let event = running.unwrap();
            while !event.is_finished() {
                self.quiet_round();
            }
        });
        self.quiet_round();
    }

    /// Checks every update against its list. Returns the kinds of the errors that have occurred.
    fn check(&self) -> BTreeSet<&str> {
        for (name, records) in &self.records {
            let list: List = self.clients[0].shared_value(name).get().unwrap();
            let mut unused: BTreeSet<_> = records.iter().map(|record| record.id).collect();
            for id in &list {
                assert!(unused.remove(id), "{id} is doubled or unknown in {list:?}");
            }
            for record in records {
                record.check(&list);
            }
            for mirror in (0..3 * MIRRORS).filter_map(|id| mirror_of(name, id)) {
                let mut expected = list.clone();
                expected.retain(|id| mirror_of(name, *id).as_ref() == Some(&mirror));
                let stored: List = self.clients[0].shared_value(&mirror).get().unwrap();
                assert_eq!(stored, expected, "{mirror}");
            }
        }

        let records = || self.records.values().flatten();
        let mut failures = BTreeMap::new();
        for kind in records().filter_map(Record::failure) {
            *failures.entry(kind).or_insert(0) += 1;
        }
        println!("failed updates of {}: {failures:?}", records().count());
        failures.into_keys().collect()
    }

    #[track_caller]
    fn assert_no_failure(&self) {
        assert_eq!(self.check(), BTreeSet::new());
    }
}

/// The other tests would pass without any turn, so this shows that their workload has some.
#[test]
#[ignore = "long level"]
fn workload_shares_turns() {
    let (servers, mut history) = History::standalone();
    for _ in 0..ROUNDS {
        history.quiet_round();
    }
    history.assert_no_failure();

    let requests = servers.proxy.commands();
    let stores = requests.iter().filter(|request| is_store(request));
    let turns: BTreeSet<_> = stores.map(|store| store.owner()).collect();
    let list: List = history.clients[0].shared_value("{b}list0").get().unwrap();
    assert!(2 * turns.len() < list.len(), "{} turns", turns.len());
}

#[rstest]
#[case::cut_before_the_request(Action::DisconnectBeforeRequest, ROUNDS)]
#[case::cut_before_the_reply(Action::DisconnectBeforeReply, ROUNDS)]
#[case::duplicated_request(Action::DuplicateRequest, ROUNDS)]
// Each of these rounds lasts for an I/O timeout.
#[case::lost_request(Action::DropRequest, 4)]
#[case::lost_reply(Action::DropReply, 4)]
#[case::late_request(Action::DeliverAfterClose, 4)]
#[ignore = "long level"]
fn fault_of_one_store_fails_no_update(#[case] action: Action, #[case] rounds: usize) {
    let (servers, mut history) = History::standalone();
    for _ in 0..rounds {
        history.round(
            || servers.proxy.once(is_store, action.clone()),
            |fault| assert!(fault.wait_hit(TIMEOUT)),
        );
    }
    history.assert_no_failure();
}

#[test]
#[ignore = "long level"]
fn cutting_every_connection_fails_no_update() {
    let (servers, mut history) = History::standalone();
    for _ in 0..ROUNDS {
        history.round(
            || servers.proxy.once(is_store, Action::DropReply),
            |store| {
                assert!(store.wait_hit(TIMEOUT));
                servers.proxy.disconnect_all();
            },
        );
    }
    history.assert_no_failure();
}

#[test]
#[ignore = "long level"]
fn flushed_scripts_fail_no_update() {
    let (servers, mut history) = History::standalone();
    for _ in 0..ROUNDS {
        history.round(|| servers.flush_scripts(), |()| {});
    }
    history.assert_no_failure();
    assert!(
        servers
            .proxy
            .count(|it| is_store(it) && it.name() == "EVAL")
            >= ROUNDS
    );
}

#[test]
#[ignore = "long level"]
fn full_server_fails_no_update() {
    let (servers, mut history) = History::standalone();
    let fill = || {
        servers.query::<()>("CONFIG SET maxmemory 1");
        servers.watch(is_store)
    };
    for _ in 0..ROUNDS {
        history.round(fill, |rejected| {
            assert!(rejected.wait_hits(3, TIMEOUT));
            rejected.remove();
            lift_memory_limit(&mut servers.connection());
        });
    }
    history.assert_no_failure();
}

#[test]
#[ignore = "long level"]
fn frozen_server_fails_no_update() {
    let (servers, mut history) = History::standalone();
    for _ in 0..3 {
        history.round(
            || servers.server.pause().unwrap(),
            |()| {
                // The freeze lasts long enough for the stores to time out.
                thread::sleep(IO_TIMEOUT * 3 / 2);
                servers.server.resume().unwrap();
            },
        );
    }
    history.assert_no_failure();
}

#[test]
#[ignore = "long level"]
fn planned_failover_on_sentinel_fails_no_update() {
    let fixture = SentinelFixture::start();
    let mut history = History::new(fixture.builder());
    history.run_during(|| {
        fixture.sentinels[0].query::<()>(&format!("SENTINEL FAILOVER {SERVICE_NAME}"));
        wait_for_promotion(&fixture.servers[1]);
        wait_for_agreement(&fixture.sentinels, &fixture.servers[1]);
    });
    history.assert_no_failure();
    assert_has_every_list(&fixture.servers[1], &history);
}

#[test]
#[ignore = "long level"]
fn planned_failover_on_cluster_fails_no_update() {
    let cluster = ClusterFixture::start(3, 1);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    // A primary votes only for a node that it knows to be a replica.
    let list_replicas = format!("CLUSTER REPLICAS {}", cluster.id(cluster.primary_of(TAG)));
    let knows_it = |node: &ProxiedServer| !node.query::<Vec<String>>(&list_replicas).is_empty();
    eventually("the replica is known", || {
        cluster.nodes.iter().all(knows_it)
    });

    let replica = &cluster.nodes[cluster.primaries + cluster.primary_of(TAG)].server;
    let mut history = History::new(cluster.builder());
    history.run_during(|| {
        replica.query::<()>("CLUSTER FAILOVER");
        wait_for_promotion(replica);
    });
    history.assert_no_failure();
    assert_has_every_list(replica, &history);
}

#[test]
#[ignore = "long level"]
fn planned_failover_behind_one_address_fails_no_update() {
    if skip_before((6, 2), "FAILOVER") {
        return;
    }
    let (old, new, address) = primary_with_replica();
    wait_for_sync(&old);
    let mut history = History::new(Client::builder().url(format!("redis://{}", address.address())));
    history.run_during(|| fail_over(&old, &new, &address));
    history.assert_no_failure();
    assert_has_every_list(&new, &history);
}

/// Asserts that the lists that the clients read are those of the `new_primary`.
fn assert_has_every_list(new_primary: &Server, history: &History) {
    for name in history.records.keys() {
        let json: String = new_primary.query(&format!("GET {name}"));
        let list: List = history.clients[0].shared_value(name).get().unwrap();
        assert_eq!(serde_json::from_str::<List>(&json).unwrap(), list);
    }
}

/// Moves the keys of a migrating `slot` one by one, and then the slot itself.
fn complete_migration(cluster: &ClusterFixture, slot: u16, from: usize, to: usize) {
    let source = &cluster.nodes[from];
    let port = cluster.nodes[to].server.port();
    let next_key = format!("CLUSTER GETKEYSINSLOT {slot} 1");
    while let Some(key) = source.query::<Vec<String>>(&next_key).pop() {
        // A release may delete the key first, so the reply can be `NOKEY`.
        source.query::<()>(&format!("MIGRATE 127.0.0.1 {port} {key} 0 5000"));
    }
    // The target goes first, or the nodes would redirect to each other.
    let assign = format!("CLUSTER SETSLOT {slot} NODE {}", cluster.id(to));
    cluster.nodes[to].query::<()>(&assign);
    cluster.finish_migration(slot, to);
}

#[test]
#[ignore = "long level"]
fn migrating_slot_fails_no_update() {
    let cluster = ClusterFixture::start(2, 0);
    set_node_timeout(&cluster.nodes, NEVER_DOWN_MS);
    let slot = cluster.slot(TAG);
    let mut history = History::new(cluster.builder());
    for round in 0..6 {
        let from = round % 2;
        let to = 1 - from;
        let begin = || {
            cluster.begin_migration(slot, from, to);
            cluster.nodes[from].watch(is_store)
        };
        history.round(begin, |stores| {
            assert!(stores.wait_hit(TIMEOUT));
            stores.remove();
            complete_migration(&cluster, slot, from, to);
        });
    }
    history.assert_no_failure();
}

#[test]
#[ignore = "long level"]
fn force_unlock_fails_only_updates_that_are_not_applied() {
    let (servers, mut history) = History::standalone();
    let operator = servers.direct_client();
    for _ in 0..ROUNDS {
        let list = operator.shared_value::<List>(history.list_name());
        history.round(|| assert!(list.force_unlock().unwrap()), |()| {});
    }
    assert_eq!(history.check(), BTreeSet::from(["Lost"]));
}

/// Appends `id` atomically, but without the lock.
fn append_outside(servers: &Standalone, name: &str, id: usize) -> Record {
    let script = redis::Script::new(
        "local old = redis.call('GET', KEYS[1])
        local head = old and string.sub(old, 1, -2) .. ',' or '['
        redis.call('SET', KEYS[1], head .. ARGV[1] .. ']')
        return old or '[]'",
    );
    let mut connection = servers.connection();
    let old: String = script.key(name).arg(id).invoke(&mut connection).unwrap();
    let seen = serde_json::from_str(&old).unwrap();
    Record {
        id,
        step: Step::Append,
        outcome: Outcome::Completed { seen },
    }
}

#[test]
#[ignore = "long level"]
fn outside_write_survives_and_fails_only_updates_that_are_not_applied() {
    let (servers, mut history) = History::standalone();
    for _ in 0..ROUNDS {
        let name = history.list_name();
        let first_id = history.take_ids(2);
        let id = first_id + usize::from(mirror_of(&name, first_id).is_some());
        let mut outside = None;
        history.round(
            || append_outside(&servers, &name, id),
            |record| outside = Some(record),
        );
        history.add(&name, outside);
    }
    assert_eq!(history.check(), BTreeSet::from(["Changed"]));
}

#[test]
#[ignore = "long level"]
fn panic_fails_no_other_update() {
    let (_servers, mut history) = History::standalone();
    history.mix = Mix::Panics;
    for _ in 0..ROUNDS {
        history.quiet_round();
    }
    history.assert_no_failure();
}

#[test]
#[ignore = "long level"]
fn timeout_fails_no_other_update() {
    let (_servers, mut history) = History::standalone();
    history.mix = Mix::Timeouts;
    for _ in 0..ROUNDS {
        history.quiet_round();
    }
    let failures = history.check();
    assert!(failures.contains("TimedOut"), "{failures:?}");
    for record in history.records.values().flatten() {
        let has_timeout = record.id % 2 == 1;
        assert!(has_timeout || record.failure().is_none(), "{record:?}");
    }
}

/// How many updates each thread of an exiting process attempts.
const UPDATES_BEFORE_EXIT: usize = 20;
const EXIT_CODE: i32 = 130;

/// Reports each update as indeterminate before it begins, and again once it has a result.
fn append_and_exit() -> TestResult {
    let [url, name, first_id] = &child_args()[..] else {
        panic!("expected three arguments");
    };
    let first_id: usize = first_id.parse()?;
    // If the machine stalls, the lease may not be shortened, and the others wait for all of it.
    let builder = Client::builder().url(url).ttl(secs(10));
    let client = builder.local_handoff(HOUR).build()?;
    let report = |record: Record| send_line(serde_json::to_string(&record).unwrap());
    let (append, appended) = crossbeam_channel::unbounded();
    let work = |thread: usize| {
        for id in (first_id + thread..)
            .step_by(THREADS)
            .take(UPDATES_BEFORE_EXIT)
        {
            report(Record {
                id,
                step: Mix::Plain.step(id),
                outcome: Outcome::Indeterminate,
            });
            report(Mix::Plain.update(&client, name, id, || append.send(()).unwrap()));
        }
    };
    thread::scope(|scope| {
        scope.spawn(|| for_each(0..THREADS, work));
        for _ in 0..THREADS {
            appended.recv()?;
        }
        client.exit(EXIT_CODE)
    })
}
entry_point!(append_and_exit);

#[test]
#[ignore = "long level"]
fn exit_in_the_middle_of_a_turn_fails_no_update_of_another_process() {
    let (servers, mut history) = History::standalone();
    // On this link, the exit begins while the stores of a turn are in flight.
    let slow_link = servers.another_proxy();
    slow_link.set_latency(ms(80));
    let mut exited = BTreeSet::new();
    for _ in 0..3 {
        let name = history.list_name();
        let first_id = history.take_ids(THREADS * UPDATES_BEFORE_EXIT);
        let child = Child::builder(append_and_exit).arg(slow_link.url());
        let mut child = child.arg(&name).arg(first_id).spawn();
        history.quiet_round();

        let mut records = BTreeMap::new();
        while let Some(line) = child.try_recv_line(TIMEOUT) {
            let record: Record = serde_json::from_str(&line).unwrap();
            records.insert(record.id, record);
        }
        // A process that is too slow to exit kills itself, and then has no code.
        let code = child.wait(TIMEOUT).expect("the child is running").code();
        assert!(code.is_none_or(|it| it == EXIT_CODE), "{}", child.stderr());
        assert!(records.len() >= THREADS);
        exited.extend(records.keys().copied());
        history.add(&name, records.into_values());
        history.quiet_round();
    }

    history.check();
    for record in history.records.values().flatten() {
        let may_fail = exited.contains(&record.id);
        assert!(may_fail || record.failure().is_none(), "{record:?}");
    }
}
