//! Measures what waiting for a replica costs, against a client with `min_replicas(0)`.
//!
//! A run writes `results.md`.

#[allow(dead_code, reason = "shared with the other benchmarks")]
#[path = "../shared/goal.rs"]
mod goal;
#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "../peers/link.rs"]
mod link;
#[allow(dead_code, reason = "shared with the other benchmarks")]
#[path = "../shared/page.rs"]
mod page;
#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "../peers/protocol.rs"]
mod protocol;
#[allow(dead_code, reason = "shared with the `scale` benchmark")]
#[path = "../shared/sentinel.rs"]
mod sentinel;

use std::time::{Duration, Instant};
use std::{env, slice, thread};

use goal::Limit::AtLeast;
use leasehold::testing::Server;
use leasehold::{Client, ClientBuilder};
use link::{Link, Relay};
use page::Page;
use protocol::Result;
use sentinel::Sentinel;

const COMMAND: &str = "cargo bench -p leasehold-benches --bench replicas";
const RESULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/replicas/results.md");
const ROUND_TRIP: Duration = Duration::from_millis(1);
const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_secs(2);
/// The number of threads, and the share of their rate that they must keep.
const TARGETS: [(usize, f64); 2] = [(1, 0.8), (64, 0.6)];

fn main() -> Result<()> {
    // `cargo test --all-targets` runs this program too, but only `cargo bench` appends `--bench`.
    if !env::args().any(|arg| arg == "--bench") {
        eprintln!("no tests here; run `{COMMAND}`");
        return Ok(());
    }
    let mut page = Page::new("Results of the `replicas` benchmark", COMMAND)?;
    let primary = Server::start()?;
    let relay = Relay::start()?;
    relay.set_delay(ROUND_TRIP);
    let to_primary = Link::new(Some(&relay), slice::from_ref(&primary), 1)?;
    let sentinel = Sentinel::start(&primary, &to_primary, &relay)?;
    let through_sentinel = sentinel.builder;
    let one_address = Client::builder().url(&to_primary.urls[0]);

    let mut rows = Vec::new();
    for (topology, builder) in [("Sentinel", through_sentinel), ("One address", one_address)] {
        for (threads, target) in TARGETS {
            let (waiting, not_waiting) = median_round(&builder, threads)?;
            rows.push([
                topology.to_owned(),
                threads.to_string(),
                format!("{waiting:.0}"),
                format!("{not_waiting:.0}"),
            ]);
            let label = format!("{topology}: rate against `min_replicas(0)`, threads: {threads}");
            page.target(label, waiting / not_waiting, AtLeast(target));
        }
    }
    page.table(
        "Waiting for a replica",
        &format!(
            "Each thread of a client locks and unlocks its own mutex over a {} ms link. The \
            replica is beside\nthe primary. Of {ROUNDS} rounds, each row shows the one with the \
            median ratio.",
            ROUND_TRIP.as_millis()
        ),
        ["Topology", "Threads", "Locks/s", "With `min_replicas(0)`"],
        rows,
    );
    page.finish(RESULTS, true)
}

/// Returns the rates with the default settings and with `min_replicas(0)`, from the round with the
/// median ratio.
fn median_round(builder: &ClientBuilder, threads: usize) -> Result<(f64, f64)> {
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let waiting = measure_rate(builder.clone(), threads)?;
        let not_waiting = measure_rate(builder.clone().min_replicas(0), threads)?;
        rounds.push((waiting, not_waiting));
    }
    rounds.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
    Ok(rounds[ROUNDS / 2])
}

/// Returns how often in a second `threads` threads of a new client lock and unlock their own mutexes.
fn measure_rate(builder: ClientBuilder, threads: usize) -> Result<f64> {
    let client = builder.build()?;
    client.mutex("warm-up").lock()?.unlock()?;
    let start = Instant::now();
    let repeat = |index: usize| -> leasehold::Result<u32> {
        let mutex = client.mutex(format!("item:{index}"));
        let mut count = 0;
        while start.elapsed() < ROUND {
            mutex.lock()?.unlock()?;
            count += 1;
        }
        Ok(count)
    };
    let total: leasehold::Result<u32> = thread::scope(|scope| {
        let workers = (0..threads).map(|index| scope.spawn(move || repeat(index)));
        let workers: Vec<_> = workers.collect();
        let results = workers.into_iter().map(|worker| worker.join());
        results.map(|count| count.expect("a worker panicked")).sum()
    });
    Ok(f64::from(total?) / start.elapsed().as_secs_f64())
}
