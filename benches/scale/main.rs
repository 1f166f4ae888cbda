//! Measures how the cost of each operation grows with the size of a workload.
//!
//! Each scenario runs at a usual size, and at 10 and 100 times that. Arguments of the form
//! `SCENARIO` or `SCENARIO/OPERATION` select a part, such as `cooldowns/available_permits`.

mod crowds;
mod fill;
mod meter;
mod questions;
mod report;

use std::env;

use meter::Meter;
use rustix::process::{Resource, getrlimit, setrlimit};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Sets up a workload of the given size, and measures operations on it.
type Scenario = fn(&mut Meter, u32) -> Result;

/// Each scenario's name, usual size and function.
const SCENARIOS: [(&str, u32, Scenario); 11] = [
    ("waiters", 50, questions::waiters),
    ("holders", 10, questions::holders),
    ("cooldowns", 10_000, questions::cooldowns),
    ("expired", 10_000, questions::expired),
    ("names", 50, questions::names),
    ("items", 1_000, questions::items),
    ("threads", 10, crowds::threads),
    ("hosts", 3, crowds::hosts),
    ("queue", 50, crowds::queue),
    ("rate-limit", 10, crowds::rate_limit),
    ("lock-any", 10, crowds::lock_any),
];
const FACTORS: [u32; 3] = [1, 10, 100];

fn main() -> Result {
    // `cargo test --all-targets` runs this program too, but only `cargo bench` appends `--bench`.
    if !env::args().any(|arg| arg == "--bench") {
        eprintln!("no tests here; run `cargo bench --features cli --bench scale`");
        return Ok(());
    }
    // Hundreds of clients need more descriptors than many shells allow.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    let names = SCENARIOS.map(|(name, ..)| name);
    let mut filters: Vec<_> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    if filters.is_empty() {
        filters.extend(names.map(String::from));
    }
    let mut selected = Vec::new();
    for filter in &filters {
        let (name, operation) = filter.split_once('/').unwrap_or((filter, ""));
        let Some(scenario) = SCENARIOS.iter().find(|scenario| scenario.0 == name) else {
            return Err(
                format!("unknown scenario {name}; choose from {}", names.join(", ")).into(),
            );
        };
        selected.push((scenario, operation));
    }

    for (&(name, usual_size, scenario), operation) in selected {
        let sizes = FACTORS.map(|factor| factor * usual_size);
        let mut runs = Vec::new();
        for size in sizes {
            let mut meter = Meter::start(operation)?;
            scenario(&mut meter, size)?;
            runs.push(meter.finish());
        }
        if runs[0].is_empty() {
            return Err(format!("no operation of {name} contains {operation:?}").into());
        }
        report::print(name, sizes, &runs);
    }
    Ok(())
}
