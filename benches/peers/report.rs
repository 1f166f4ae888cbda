//! Renders the results as Markdown.

use std::process::Command;
use std::{fs, thread};

use crate::libraries::{CONFIGS, Config, Role};
use crate::protocol::Result;
use crate::results::{Results, Spread, quantile};
use crate::scenarios::Metric::{self, *};
use crate::scenarios::Scenario::{self, *};

#[derive(Clone, Copy)]
enum Column {
    Value(Metric),
    /// The ratio to the bare `BLPOP` token.
    VsLimit(Metric),
    /// The ratio to the peer configuration with the best median.
    VsBestPeer(Metric),
    /// The ratio to the same configuration on three healthy nodes.
    VsHealthy(Metric),
}

use Column::*;

/// One table of medians.
struct Summary {
    title: &'static str,
    introduction: &'static str,
    columns: &'static [(&'static str, Scenario, Metric)],
}

/// Other documents link to these titles.
const SUMMARIES: [Summary; 4] = [
    Summary {
        title: "### A new name for every lock",
        introduction: "Eight clients lock and unlock as fast as they can, and never wait for each other.",
        columns: &[
            ("Locks/s", NewNames, Throughput),
            ("Lock and unlock (ms)", NewNames, Latency),
            ("Server CPU per lock (µs)", NewNames, ServerCpuPerLock),
            ("Bytes left per lock", NewNames, BytesLeftPerLock),
            ("Left for (s)", NewNames, Retention),
        ],
    },
    Summary {
        title: "### Threads that share one client",
        introduction: "The threads of one process lock new names as fast as they can. Each library has its default\n\
            connection pool.",
        columns: &[
            ("8 threads: locks/s", Batch8, Throughput),
            ("64 threads: locks/s", Batch64, Throughput),
            ("256 threads: locks/s", Batch256, Throughput),
            ("256 threads: connections", Batch256, Connections),
        ],
    },
    Summary {
        title: "### One contended lock",
        introduction: "Eight clients compete for one lock, and hold it for 1 ms. Bare `BLPOP` is not a usable lock, but shows\n\
            the limit for any handoff that goes through the server.",
        columns: &[
            ("Locks/s", Contended, Throughput),
            ("Longest wait (ms)", Contended, LongestWait),
            ("Server CPU per lock (µs)", Contended, ServerCpuPerLock),
            ("Requests per lock", Contended, RequestsPerLock),
        ],
    },
    Summary {
        title: "### Redlock",
        introduction: "The same two workloads on three nodes. CPU time and memory are totals for all nodes. The nodes share\n\
            this machine's cores with the clients, so CPU time limits these results, and losing a node can raise them.",
        columns: &[
            ("New names: locks/s", RedlockNewNames, Throughput),
            (
                "Server CPU per lock (µs)",
                RedlockNewNames,
                ServerCpuPerLock,
            ),
            ("Bytes left per lock", RedlockNewNames, BytesLeftPerLock),
            ("Left for (s)", RedlockNewNames, Retention),
            ("Contended: locks/s", RedlockContended, Throughput),
            ("Longest wait (ms)", RedlockContended, LongestWait),
            (
                "Contended, one node down: locks/s",
                RedlockKilled,
                Throughput,
            ),
        ],
    },
];

/// The factor by which a peer must beat leasehold to appear in the list of losses.
const LOSS_THRESHOLD: f64 = 1.05;

pub(crate) fn machine(url: &str) -> Result<String> {
    let info: redis::InfoDict = redis::cmd("INFO").query(&mut redis::Client::open(url)?)?;
    let field = |name| info.get::<String>(name);
    let server = match field("valkey_version") {
        Some(version) => format!("Valkey {version}"),
        None => format!("Redis {}", field("redis_version").unwrap_or_default()),
    };
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|l| l.strip_prefix("model name\t: "));
    let load = fs::read_to_string("/proc/loadavg")?;
    Ok(format!(
        "{}, {server}, {}, {} cores, {}, initial load average {}",
        String::from_utf8(Command::new("date").arg("+%F").output()?.stdout)?.trim(),
        model.unwrap_or("unknown CPU"),
        thread::available_parallelism()?,
        field("os").unwrap_or_default(),
        load.split(' ').next().unwrap_or_default(),
    ))
}

