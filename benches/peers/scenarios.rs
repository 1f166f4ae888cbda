//! The measurements. Keep `method.md` in sync with this file.

use std::collections::{BTreeMap, HashSet};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::slice;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use leasehold::Client;
use leasehold::testing::Server;
use serde::{Deserialize, Serialize};

use crate::builtin::REPLICATED;
use crate::cost::{self, Meter};
use crate::family::{POOL_PERMITS, POOL_THREADS, Primitive};
use crate::libraries::{Config, WaitSignal};
use crate::link::{Link, Relay};
use crate::protocol::Result;
use crate::results::{Record, quantile};
use crate::target::Target;
use crate::worker::{Launcher, Worker, is_timeout};
use crate::workload::{self, History, unique_name};

const CLIENTS: usize = 8;
const DISTINCT_THREADS: usize = 16;
/// How many times longer the delay is to the server of a batch, or of a [`Primitive`].
const NEAR: u32 = 2;
/// How many times longer the delay is to one distant node.
const DISTANT: u32 = 10;
/// How many times longer the delay is to every server in the `far` scenarios.
const FAR: u32 = 20;
const NODES: usize = 3;
const MIN_HANDOFFS: usize = 5;
/// How long a batch runs before it is measured, so that its client has filled its pool.
const BATCH_WARMUP: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Scenario {
    Uncontended,
    NewNames,
    Handoff,
    Contended,
    LongHold,
    Threads,
    Saturated,
    Idle,
    Semaphore1,
    Semaphore3,
    RwLockMixed,
    RwLockWriters,
    MultiMutex,
    Reentrant,
    PermitsUncontended,
    PermitsThreads,
    PermitsMutex,
    Batch8,
    Batch64,
    Batch256,
    BatchHold,
    BatchWatchdog,
    BatchFar,
    BatchReplicated,
    RedlockUncontended,
    RedlockNewNames,
    RedlockContended,
    RedlockKilled,
    RedlockFrozen,
    RedlockDistant,
    RedlockThreads,
    RedlockFar4,
    RedlockFar16,
    RedlockFar64,
}

/// A workload in which threads share one client, and every lock has a new name.
#[derive(Clone, Copy)]
struct Batch {
    threads: usize,
    hold: Duration,
    /// The multiple of the delay that applies to every server.
    distance: u32,
    redlock: bool,
    replicated: bool,
}

impl Scenario {
    pub(crate) const ALL: [Self; 34] = [
        Self::Uncontended,
        Self::NewNames,
        Self::Handoff,
        Self::Contended,
        Self::LongHold,
        Self::Threads,
        Self::Saturated,
        Self::Idle,
        Self::Semaphore1,
        Self::Semaphore3,
        Self::RwLockMixed,
        Self::RwLockWriters,
        Self::MultiMutex,
        Self::Reentrant,
        Self::PermitsUncontended,
        Self::PermitsThreads,
        Self::PermitsMutex,
        Self::Batch8,
        Self::Batch64,
        Self::Batch256,
        Self::BatchHold,
        Self::BatchWatchdog,
        Self::BatchFar,
        Self::BatchReplicated,
        Self::RedlockUncontended,
        Self::RedlockNewNames,
        Self::RedlockContended,
        Self::RedlockKilled,
        Self::RedlockFrozen,
        Self::RedlockDistant,
        Self::RedlockThreads,
        Self::RedlockFar4,
        Self::RedlockFar16,
        Self::RedlockFar64,
    ];

