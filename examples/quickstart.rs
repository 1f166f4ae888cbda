//! Four processes settle twelve months under one lock. One is killed while it holds the lock.
//!
//! ```text
//! cargo run --example quickstart
//! ```
//!
//! Uses the server at `$REDIS_URL` if it is set, and starts a temporary one otherwise.

mod support;

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader};
use std::process::Command;
use std::time::Duration;
use std::{env, thread};

use leasehold::{Client, ErrorKind, MutexGuard, Predecessor, redis};
use support::Setup;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Runs one worker process.
pub(crate) fn work(label: &str, url: &str, namespace: &str) -> Result<()> {
    let client = Client::builder()
        .url(url)
        .namespace(namespace)
        .ttl(Duration::from_secs(1)) // A crashed holder's lock expires after this long.
        .build()?;
    loop {
        let guard = client.mutex("ledger").lock()?; // Released when the guard is dropped.
        if let Predecessor::Abandoned { .. } = guard.predecessor() {
            println!("{label}: taking over after the previous holder's lease expired");
        }
        match settle_next_month(label, guard, namespace) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            // Safe to retry, because the next attempt reads the ledger again.
            Err(error) if matches!(error.kind(), ErrorKind::Lost | ErrorKind::Indeterminate) => {
                println!("{label}: retrying: {error}");
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Settles the first open month, or returns `false` if there is none.
fn settle_next_month(label: &str, guard: MutexGuard, namespace: &str) -> leasehold::Result<bool> {
    let ledger = format!("{namespace}:months");
    let (settled,): (u32,) = guard.transaction(redis::pipe().llen(&ledger))?;
    let month = settled + 1;
    if month > 12 {
        return Ok(false);
    }
    println!("{label}: settling month {month}");
    thread::sleep(Duration::from_millis(60));
    // Commits only if the lock is still held, however long this process was paused.
    let () = guard.transaction(redis::pipe().rpush(&ledger, month))?;
    Ok(true)
}

fn main() -> Result<()> {
    let args: Vec<String> = env::args().collect();
    if let [_, label, url, namespace] = &args[..] {
        return work(label, url, namespace);
    }
    println!("Four worker processes settle twelve months under one distributed lock.");
    println!("One is killed while holding it. The others take over when its lease expires.\n");
    let setup = Setup::new()?;
    let (reader, writer) = io::pipe()?;
    let mut workers = HashMap::new();
    for label in ["worker-1", "worker-2", "worker-3", "worker-4"] {
        let worker = Command::new(env::current_exe()?)
            .args([label, &setup.url, &setup.namespace])
            .stdout(writer.try_clone()?)
            .spawn()?;
        workers.insert(label, worker);
    }
    drop(writer); // The reader now reaches EOF when the last worker exits.

    let mut has_killed = false;
    for line in BufReader::new(reader).lines() {
        let line = line?;
        println!("{line}");
        if !has_killed && let Some(label) = line.strip_suffix(": settling month 5") {
            let mut worker = workers.remove(label).ok_or("unknown worker")?;
            worker.kill()?;
            worker.wait()?;
            println!("{label}: killed");
            has_killed = true;
        }
    }
    for (label, mut worker) in workers {
        let status = worker.wait()?;
        if !status.success() {
            return Err(format!("{label} failed ({status})").into());
        }
    }
    assert!(has_killed);
    assert_eq!(setup.settled_months()?, (1..=12).collect::<Vec<_>>());
    println!("\nAll twelve months were settled exactly once.");
    Ok(())
}