pub(crate) fn render(results: &Results) -> String {
    let mut out = introduction(results);
    out += "\n## Summary\n\nEach row is one configuration of a library, and each value is the median of the rounds.\n";
    if results.records.iter().any(|record| record.error.is_some()) {
        out += "A † means that some rounds [failed](#failures), so the value may come from only one.\n";
    }
    for summary in &SUMMARIES {
        let table = summary_table(results, summary);
        out += &section(summary.title, summary.introduction, table);
    }
    out += &section(
        "## Where leasehold is slower",
        "These are all the measurements in which a peer's median beats that of leasehold's `Mutex` by more\n\
        than 5%, in speed or in cost. Each row names the best peer for that measurement. The factor says how\n\
        many times worse leasehold's median is, and is missing where either value is zero.",
        losses(results),
    );
    out += &section("## Setup", &command(results), setup(results));
    out += &section(
        "## Compared with the baseline",
        "Each ratio divides this version's result by the baseline's in the same round.",
        baseline(results),
    );
    out += "\n## All results\n\nEach cell shows the median of the rounds and their range, unless they agree.\n";
    out += "Ratios are computed within each round, before rounding.\n";
    out += "The best peer is the configuration with the best median for that measurement.\n";
    out += "\"× limit\" divides by bare `BLPOP`, and \"× healthy\" by the same library on three healthy nodes.\n";
    for scenario in Scenario::ALL {
        let title = format!("### `{}`", scenario.id());
        out += &section(&title, description(scenario), details(results, scenario));
    }
    let failures = results.records.iter().filter_map(|record| {
        let (id, scenario) = (&record.config, record.scenario.id());
        Some(format!("- {id}, {scenario}: {}\n", record.error.as_ref()?))
    });
    out + &section(
        "## Failures",
        "A † marks a configuration that failed in a round or during warm-up.",
        failures.collect(),
    )
}

fn introduction(results: &Results) -> String {
    let (title, other) = if results.delay.is_zero() {
        (
            "Benchmark results on loopback",
            "Without network latency, CPU time decides the results. If your server is on another host, see the\n\
            [results over a network](results.md).",
        )
    } else {
        (
            "Benchmark results over a network",
            "Network latency hides most differences in CPU time. If your server is on the same host, see the\n\
            [results on loopback](loopback.md).",
        )
    };
    format!(
        "# {title}\n\nThis run compares leasehold with other lock libraries over {}.\n{other}\n\
        The [method](method.md) explains the workloads, the measurements and the configurations.\n",
        results.network()
    )
}

fn command(results: &Results) -> String {
    let mut command = String::from("cargo bench -p leasehold-benches --bench peers");
    if !results.args.is_empty() {
        command += &format!(" -- {}", results.args.join(" "));
    }
    format!("Generated by `{command}`.")
}

fn setup(results: &Results) -> String {
    let [median, low, high] = [0.5, 0.1, 0.9].map(|q| quantile(&results.round_trips, q));
    let mut out = format!("- Measured round trip: {median:.2} ms (p10 {low:.2}, p90 {high:.2})\n");
    out.extend(results.setup.iter().map(|line| format!("- {line}\n")));
    out
}

