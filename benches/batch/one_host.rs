//! The measurements of a single host.

use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use leasehold::testing::Server;
use leasehold::{Client, TryRun, Wait};

use crate::goal::Limit::{AtLeast, AtMost};
use crate::harness::{Cost, ROUND_TRIP, Setup, THREADS, WORK, job, run_batch, seconds};
use crate::link::Relay;
use crate::page::Page;
use crate::protocol::Result;

const SMALL_BATCH: usize = 10_000;
const LARGE_BATCH: usize = 100_000;
const FINISHED_ITEMS: usize = 2_400;
const RUNNING_ITEMS: usize = 800;

pub(crate) fn scaling(page: &mut Page, _: &Arc<Relay>) -> Result<()> {
    let run_empty = |items| {
        let server = Server::start()?;
        seconds(|| run_batch(&server.url(), items, || ()))
    };
    let before = memory("VmRSS:")?;
    let large = run_empty(LARGE_BATCH)?;
    let bytes = (memory("VmHWM:")? - before) / LARGE_BATCH;
    // A short run is noisier, so this takes the median of three.
    let mut times = [0.0; 3];
    for time in &mut times {
        *time = run_empty(SMALL_BATCH)?;
    }
    times.sort_by(f64::total_cmp);
    let small = times[1];

    page.table(
        "Many items",
        &format!(
            "One host with {THREADS} threads runs empty items over loopback. The small batch is the \
            median of three.\nThe client's memory is the growth of its resident set during the large \
            one."
        ),
        ["Items", "Time (s)"],
        [(SMALL_BATCH, small), (LARGE_BATCH, large)]
            .map(|(items, time)| [items.to_string(), format!("{time:.2}")]),
    );
    let label = format!("Time for {LARGE_BATCH} items, against {SMALL_BATCH}");
    page.target(label, large / small, AtMost(12.0));
    let label = "Client memory per item (bytes)";
    page.target(label, bytes as f64, AtMost(2000.0));
    Ok(())
}

/// Times a host that has the counter to itself, and so gains nothing from it.
pub(crate) fn cost(page: &mut Page, relay: &Arc<Relay>) -> Result<()> {
    let mut rows = Vec::new();
    for (duration, items) in [(Duration::ZERO, 5_000), (WORK, 200)] {
        let cost = Setup::start(relay)?.run_fleet(1, items, duration, items)?;
        rows.push(cost.row(format!("{items} items of {} ms", duration.as_millis())));
    }
    let introduction = format!(
        "The host has {THREADS} threads and a {} ms link.",
        ROUND_TRIP.as_millis()
    );
    page.table("One host", &introduction, Cost::COLUMNS, rows);
    Ok(())
}

pub(crate) fn rerun(page: &mut Page, relay: &Arc<Relay>) -> Result<()> {
    let setup = Setup::start(relay)?;
    run_batch(&setup.server.url(), FINISHED_ITEMS, || ())?;

    let try_run = seconds(|| {
        let client = Client::open(setup.url())?;
        for item in 0..FINISHED_ITEMS {
            let outcome = job(&client, item).try_run(|run| run.check())?;
            assert_eq!(outcome, TryRun::AlreadyDone);
        }
        Ok(())
    })?;
    let work = || panic!("a finished item ran again");
    let batch = seconds(|| run_batch(setup.url(), FINISHED_ITEMS, work))?;

    page.table(
        "A rerun of a finished batch",
        &format!(
            "One host skips {FINISHED_ITEMS} finished items over a {} ms link.",
            ROUND_TRIP.as_millis()
        ),
        ["Method", "Time (s)"],
        [("A loop of `try_run`", try_run), ("`Batch`", batch)]
            .map(|(method, time)| [method.into(), format!("{time:.3}")]),
    );
    let label = "Rate of a rerun of a finished batch, against a loop of `try_run`";
    page.target(label, try_run / batch, AtLeast(3.0));
    Ok(())
}

/// Counts the commands of a host whose items are all running elsewhere.
pub(crate) fn waiting(page: &mut Page, relay: &Arc<Relay>) -> Result<()> {
    let setup = Setup::start(relay)?;
    let fleet = setup.server.client();
    let mut runs = Vec::new();
    for item in 0..RUNNING_ITEMS {
        runs.extend(job(&fleet, item).begin(Wait::default())?);
    }
    let url = setup.url().to_owned();
    let host = thread::spawn(move || run_batch(&url, RUNNING_ITEMS, || panic!("it took over")));
    let rows = [("First", 20), ("Next", 40)].map(|(period, seconds)| {
        thread::sleep(Duration::from_secs(seconds));
        let traffic = setup.link.take_traffic().expect("the link has a relay");
        let rate = traffic.commands / seconds as f64;
        [format!("{period} {seconds} s"), format!("{rate:.0}")]
    });
    for run in runs {
        run.complete()?;
    }
    host.join().expect("the host panicked")?;

    page.table(
        "A waiting host",
        &format!(
            "One host waits for {RUNNING_ITEMS} items that are running elsewhere. It polls more \
            often at first, in case\nthe others are about to finish."
        ),
        ["Period", "Commands/s"],
        rows,
    );
    Ok(())
}

/// Returns a field of `/proc/self/status`, in bytes.
fn memory(field: &str) -> Result<usize> {
    let status = fs::read_to_string("/proc/self/status")?;
    let value = status.lines().find_map(|line| line.strip_prefix(field));
    let value = value.ok_or("the kernel does not report memory usage")?;
    Ok(value.trim_end_matches("kB").trim().parse::<usize>()? * 1024)
}
