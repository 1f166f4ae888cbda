//! Runs workers against a deployment, injects faults, and checks the result.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::{env, fs, mem};

use fastrand::Rng;
use rustix::process::Signal;
use tempfile::TempDir;
use test_support::prelude::*;

use crate::chaos::checker::check;
use crate::chaos::deployment::{Deployment, RECOVERY_TIMEOUT, Topology, retry, try_connect};
use crate::chaos::history::{Damage, History, Journal, Loss, Operation, Time, micros, now};
use crate::chaos::resource::Resource;
use crate::chaos::signals;
use crate::chaos::worker::{self, Config, EXIT_CODE, LOCKS, TTL, Workload};

/// The first worker connects directly, and the others through the proxies. The last one is never
/// killed, so that its client accumulates any state that leaks.
pub(crate) const WORKERS: usize = 3;
/// The other workers handle `SIGCHLD` and `SIGWINCH`.
const WORKER_WITHOUT_HANDLERS: usize = 1;
/// In a run with a crowd, this worker connects over TLS.
const TLS_WORKER: usize = 2;
/// How much rarer the faults of single messages are with a crowd. Each one fails all the requests
/// in flight on its connection, so hardly any would succeed at the usual rate.
const CROWD_FAULT_SPACING: usize = 25;
/// Keeps requests in flight for long enough that signals interrupt them.
const LATENCY_UNDER_SIGNALS: Duration = ms(10);
/// A lease has certainly expired this long after its TTL.
const EXPIRY_MARGIN: Duration = ms(250);
const EXIT_LEASE: Duration = secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    KillWorker,
    KillHolder,
    /// Makes a worker call `Client::exit`. Half of the time, it is paused early on, until its leases
    /// have expired.
    Exit,
    PauseWorker,
    /// Pauses a worker until its lease has expired. It writes when it resumes.
    PauseHolder,
    /// Sends all workers a stream of signals, which some of them handle.
    Signals,
    /// Stops and immediately continues all workers, many times.
    StopAndContinue,
    PauseServer,
    PauseSentinel,
    /// Kills a server, which recovers its data from the append-only file.
    Restart,
    /// Stops all traffic between a server and the workers that use its proxy.
    Partition,
    /// Loses the grants of a minority of Redlock nodes, and then partitions another minority.
    MovingPartition,
    /// Slows down all proxies. Half of the time, they stay slow during the faults that follow.
    Latency,
    /// Refuses new connections to a proxy, while open ones keep working.
    RefuseConnections,
    /// The same for a server, which accepts new connections and replies with an error.
    MaxClients,
    Disconnect,
    KillClients,
    KillSubscribers,
    OverflowSubscribers,
    PauseClients,
    FlushScripts,
    OutOfMemory,
    PlannedFailover,
    MigrateSlot,
    // The remaining faults lose data.
    Failover,
    /// Freezes a primary, and resumes it just after its replica has been promoted.
    ReplaceFrozenPrimary,
    RestartEmpty,
    FlushAll,
    DeleteLock,
    StepClock,
}

pub(crate) struct Harness {
    pub(crate) rng: Rng,
    workers: Vec<Child>,
    /// The ID of the process at each index of `workers`.
    worker_ids: [usize; WORKERS],
    spawned: usize,
    /// When the process with each ID was told to exit.
    exits: BTreeMap<usize, Time>,
    workloads: Vec<Workload>,
    pool_size: u32,
    tick: Duration,
    message_faults: Vec<RuleHandle>,
    block_faults: Vec<RuleHandle>,
    /// Counts the `BLPOP`s that no fault hits.
    blocks: Vec<RuleHandle>,
    /// The lowest latency of the proxies.
    base_latency: Duration,
    /// The latency of the proxies between faults.
    latency: Duration,
    deployment: Deployment,
    /// How often each fault took effect.
    faults: BTreeMap<Fault, usize>,
    history: History,
    errors: Vec<String>,
    journal: Journal,
    started: Instant,
    overloaded: Duration,
    _resource: Resource,
    dir: TempDir,
}