fn description(scenario: Scenario) -> &'static str {
    match scenario {
        Uncontended => "One client acquires and releases a lock.",
        NewNames => "Eight clients, a new name for every lock, no hold.",
        Handoff => "From the start of a release until the only waiter holds the lock.",
        Contended => "Eight clients, 1 ms holds.",
        LongHold => "Eight clients, 20 ms holds. To save time, each peer runs one configuration.",
        Threads => {
            "Eight threads that share one client, 1 ms holds. Only rslock and Redisson are compared."
        }
        Saturated => "Eight clients, no hold.",
        Idle => "One client holds a lock and seven wait. One round.",
        Semaphore1 => "Eight clients share one permit, with 1 ms holds and twice the delay.",
        Semaphore3 => "The same with three permits.",
        RwLockMixed => "The same with a `RwLock` and 10% writes.",
        RwLockWriters => "The same with only writes.",
        MultiMutex => "The same with a random two of eight mutexes. Each pair counts as one lock.",
        Reentrant => "The same with three nested calls, which count as one lock.",
        PermitsUncontended => "One client acquires and releases a permit, with twice the delay.",
        PermitsThreads => "64 threads share one client and eight permits, with 1 ms holds.",
        PermitsMutex => "Eight more threads of that client share a mutex. Only they are measured.",
        Batch8 => {
            "Eight threads that share one client lock new names, with no hold and twice the delay."
        }
        Batch64 => "The same with 64 threads.",
        Batch256 => "The same with 256 threads.",
        BatchHold => "The same with 64 threads and 10 ms holds.",
        BatchWatchdog => "The same with 64 threads and 200 ms holds, which start the watchdog.",
        BatchFar => "The same with 32 threads, no hold and twenty times the delay.",
        BatchReplicated => "`batch-64` with `min_replicas(1)`. Only leasehold runs this.",
        RedlockUncontended => "One client acquires and releases a lock on three nodes.",
        RedlockNewNames => "Eight clients, a new name for every lock, no hold, three nodes.",
        RedlockContended => "Eight clients, 1 ms holds, three nodes.",
        RedlockKilled => {
            "One of the three nodes is killed, a different one in each round. Only two peers run this."
        }
        RedlockFrozen => "One of the three nodes is frozen, a different one in each round.",
        RedlockDistant => {
            "One of the three nodes has ten times the delay, a different one in each round."
        }
        RedlockThreads => {
            "Sixteen threads that share one client lock distinct names on three nodes."
        }
        RedlockFar4 => {
            "Four threads that share one client lock new names, with twenty times the delay to every node."
        }
        RedlockFar16 => "The same with 16 threads.",
        RedlockFar64 => "`batch-far` with 64 threads and three nodes.",
    }
}

fn columns(scenario: Scenario) -> &'static [Column] {
    match scenario {
        Uncontended | PermitsUncontended | RedlockUncontended => &[
            Value(Latency),
            VsBestPeer(Latency),
            Value(TailLatency),
            Value(RequestsPerLock),
        ],
        NewNames | RedlockNewNames => &[
            Value(Throughput),
            VsBestPeer(Throughput),
            Value(Latency),
            Value(ServerCpuPerLock),
            VsBestPeer(ServerCpuPerLock),
            Value(BytesLeftPerLock),
            Value(KeysLeftPerLock),
            Value(Retention),
        ],
        Handoff => &[
            Value(Latency),
            VsLimit(Latency),
            VsBestPeer(Latency),
            Value(TailLatency),
        ],
        Contended | LongHold | Threads | Saturated | RedlockContended => &[
            Value(Throughput),
            VsBestPeer(Throughput),
            Value(LongestWait),
            VsBestPeer(LongestWait),
            Value(Fairness),
            Value(ServerCpuPerLock),
            Value(RequestsPerLock),
            Value(CommandsPerLock),
            Value(HandoffLatency),
            VsLimit(HandoffLatency),
        ],
        Semaphore1 | Semaphore3 | RwLockMixed | RwLockWriters | MultiMutex | Reentrant
        | PermitsThreads | PermitsMutex => &[
            Value(Throughput),
            VsLimit(Throughput),
            VsBestPeer(Throughput),
            Value(LongestWait),
            Value(Fairness),
            Value(ServerCpuPerLock),
            Value(RequestsPerLock),
        ],
        RedlockKilled | RedlockFrozen | RedlockDistant => &[
            Value(Throughput),
            VsHealthy(Throughput),
            Value(Fairness),
            Value(LongestWait),
            Value(HandoffLatency),
        ],
        Batch8 | Batch64 | Batch256 | BatchHold | BatchWatchdog | BatchFar | BatchReplicated
        | RedlockFar4 | RedlockFar16 | RedlockFar64 => &[
            Value(Throughput),
            VsBestPeer(Throughput),
            Value(Latency),
            Value(Connections),
            Value(ServerCpuPerLock),
            Value(RequestsPerLock),
            Value(CommandsPerLock),
        ],
        RedlockThreads => &[
            Value(Throughput),
            VsBestPeer(Throughput),
            Value(Latency),
            Value(RequestsPerLock),
            Value(CommandsPerLock),
        ],
        Idle => &[Value(Requests), Value(Commands), Value(ServerCpu)],
    }
}

