//! Derives the report's opening sentences and its list of losses.

use crate::libraries::Config;
use crate::results::Results;
use crate::scenarios::Metric::{self, *};
use crate::scenarios::Scenario::{self, *};

/// The factor by which one library must beat another for the difference to count.
const THRESHOLD: f64 = 1.05;
/// The measurements that can count as a loss, most important first.
const LOSS_METRICS: [Metric; 5] = [
    Throughput,
    LongestWait,
    Latency,
    ServerCpuPerLock,
    ServerCpu,
];

/// The contended scenarios of the other primitives, with their names in the report.
pub(crate) const FAMILY: [(Scenario, &str); 6] = [
    (Semaphore1, "`Semaphore` with one permit"),
    (Semaphore3, "`Semaphore` with three permits"),
    (RwLockMixed, "`RwLock` with 10% writes"),
    (RwLockWriters, "`RwLock` with only writes"),
    (MultiMutex, "`MultiMutex` on two of eight names"),
    (Reentrant, "`ReentrantMutex` with three nested calls"),
];

/// The medians of leasehold and of the best peer in one measurement.
pub(crate) struct Comparison {
    pub(crate) metric: Metric,
    pub(crate) peer: &'static Config,
    ours: f64,
    theirs: f64,
}

impl Comparison {
    fn new(results: &Results, scenario: Scenario, metric: Metric) -> Option<Self> {
        let peer = results.best_peer(scenario, metric)?;
        Some(Self {
            metric,
            peer,
            ours: results.median(Config::mutex(), scenario, metric)?,
            theirs: results.median(peer, scenario, metric)?,
        })
    }

    fn ratio(&self) -> f64 {
        self.ours / self.theirs
    }

    fn is_loss(&self) -> bool {
        if self.metric.higher_is_better() {
            self.theirs > self.ours * THRESHOLD
        } else {
            self.ours > self.theirs * THRESHOLD
        }
    }
}

/// Returns the most important measurement in which a peer beats leasehold.
pub(crate) fn loss(results: &Results, scenario: Scenario) -> Option<Comparison> {
    // Under contention, a lock that starves some clients has the best median latency. Without
    // contention, the longest wait is only noise.
    let ignored = if FAMILY.iter().any(|&(member, _)| member == scenario) {
        Some(Latency)
    } else if scenario == PermitsUncontended {
        Some(LongestWait)
    } else {
        None
    };
    LOSS_METRICS
        .into_iter()
        .filter(|&metric| Some(metric) != ignored)
        .filter_map(|metric| Comparison::new(results, scenario, metric))
        .find(Comparison::is_loss)
}

/// Returns a Markdown list, without the conclusions whose scenarios did not run.
pub(crate) fn render(results: &Results) -> String {
    let items = [
        contention(results),
        family(results),
        losses(results),
        cost(results),
    ];
    items
        .into_iter()
        .flatten()
        .map(|item| format!("- {item}\n"))
        .collect()
}

fn contention(results: &Results) -> Option<String> {
    let rate = Comparison::new(results, Contended, Throughput)?;
    let wait = Comparison::new(results, Contended, LongestWait)?;
    Some(format!(
        "**A contended mutex** has {:.2} times the throughput of the fastest peer ({}).\n  \
        Its longest wait is {:.0} ms, and the best peer's is {:.0} ms ({}).",
        rate.ratio(),
        rate.peer.label,
        wait.ours,
        wait.theirs,
        wait.peer.label,
    ))
}

fn family(results: &Results) -> Option<String> {
    let scenarios = FAMILY.map(|(scenario, _)| scenario);
    let rate = ratio_range(results, &scenarios, Throughput)?;
    let wait = ratio_range(results, &scenarios, LongestWait)?;
    Some(format!(
        "**The other primitives** have {rate} times Redisson's throughput under contention,\n  \
        and {wait} times its longest wait."
    ))
}

fn losses(results: &Results) -> Option<String> {
    let mut rates = Vec::new();
    for scenario in Scenario::ALL {
        if let Some(rate) = Comparison::new(results, scenario, Throughput) {
            rates.push((scenario, rate));
        }
    }
    let total = rates.len();
    rates.retain(|(_, rate)| rate.is_loss());
    let (scenario, worst) = rates
        .iter()
        .min_by(|(_, a), (_, b)| a.ratio().total_cmp(&b.ratio()))?;
    Some(format!(
        "**leasehold is slower** than the fastest peer in {} of {total} throughput comparisons.\n  \
        At worst, in `{}`, it has {:.2} times that peer's throughput ({}).",
        rates.len(),
        scenario.id(),
        worst.ratio(),
        worst.peer.label,
    ))
}

fn cost(results: &Results) -> Option<String> {
    let scenarios = [NewNames, Batch8, Batch64, Batch256];
    let rate = ratio_range(results, &scenarios, Throughput)?;
    let cpu = ratio_range(results, &scenarios, ServerCpuPerLock)?;
    let bytes = results.median(Config::mutex(), NewNames, BytesLeftPerLock)?;
    let seconds = results.median(Config::mutex(), NewNames, Retention)?;
    Some(format!(
        "**Without contention,** on one server, it has {rate} times the fastest peer's throughput,\n  \
        and uses {cpu} times the server CPU of the cheapest. Each name leaves {bytes:.0} bytes \
        for {seconds:.0} s."
    ))
}

/// Formats the lowest and the highest ratio of leasehold to the best peer.
fn ratio_range(results: &Results, scenarios: &[Scenario], metric: Metric) -> Option<String> {
    let ratios: Vec<_> = scenarios
        .iter()
        .filter_map(|&scenario| Comparison::new(results, scenario, metric))
        .map(|comparison| comparison.ratio())
        .collect();
    if let [ratio] = ratios[..] {
        return Some(format!("{ratio:.2}"));
    }
    let low = ratios.iter().copied().reduce(f64::min)?;
    let high = ratios.iter().copied().reduce(f64::max)?;
    Some(format!("{low:.2} to {high:.2}"))
}