    pub(crate) fn id(self) -> &'static str {
        match self {
            Self::Uncontended => "uncontended",
            Self::NewNames => "new-names",
            Self::Handoff => "handoff",
            Self::Contended => "contended",
            Self::LongHold => "long-hold",
            Self::Threads => "threads",
            Self::Saturated => "saturated",
            Self::Idle => "idle",
            Self::Semaphore1 => "semaphore-1",
            Self::Semaphore3 => "semaphore-3",
            Self::RwLockMixed => "rwlock-mixed",
            Self::RwLockWriters => "rwlock-writers",
            Self::MultiMutex => "multi-mutex",
            Self::Reentrant => "reentrant",
            Self::PermitsUncontended => "permits-uncontended",
            Self::PermitsThreads => "permits-threads",
            Self::PermitsMutex => "permits-mutex",
            Self::Batch8 => "batch-8",
            Self::Batch64 => "batch-64",
            Self::Batch256 => "batch-256",
            Self::BatchHold => "batch-hold",
            Self::BatchWatchdog => "batch-watchdog",
            Self::BatchFar => "batch-far",
            Self::BatchReplicated => "batch-replicated",
            Self::RedlockUncontended => "redlock-uncontended",
            Self::RedlockNewNames => "redlock-new-names",
            Self::RedlockContended => "redlock-contended",
            Self::RedlockKilled => "redlock-killed",
            Self::RedlockFrozen => "redlock-frozen",
            Self::RedlockDistant => "redlock-distant",
            Self::RedlockThreads => "redlock-threads",
            Self::RedlockFar4 => "redlock-far-4",
            Self::RedlockFar16 => "redlock-far-16",
            Self::RedlockFar64 => "redlock-far-64",
        }
    }

    /// Returns the length of a round, given that of a contended one.
    pub(crate) fn duration(self, contended: Duration) -> Duration {
        match self {
            Self::Uncontended | Self::RedlockUncontended => Duration::from_millis(300),
            // python-redis-lock's leftovers expire after a second, and must still be there.
            Self::NewNames | Self::RedlockNewNames => Duration::from_millis(700),
            Self::Handoff | Self::PermitsUncontended => Duration::from_millis(700),
            Self::Idle => Duration::from_secs(2),
            _ => contended,
        }
    }

    /// Returns a scenario that finishes quickly and prepares the workers for this one. A batch
    /// has none, because it starts new workers for every round.
    pub(crate) fn warmup(self) -> Option<Self> {
        match self {
            Self::Handoff | Self::Idle => Some(Self::Contended),
            Self::RedlockKilled | Self::RedlockFrozen | Self::RedlockDistant => {
                Some(Self::RedlockContended)
            }
            _ if self.batch().is_some() => None,
            _ => Some(self),
        }
    }

    /// Returns the primitive that the scenario uses, unless it uses only plain mutexes.
    pub(crate) fn primitive(self) -> Option<Primitive> {
        match self {
            Self::Semaphore1 => Some(Primitive::Semaphore { permits: 1 }),
            Self::Semaphore3 => Some(Primitive::Semaphore { permits: 3 }),
            Self::RwLockMixed => Some(Primitive::RwLock { percent_writes: 10 }),
            Self::RwLockWriters => Some(Primitive::RwLock {
                percent_writes: 100,
            }),
            Self::MultiMutex => Some(Primitive::MultiMutex),
            Self::Reentrant => Some(Primitive::ReentrantMutex),
            Self::PermitsUncontended | Self::PermitsThreads | Self::PermitsMutex => {
                Some(Primitive::Semaphore {
                    permits: POOL_PERMITS,
                })
            }
            _ => None,
        }
    }

    fn batch(self) -> Option<Batch> {
        let standalone = |threads, distance| Batch {
            threads,
            hold: Duration::ZERO,
            distance,
            redlock: false,
            replicated: false,
        };
        let redlock = |threads| Batch {
            redlock: true,
            ..standalone(threads, FAR)
        };
        match self {
            Self::Batch8 => Some(standalone(8, NEAR)),
            Self::Batch64 => Some(standalone(64, NEAR)),
            Self::Batch256 => Some(standalone(256, NEAR)),
            Self::BatchHold => Some(Batch {
                hold: Duration::from_millis(10),
                ..standalone(64, NEAR)
            }),
            Self::BatchWatchdog => Some(Batch {
                hold: Duration::from_millis(200),
                ..standalone(64, NEAR)
            }),
            Self::BatchFar => Some(standalone(32, FAR)),
            Self::BatchReplicated => Some(Batch {
                replicated: true,
                ..standalone(64, NEAR)
            }),
            Self::RedlockFar4 => Some(redlock(4)),
            Self::RedlockFar16 => Some(redlock(16)),
            Self::RedlockFar64 => Some(redlock(64)),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Metric {
    Latency,
    TailLatency,
    Throughput,
    Fairness,
    LongestWait,
    HandoffLatency,
    RequestsPerLock,
    CommandsPerLock,
    Connections,
    /// In microseconds.
    ServerCpuPerLock,
    BytesLeftPerLock,
    KeysLeftPerLock,
    /// In seconds.
    Retention,
    Requests,
    Commands,
    ServerCpu,
}

impl Metric {
    pub(crate) fn higher_is_better(self) -> bool {
        matches!(self, Self::Throughput | Self::Fairness)
    }
}

/// Times are in milliseconds, unless the metric says otherwise.
pub(crate) type Measurement = BTreeMap<Metric, f64>;

/// One configuration of a library, with its workers.
pub(crate) struct Subject {
    pub(crate) config: &'static Config,
    standalone: Group,
    threads: Group,
    family: Group,
    family_threads: Group,
    redlock: Group,
    redlock_threads: Group,
    relay: Option<Arc<Relay>>,
    /// A dedicated server keeps other libraries' keys and keepalives out of the results.
    server: Server,
    /// Keeps the keepalives of the other groups' clients out of the idle load.
    _second_server: Server,
}

/// Workers that contend with each other. They are spawned on first use.
struct Group {
    workers: Vec<Worker>,
    threads_per_client: usize,
    link: Link,
    meter: Meter,
}

impl Subject {
    pub(crate) fn new(
        config: &'static Config,
        relay: Option<&Arc<Relay>>,
        redlock_nodes: &[Server],
    ) -> Result<Self> {
        let server = Server::start()?;
        let second_server = Server::start()?;
        let group = |servers, threads_per_client| -> Result<Group> {
            Group::new(relay, servers, |_| 1, threads_per_client)
        };
        let near = |threads| Group::new(relay, slice::from_ref(&second_server), |_| NEAR, threads);
        Ok(Self {
            config,
            standalone: group(slice::from_ref(&server), 1)?,
            threads: group(slice::from_ref(&second_server), CLIENTS)?,
            family: near(1)?,
            family_threads: near(CLIENTS + POOL_THREADS)?,
            redlock: group(redlock_nodes, 1)?,
            redlock_threads: group(redlock_nodes, DISTINCT_THREADS)?,
            relay: relay.cloned(),
            server,
            _second_server: second_server,
        })
    }

    /// Runs one round of a scenario, or a warm-up if `round` is `None`. After a failure, the
    /// workers are replaced.
    pub(crate) fn measure(
        &mut self,
        launcher: &mut Launcher,
        scenario: Scenario,
        duration: Duration,
        round: Option<usize>,
    ) -> Record {
        let mut record = Record {
            config: self.config.id.into(),
            scenario,
            round,
            values: Measurement::new(),
            error: None,
        };
        match self.try_measure(launcher, scenario, duration, round) {
            Ok(values) => record.values = values,
            Err(error) => {
                eprintln!("{} failed in {}: {error}", self.config.id, scenario.id());
                if scenario.batch().is_none() {
                    self.group(scenario).workers.clear();
                }
                if is_timeout(&*error) {
                    // The timeout is a lower bound for a wait that never finished.
                    let wait = launcher.reply_timeout.as_secs_f64() * 1e3;
                    record.values.insert(Metric::LongestWait, wait);
                }
                record.error = Some(error.to_string());
            }
        }
        record
    }

    fn group(&mut self, scenario: Scenario) -> &mut Group {
        match scenario {
            Scenario::Threads => &mut self.threads,
            Scenario::RedlockThreads => &mut self.redlock_threads,
            Scenario::RedlockUncontended
            | Scenario::RedlockNewNames
            | Scenario::RedlockContended
            | Scenario::RedlockKilled
            | Scenario::RedlockFrozen
            | Scenario::RedlockDistant => &mut self.redlock,
            Scenario::PermitsThreads | Scenario::PermitsMutex => &mut self.family_threads,
            _ if scenario.primitive().is_some() => &mut self.family,
            _ => &mut self.standalone,
        }
    }

    fn try_measure(
        &mut self,
        launcher: &mut Launcher,
        scenario: Scenario,
        duration: Duration,
        round: Option<usize>,
    ) -> Result<Measurement> {
        if let Some(batch) = scenario.batch() {
            return self.batch(launcher, batch, duration);
        }
        let config = self.config;
        let group = self.group(scenario);
        group.prepare(launcher, config)?;
        let millis = Duration::from_millis;
        if let Some(primitive) = scenario.primitive() {
            // Without a hold, a warm-up gives the JIT compiler more calls. However, the last
            // waiter for Redisson's write lock can stall if the holder releases at once.
            let is_rw_lock = matches!(primitive, Primitive::RwLock { .. });
            let work = if round.is_some() || is_rw_lock {
                millis(1)
            } else {
                Duration::ZERO
            };
            return match scenario {
                Scenario::PermitsUncontended => {
                    group.family(primitive, 1, duration, Duration::ZERO)
                }
                Scenario::PermitsThreads => group.family(primitive, POOL_THREADS, duration, work),
                Scenario::PermitsMutex => group.mutex_beside(primitive, duration, work),
                _ => group.family(primitive, CLIENTS, duration, work),
            };
        }
        match scenario {
            Scenario::Uncontended | Scenario::RedlockUncontended => group.distinct(1, duration),
            Scenario::NewNames | Scenario::RedlockNewNames => {
                group.new_names(duration, Duration::ZERO)
            }
            Scenario::Contended | Scenario::Threads | Scenario::RedlockContended => {
                group.contended(duration, millis(1))
            }
            Scenario::LongHold => group.contended(duration, millis(20)),
            Scenario::Saturated => group.contended(duration, Duration::ZERO),
            Scenario::Handoff => self.handoff(duration),
            Scenario::Idle => self.idle(duration),
            Scenario::RedlockKilled | Scenario::RedlockFrozen | Scenario::RedlockDistant => {
                let node = round.map_or(0, |round| (round - 1) % NODES);
                self.degraded(launcher, scenario, duration, node)
            }
            Scenario::RedlockThreads => group.distinct(DISTINCT_THREADS, duration),
            _ => unreachable!("{scenario:?} was handled above"),
        }
    }

    /// Measures a batch. The servers and the client are new, so that hundreds of idle threads and
    /// connections cannot affect a later measurement.
    fn batch(
        &self,
        launcher: &mut Launcher,
        batch: Batch,
        duration: Duration,
    ) -> Result<Measurement> {
        let servers = if batch.redlock {
            start_nodes()?.into()
        } else {
            vec![Server::start()?]
        };
        let distance = |_| batch.distance;
        let mut group = Group::new(self.relay.as_ref(), &servers, distance, batch.threads)?;
        let _replica = if batch.replicated {
            group.link.urls[0].push_str(REPLICATED);
            Some(start_replica(&servers[0])?)
        } else {
            None
        };
        group.spawn_client(launcher, self.config)?;
        group.new_names(BATCH_WARMUP, batch.hold)?;
        let mut measurement = group.new_names(duration, batch.hold)?;
        if let Some(connections) = group.link.connections_opened() {
            measurement.insert(Metric::Connections, connections);
        }
        Ok(measurement)
    }

    /// Measures contention with a fault on `node`. The nodes and workers are new, so that the fault
    /// cannot affect a later measurement.
    fn degraded(
        &self,
        launcher: &mut Launcher,
        scenario: Scenario,
        duration: Duration,
        node: usize,
    ) -> Result<Measurement> {
        let nodes = start_nodes()?;
        let is_distant = |index| scenario == Scenario::RedlockDistant && index == node;
        let distance = |index| if is_distant(index) { DISTANT } else { 1 };
        let mut group = Group::new(self.relay.as_ref(), &nodes, distance, 1)?;
        group.meter.exclude(node);
        group.prepare(launcher, self.config)?;
        let hold = Duration::from_millis(1);
        // Open the connections that only waiters use, so that the fault affects those too.
        group.contended(Duration::from_millis(100), hold)?;
        match scenario {
            Scenario::RedlockKilled => nodes[node].kill()?,
            Scenario::RedlockFrozen => nodes[node].pause()?,
            _ => {}
        }
        group.contended(duration, hold)
    }

    fn handoff(&mut self, duration: Duration) -> Result<Measurement> {
        // The random part of the hold spans at least one retry interval, so that a release falls
        // anywhere between two polls.
        let jitter_us = if self.config.id.ends_with("-default") {
            250_000
        } else {
            5_000
        };
        let (start, mut latencies) = (Instant::now(), Vec::new());
        while start.elapsed() < duration || latencies.len() < MIN_HANDOFFS {
            let name = unique_name();
            self.block_waiters(1, &name, &format!("lock {name}"))?;
            sleep(Duration::from_micros(10_000 + fastrand::u64(..jitter_us)));
            self.standalone.workers[0].send("unlock")?;
            // Read the waiter's reply first, so that the harness sleeps during the handoff.
            let acquired = self.standalone.workers[1].receive_timestamp();
            let releasing = self.standalone.workers[0].receive_timestamp()?;
            let latency = acquired?.checked_sub(releasing);
            latencies.push(latency.ok_or("mutual exclusion violated")? as f64 / 1e6);
            self.standalone.workers[1].call("unlock")?;
        }
        Ok(summarize(&latencies))
    }

    fn idle(&mut self, duration: Duration) -> Result<Measurement> {
        let mut connection = redis::Client::open(self.server.url())?.get_connection()?;
        let name = unique_name();
        self.block_waiters(CLIENTS - 1, &name, &format!("run {name} 0 0 0"))?;
        sleep(Duration::from_millis(100));
        let before: redis::InfoDict = redis::cmd("INFO").query(&mut connection)?;
        self.standalone.link.take_traffic();
        let start = Instant::now();
        sleep(duration);
        let traffic = self.standalone.link.take_traffic();
        let after: redis::InfoDict = redis::cmd("INFO").query(&mut connection)?;
        let seconds = start.elapsed().as_secs_f64();
        self.standalone.workers[0].call("unlock")?;
        workload::finish(&mut self.standalone.workers[1..])?;

        let increase =
            |name| -> Result<f64> { Ok(cost::field(&after, name)? - cost::field(&before, name)?) };
        // The counter includes one of the INFO commands.
        let commands = increase("total_commands_processed")? - 1.0;
        let cpu = increase("used_cpu_user")? + increase("used_cpu_sys")?;
        let mut measurement = Measurement::from([
            (Metric::Commands, commands / seconds),
            (Metric::ServerCpu, cpu * 100.0 / seconds),
        ]);
        if let Some(traffic) = traffic {
            measurement.insert(Metric::Requests, traffic.requests / seconds);
        }
        Ok(measurement)
    }

    /// Has the first worker acquire `name`, sends `command` to the next `count` workers, and
    /// returns once the server confirms that they are all waiting.
    fn block_waiters(&mut self, count: usize, name: &str, command: &str) -> Result<()> {
        let (start, timeout) = (Instant::now(), self.standalone.workers[0].timeout);
        let mut monitor = TcpStream::connect(("127.0.0.1", self.server.port()))?;
        monitor.set_read_timeout(Some(timeout))?;
        monitor.write_all(b"MONITOR\r\n")?;
        let mut lines = BufReader::new(monitor)
            .lines()
            .map_while(std::io::Result::ok);
        lines
            .next()
            .filter(|line| line == "+OK")
            .ok_or("MONITOR failed")?;

        self.standalone.workers[0].call(&format!("lock {name}"))?;
        for worker in &mut self.standalone.workers[1..=count] {
            worker.send(command)?;
        }
        let (mut holder, mut waiters) = (None, HashSet::new());
        let lines = lines.take_while(|_| start.elapsed() < timeout);
        for line in lines.filter(|line| line.contains(name)) {
            // For example: +1700000000.000000 [0 127.0.0.1:50000] "set" "mutex:…" …
            let line = line.to_lowercase().replace('"', "");
            let [_, _, source, command, .., last] = line.split(' ').collect::<Vec<_>>()[..] else {
                continue;
            };
            let is_holder = holder.get_or_insert_with(|| source.to_owned()) == source;
            let waiter = match self.config.wait_signal {
                WaitSignal::Queue if command == "zadd" && line.contains(":lh:queue") => last,
                WaitSignal::Command(prefix) if !is_holder && command.starts_with(prefix) => source,
                _ => continue,
            };
            waiters.insert(waiter.to_owned());
            if waiters.len() == count {
                return Ok(());
            }
        }
        self.standalone
            .workers
            .iter_mut()
            .try_for_each(Worker::check_failure)?;
        Err(format!("the server saw only {} of {count} waiters", waiters.len()).into())
    }
}

impl Group {
    fn new(
        relay: Option<&Arc<Relay>>,
        servers: &[Server],
        distance: impl Fn(usize) -> u32,
        threads_per_client: usize,
    ) -> Result<Self> {
        Ok(Self {
            workers: Vec::new(),
            threads_per_client,
            link: Link::new(relay, servers, distance)?,
            meter: Meter::connect(servers)?,
        })
    }

    fn spawn_client(&mut self, launcher: &mut Launcher, config: &Config) -> Result<()> {
        let Config { toolchain, id, .. } = *config;
        let workers = launcher.spawn(toolchain, id, &self.link.urls, self.threads_per_client)?;
        self.workers.extend(workers);
        Ok(())
    }

    /// Spawns any missing workers.
    fn prepare(&mut self, launcher: &mut Launcher, config: &Config) -> Result<()> {
        while self.workers.len() < CLIENTS {
            self.spawn_client(launcher, config)?;
        }
        // Exercise the connections, which have been idle since the previous round.
        for worker in &mut self.workers {
            worker.call(&format!("run {} 0 0 0", unique_name()))?;
        }
        Ok(())
    }

    /// Has `count` workers each acquire and release a lock of their own, without pausing.
    fn distinct(&mut self, count: usize, duration: Duration) -> Result<Measurement> {
        let zero = Duration::ZERO;
        let (history, mut measurement) = self.metered(duration, |workers| {
            workload::record(
                &mut workers[..count],
                |_| unique_name(),
                duration,
                zero,
                zero,
            )
        })?;
        measurement.extend(summarize_cycles(&history));
        Ok(measurement)
    }

    /// Has every worker acquire and release locks without pausing, each under a new name.
    fn new_names(&mut self, duration: Duration, hold: Duration) -> Result<Measurement> {
        let prefix = unique_name();
        let name = |worker| format!("{prefix}:{worker}:");
        let (history, mut measurement) = self.metered(duration, |workers| {
            workload::record(workers, name, duration, hold, Duration::ZERO)
        })?;
        measurement.extend(summarize_cycles(&history));

        // Some libraries finish a release in the background.
        sleep(Duration::from_millis(20));
        let leftovers = self.meter.take_leftovers(&prefix)?;
        let locks = history.samples.len() as f64;
        measurement.extend([
            (Metric::BytesLeftPerLock, leftovers.bytes / locks),
            (Metric::KeysLeftPerLock, leftovers.keys / locks),
            (Metric::Retention, leftovers.retention),
        ]);
        Ok(measurement)
    }

    /// Has the workers spend `work` inside one critical section and as long outside it.
    fn contended(&mut self, duration: Duration, work: Duration) -> Result<Measurement> {
        let (history, mut measurement) = self.metered(duration, |workers| {
            workload::run(workers, duration, work, work)
        })?;
        measurement.extend(summarize_waits(&history));
        // Every worker acquires at least once, so the lock has changed hands.
        let handoffs: Vec<_> = history
            .samples
            .windows(2)
            .filter(|pair| pair[0].worker != pair[1].worker)
            .map(|pair| elapsed(pair[0].releasing, pair[1].acquired))
            .collect();
        measurement.insert(Metric::HandoffLatency, quantile(&handoffs, 0.5));
        Ok(measurement)
    }

    /// Like [`Self::contended`], but has `count` workers share another primitive.
    fn family(
        &mut self,
        primitive: Primitive,
        count: usize,
        duration: Duration,
        work: Duration,
    ) -> Result<Measurement> {
        let name = unique_name();
        let plans: Vec<_> = (0..count).map(|_| primitive.targets(&name)).collect();
        // Redisson and bare `BLPOP` create their permits on first use, which must not count.
        for (worker, plan) in self.workers.iter_mut().zip(&plans) {
            worker.call(&format!("run {} 0 0 0", plan[0]))?;
        }
        let (history, mut measurement) = self.metered(duration, |workers| {
            workload::run_plans(&mut workers[..count], &plans, duration, work, work)
        })?;
        measurement.extend(summarize_waits(&history));
        measurement.extend(summarize_cycles(&history));
        Ok(measurement)
    }

    /// Measures the workers that contend for a mutex while the rest contend for `primitive`.
    fn mutex_beside(
        &mut self,
        primitive: Primitive,
        duration: Duration,
        work: Duration,
    ) -> Result<Measurement> {
        let mut plans = vec![vec![Target::Mutex(unique_name())]; CLIENTS];
        plans.resize(self.workers.len(), primitive.targets(&unique_name()));
        let mut history = workload::run_plans(&mut self.workers, &plans, duration, work, work)?;
        history.samples.retain(|sample| sample.worker < CLIENTS);
        history.counts.truncate(CLIENTS);
        let mut measurement = summarize_waits(&history);
        measurement.insert(Metric::Throughput, throughput(&history, duration));
        Ok(measurement)
    }

    /// Calls `run`, and measures its throughput and the load on the servers.
    fn metered(
        &mut self,
        duration: Duration,
        run: impl FnOnce(&mut [Worker]) -> Result<History>,
    ) -> Result<(History, Measurement)> {
        self.link.take_traffic();
        let cpu_before = self.meter.cpu_time()?;
        let history = run(&mut self.workers)?;
        let cpu = self.meter.cpu_time()? - cpu_before;

        let locks = history.samples.len() as f64;
        let mut measurement = Measurement::from([
            (Metric::Throughput, throughput(&history, duration)),
            (Metric::ServerCpuPerLock, cpu * 1e6 / locks),
        ]);
        if let Some(traffic) = self.link.take_traffic() {
            measurement.insert(Metric::RequestsPerLock, traffic.requests / locks);
            measurement.insert(Metric::CommandsPerLock, traffic.commands / locks);
        }
        Ok((history, measurement))
    }
}

/// Starts Redlock nodes that can vote immediately.
pub(crate) fn start_nodes() -> Result<[Server; NODES]> {
    let nodes = [Server::start()?, Server::start()?, Server::start()?];
    let urls = nodes.each_ref().map(Server::url);
    Client::builder().redlock(&urls).build()?.end_quarantine()?;
    Ok(nodes)
}

/// Returns the milliseconds between two timestamps.
fn elapsed(from: u64, to: u64) -> f64 {
    (to - from) as f64 / 1e6
}

fn throughput(history: &History, duration: Duration) -> f64 {
    f64::from(history.counts.iter().sum::<u32>()) / duration.as_secs_f64()
}

fn summarize_waits(history: &History) -> Measurement {
    let History { samples, counts } = history;
    let mean = f64::from(counts.iter().sum::<u32>().max(1)) / counts.len() as f64;
    let fewest = f64::from(counts.iter().copied().min().unwrap_or(0));
    let waits = samples.iter().map(|s| elapsed(s.started, s.acquired));
    Measurement::from([
        (Metric::Fairness, fewest / mean),
        (Metric::LongestWait, waits.fold(0.0, f64::max)),
    ])
}

/// Summarizes the time that an acquire and its release take together, without the hold.
fn summarize_cycles(history: &History) -> Measurement {
    let samples = history.samples.iter();
    let latencies: Vec<_> = samples
        .map(|s| elapsed(s.started, s.acquired) + elapsed(s.releasing, s.released))
        .collect();
    summarize(&latencies)
}

fn summarize(latencies: &[f64]) -> Measurement {
    Measurement::from([
        (Metric::Latency, quantile(latencies, 0.5)),
        (Metric::TailLatency, quantile(latencies, 0.9)),
    ])
}

/// Starts a replica of `primary`, and waits until it acknowledges writes.
fn start_replica(primary: &Server) -> Result<Server> {
    let mut connection = redis::Client::open(primary.url())?.get_connection()?;
    let no_delay = ["SET", "repl-diskless-sync-delay", "0"];
    redis::cmd("CONFIG").arg(&no_delay).exec(&mut connection)?;
    let replica = Server::start_with(["--replicaof", "127.0.0.1", &primary.port().to_string()])?;
    // The first write may be part of the initial sync.
    for _ in 0..2 {
        let mut probe = redis::pipe();
        probe.set("probe", 1).cmd("WAIT").arg(1).arg(10_000);
        probe.exec(&mut connection)?;
    }
    Ok(replica)
}