fn title(metric: Metric) -> &'static str {
    match metric {
        Latency => "Latency p50 (ms)",
        TailLatency => "Latency p90 (ms)",
        Throughput => "Locks/s",
        Fairness => "Fairness",
        LongestWait => "Longest wait (ms)",
        HandoffLatency => "Handoff (ms)",
        RequestsPerLock => "Requests per lock",
        CommandsPerLock => "Commands per lock",
        Connections => "Connections",
        ServerCpuPerLock => "Server CPU per lock (µs)",
        BytesLeftPerLock => "Bytes left per lock",
        KeysLeftPerLock => "Keys left per lock",
        Retention => "Left for (s)",
        Requests => "Requests/s",
        Commands => "Commands/s",
        ServerCpu => "Server CPU (%)",
    }
}

fn summary_table(results: &Results, summary: &Summary) -> String {
    let rows = CONFIGS.iter().map(|config| {
        let columns = summary.columns.iter();
        let cells = columns.map(|&(_, scenario, metric)| median(results, config, scenario, metric));
        (config.label.to_owned(), cells.collect())
    });
    let titles: Vec<_> = summary.columns.iter().map(|&(title, ..)| title).collect();
    table("Library", &titles, rows.collect())
}

fn median(
    results: &Results,
    config: &Config,
    scenario: Scenario,
    metric: Metric,
) -> Option<String> {
    let mark = failure_mark(results, config, scenario);
    match results.series(config.id, scenario, metric).spread() {
        Some(spread) if metric == Connections => Some(whole(spread.median) + mark),
        Some(spread) => Some(spread.round(spread.median) + mark),
        None if mark.is_empty() => None,
        None => Some(format!("failed{mark}")),
    }
}

/// Formats a count, which is exact and so needs no rounding to significant digits.
fn whole(count: f64) -> String {
    format!("{count:.0}")
}

fn losses(results: &Results) -> String {
    let mut rows = String::new();
    for scenario in Scenario::ALL {
        for column in columns(scenario) {
            if let Value(metric) = *column {
                rows.extend(loss(results, scenario, metric));
            }
        }
    }
    if rows.is_empty() {
        return "There were none in this run.\n".into();
    }
    let header = "| Scenario | Measurement | leasehold | Best peer | Factor | Peer |";
    format!("{header}\n|---|---|--:|--:|--:|---|\n{rows}")
}

/// Returns a table row if a peer beats leasehold in this measurement.
fn loss(results: &Results, scenario: Scenario, metric: Metric) -> Option<String> {
    let (mutex, peer) = (Config::mutex(), best_peer(results, scenario, metric)?);
    let ours = results.median(mutex, scenario, metric)?;
    let theirs = results.median(peer, scenario, metric)?;
    let (dividend, divisor) = if metric.higher_is_better() {
        (theirs, ours)
    } else {
        (ours, theirs)
    };
    if dividend <= divisor * LOSS_THRESHOLD {
        return None;
    }
    let factor = if divisor > 0.0 {
        format!("{:.2}", dividend / divisor)
    } else {
        "–".into()
    };
    Some(format!(
        "| [`{id}`](#{id}) | {} | {} | {} | {factor} | {} |\n",
        title(metric),
        median(results, mutex, scenario, metric)?,
        median(results, peer, scenario, metric)?,
        peer.label,
        id = scenario.id(),
    ))
}

