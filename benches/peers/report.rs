//! Renders the results as Markdown.

use std::collections::BTreeSet;
use std::process::Command;
use std::{fs, thread};

use crate::conclusions::{self, FAMILY};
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
    /// The scenario that selects each peer's configuration.
    ranked_by: Scenario,
    columns: &'static [(&'static str, Scenario, Metric)],
}

const CONTENDED: Summary = Summary {
    title: "## One contended mutex",
    introduction: "Eight clients compete for one lock, and hold it for 1 ms. Bare `BLPOP` is not a usable lock, but shows\n\
        the limit for any handoff that goes through the server. Each peer has its fastest configuration.",
    ranked_by: Contended,
    columns: &[
        ("Locks/s", Contended, Throughput),
        ("Longest wait (ms)", Contended, LongestWait),
        ("Server CPU per lock (µs)", Contended, ServerCpuPerLock),
    ],
};

const THREAD_POOL: Summary = Summary {
    title: "## A thread pool",
    introduction: "Threads that share one client lock a new name each time, with twice the delay. Each library has its\n\
        default connection pool.",
    ranked_by: Batch64,
    columns: &[
        ("8 threads: locks/s", Batch8, Throughput),
        ("64 threads: locks/s", Batch64, Throughput),
        ("256 threads: locks/s", Batch256, Throughput),
        (
            "64 threads, 200 ms holds: locks/s",
            BatchWatchdog,
            Throughput,
        ),
    ],
};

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

/// Renders the short report. `details_link` is the location of [`render_details`]'s output.
pub(crate) fn render(results: &Results, details_link: &str) -> String {
    let mut out = format!(
        "# Benchmark results\n\n\
        This run compares leasehold with other lock libraries, its peers, over\n{}.\n\n{}\n\
        Values are medians of the rounds. The [details]({details_link}) have every scenario and\n\
        configuration, with ranges, and the [method](method.md) explains them.\n",
        results.network(),
        conclusions::render(results),
    );
    if results.records.iter().any(|record| record.error.is_some()) {
        out += "A † means that a round or a warm-up failed. The details list the errors.\n";
    }
    out += &summary(results, &CONTENDED);
    out += &section(
        "## The other primitives",
        "Eight clients compete with 1 ms holds and twice the delay.",
        family(results),
    );
    out += &summary(results, &THREAD_POOL);
    // The README links to this title.
    out += &section(
        "## Where leasehold is slower",
        "Each scenario appears at most once, for the first of these in which a peer is more than 5% better:\n\
        throughput, longest wait, latency and server CPU.",
        losses(results),
    );
    out += &section(
        "## Compared with the baseline",
        "Each ratio divides this version's result by the baseline's in the same round.",
        baseline(results),
    );
    out + &section("## Setup", &command(results), setup(results))
}

/// Renders a table for every scenario, and the failures.
pub(crate) fn render_details(results: &Results) -> String {
    let mut out = String::from(
        "# Benchmark details\n\n\
        Each cell shows the median of the rounds and their range, unless they agree.\n\
        Ratios are computed within each round, before rounding.\n\
        The best peer is the configuration with the best median for that measurement.\n\
        \"× limit\" divides by bare `BLPOP`, and \"× healthy\" by the same library on three healthy nodes.\n",
    );
    for scenario in Scenario::ALL {
        let title = format!("## `{}`", scenario.id());
        out += &section(&title, description(scenario), details(results, scenario));
    }
    let mut failures = BTreeSet::new();
    for record in &results.records {
        if let Some(error) = &record.error {
            let scenario = record.scenario.id();
            failures.insert(format!("- {}, {scenario}: {error}\n", record.config));
        }
    }
    out + &section(
        "## Failures",
        "A † marks a configuration that failed in a round or during warm-up.",
        failures.into_iter().collect(),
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

fn summary(results: &Results, summary: &Summary) -> String {
    let configs = CONFIGS
        .iter()
        .filter(|config| !is_outdone(results, config, summary.ranked_by));
    let rows = configs.map(|config| {
        let columns = summary.columns.iter();
        let cells = columns.map(|&(_, scenario, metric)| median(results, config, scenario, metric));
        (config.label.to_owned(), cells.collect())
    });
    let titles: Vec<_> = summary.columns.iter().map(|&(title, ..)| title).collect();
    let body = table("Library", &titles, rows.collect());
    section(summary.title, summary.introduction, body)
}

/// Returns whether the same library has a faster configuration. As in the chart, a slower one still
/// deserves a row if it at least halves the longest wait.
fn is_outdone(results: &Results, config: &Config, scenario: Scenario) -> bool {
    let rate = |config| results.median(config, scenario, Throughput);
    let wait = |config| results.median(config, scenario, LongestWait).unwrap_or(0.0);
    CONFIGS
        .iter()
        .filter(|other| other.library() == config.library())
        .any(|other| rate(other) > rate(config) && wait(config) >= wait(other) / 2.0)
}

fn family(results: &Results) -> String {
    const COLUMNS: [(&str, &str, Metric); 5] = [
        ("leasehold: locks/s", "leasehold", Throughput),
        ("Redisson", "redisson", Throughput),
        ("Bare `BLPOP`", "blpop", Throughput),
        ("leasehold: longest wait (ms)", "leasehold", LongestWait),
        ("Redisson", "redisson", LongestWait),
    ];
    let rows = FAMILY.map(|(scenario, label)| {
        let cells = COLUMNS.map(|(_, id, metric)| {
            let config = CONFIGS.iter().find(|config| config.id == id)?;
            median(results, config, scenario, metric)
        });
        (label.to_owned(), cells.into())
    });
    table("Primitive", &COLUMNS.map(|(title, ..)| title), rows.into())
}

fn median(
    results: &Results,
    config: &Config,
    scenario: Scenario,
    metric: Metric,
) -> Option<String> {
    let mark = failure_mark(results, config, scenario);
    match results.series(config.id, scenario, metric).spread() {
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
    let mut rows = Vec::new();
    let mut cpu_only = Vec::new();
    for scenario in Scenario::ALL {
        let Some(loss) = conclusions::loss(results, scenario) else {
            continue;
        };
        let name = format!("`{}`", scenario.id());
        if matches!(loss.metric, ServerCpuPerLock | ServerCpu) {
            cpu_only.push(name);
            continue;
        }
        let cells = vec![
            Some(title(loss.metric).into()),
            median(results, Config::mutex(), scenario, loss.metric),
            median(results, loss.peer, scenario, loss.metric),
            Some(loss.peer.label.into()),
        ];
        rows.push((name, cells));
    }
    let mut out = table(
        "Scenario",
        &["Measurement", "leasehold", "Best peer", "Peer"],
        rows,
    );
    if !cpu_only.is_empty() {
        let names = cpu_only.join(", ");
        if !out.is_empty() {
            out.push('\n');
        }
        out += &format!("leasehold keeps up, but uses more server CPU, in {names}.\n");
    }
    out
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
        VsBestPeer(metric) => (metric, series(results.best_peer(scenario, metric)?, metric)),
        VsHealthy(metric) => (metric, results.series(config.id, RedlockContended, metric)),
    };
    let ratios = series(config, metric).relative_to(&reference);
    ratios.spread().map(Spread::ratio)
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