impl Harness {
    pub(crate) fn start(
        topology: Topology,
        workloads: &[Workload],
        pool_size: usize,
        tick: Duration,
    ) -> Self {
        let dir = TempDir::with_prefix("chaos-").unwrap();
        let deployment = Deployment::start(topology);
        let proxies = || deployment.proxies.values();
        let spacing = if workloads.contains(&Workload::Crowd) {
            CROWD_FAULT_SPACING
        } else {
            1
        };
        let mut this = Self {
            rng: Rng::with_seed(seed()),
            workers: Vec::new(),
            worker_ids: [0; WORKERS],
            spawned: 0,
            exits: BTreeMap::new(),
            workloads: workloads.to_vec(),
            pool_size: pool_size.try_into().unwrap(),
            tick,
            message_faults: proxies().flat_map(|it| degrade(it, spacing)).collect(),
            block_faults: proxies().flat_map(degrade_blocks).collect(),
            // The oldest rule wins, so these come last.
            blocks: proxies().map(watch_blocks).collect(),
            base_latency: Duration::ZERO,
            latency: Duration::ZERO,
            deployment,
            faults: BTreeMap::new(),
            history: History::default(),
            errors: Vec::new(),
            journal: Journal::create(&dir.path().join("faults")),
            started: Instant::now(),
            overloaded: Duration::ZERO,
            _resource: Resource::serve(dir.path()),
            dir,
        };
        this.workers = (0..WORKERS).map(|index| this.spawn(index)).collect();
        this
    }

    fn spawn(&mut self, index: usize) -> Child {
        let endpoints = if index == TLS_WORKER && self.runs(Workload::Crowd) {
            self.deployment.tls_endpoints()
        } else {
            self.deployment.endpoints(index > 0)
        };
        let config = Config {
            id: self.spawned,
            dir: self.dir.path().to_owned(),
            endpoints,
            workloads: self.workloads.clone(),
            pool_size: self.pool_size,
            tick: self.tick,
            seed: self.rng.u64(..),
            handles_signals: index != WORKER_WITHOUT_HANDLERS,
        };
        self.worker_ids[index] = config.id;
        self.spawned += 1;
        let config = serde_json::to_string(&config).unwrap();
        let child = Child::builder(worker::main).arg(config).spawn();
        child.wait_for("ready", RECOVERY_TIMEOUT);
        child
    }

    /// Slows down the proxies for the rest of the run.
    pub(crate) fn set_base_latency(&mut self, latency: Duration) {
        (self.base_latency, self.latency) = (latency, latency);
        self.deployment.set_latency(latency);
    }

    /// Lets the workers run with no faults other than those of individual messages. Returns whether
    /// this period counts toward the stall check.
    pub(crate) fn idle(&mut self, duration: Duration) -> bool {
        let start = now();
        thread::sleep(duration);
        // No client can make progress while the machine is too busy to run the proxies.
        let is_responsive = self.deployment.is_responsive();
        if is_responsive {
            self.history.calm.push(start..now());
        } else {
            self.overloaded += duration;
        }
        // Bounds the memory of the request logs.
        self.deployment
            .proxies
            .values()
            .for_each(Proxy::reset_counts);
        is_responsive
    }

