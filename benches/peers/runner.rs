//! Runs the scenarios, one round at a time.

use std::collections::HashMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use leasehold::Client;
use leasehold::testing::Server;

use crate::cost::{self, Meter};
use crate::libraries::Config;
use crate::link::{Link, Relay};
use crate::metric::{Measurement, Metric};
use crate::protocol::Result;
use crate::results::{Record, quantile};
use crate::scenarios::{Scenario, Topology, Workers, Workload};
use crate::stock::{Basket, Stock};
use crate::target::Target;
use crate::worker::{Launcher, Worker, is_timeout};
use crate::workload::{self, History, unique_name};

const NODES: usize = 3;
/// How long new workers run before they are measured, so that they have filled their pools.
const WARMUP: Duration = Duration::from_millis(500);
/// How long waiters get to start waiting before the idle load is measured.
const SETTLE: Duration = Duration::from_millis(200);

pub(crate) struct Runner {
    pub(crate) launcher: Launcher,
    relay: Option<Arc<Relay>>,
    /// The groups that later rounds reuse, by configuration, workers, topology and distance.
    groups: HashMap<(&'static str, Workers, Topology, u32), Group>,
}

impl Runner {
    pub(crate) fn new(launcher: Launcher, relay: Option<Arc<Relay>>) -> Self {
        Self {
            launcher,
            relay,
            groups: HashMap::new(),
        }
    }

    /// Runs one round of a scenario, or a warm-up if `round` is `None`. After a failure, the
    /// workers and their servers are replaced.
    pub(crate) fn measure(
        &mut self,
        config: &Config,
        scenario: Scenario,
        round: Option<usize>,
    ) -> Record {
        let mut record = Record {
            config: config.id.into(),
            scenario: scenario.id.into(),
            round,
            values: Measurement::new(),
            error: None,
        };
        match self.try_measure(config, scenario, round.unwrap_or(0)) {
            Ok(values) => record.values = values,
            Err(error) => {
                eprintln!("{} failed in {}: {error}", config.id, scenario.id);
                if is_timeout(&*error) {
                    // The timeout is a lower bound for a wait that never finished.
                    let wait = self.launcher.reply_timeout.as_secs_f64() * 1e3;
                    record.values.insert(Metric::LongestWait, wait);
                }
                record.error = Some(error.to_string());
            }
        }
        record
    }

    fn try_measure(
        &mut self,
        config: &Config,
        scenario: Scenario,
        round: usize,
    ) -> Result<Measurement> {
        let key = (
            config.id,
            scenario.workers,
            scenario.topology,
            scenario.distance,
        );
        let mut group = match self.groups.remove(&key) {
            Some(mut group) => {
                // Exercise the connections, which have been idle, and load this workload's scripts.
                group.run(Scenario {
                    duration: Duration::from_millis(20),
                    ..scenario
                })?;
                group
            }
            None => self.start_group(config, scenario)?,
        };
        if scenario.topology == Topology::DegradedRedlock {
            let node = round % NODES;
            group.meter.exclude(node);
            group.servers[node].kill()?;
            return group.run(scenario);
        }
        let mut measurement = group.run(scenario)?;
        // A shared client is not reused, because hundreds of idle threads and connections could
        // affect other measurements.
        if !scenario.workers.share_clients() {
            self.groups.insert(key, group);
        } else if let Some(connections) = group.link.connections_opened() {
            measurement.insert(Metric::Connections, connections);
        }
        Ok(measurement)
    }

    fn start_group(&mut self, config: &Config, scenario: Scenario) -> Result<Group> {
        let servers = match scenario.topology {
            Topology::Standalone => vec![Server::start()?],
            Topology::Redlock | Topology::DegradedRedlock => start_nodes()?.into(),
        };
        let link = Link::new(self.relay.as_ref(), &servers, scenario.distance)?;
        let Workers { clients, threads } = scenario.workers;
        let mut workers = Vec::new();
        let Config { toolchain, id, .. } = *config;
        for _ in 0..clients {
            workers.extend(self.launcher.spawn(toolchain, id, &link.urls, threads)?);
        }
        let mut group = Group {
            workers,
            link,
            meter: Meter::connect(&servers)?,
            servers,
            sale: config.sale(),
        };
        group.run(Scenario {
            duration: WARMUP.min(scenario.duration),
            ..scenario
        })?;
        Ok(group)
    }
}

/// Workers with dedicated servers, which keep other clients' keepalives out of the results.
struct Group {
    workers: Vec<Worker>,
    link: Link,
    meter: Meter,
    servers: Vec<Server>,
    sale: fn(Vec<String>) -> Target,
}

impl Group {
    fn run(&mut self, scenario: Scenario) -> Result<Measurement> {
        let workers = 0..self.workers.len();
        match scenario.workload {
            Workload::Contended(primitive) => {
                let name = unique_name();
                let plans: Vec<_> = workers.map(|_| primitive.targets(&name)).collect();
                self.follow(&plans, scenario)
            }
            Workload::Uncontended(primitive) => {
                let plans: Vec<_> = workers.map(|_| primitive.targets(&unique_name())).collect();
                self.follow(&plans, scenario)
            }
            Workload::NewNames => self.new_names(scenario.duration, scenario.hold),
            Workload::Stock { items } => {
                let basket = Basket {
                    members: 1,
                    out_of: items,
                    has_fee: false,
                };
                self.sell(basket, scenario.duration, scenario.hold)
            }
            Workload::Transfers(basket) => self.sell(basket, scenario.duration, scenario.hold),
            Workload::Idle => self.idle(scenario.duration),
        }
    }

