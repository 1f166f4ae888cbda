//! Resumes a batch from a checkpoint, and waits for its workers with a latch.
//!
//! ```text
//! cargo run --features serde --example checkpoint
//! ```

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, ErrorKind, Result}; // `SharedValue` requires the `serde` feature.
use serde::{Deserialize, Serialize};

const WORKERS: usize = 3;
const ROWS: u64 = 100;

// Both values outlive the batch, so their names contain its date. With fixed names, the next batch
// would find this one's last checkpoint and do nothing. A real program takes the date as an
// argument, and gets the same one again to resume. It also uses `with_expiry`, so that Redis
// deletes old checkpoints.
const CHECKPOINT: &str = "batch:2026-03-01:checkpoint";
const FINISHED: &str = "batch:2026-03-01:finished";

/// The result and the position are written together, so no row is counted twice.
///
/// An update keeps any field that a later version adds here, if that has `#[serde(default)]`. It
/// would refuse a new field of a nested struct, so this one is flat.
#[derive(Default, Deserialize, Serialize)]
struct Checkpoint {
    next_row: u64,
    sum: u64,
}

/// Repeats `update` if an operator has changed the value meanwhile, for example to rewind it.
fn until_stored<R>(update: impl Fn() -> Result<R>) -> Result<R> {
    loop {
        match update() {
            Err(error) if error.kind() == ErrorKind::Changed => continue,
            result => return result,
        }
    }
}

/// Processes the next row, and returns whether there was one.
fn step(client: &Client) -> Result<bool> {
    let advance = |checkpoint: &mut Checkpoint| {
        if checkpoint.next_row == ROWS {
            return false;
        }
        checkpoint.sum += checkpoint.next_row;
        checkpoint.next_row += 1;
        true
    };
    until_stored(|| client.shared_value(CHECKPOINT).update(advance))
}

fn work(client: &Client, worker: usize) -> Result<()> {
    while step(client)? {}
    // A set rather than a counter, so that a restarted worker does not arrive twice.
    let latch = client.shared_value::<BTreeSet<usize>>(FINISHED);
    until_stored(|| latch.update(|finished| finished.insert(worker)))?;
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let server = Server::start()?;
    let client = Client::open(server.url())?;
    let checkpoint = client.shared_value::<Checkpoint>(CHECKPOINT);

    // An earlier run stopped partway.
    for _ in 0..40 {
        step(&client)?;
    }
    println!("resuming at row {}", checkpoint.get()?.next_row);

    let mut workers = Vec::new();
    for worker in 0..WORKERS {
        let client = Client::open(server.url())?;
        workers.push(thread::spawn(move || work(&client, worker)));
    }
    let latch = client.shared_value::<BTreeSet<usize>>(FINISHED);
    // A worker that fails never arrives, so the wait needs a timeout.
    let timeout = Duration::from_secs(60);
    let arrival = latch.wait_while_with(timeout, |finished| finished.len() < WORKERS);
    // The last worker may still hold the latch's lock, which returning from `main` would strand.
    for worker in workers {
        worker.join().unwrap()?;
    }
    arrival?;

    let sum = checkpoint.get()?.sum;
    assert_eq!(sum, (0..ROWS).sum::<u64>());
    println!("{WORKERS} workers finished with a sum of {sum}");
    Ok(())
}