    /// Injects `fault` into a random target, and returns once the servers have recovered.
    pub(crate) fn inject(&mut self, fault: Fault) {
        use Fault::*;
        let index = match fault {
            KillWorker | KillHolder | Exit => self.rng.usize(..WORKERS - 1),
            MovingPartition => self.rng.usize(1..WORKERS),
            _ => self.rng.usize(..WORKERS),
        };
        let duration = ms(self.rng.u64(100..1000));
        let needs_holder = matches!(fault, KillHolder | Exit | PauseHolder) || fault >= Failover;
        // The threads of a crowd come last, and the first of them stands for all.
        let crowd = self.workloads.iter().position(|&it| it == Workload::Crowd);
        let mut thread = self
            .rng
            .usize(..crowd.map_or(self.workloads.len(), |first| first + 1));
        if fault == Exit {
            // Only a lease that is longer than `EXIT_LEASE` is shortened.
            let is_long = |workload: &Workload| workload.ttl() > EXIT_LEASE;
            thread = self.workloads.iter().position(is_long).unwrap_or(thread);
        }
        let ttl = self.workloads[thread].ttl();
        let has_holder =
            needs_holder && wait_for_holder(&mut self.workers[index], thread, ttl).is_some();
        let fault = match (fault, has_holder) {
            (KillHolder, false) => KillWorker,
            (PauseHolder, false) => PauseWorker,
            _ => fault,
        };
        self.journal.comment(&format!("{fault:?} {duration:?}"));
        let mut took_effect = true;
        match fault {
            KillWorker | KillHolder => {
                self.workers[index].kill();
                self.replace(index);
            }
            Exit => {
                self.exit(index);
                self.replace(index);
            }
            PauseWorker => pause_worker(&self.workers[index], 2 * duration),
            PauseHolder => pause_worker(&self.workers[index], ttl + EXPIRY_MARGIN),
            Signals => took_effect = self.send_signals(duration, signals::notify),
            StopAndContinue => {
                took_effect = self.send_signals(duration, signals::stop_and_continue)
            }
            MovingPartition => took_effect = self.move_partition(index, thread),
            Latency => took_effect = self.add_latency(duration),
            _ => took_effect = self.inject_into_server(fault, duration, ttl),
        }
        if took_effect {
            *self.faults.entry(fault).or_default() += 1;
        }
        self.workers[index].send_line("continue");
        self.journal.comment("recovered");
    }

    fn replace(&mut self, index: usize) {
        let replacement = self.spawn(index);
        let stderr = mem::replace(&mut self.workers[index], replacement).stderr();
        self.errors.extend(stderr.lines().map(String::from));
    }

    fn exit(&mut self, index: usize) {
        let worker = &mut self.workers[index];
        self.exits.insert(self.worker_ids[index], now());
        let is_paused = self.rng.bool();
        let has_stalled = unless_stalled(ms(50), || {
            worker.send_line("exit");
            if is_paused {
                thread::sleep(Duration::from_micros(self.rng.u64(..3000)));
                // The process may already have ended, so this cannot wait for it to stop.
                worker.signal(Signal::STOP);
                thread::sleep(EXIT_LEASE + EXPIRY_MARGIN);
                worker.signal(Signal::CONT);
            }
            worker.wait(RECOVERY_TIMEOUT);
        })
        .is_none();
        let status = worker.wait(Duration::ZERO);
        // A process that is held up during its exit kills itself, so as not to outlive its leases.
        let was_held_up = (is_paused || has_stalled)
            && status.and_then(|status| status.signal()) == Some(libc::SIGKILL);
        if status.and_then(|status| status.code()) != Some(EXIT_CODE) && !was_held_up {
            self.errors.push(format!("an exit ended with {status:?}"));
        }
    }

    /// Returns whether this thread of the worker at `index` held a lock on a lost grant.
    fn move_partition(&mut self, index: usize, thread: usize) -> bool {
        let mut nodes: Vec<_> = (0..self.deployment.primaries.len()).collect();
        self.rng.shuffle(&mut nodes);
        let minority = nodes.len() / 2;
        let (first, second) = nodes[..2 * minority].split_at(minority);
        // The worker needs the grants of all nodes, which is rare under contention.
        for worker in &mut self.workers {
            worker.send_line("rest");
        }
        self.deployment.wait_for_free_mutexes();
        self.deployment.move_partition(first, second, || {
            let lock = wait_for_holder(&mut self.workers[index], thread, TTL);
            for worker in &mut self.workers {
                worker.send_line("work");
            }
            lock
        })
    }

    /// Returns whether the workers sent requests under the signals.
    fn send_signals(&self, duration: Duration, signal: fn(&Child)) -> bool {
        let deployment = &self.deployment;
        deployment.set_latency(self.latency.max(LATENCY_UNDER_SIGNALS));
        let storm = || signals::storm(&self.workers, duration, signal);
        let took_effect = deployment.has_traffic_during(storm);
        deployment.set_latency(self.latency);
        took_effect
    }

    /// Returns whether the workers sent requests over the slow links.
    fn add_latency(&mut self, duration: Duration) -> bool {
        let (deployment, latency) = (
            &self.deployment,
            self.base_latency + ms(self.rng.u64(2..=50)),
        );
        deployment.set_latency(latency);
        let took_effect = deployment.has_traffic_during(|| thread::sleep(duration));
        self.latency = if self.rng.bool() {
            latency
        } else {
            self.base_latency
        };
        deployment.set_latency(self.latency);
        took_effect
    }

