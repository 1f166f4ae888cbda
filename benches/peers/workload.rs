//! Runs workers against locks and verifies that no lock has too many holders.

use std::collections::HashMap;
use std::thread::sleep;
use std::time::Duration;

use crate::protocol::{Result, join, now};
use crate::target::Target;
use crate::worker::{Worker, is_timeout};

/// The timestamps of one acquisition.
pub(crate) struct Sample {
    pub(crate) worker: usize,
    /// The number of earlier acquisitions by this worker in the same run.
    sequence: usize,
    pub(crate) started: u64,
    pub(crate) acquired: u64,
    pub(crate) releasing: u64,
    pub(crate) released: u64,
}

impl Sample {
    /// Returns what the worker acquired, given the `plans` of the run.
    pub(crate) fn target<'a>(&self, plans: &'a [Vec<Target>]) -> &'a Target {
        let plan = &plans[self.worker];
        &plan[self.sequence % plan.len()]
    }
}

pub(crate) struct History {
    /// Every acquisition, including those that were still waiting when the run ended.
    pub(crate) samples: Vec<Sample>,
    /// The number of locks that each worker released before the run ended.
    pub(crate) counts: Vec<u32>,
}

/// Returns a new lock name, with the prefix that redis-semaphore requires.
pub(crate) fn unique_name() -> String {
    format!("mutex:{:016x}", fastrand::u64(..))
}

/// Has all workers contend for one lock, and verifies mutual exclusion.
pub(crate) fn run(
    workers: &mut [Worker],
    duration: Duration,
    hold: Duration,
    pause: Duration,
) -> Result<History> {
    let plans = vec![vec![Target::Mutex(unique_name())]; workers.len()];
    run_plans(workers, &plans, duration, hold, pause)
}

/// Has each worker cycle through the targets at its index in `plans`, and verifies their limits.
pub(crate) fn run_plans(
    workers: &mut [Worker],
    plans: &[Vec<Target>],
    duration: Duration,
    hold: Duration,
    pause: Duration,
) -> Result<History> {
    let names = |worker: usize| {
        let targets: Vec<_> = plans[worker].iter().map(Target::to_string).collect();
        targets.join(",")
    };
    let history = record(workers, names, duration, hold, pause)?;
    verify(workers, plans, &history)?;
    Ok(history)
}

/// Replays the acquisitions, and fails if a lock ever has more holders than one of them allows.
fn verify(workers: &[Worker], plans: &[Vec<Target>], history: &History) -> Result<()> {
    let mut locks: HashMap<&str, Vec<&Sample>> = HashMap::new();
    for sample in &history.samples {
        for name in sample.target(plans).names() {
            let holders = locks.entry(name).or_default();
            holders.retain(|holder| holder.releasing > sample.acquired);
            holders.push(sample);
            if holders
                .iter()
                .any(|holder| holders.len() > holder.target(plans).max_holders())
            {
                let ids: Vec<_> = holders
                    .iter()
                    .map(|holder| workers[holder.worker].id)
                    .collect();
                return Err(format!("{name} had too many holders: {}", ids.join(", ")).into());
            }
        }
    }
    Ok(())
}

/// Has each worker repeatedly acquire the lock that `name` returns for its index. Hold times vary
/// by ±50% around `hold`.
pub(crate) fn record(
    workers: &mut [Worker],
    name: impl Fn(usize) -> String,
    duration: Duration,
    hold: Duration,
    pause: Duration,
) -> Result<History> {
    let [length, hold, pause] = [duration, hold, pause].map(|time| time.as_nanos() as u64);
    let end = now() + length;
    for (index, worker) in workers.iter_mut().enumerate() {
        // Mirrored pairs give every worker the same mean.
        let offsets = (0..32).map(|_| fastrand::u64(..=hold / 2));
        let holds = join(offsets.flat_map(|offset| [hold - offset, hold + offset]));
        worker.send(&format!("run {} {end} {pause} {holds}", name(index)))?;
    }
    sleep(duration);
    finish(workers)?;

    // Collect the samples only now, so that formatting them cannot delay a waiter.
    let (mut samples, mut counts) = (Vec::new(), vec![0; workers.len()]);
    for (worker, count) in counts.iter_mut().enumerate() {
        let timestamps = workers[worker].call("samples")?;
        for (sequence, chunk) in timestamps.as_chunks().0.iter().enumerate() {
            let [started, acquired, releasing, released] = *chunk;
            if !(end - length..now()).contains(&started) {
                return Err(format!("{} uses a different clock", workers[worker].id).into());
            }
            *count += u32::from(released < end);
            samples.push(Sample {
                worker,
                sequence,
                started,
                acquired,
                releasing,
                released,
            });
        }
    }
    samples.sort_by_key(|sample| sample.acquired);
    Ok(History { samples, counts })
}

/// Waits for every worker to finish its `run` command.
pub(crate) fn finish(workers: &mut [Worker]) -> Result<()> {
    let result = workers.iter_mut().try_for_each(|w| w.receive().map(drop));
    if result.as_ref().is_err_and(|error| is_timeout(&**error)) {
        // A worker that fails while it holds the lock blocks the others. Report the root cause.
        workers.iter_mut().try_for_each(Worker::check_failure)?;
    }
    result
}