    /// Has each worker cycle through the targets at its index in `plans`.
    fn follow(&mut self, plans: &[Vec<Target>], scenario: Scenario) -> Result<Measurement> {
        let Scenario { duration, hold, .. } = scenario;
        // Redisson and bare `BLPOP` create their permits on first use, which must not count.
        for (worker, plan) in self.workers.iter_mut().zip(plans) {
            worker.call(&format!("run {} 0 0 0", plan[0]))?;
        }
        let (_, measurement) = self.metered(duration, |workers| {
            workload::run_plans(workers, plans, duration, hold, hold)
        })?;
        Ok(measurement)
    }

    fn new_names(&mut self, duration: Duration, hold: Duration) -> Result<Measurement> {
        let prefix = unique_name();
        let name = |worker| format!("{prefix}:{worker}:");
        let (history, mut measurement) = self.metered(duration, |workers| {
            workload::record(workers, name, duration, hold, Duration::ZERO)
        })?;

        // Some libraries finish a release in the background.
        sleep(Duration::from_millis(20));
        let leftovers = self.meter.take_leftovers(&prefix)?;
        let locks = history.samples.len() as f64;
        measurement.extend([
            (Metric::BytesLeftPerLock, leftovers.bytes / locks),
            (Metric::Retention, leftovers.retention),
        ]);
        Ok(measurement)
    }

    fn sell(&mut self, basket: Basket, duration: Duration, hold: Duration) -> Result<Measurement> {
        let mut connection = redis::Client::open(self.servers[0].url())?.get_connection()?;
        let stock = Stock::create(&mut connection, basket, self.workers.len(), self.sale)?;
        let (history, measurement) = self.metered(duration, |workers| {
            workload::run_plans(workers, &stock.plans, duration, hold, Duration::ZERO)
        })?;
        stock.verify(&mut connection, &history)?;
        Ok(measurement)
    }

    fn idle(&mut self, duration: Duration) -> Result<Measurement> {
        let mut connection = redis::Client::open(self.servers[0].url())?.get_connection()?;
        let name = unique_name();
        self.workers[0].call(&format!("lock {name}"))?;
        for worker in &mut self.workers[1..] {
            worker.send(&format!("run {name} 0 0 0"))?;
        }
        sleep(SETTLE);
        let before: redis::InfoDict = redis::cmd("INFO").query(&mut connection)?;
        let start = Instant::now();
        sleep(duration);
        let after: redis::InfoDict = redis::cmd("INFO").query(&mut connection)?;
        let seconds = start.elapsed().as_secs_f64();
        self.workers[0].call("unlock")?;
        workload::finish(&mut self.workers[1..])?;

        let increase =
            |name| -> Result<f64> { Ok(cost::field(&after, name)? - cost::field(&before, name)?) };
        // The counter includes one of the INFO commands.
        let commands = increase("total_commands_processed")? - 1.0;
        let cpu = increase("used_cpu_user")? + increase("used_cpu_sys")?;
        Ok(Measurement::from([
            (Metric::Commands, commands / seconds),
            (Metric::ServerCpu, cpu * 100.0 / seconds),
        ]))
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
        let mut measurement = summarize(&history, duration);
        measurement.insert(Metric::ServerCpuPerLock, cpu * 1e6 / locks);
        if let Some(traffic) = self.link.take_traffic() {
            measurement.insert(Metric::RequestsPerLock, traffic.requests / locks);
            measurement.insert(Metric::CommandsPerLock, traffic.commands / locks);
        }
        Ok((history, measurement))
    }
}

/// Starts Redlock nodes that can vote immediately.
fn start_nodes() -> Result<[Server; NODES]> {
    let nodes = [Server::start()?, Server::start()?, Server::start()?];
    let urls = nodes.each_ref().map(Server::url);
    Client::builder().redlock(&urls).build()?.end_quarantine()?;
    Ok(nodes)
}

/// Returns the milliseconds between two timestamps.
fn elapsed(from: u64, to: u64) -> f64 {
    (to - from) as f64 / 1e6
}

fn summarize(history: &History, duration: Duration) -> Measurement {
    let History { samples, counts } = history;
    let total = f64::from(counts.iter().sum::<u32>());
    let mean = total.max(1.0) / counts.len() as f64;
    let fewest = f64::from(counts.iter().copied().min().unwrap_or(0));
    let waits = samples.iter().map(|s| elapsed(s.started, s.acquired));
    let latencies: Vec<_> = samples
        .iter()
        .map(|s| elapsed(s.started, s.acquired) + elapsed(s.releasing, s.released))
        .collect();
    Measurement::from([
        (Metric::Throughput, total / duration.as_secs_f64()),
        (Metric::Fairness, fewest / mean),
        (Metric::LongestWait, waits.fold(0.0, f64::max)),
        (Metric::Latency, quantile(&latencies, 0.5)),
    ])
}