    /// Returns whether the fault took effect. `ttl` is that of the lock held across a data loss.
    fn inject_into_server(&mut self, fault: Fault, duration: Duration, ttl: Duration) -> bool {
        use Fault::*;
        let deployment = &mut self.deployment;
        let topology = deployment.topology;
        let (lock, kind) = self.rng.choice(LOCKS).unwrap();
        let shard = match topology {
            Topology::Redlock(_) => self.rng.usize(..deployment.primaries.len()),
            _ => deployment.shard_of(lock),
        };
        let node = &deployment.primaries[shard];
        let configure = |name: &str, temporary: &str, normal: &str| {
            for (value, duration) in [(temporary, duration / 2), (normal, Duration::ZERO)] {
                let mut command = redis::cmd("CONFIG");
                command.arg(&["SET", name, value]);
                retry(name, || command.exec(&mut try_connect(&node.server)?));
                thread::sleep(duration);
            }
        };
        let mut losses = Vec::new();
        match fault {
            KillWorker | KillHolder | Exit | PauseWorker | PauseHolder => unreachable!(),
            Signals | StopAndContinue | MovingPartition | Latency => unreachable!(),
            RefuseConnections => return deployment.refuse_connections(shard, 2 * duration),
            MaxClients => return deployment.limit_clients(shard, 2 * duration),
            PauseServer => pause_server(&node.server, duration),
            PauseSentinel => pause_server(&deployment.sentinels[self.rng.usize(..3)], duration),
            Restart => node.restart(""),
            Partition => {
                deployment.proxy(shard).black_hole(true);
                thread::sleep(2 * duration);
                deployment.proxy(shard).black_hole(false);
            }
            Disconnect => deployment.proxy(shard).disconnect_all(),
            KillClients => node.run("CLIENT KILL TYPE normal"),
            KillSubscribers => node.run("CLIENT KILL TYPE pubsub"),
            OverflowSubscribers => {
                configure("client-output-buffer-limit", "pubsub 1 0 0", "pubsub 0 0 0");
            }
            PauseClients => {
                node.run(&format!("CLIENT PAUSE {} ALL", duration.as_millis() / 2));
                thread::sleep(duration / 2);
            }
            FlushScripts => node.run("SCRIPT FLUSH"),
            OutOfMemory => configure("maxmemory", "1", "0"),
            PlannedFailover => deployment.switch_over(shard),
            MigrateSlot => deployment.migrate(lock, duration / 4),
            Failover => losses.push(deployment.fail_over(shard)),
            ReplaceFrozenPrimary => {
                // Only the counter reveals every lost commit.
                let shard = deployment.shard_of("transaction");
                losses.push(deployment.replace_frozen_primary(shard, duration / 5));
            }
            RestartEmpty => {
                losses.push(deployment.lose(shard, Damage::Everything, || node.kill()));
                node.erase_data();
                node.restart("");
            }
            FlushAll => {
                losses.push(deployment.lose(shard, Damage::Everything, || node.run("FLUSHALL")));
            }
            DeleteLock => {
                let exists = |key| node.query(&format!("EXISTS {key}"));
                let held = LOCKS
                    .into_iter()
                    .find(|(lock, kind)| exists(kind.key(lock)));
                let (lock, kind) = held.unwrap_or((lock, kind));
                let delete = || node.run(&format!("DEL {}", kind.key(lock)));
                losses.push(Loss {
                    locks: vec![lock],
                    ..deployment.lose(shard, Damage::Leases, delete)
                });
            }
            StepClock => {
                losses.push(deployment.lose(shard, Damage::Leases, || set_clock_offset(duration)));
                thread::sleep(ms(300));
                set_clock_offset(Duration::ZERO);
            }
        }
        if topology.is_redlock() && (fault == Restart || !losses.is_empty()) {
            // Once the forgotten leases have expired, the node can vote and another one can fail.
            let longest_ttl = self.workloads.iter().map(|it| it.ttl()).max().unwrap();
            thread::sleep(longest_ttl + EXPIRY_MARGIN);
            deployment.end_quarantine();
        } else if !losses.is_empty() {
            // The holder keeps its guard across a renewal, while others may acquire the lock.
            thread::sleep(ttl / 2);
        }
        // A quorum, or the only replica, has everything that was acknowledged.
        if !matches!(
            topology,
            Topology::Redlock(_) | Topology::MinReplicas | Topology::LaggingReplica
        ) {
            for loss in losses {
                self.journal.save(self.history.losses.len(), &loss);
                self.history.losses.push(loss);
            }
        }
        true
    }

