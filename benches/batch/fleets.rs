//! The measurements of several hosts that share a batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::Batch;
use leasehold::testing::Server;
use redis::{Commands, Direction};

use crate::goal::Limit::{AtLeast, AtMost};
use crate::harness::{
    Cost, ROUND_TRIP, Setup, THREADS, WORK, connect, expect_calls, in_parallel, job, run_batch,
    seconds,
};
use crate::link::Relay;
use crate::page::Page;
use crate::protocol::Result;

const SMALL_FLEET: usize = 3;
const LARGE_FLEET: usize = 30;
const ITEMS_PER_THREAD: usize = 50;

pub(crate) fn against_threads(page: &mut Page, _: &Arc<Relay>) -> Result<()> {
    const ITEMS: usize = 2_400;
    let server = Server::start()?;
    let threads = SMALL_FLEET * THREADS;
    let sleep_through_share = || {
        for _ in 0..ITEMS / threads {
            thread::sleep(WORK);
        }
        Ok(())
    };
    let plain = seconds(|| in_parallel(threads, sleep_through_share))?;

    let calls = AtomicUsize::new(0);
    let work = || {
        calls.fetch_add(1, Ordering::Relaxed);
        thread::sleep(WORK);
    };
    let batch = seconds(|| in_parallel(SMALL_FLEET, || run_batch(&server.url(), ITEMS, work)))?;
    expect_calls(calls, ITEMS)?;

    page.table(
        "Against plain threads",
        &format!(
            "{SMALL_FLEET} hosts with {THREADS} threads each share {ITEMS} items of {} ms over \
            loopback.",
            WORK.as_millis()
        ),
        ["Method", "Time (s)"],
        [
            ("As many threads, without Redis", plain),
            ("`Batch`", batch),
        ]
        .map(|(method, time)| [method.into(), format!("{time:.2}")]),
    );
    let label = format!("Rate of {SMALL_FLEET} hosts, against plain threads");
    page.target(label, plain / batch, AtLeast(0.9));
    Ok(())
}

pub(crate) fn against_list(page: &mut Page, relay: &Arc<Relay>) -> Result<()> {
    let race = |hosts| Race::run(relay, hosts, WORK, ITEMS_PER_THREAD);
    let small = race(SMALL_FLEET)?;
    let medium = race(10)?;
    // This fleet saturates a small machine, which makes it noisier, so it runs three times.
    let mut large = [race(LARGE_FLEET)?, race(LARGE_FLEET)?, race(LARGE_FLEET)?];
    let long = Race::run(relay, LARGE_FLEET, Duration::from_secs(1), 15)?;

    let races = [&small, &medium].into_iter().chain(&large).chain([&long]);
    let [run, _, last_item, cpu] = Cost::COLUMNS;
    page.table(
        "Against a list",
        &format!(
            "The list is a minimal job queue, without leases or retries. It is filled in advance, \
            and each thread\ntakes an item with `LMOVE` and acknowledges it with `LREM`. Each host \
            has {THREADS} threads and a {} ms\nlink. Where a run is repeated, its targets \
            apply to the median.",
            ROUND_TRIP.as_millis()
        ),
        [run, "List (s)", "`Batch` (s)", last_item, cpu],
        races.map(|race| {
            let [label, batch, last_item, cpu] = race.batch.row(&race.label);
            [label, format!("{:.2}", race.list), batch, last_item, cpu]
        }),
    );

    large.sort_by(|a, b| a.ratio().total_cmp(&b.ratio()));
    let targets = [
        (&small, 0.92),
        (&medium, 0.88),
        (&large[1], 0.75),
        (&long, 0.93),
    ];
    for (race, target) in targets {
        let label = format!("Rate against the list: {}", race.label);
        page.target(label, race.ratio(), AtLeast(target));
    }
    let mut cpu = large.map(|race| race.batch.cpu_per_item);
    cpu.sort_by(f64::total_cmp);
    let label = format!("Server CPU per item: {LARGE_FLEET} hosts, against {SMALL_FLEET}");
    page.target(label, cpu[1] / small.batch.cpu_per_item, AtMost(1.5));
    Ok(())
}

/// The same work, done once from a list and once as a batch.
struct Race {
    label: String,
    /// In seconds.
    list: f64,
    batch: Cost,
}

impl Race {
    fn run(
        relay: &Arc<Relay>,
        hosts: usize,
        duration: Duration,
        items_per_thread: usize,
    ) -> Result<Self> {
        let threads = hosts * THREADS;
        let items = threads * items_per_thread;
        let setup = Setup::start(relay)?;
        let calls = AtomicUsize::new(0);
        let work = || {
            calls.fetch_add(1, Ordering::Relaxed);
            thread::sleep(duration);
        };
        let () = connect(setup.url())?.rpush("pending", (0..items).collect::<Vec<_>>())?;
        let list = seconds(|| in_parallel(threads, || drain_list(setup.url(), work)))?;
        expect_calls(calls, items)?;
        Ok(Self {
            label: format!(
                "{hosts} hosts, {items} items of {} ms",
                duration.as_millis()
            ),
            list,
            batch: setup.run_fleet(hosts, items, duration, items)?,
        })
    }

    /// Returns the rate of the batch as a fraction of that of the list.
    fn ratio(&self) -> f64 {
        self.list / self.batch.seconds
    }
}

/// Works as one thread of a minimal job queue, which has no leases or retries.
fn drain_list(url: &str, work: impl Fn()) -> Result<()> {
    let mut connection = connect(url)?;
    loop {
        let next: Option<usize> =
            connection.lmove("pending", "running", Direction::Left, Direction::Right)?;
        let Some(item) = next else {
            return Ok(());
        };
        work();
        let () = connection.lrem("running", 1, item)?;
    }
}

/// Reruns a batch in which every other item has failed or been forgotten.
pub(crate) fn rerun_of_half(page: &mut Page, relay: &Arc<Relay>) -> Result<()> {
    let half = LARGE_FLEET * THREADS * ITEMS_PER_THREAD;
    let first = Setup::start(relay)?.run_fleet(LARGE_FLEET, half, WORK, half)?;
    let mut rows = vec![first.row(format!("First run of {half} items"))];

    for cause in ["failed", "forgotten"] {
        let setup = Setup::start(relay)?;
        let client = setup.server.client();
        let result = Batch::new(0..2 * half, |&item| job(&client, item))
            .with_threads(THREADS)
            .with_retry_delays([])
            .run(|item, _| match cause {
                "failed" if item % 2 == 1 => Err("the service is down"),
                _ => Ok(()),
            });
        if cause == "failed" {
            assert_eq!(result.unwrap_err().failed_jobs().len(), half);
        } else {
            result?;
            for item in (1..2 * half).step_by(2) {
                job(&client, item).forget()?;
            }
        }
        let rerun = setup.run_fleet(LARGE_FLEET, 2 * half, WORK, half)?;
        rows.push(rerun.row(format!("Rerun of twice as many, half of them {cause}")));
        let label = format!("Rate of a rerun of the {cause} half, against a first run of as many");
        page.target(label, first.seconds / rerun.seconds, AtLeast(1.0));
    }
    let introduction = format!(
        "{LARGE_FLEET} hosts with {THREADS} threads and a {} ms link each run items of {} ms.",
        ROUND_TRIP.as_millis(),
        WORK.as_millis()
    );
    page.table("A rerun of half", &introduction, Cost::COLUMNS, rows);
    Ok(())
}
