//! Measures how the cost of each operation grows with the size of a workload.
//!
//! Each scenario but `backlog` runs at a usual size, and at 10 and 100 times that. Arguments of the
//! form `SCENARIO` or `SCENARIO/OPERATION` select a part, such as `cooldowns/available_permits`. A
//! run without any writes `results.md`.

mod backlog;
mod crowds;
mod fill;
#[path = "../shared/goal.rs"]
mod goal;
#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "../peers/link.rs"]
mod link;
mod meter;
#[path = "../shared/page.rs"]
mod page;
#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "../peers/protocol.rs"]
mod protocol;
mod questions;
mod report;
#[path = "../shared/sentinel.rs"]
mod sentinel;

use std::env;

use meter::Meter;
use page::Page;
use rustix::process::{Resource, getrlimit, setrlimit};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const COMMAND: &str = "cargo bench --features cli --bench scale";
const RESULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/scale/results.md");
const FACTORS: [u32; 3] = [1, 10, 100];

struct Scenario {
    name: &'static str,
    /// Calls the size N.
    description: &'static str,
    usual_size: u32,
    /// Sets up a workload of the given size, and measures operations on it.
    run: fn(&mut Meter, u32) -> Result,
}

impl Scenario {
    fn sizes(&self) -> [u32; 3] {
        FACTORS.map(|factor| factor * self.usual_size)
    }
}

const SCENARIOS: [Scenario; 11] = [
    Scenario {
        name: "waiters",
        description: "Every kind of lock is held, and has N waiters.",
        usual_size: 50,
        run: questions::waiters,
    },
    Scenario {
        name: "holders",
        description: "A read lock and a semaphore each have N holders.",
        usual_size: 10,
        run: questions::holders,
    },
    Scenario {
        name: "cooldowns",
        description: "A quota has N permits in cooldown, and one left.",
        usual_size: 10_000,
        run: questions::cooldowns,
    },
    Scenario {
        name: "expired",
        description: "All N cooldowns of a quota have expired since its last use.",
        usual_size: 10_000,
        run: questions::expired,
    },
    Scenario {
        name: "names",
        description: "N mutexes are held, and as many have been released recently.",
        usual_size: 50,
        run: questions::names,
    },
    Scenario {
        name: "items",
        description: "A batch of N items runs, and leaves its completions and histories behind.",
        usual_size: 1_000,
        run: questions::items,
    },
    Scenario {
        name: "threads",
        description: "N threads of one client contend for a lock.",
        usual_size: 10,
        run: crowds::threads,
    },
    Scenario {
        name: "hosts",
        description: "N clients contend for a lock.",
        usual_size: 3,
        run: crowds::hosts,
    },
    Scenario {
        name: "queue",
        description: "N workers queue for a lock that each holds for 20 ms.",
        usual_size: 50,
        run: crowds::queue,
    },
    Scenario {
        name: "rate-limit",
        description: "N workers share a limit of 100 calls a second.",
        usual_size: 10,
        run: crowds::rate_limit,
    },
    Scenario {
        name: "lock-any",
        description: "N workers share eight resources, and hold one for 20 ms at a time.",
        usual_size: 10,
        run: crowds::lock_any,
    },
];

fn main() -> Result {
    // `cargo test --all-targets` runs this program too, but only `cargo bench` appends `--bench`.
    if !env::args().any(|arg| arg == "--bench") {
        eprintln!("no tests here; run `{COMMAND}`");
        return Ok(());
    }
    // Hundreds of clients need more descriptors than many shells allow.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    let mut names = SCENARIOS.map(|scenario| scenario.name).to_vec();
    names.push("backlog");
    let mut filters: Vec<_> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let is_complete = filters.is_empty();
    if is_complete {
        filters.extend(names.iter().map(|&name| name.to_owned()));
    }
    let mut selected = Vec::new();
    for filter in &filters {
        let (name, operation) = filter.split_once('/').unwrap_or((filter, ""));
        if !names.contains(&name) {
            return Err(
                format!("unknown scenario {name}; choose from {}", names.join(", ")).into(),
            );
        }
        selected.push((name, operation));
    }

    let mut page = Page::new("Results of the `scale` benchmark", COMMAND)?;
    for (name, operation) in selected {
        let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name);
        page.run(name, |page| match scenario {
            Some(scenario) => measure(page, scenario, operation),
            None => backlog::measure(page, operation),
        });
    }
    page.finish(RESULTS, is_complete)
}

fn measure(page: &mut Page, scenario: &Scenario, operation: &str) -> Result {
    let mut runs = Vec::new();
    for size in scenario.sizes() {
        let mut meter = Meter::start(operation)?;
        (scenario.run)(&mut meter, size)?;
        runs.push(meter.finish());
    }
    if runs[0].is_empty() {
        return Err(format!("no operation contains {operation:?}").into());
    }
    report::add(page, scenario, &runs);
    Ok(())
}
