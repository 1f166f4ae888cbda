//! The measurements. Keep `method.md` in sync with this file.

use std::collections::{BTreeMap, HashSet};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use leasehold::testing::Server;

use crate::libraries::{Library, WaitSignal};
use crate::protocol::Result;
use crate::worker::{Launcher, Worker, is_timeout};
use crate::workload::{self, unique_name};

const CLIENTS: usize = 8;
const MIN_HANDOFFS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scenario {
    Uncontended,
    Handoff,
    Contended,
    Saturated,
    Idle,
    RedlockUncontended,
    RedlockContended,
}

impl Scenario {
    pub(crate) const ALL: [Self; 7] = [
        Self::Uncontended,
        Self::Handoff,
        Self::Contended,
        Self::Saturated,
        Self::Idle,
        Self::RedlockUncontended,
        Self::RedlockContended,
    ];

    pub(crate) fn id(self) -> &'static str {
        match self {
            Self::Uncontended => "uncontended",
            Self::Handoff => "handoff",
            Self::Contended => "contended",
            Self::Saturated => "saturated",
            Self::Idle => "idle",
            Self::RedlockUncontended => "redlock-uncontended",
            Self::RedlockContended => "redlock-contended",
        }
    }

    pub(crate) fn duration(self) -> Duration {
        Duration::from_millis(match self {
            Self::Uncontended | Self::RedlockUncontended => 300,
            Self::Handoff => 500,
            Self::Saturated | Self::RedlockContended => 700,
            Self::Contended => 1000,
            Self::Idle => 2000,
        })
    }

    fn is_redlock(self) -> bool {
        matches!(self, Self::RedlockUncontended | Self::RedlockContended)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Metric {
    Latency,
    TailLatency,
    Throughput,
    Fairness,
    LongestWait,
    Hold,
    Requests,
    Commands,
    ServerCpu,
}

type Measurement = BTreeMap<Metric, f64>;

/// One configuration of a library, with its workers and results.
pub(crate) struct Subject {
    pub(crate) library: &'static Library,
    pub(crate) id: &'static str,
    pub(crate) description: &'static str,
    /// One value per round.
    pub(crate) results: BTreeMap<(Scenario, Metric), Vec<f64>>,
    pub(crate) errors: Vec<(Scenario, String)>,
    workers: Vec<Worker>,
    redlock_workers: Vec<Worker>,
    redlock_urls: Vec<String>,
    /// A dedicated server keeps other libraries' keys and keepalives out of the results.
    server: Server,
}

impl Subject {
    pub(crate) fn new(
        library: &'static Library,
        (id, description): (&'static str, &'static str),
        redlock_urls: &[String],
    ) -> Result<Self> {
        Ok(Self {
            library,
            id,
            description,
            results: BTreeMap::new(),
            errors: Vec::new(),
            workers: Vec::new(),
            redlock_workers: Vec::new(),
            redlock_urls: redlock_urls.to_vec(),
            server: Server::start()?,
        })
    }

    pub(crate) fn supports(&self, scenario: Scenario) -> bool {
        self.library.redlock || !scenario.is_redlock()
    }

    pub(crate) fn failures(&self, scenario: Scenario) -> usize {
        self.errors.iter().filter(|(s, _)| *s == scenario).count()
    }

    /// Runs one round of a scenario. A failure is recorded, and the workers are replaced.
    pub(crate) fn measure(
        &mut self,
        launcher: &mut Launcher,
        scenario: Scenario,
        duration: Duration,
    ) -> Measurement {
        self.try_measure(launcher, scenario, duration)
            .unwrap_or_else(|error| {
                eprintln!("{} failed in {}: {error}", self.id, scenario.id());
                self.errors.push((scenario, error.to_string()));
                self.workers.clear();
                self.redlock_workers.clear();
                // The timeout is a lower bound for a wait that never finished.
                let wait = (
                    Metric::LongestWait,
                    launcher.reply_timeout.as_secs_f64() * 1e3,
                );
                is_timeout(&*error).then_some(wait).into_iter().collect()
            })
    }

    fn try_measure(
        &mut self,
        launcher: &mut Launcher,
        scenario: Scenario,
        duration: Duration,
    ) -> Result<Measurement> {
        let (workers, urls) = if scenario.is_redlock() {
            (&mut self.redlock_workers, self.redlock_urls.clone())
        } else {
            (&mut self.workers, vec![self.server.url()])
        };
        while workers.len() < CLIENTS {
            workers.push(launcher.spawn(self.library.toolchain, self.id, &urls)?);
        }
        // Exercise the connections, which have been idle since the previous round.
        for worker in &mut *workers {
            worker.call(&format!("run {} 0 0 0", unique_name()))?;
        }
        match scenario {
            Scenario::Uncontended | Scenario::RedlockUncontended => uncontended(workers, duration),
            Scenario::Contended | Scenario::RedlockContended => {
                contended(workers, duration, Duration::from_millis(1))
            }
            Scenario::Saturated => contended(workers, duration, Duration::ZERO),
            Scenario::Handoff => self.handoff(duration),
            Scenario::Idle => self.idle(duration),
        }
    }

    fn handoff(&mut self, duration: Duration) -> Result<Measurement> {
        // The random part of the hold spans at least one retry interval, so that a release falls
        // anywhere between two polls. The fixed part lets leasehold's watchdog start.
        let jitter_us = if self.id.ends_with("-default") {
            250_000
        } else {
            5_000
        };
        let (start, mut latencies) = (Instant::now(), Vec::new());
        while start.elapsed() < duration || latencies.len() < MIN_HANDOFFS {
            let name = unique_name();
            self.block_waiters(1, &name, &format!("lock {name}"))?;
            sleep(Duration::from_micros(10_000 + fastrand::u64(..jitter_us)));
            self.workers[0].send("unlock")?;
            // Read the waiter's reply first, so that the harness sleeps during the handoff.
            let acquired = self.workers[1].receive_timestamp();
            let releasing = self.workers[0].receive_timestamp()?;
            let latency = acquired?.checked_sub(releasing);
            latencies.push(latency.ok_or("mutual exclusion violated")? as f64 / 1e3);
            self.workers[1].call("unlock")?;
        }
        Ok(summarize(&latencies))
    }

    fn idle(&mut self, duration: Duration) -> Result<Measurement> {
        let mut connection = redis::Client::open(self.server.url())?.get_connection()?;
        let name = unique_name();
        self.block_waiters(CLIENTS - 1, &name, &format!("run {name} 0 0 0"))?;
        sleep(Duration::from_millis(100));
        let before: redis::InfoDict = redis::cmd("INFO").query(&mut connection)?;
        let start = Instant::now();
        sleep(duration);
        let after: redis::InfoDict = redis::cmd("INFO").query(&mut connection)?;
        let seconds = start.elapsed().as_secs_f64();
        self.workers[0].call("unlock")?;
        workload::finish(&mut self.workers[1..])?;

        let increase = |field| match (before.get::<f64>(field), after.get::<f64>(field)) {
            (Some(before), Some(after)) => Ok(after - before),
            _ => Err(format!("INFO does not report {field}")),
        };
        // Each counter includes one of the INFO commands.
        let requests = increase("total_reads_processed")? - 1.0;
        let commands = increase("total_commands_processed")? - 1.0;
        let cpu = increase("used_cpu_user")? + increase("used_cpu_sys")?;
        Ok(Measurement::from([
            (Metric::Requests, requests / seconds),
            (Metric::Commands, commands / seconds),
            (Metric::ServerCpu, cpu * 100.0 / seconds),
        ]))
    }

    /// Has the first worker acquire `name`, sends `command` to the next `count` workers, and
    /// returns once the server confirms that they are all waiting.
    fn block_waiters(&mut self, count: usize, name: &str, command: &str) -> Result<()> {
        let (start, timeout) = (Instant::now(), self.workers[0].timeout);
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

        self.workers[0].call(&format!("lock {name}"))?;
        for worker in &mut self.workers[1..=count] {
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
            let waiter = match self.library.wait_signal {
                WaitSignal::Queue if command == "zadd" && line.contains(":lh:queue") => last,
                WaitSignal::Command(prefix) if !is_holder && command.starts_with(prefix) => source,
                _ => continue,
            };
            waiters.insert(waiter.to_owned());
            if waiters.len() == count {
                return Ok(());
            }
        }
        self.workers
            .iter_mut()
            .try_for_each(Worker::check_failure)?;
        Err(format!("the server saw only {} of {count} waiters", waiters.len()).into())
    }
}

fn uncontended(workers: &mut [Worker], duration: Duration) -> Result<Measurement> {
    let history = workload::run(&mut workers[..1], duration, Duration::ZERO, Duration::ZERO)?;
    let samples = history.samples.iter();
    let latencies: Vec<_> = samples
        .map(|s| (s.released - s.started) as f64 / 1e3)
        .collect();
    let mut measurement = summarize(&latencies);
    let throughput = f64::from(history.counts[0]) / duration.as_secs_f64();
    measurement.insert(Metric::Throughput, throughput);
    Ok(measurement)
}

/// Measures workers that spend `work` inside the critical section and as long outside it.
fn contended(workers: &mut [Worker], duration: Duration, work: Duration) -> Result<Measurement> {
    let workload::History { samples, counts } = workload::run(workers, duration, work, work)?;
    let total = f64::from(counts.iter().sum::<u32>());
    let fewest = f64::from(counts.into_iter().min().unwrap_or(0));
    let longest_wait = samples.iter().map(|s| s.acquired - s.started).max();
    let held: u64 = samples.iter().map(|s| s.releasing - s.acquired).sum();
    Ok(Measurement::from([
        (Metric::Throughput, total / duration.as_secs_f64()),
        (Metric::Fairness, fewest * CLIENTS as f64 / total.max(1.0)),
        (Metric::LongestWait, longest_wait.unwrap_or(0) as f64 / 1e6),
        (Metric::Hold, held as f64 / samples.len() as f64 / 1e6),
    ]))
}

fn summarize(latencies: &[f64]) -> Measurement {
    Measurement::from([
        (Metric::Latency, quantile(latencies, 0.5)),
        (Metric::TailLatency, quantile(latencies, 0.9)),
    ])
}

/// Returns the interpolated quantile of a non-empty slice.
pub(crate) fn quantile(values: &[f64], q: f64) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    let rank = (values.len() - 1) as f64 * q;
    let (low, high) = (values[rank as usize], values[rank.ceil() as usize]);
    low + (high - low) * rank.fract()
}