    /// Returns the operations that have been recorded so far.
    pub(crate) fn operations(&self) -> Vec<Operation> {
        let read = |id| Journal::read(&self.dir.path().join(format!("worker-{id}")));
        let mut operations: Vec<Operation> = (0..self.spawned).flat_map(read).collect();
        // An exit withdraws a later deadline that a lease has reported.
        for operation in &mut operations {
            if let Some(&exit) = self.exits.get(&operation.owner.0) {
                let limit = (exit + micros(EXIT_LEASE)).max(operation.acquired);
                operation.deadline = operation.deadline.min(limit);
            }
        }
        operations
    }

    pub(crate) fn has_injected(&self, fault: Fault) -> bool {
        self.faults.contains_key(&fault)
    }

    pub(crate) fn message_faults(&self) -> usize {
        hits(&self.message_faults)
    }

    pub(crate) fn runs(&self, workload: Workload) -> bool {
        self.workloads.contains(&workload)
    }

    /// Returns how many blocked claims were ended by a wakeup, and not hit by a fault.
    pub(crate) fn wakeups(&self) -> usize {
        self.blocks.iter().map(RuleHandle::array_replies).sum()
    }

    /// Makes `finish` fail after it has checked the history.
    pub(crate) fn add_error(&mut self, error: String) {
        self.errors.push(error);
    }

    fn stop_workers(&mut self) {
        self.message_faults.iter().for_each(RuleHandle::remove);
        self.block_faults.iter().for_each(RuleHandle::remove);
        self.deployment.set_latency(self.base_latency);
        self.history.faults_ended = now();
        for id in self.worker_ids {
            let threads = (0..self.workloads.len()).map(|thread| (id, thread));
            self.history.survivors.extend(threads);
        }
        let start = Instant::now();
        for worker in &mut self.workers {
            worker.send_line("finish");
        }
        for mut worker in mem::take(&mut self.workers) {
            while worker.wait(Duration::ZERO).is_none() && start.elapsed() < RECOVERY_TIMEOUT {
                self.idle(ms(200));
            }
            let status = worker.wait(Duration::ZERO);
            let errors = &mut self.errors;
            if !status.is_some_and(|status| status.success()) {
                errors.push(format!("a worker did not finish: {status:?}"));
            }
            errors.extend(worker.stderr().lines().map(String::from));
        }
    }

    /// Stops the workers, prints a summary, and panics if there was a violation.
    pub(crate) fn finish(mut self) {
        self.stop_workers();
        let elapsed = self.started.elapsed();
        let counter = self.deployment.primaries[self.deployment.shard_of("transaction")].counter();
        self.journal.comment(&format!("counter: {counter}"));
        self.history.counter = counter;
        self.history.operations = self.operations();
        let report = check(&self.history);
        let mut violations = mem::take(&mut self.errors);
        for (rule, details) in &report.violations {
            violations.push(format!("{rule:?}: {details}"));
        }
        println!(
            "\n{:?}: {} violations in {elapsed:.0?} (seed {}, overloaded {:.0?}, check {:.1?})\n  \
             faults: {} {:?}, and {} on single messages\n  \
             blocked claims: {} sent, {} ended by a wakeup, {} hit by a fault\n{report}",
            self.deployment.topology,
            violations.len(),
            seed(),
            self.overloaded,
            self.started.elapsed() - elapsed,
            self.faults.values().sum::<usize>(),
            self.faults,
            self.message_faults(),
            hits(&self.blocks) + hits(&self.block_faults),
            self.wakeups(),
            hits(&self.block_faults),
        );
        fs::write(self.dir.path().join("violations"), violations.join("\n")).unwrap();
        violations.truncate(10);
        assert!(violations.is_empty(), "{}", violations.join("\n"));

        let client = self.deployment.endpoints(false).builder().build().unwrap();
        for (name, kind) in LOCKS {
            if self.history.operations.iter().any(|op| op.lock == name) {
                let is_free = || matches!(kind.of(&client, name).is_locked(), Ok(false));
                eventually_within(secs(30), &format!("{name} is free"), is_free);
            }
        }
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        if thread::panicking() {
            self.dir.disable_cleanup(true);
            let (topology, dir) = (self.deployment.topology, self.dir.path().display());
            eprintln!("{topology:?}: the records are in {dir}");
        }
    }
}

