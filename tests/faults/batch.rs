//! A batch whose items save checkpoints, and whose results are merged at the end.

use leasehold::{Batch, JobRun, Result};
use test_support::prelude::*;

const PARTITIONS: u64 = 12;
const CHUNKS: u64 = 4;
const THREADS: usize = 4;
const FIRST_NIGHT: &str = "2026-03-01";
const SECOND_NIGHT: &str = "2026-03-02";

/// Adds up the numbers of all chunks, and stores the result in `total:DATE`.
fn sum_and_merge(url: &str, date: &str, on_checkpoint: fn(&JobRun, u64)) -> Result<()> {
    let client = client_with_long_timeouts(Client::builder().url(url));
    let sums = format!("sums:{date}");
    let checkpoints = format!("checkpoints:{date}");
    let sum_partition = |&partition: &u64, run: &JobRun| -> Result<()> {
        let (checkpoint,): (Option<u64>,) =
            run.transaction(redis::pipe().hget(&checkpoints, partition))?;
        for chunk in checkpoint.unwrap_or(0)..CHUNKS {
            let mut write = redis::pipe();
            write.hincr(&sums, partition, partition * CHUNKS + chunk);
            write.hset(&checkpoints, partition, chunk + 1);
            let () = run.transaction(&write)?;
            on_checkpoint(run, chunk + 1);
        }
        Ok(())
    };
    Batch::new(0..PARTITIONS, |n| client.job(format!("sum:{date}:{n}")))
        .with_threads(THREADS)
        .run(sum_partition)?;

    client.job(format!("merge:{date}")).run(|run| {
        let (sums,): (Vec<u64>,) = run.transaction(redis::pipe().hvals(&sums))?;
        let total: u64 = sums.iter().sum();
        run.transaction::<()>(redis::pipe().set(format!("total:{date}"), total))
    })?;
    Ok(())
}

fn healthy_host() -> Result<()> {
    sum_and_merge(&child_args()[0], FIRST_NIGHT, |_, _| ())
}
entry_point!(healthy_host);

fn host_that_stops_halfway() -> Result<()> {
    sum_and_merge(&child_args()[0], FIRST_NIGHT, |run, checkpoint| {
        if checkpoint == CHUNKS / 2 {
            send_line(run.name());
            recv_line();
        }
    })
}
entry_point!(host_that_stops_halfway);

#[test]
fn batch_resumes_from_checkpoints_after_a_crash_and_merges_once() -> TestResult {
    let redis = ProxiedServer::start();
    let url = redis.server.url();
    let checkpoints = || redis.query::<Vec<u64>>(&format!("HVALS checkpoints:{FIRST_NIGHT}"));
    let mut victim = Child::builder(host_that_stops_halfway).arg(&url).spawn();
    let orphans = [(); THREADS].map(|()| victim.recv_line(TIMEOUT));
    victim.kill();
    // Starting these partitions over would count their chunks twice.
    assert_eq!(checkpoints(), [CHUNKS / 2; THREADS]);

    let survivors = [(); 3].map(|()| Child::builder(healthy_host).arg(&url).spawn());
    eventually("only the victim's partitions are left", || {
        let finished = checkpoints().into_iter().filter(|&chunk| chunk == CHUNKS);
        finished.count() + THREADS == PARTITIONS as usize
    });
    assert!(!redis.exists(&format!("total:{FIRST_NIGHT}")));
    for name in orphans {
        // Skips the wait for the TTL.
        redis.query::<()>(&format!("PEXPIRE {} 1", LockType::Job.key(&name)));
    }
    for mut survivor in survivors {
        survivor.assert_success(TIMEOUT);
    }

    // The next batch has names of its own, so it does all of its work.
    sum_and_merge(&url, SECOND_NIGHT, |_, _| ())?;

    let expected: u64 = (0..PARTITIONS * CHUNKS).sum();
    for date in [FIRST_NIGHT, SECOND_NIGHT] {
        assert_eq!(redis.query::<u64>(&format!("GET total:{date}")), expected);
        let merges = redis.client().job(format!("merge:{date}")).history()?;
        assert_eq!(merges.len(), 1);
    }
    Ok(())
}
