//! Shares a rayon batch among processes, resumes from checkpoints after a crash, and merges once.
//!
//! ```text
//! cargo run -p leasehold-examples --features rayon --bin rayon_batch
//! ```

use std::env;
use std::process::{self, Command};
use std::time::{Duration, Instant};

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, JobRun, Result, Wait, redis};
use rayon::prelude::*;

const PARTITIONS: u64 = 32;
const CHUNKS: u64 = 4;
const CHUNK_SIZE: u64 = 20_000;

fn work(client: &Client) -> Result<()> {
    let job = |partition| client.job(format!("{{batch}}:partition:{partition}"));

    // Never wait for a lock on a rayon thread. Work stealing can start a second partition on a
    // thread that still holds the first, and two such threads could wait for each other forever.
    (0..PARTITIONS).into_par_iter().try_for_each(|partition| {
        // Skips a partition that is in progress elsewhere.
        job(partition)
            .try_run(|run| sum_partition(run, partition))
            .map(drop)
    })?;

    // Outside the pool and with no lock held, wait for the rest and take over after crashes.
    for partition in 0..PARTITIONS {
        job(partition).run(|run| sum_partition(run, partition))?;
    }

    client.job("{batch}:merge").run(|run| {
        let (sums,): (Vec<u64>,) = run.transaction(redis::pipe().hvals("{batch}:sums"))?;
        // Idempotent, because a crash just before the completion would repeat it.
        run.transaction::<()>(redis::pipe().set("{batch}:total", sums.iter().sum::<u64>()))
    })?;
    Ok(())
}

fn sum_partition(run: &JobRun, partition: u64) -> Result<()> {
    let (checkpoint,): (Option<u64>,) =
        run.transaction(redis::pipe().hget("{batch}:checkpoints", partition))?;
    if let Some(chunk) = checkpoint {
        println!("partition {partition} resumes at chunk {chunk}");
    }
    for chunk in checkpoint.unwrap_or(0)..CHUNKS {
        let start = (partition * CHUNKS + chunk) * CHUNK_SIZE;
        let sum: u64 = (start..start + CHUNK_SIZE).into_par_iter().sum();
        // The result and its checkpoint commit together, so no chunk is counted twice.
        let mut write = redis::pipe();
        write.hincr("{batch}:sums", partition, sum);
        write.hset("{batch}:checkpoints", partition, chunk + 1);
        let () = run.transaction(&write)?;
        if chunk == 1 && env::var_os("SIMULATE_CRASH").is_some() {
            process::exit(9); // Runs no destructors, so the locks are left to expire.
        }
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    if let Some(url) = env::args().nth(1) {
        let builder = Client::builder().url(&url).ttl(Duration::from_secs(5));
        return Ok(work(&builder.build()?)?);
    }

    let server = Server::start()?;
    let slow = server.client().job("{batch}:partition:0");
    let slow_run = slow.begin(Wait::default())?;
    let mut worker = Command::new(env::current_exe()?);
    worker.arg(server.url()).env("SIMULATE_CRASH", "1");
    assert_eq!(worker.status()?.code(), Some(9));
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

    let mut db = redis::Client::open(server.url())?;
    let total: u64 = redis::cmd("GET").arg("{batch}:total").query(&mut db)?;
    assert_eq!(total, (0..PARTITIONS * CHUNKS * CHUNK_SIZE).sum::<u64>());
    assert_eq!(server.client().job("{batch}:merge").history()?.len(), 1);
    println!("merged once: {total}");
    Ok(())
}
