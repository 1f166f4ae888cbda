//! Shares a rayon batch among processes, resumes from checkpoints after a crash, and merges once.
//!
//! ```text
//! cargo run -p leasehold-examples --features rayon --bin rayon_batch
//! ```

use std::env;
use std::process::{self, Command};
use std::time::{Duration, Instant};

use leasehold::redis::Commands;
use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, JobRun, Result, Wait, redis};
use rayon::prelude::*;

const PARTITIONS: u64 = 32;
const CHUNKS: u64 = 4;
const CHUNK_SIZE: u64 = 20_000;
const FIRST_NIGHT: &str = "2026-03-01";
const SECOND_NIGHT: &str = "2026-03-02";

/// Returns the name of one of a batch's jobs or keys.
///
/// Every name contains the batch's date. Redis remembers which jobs have completed, so with fixed
/// names, the next night's batch would skip all of its work. To resume a batch, pass the same date
/// again. The braces keep a batch in one Cluster slot, as its transactions require.
///
/// A real program also sets an expiry on the batch's data keys, or they accumulate.
fn name(date: &str, item: &str) -> String {
    format!("{{batch:{date}}}:{item}")
}

fn work(client: &Client, date: &str) -> Result<()> {
    let job = |partition| client.job(name(date, &format!("partition:{partition}")));

    // Never wait for a lock on a rayon thread. Work stealing can start a second partition on a
    // thread that still holds the first, and two such threads could wait for each other forever.
    (0..PARTITIONS).into_par_iter().try_for_each(|partition| {
        // Skips a partition that is in progress elsewhere.
        job(partition)
            .try_run(|run| sum_partition(run, date, partition))
            .map(drop)
    })?;

    // Outside the pool and with no lock held, wait for the rest and take over after crashes.
    for partition in 0..PARTITIONS {
        job(partition).run(|run| sum_partition(run, date, partition))?;
    }

    client.job(name(date, "merge")).run(|run| {
        let (sums,): (Vec<u64>,) = run.transaction(redis::pipe().hvals(name(date, "sums")))?;
        let total: u64 = sums.iter().sum();
        // Idempotent, because a crash just before the completion would repeat it.
        run.transaction::<()>(redis::pipe().set(name(date, "total"), total))
    })?;
    Ok(())
}

fn sum_partition(run: &JobRun, date: &str, partition: u64) -> Result<()> {
    let (checkpoint,): (Option<u64>,) =
        run.transaction(redis::pipe().hget(name(date, "checkpoints"), partition))?;
    if let Some(chunk) = checkpoint {
        println!("partition {partition} resumes at chunk {chunk}");
    }
    for chunk in checkpoint.unwrap_or(0)..CHUNKS {
        let start = (partition * CHUNKS + chunk) * CHUNK_SIZE;
        let sum: u64 = (start..start + CHUNK_SIZE).into_par_iter().sum();
        // The result and its checkpoint commit together, so no chunk is counted twice.
        let mut write = redis::pipe();
        write.hincr(name(date, "sums"), partition, sum);
        write.hset(name(date, "checkpoints"), partition, chunk + 1);
        let () = run.transaction(&write)?;
        if chunk == 1 && env::var_os("SIMULATE_CRASH").is_some() {
            process::exit(9); // Runs no destructors, so the locks are left to expire.
        }
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    if let (Some(url), Some(date)) = (env::args().nth(1), env::args().nth(2)) {
        let builder = Client::builder().url(&url).ttl(Duration::from_secs(5));
        return Ok(work(&builder.build()?, &date)?);
    }

    let server = Server::start()?;
    let mut db = redis::Client::open(server.url())?;
    let slow = server.client().job(name(FIRST_NIGHT, "partition:0"));
    let slow_run = slow.begin(Wait::default())?;
    let mut worker = Command::new(env::current_exe()?);
    worker.arg(server.url()).arg(FIRST_NIGHT);
    worker.env("SIMULATE_CRASH", "1");
    assert_eq!(worker.status()?.code(), Some(9));
    // The crash left a partition half done. Starting it over would count its chunks twice.
    let checkpoints: Vec<u64> = db.hvals(name(FIRST_NIGHT, "checkpoints"))?;
    assert!(checkpoints.iter().any(|&chunk| chunk < CHUNKS));
    worker.env_remove("SIMULATE_CRASH");
    let children = [worker.spawn()?, worker.spawn()?, worker.spawn()?];

    // Keep one partition busy, to verify that the workers wait for it outside the rayon pool.
    let deadline = Instant::now() + Duration::from_secs(60);
    while slow.inspect()?.waiters.len() < children.len() {
        assert!(Instant::now() < deadline, "a worker failed or is stuck");
        std::thread::sleep(Duration::from_millis(20));
    }
    let waiters = slow.inspect()?.waiters;
    assert!(
        waiters
            .iter()
            .all(|waiter| waiter.thread.as_deref() == Some("main"))
    );
    drop(slow_run);
    for mut child in children {
        assert!(child.wait()?.success());
    }

    // The next batch has names of its own, so it does all of its work.
    assert!(!db.exists::<_, bool>(name(SECOND_NIGHT, "total"))?);
    work(&server.client(), SECOND_NIGHT)?;

    let expected: u64 = (0..PARTITIONS * CHUNKS * CHUNK_SIZE).sum();
    for date in [FIRST_NIGHT, SECOND_NIGHT] {
        let total: u64 = db.get(name(date, "total"))?;
        assert_eq!(total, expected);
        let merges = server.client().job(name(date, "merge")).history()?;
        assert_eq!(merges.len(), 1);
        println!("{date}: merged once: {total}");
    }
    Ok(())
}