fn seed() -> u64 {
    env::var("LEASEHOLD_SEED").map_or(1, |seed| seed.parse().expect("invalid LEASEHOLD_SEED"))
}

/// Asks a thread of `worker` to keep a lock. Returns its name if it has been renewed in time.
fn wait_for_holder(worker: &mut Child, thread: usize, ttl: Duration) -> Option<String> {
    while worker.try_recv_line(Duration::ZERO).is_some() {}
    worker.send_line(format!("hold {thread}"));
    worker.try_recv_line(2 * ttl)
}

fn pause_worker(worker: &Child, duration: Duration) {
    worker.pause();
    thread::sleep(duration);
    worker.resume();
}

fn pause_server(server: &Server, duration: Duration) {
    retry("pause", || server.pause());
    thread::sleep(duration);
    server.resume().unwrap();
}

/// Returns the file from which `faketime-server` reads its clock offset.
pub(crate) fn clock_file() -> Option<PathBuf> {
    env::var_os("LEASEHOLD_CLOCK").map(PathBuf::from)
}

pub(crate) fn set_clock_offset(offset: Duration) {
    let file = clock_file().unwrap();
    let temporary = file.with_extension("next");
    fs::write(&temporary, format!("+{:.3}", offset.as_secs_f64())).unwrap();
    fs::rename(temporary, file).unwrap();
}

/// Drops, delays or duplicates some of the requests that change a lock or commit a transaction.
fn degrade(proxy: &Proxy, spacing: usize) -> [RuleHandle; 5] {
    let rules = [
        (40, Action::DropReply),
        (50, Action::DuplicateRequest),
        (60, Action::DisconnectBeforeReply),
        (70, Action::DelayRequest(ms(300))),
        (80, Action::DisconnectBeforeRequest),
    ];
    rules.map(|(period, action)| {
        let seen = AtomicUsize::new(1);
        let is_due = move |request: &Request| {
            let name = request.script().unwrap_or(request.name());
            let targets = [
                "acquire",
                "renew",
                "raise_token",
                "downgrade",
                "release",
                "rollback",
                "yield",
                "EXEC",
            ];
            targets.iter().any(|target| name.ends_with(target))
                && !request.is_probe
                && seen
                    .fetch_add(1, Ordering::Relaxed)
                    .is_multiple_of(period * spacing)
        };
        proxy.rule(is_due, action, Times::Always)
    })
}

/// Drops or delays some of the `BLPOP`s of blocked claims. They have their own periods, because a
/// client sends none for 30 s after one has failed.
fn degrade_blocks(proxy: &Proxy) -> [RuleHandle; 5] {
    let rules = [
        (7, Action::DelayRequest(ms(300))),
        (17, Action::DropReply),
        (23, Action::DisconnectBeforeReply),
        // The claim times out, and reaches the server after its first rollback.
        (29, Action::DelayRequest(ms(1500))),
        (37, Action::DisconnectBeforeRequest),
    ];
    rules.map(|(period, action)| {
        let seen = AtomicUsize::new(1);
        let is_due = move |request: &Request| {
            request.name() == "BLPOP" && seen.fetch_add(1, Ordering::Relaxed).is_multiple_of(period)
        };
        proxy.always(is_due, action)
    })
}

fn watch_blocks(proxy: &Proxy) -> RuleHandle {
    proxy.always(named("BLPOP"), Action::DelayReply(Duration::ZERO))
}

fn hits(rules: &[RuleHandle]) -> usize {
    rules.iter().map(RuleHandle::hits).sum()
}
