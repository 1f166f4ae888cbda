//! Checks that leasehold can share a lock with libraries that use the same key format.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leasehold::testing::Server;

use crate::options::select;
use crate::protocol::Result;
use crate::toolchain::Toolchain;
use crate::worker::Launcher;
use crate::workload;

const LIBRARIES: [(Toolchain, &str); 9] = [
    (Toolchain::Leasehold, "leasehold"),
    (Toolchain::Rust, "rslock-default"),
    (Toolchain::Rust, "rlock-default"),
    (Toolchain::Rust, "redlock"),
    (Toolchain::Python, "redis-py"),
    (Toolchain::Node, "redis-semaphore"),
    (Toolchain::Node, "node-redlock"),
    (Toolchain::Go, "redsync-default"),
    (Toolchain::Go, "redislock"),
];
const MIN_ACQUISITIONS: u32 = 100;
const ROUND: Duration = Duration::from_secs(3);
const HOLD: Duration = Duration::from_micros(500);
/// Leaves the lock free often enough for the polling libraries to acquire it.
const PAUSE: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(300);

/// Has leasehold contend for one lock with the libraries that match the comma-separated `prefixes`.
/// An empty prefix matches all of them.
pub(crate) fn check(prefixes: &str) -> Result<()> {
    let mut ids = LIBRARIES.map(|(_, id)| id).to_vec();
    select(&mut ids, &format!("leasehold,{prefixes}"))?;
    let server = Server::start()?;
    let mut launcher = Launcher::new(TIMEOUT);
    let mut workers = Vec::new();
    for (toolchain, id) in LIBRARIES.repeat(2) {
        if ids.contains(&id) {
            workers.extend(launcher.spawn(toolchain, id, &[server.url()], 1)?);
        }
    }
    let (start, mut totals) = (Instant::now(), BTreeMap::new());
    while start.elapsed() < TIMEOUT {
        let history = workload::run(&mut workers, ROUND, HOLD, PAUSE)?;
        for (worker, count) in workers.iter().zip(history.counts) {
            *totals.entry(worker.id).or_insert(0) += count;
        }
        if totals.values().all(|&total| total >= MIN_ACQUISITIONS) {
            println!("mutual exclusion held; acquisitions: {totals:?}");
            return Ok(());
        }
    }
    Err(format!("a library was starved; acquisitions: {totals:?}").into())
}
