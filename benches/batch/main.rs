//! Measures what `Batch` adds to the work, how it scales with items and hosts, how fast it skips
//! finished items, and what a waiting host costs.
//!
//! Arguments select some of the [`PARTS`] by name. A run without any writes `results.md`.

mod fleets;
#[path = "../shared/goal.rs"]
mod goal;
mod harness;
#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "../peers/link.rs"]
mod link;
mod one_host;
#[path = "../shared/page.rs"]
mod page;
#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "../peers/protocol.rs"]
mod protocol;

use std::env;
use std::sync::Arc;

use link::Relay;
use page::Page;
use protocol::Result;
use rustix::process::{Resource, getrlimit, setrlimit};

const COMMAND: &str = "cargo bench -p leasehold-benches --bench batch";
const RESULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/batch/results.md");

type Part = fn(&mut Page, &Arc<Relay>) -> Result<()>;

/// `scaling` comes first, because reusing memory that was freed earlier would hide some of its own.
const PARTS: [(&str, Part); 7] = [
    ("scaling", one_host::scaling),
    ("one-host", one_host::cost),
    ("rerun", one_host::rerun),
    ("waiting", one_host::waiting),
    ("rate", fleets::against_threads),
    ("fleets", fleets::against_list),
    ("half", fleets::rerun_of_half),
];

fn main() -> Result<()> {
    // `cargo test --all-targets` runs this program too, but only `cargo bench` appends `--bench`.
    if !env::args().any(|arg| arg == "--bench") {
        eprintln!("no tests here; run `{COMMAND}`");
        return Ok(());
    }
    let selected: Vec<_> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let names = PARTS.map(|(name, _)| name);
    if let Some(unknown) = selected.iter().find(|arg| !names.contains(&arg.as_str())) {
        return Err(format!("{unknown:?} is not one of {names:?}").into());
    }
    // Each connection takes three descriptors here, and many shells allow only 1,024.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    let relay = Relay::start()?;
    relay.set_delay(harness::ROUND_TRIP);
    let mut page = Page::new("Results of the `batch` benchmark", COMMAND)?;
    for (name, measure) in PARTS {
        if selected.is_empty() || selected.iter().any(|arg| arg == name) {
            page.run(name, |page| measure(page, &relay));
        }
    }
    page.finish(RESULTS, selected.is_empty())
}