fn details(results: &Results, scenario: Scenario) -> String {
    let columns = columns(scenario);
    let rows = CONFIGS.iter().map(|config| {
        let cells = columns.iter().map(|&c| cell(results, config, scenario, c));
        let label = config.label_in(scenario).to_owned() + failure_mark(results, config, scenario);
        (label, cells.collect())
    });
    let titles = columns.iter().map(|column| match column {
        Value(metric) => title(*metric),
        VsLimit(_) => "× limit",
        VsBestPeer(_) => "× best peer",
        VsHealthy(_) => "× healthy",
    });
    table("Library", &titles.collect::<Vec<_>>(), rows.collect())
}

fn cell(results: &Results, config: &Config, scenario: Scenario, column: Column) -> Option<String> {
    let series = |config: &Config, metric| results.series(config.id, scenario, metric);
    let (metric, reference) = match column {
        Value(Fairness) => return series(config, Fairness).spread().map(Spread::ratio),
        Value(Connections) => return Some(series(config, Connections).spread()?.format(whole)),
        Value(metric) => return Some(series(config, metric).spread()?.to_string()),
        VsLimit(metric) => {
            let limit = CONFIGS.iter().find(|c| c.role == Role::Limit)?;
            (metric, series(limit, metric))
        }
        VsBestPeer(metric) => (
            metric,
            series(best_peer(results, scenario, metric)?, metric),
        ),
        VsHealthy(metric) => (metric, results.series(config.id, RedlockContended, metric)),
    };
    let ratios = series(config, metric).relative_to(&reference);
    ratios.spread().map(Spread::ratio)
}

fn best_peer(results: &Results, scenario: Scenario, metric: Metric) -> Option<&'static Config> {
    let medians = CONFIGS
        .iter()
        .filter(|config| config.is_peer())
        .filter_map(|c| Some((c, results.median(c, scenario, metric)?)));
    let (best, _) = if metric.higher_is_better() {
        medians.max_by(|a, b| a.1.total_cmp(&b.1))?
    } else {
        medians.min_by(|a, b| a.1.total_cmp(&b.1))?
    };
    Some(best)
}

fn baseline(results: &Results) -> String {
    const METRICS: [Metric; 4] = [Latency, Throughput, LongestWait, HandoffLatency];
    let mut rows = Vec::new();
    for scenario in Scenario::ALL {
        for config in CONFIGS {
            let Role::Baseline(current) = config.role else {
                continue;
            };
            let cells = METRICS.map(|metric| {
                let before = results.series(config.id, scenario, metric);
                let after = results.series(current, scenario, metric);
                after.relative_to(&before).spread().map(Spread::ratio)
            });
            rows.push((format!("`{}`, {current}", scenario.id()), cells.into()));
        }
    }
    let titles = ["× latency", "× throughput", "× longest wait", "× handoff"];
    table("Scenario", &titles, rows)
}

fn failure_mark(results: &Results, config: &Config, scenario: Scenario) -> &'static str {
    if results.failures(config, scenario) > 0 {
        "†"
    } else {
        ""
    }
}

/// Returns nothing if `body` is empty.
fn section(title: &str, introduction: &str, body: String) -> String {
    if body.is_empty() {
        return body;
    }
    format!("\n{title}\n\n{introduction}\n\n{body}")
}

/// Omits the rows and columns that have no values.
fn table(corner: &str, titles: &[&str], mut rows: Vec<(String, Vec<Option<String>>)>) -> String {
    rows.retain(|(_, cells)| cells.iter().any(Option::is_some));
    if rows.is_empty() {
        return String::new();
    }
    let columns: Vec<_> = (0..titles.len())
        .filter(|&column| rows.iter().any(|(_, cells)| cells[column].is_some()))
        .collect();
    let titles: Vec<_> = columns.iter().map(|&column| titles[column]).collect();
    let rule = "--:|".repeat(columns.len());
    let mut out = format!("| {corner} | {} |\n|---|{rule}\n", titles.join(" | "));
    for (label, cells) in &rows {
        let cells = columns.iter().map(|&c| cells[c].as_deref().unwrap_or("–"));
        out += &format!("| {label} | {} |\n", cells.collect::<Vec<_>>().join(" | "));
    }
    out
}
