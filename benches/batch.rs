//! Measures what `Batch` adds to the work, how it scales with items and hosts, how fast it skips
//! finished items, and what a waiting host costs.

#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "peers/link.rs"]
mod link;
#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "peers/protocol.rs"]
mod protocol;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, slice, thread};

use leasehold::testing::Server;
use leasehold::{Batch, Client, Job, TryRun, Wait};
use link::{Link, Relay};
use protocol::Result;
use redis::{Commands, Direction};
use rustix::process::{Resource, getrlimit, setrlimit};

const CLIENTS: usize = 3;
const THREADS: usize = 8;
const ITEMS: usize = 2_400;
const WORK: Duration = Duration::from_millis(100);
const SMALL_BATCH: usize = 10_000;
const LARGE_BATCH: usize = 100_000;
const ROUND_TRIP: Duration = Duration::from_millis(1);
const FLEET_SIZES: [usize; 3] = [3, 10, 30];
/// How long each item takes, and how many items there are for each thread.
const FLEET_WORKLOADS: [(Duration, usize); 3] = [
    (Duration::from_millis(100), 50),
    (Duration::from_secs(1), 15),
    (Duration::from_secs(10), 3),
];
const RUNNING_ITEMS: usize = 800;

fn main() -> Result<()> {
    // `cargo test --all-targets` runs this program too, but only `cargo bench` appends `--bench`.
    if !env::args().any(|arg| arg == "--bench") {
        eprintln!("no tests here; run `cargo bench -p leasehold-benches --bench batch`");
        return Ok(());
    }
    // This comes first, because reusing memory that was freed earlier would hide some of its own.
    measure_scaling()?;
    let server = Server::start()?;
    measure_rate(&server)?;
    let relay = Relay::start()?;
    relay.set_delay(ROUND_TRIP);
    measure_rerun(&server, &relay)?;
    measure_waiting(&relay)?;
    measure_fleets(&relay)
}

fn measure_scaling() -> Result<()> {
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

    println!("Empty work, one client with {THREADS} threads");
    println!("  {SMALL_BATCH} items: {small:.2} s, {LARGE_BATCH} items: {large:.2} s");
    println!(
        "  ratio of times: {:.1} (target: at most 12)",
        large / small
    );
    println!("  client memory per item: {bytes} bytes (target: at most 2000)");
    Ok(())
}

fn measure_rate(server: &Server) -> Result<()> {
    let threads = CLIENTS * THREADS;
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
    let batch = seconds(|| in_parallel(CLIENTS, || run_batch(&server.url(), ITEMS, work)))?;
    assert_eq!(calls.into_inner(), ITEMS);

    println!("{ITEMS} items of {WORK:?}, {CLIENTS} clients with {THREADS} threads each");
    println!("  {threads} plain threads: {plain:.2} s, Batch: {batch:.2} s");
    println!(
        "  ratio of rates: {:.3} (target: at least 0.90)",
        plain / batch
    );
    Ok(())
}

/// Reruns the batch that [`measure_rate`] has finished on `server`.
fn measure_rerun(server: &Server, relay: &Arc<Relay>) -> Result<()> {
    let link = Link::new(Some(relay), slice::from_ref(server), 1)?;
    let url = &link.urls[0];

    let try_run = seconds(|| {
        let client = Client::open(url)?;
        for item in 0..ITEMS {
            let outcome = job(&client, item).try_run(|run| run.check())?;
            assert_eq!(outcome, TryRun::AlreadyDone);
        }
        Ok(())
    })?;
    let batch = seconds(|| run_batch(url, ITEMS, || panic!("a finished item ran again")))?;

    println!("Rerun of {ITEMS} finished items, with {ROUND_TRIP:?} added to each round trip");
    println!("  loop of try_run: {try_run:.3} s, Batch: {batch:.3} s");
    println!("  speedup: {:.1} (target: at least 3)", try_run / batch);
    Ok(())
}

/// Counts the commands of a host whose items are all running elsewhere. Apart from a few that set
/// up and check its connection, they are all scripts.
fn measure_waiting(relay: &Arc<Relay>) -> Result<()> {
    let server = Server::start()?;
    let fleet = server.client();
    let mut runs = Vec::new();
    for item in 0..RUNNING_ITEMS {
        runs.extend(job(&fleet, item).begin(Wait::default())?);
    }
    let link = Link::new(Some(relay), slice::from_ref(&server), 1)?;
    let url = link.urls[0].clone();
    let host = thread::spawn(move || run_batch(&url, RUNNING_ITEMS, || panic!("it took over")));
    let count_commands = |seconds| {
        thread::sleep(Duration::from_secs(seconds));
        link.take_traffic().expect("the link has a relay").commands
    };
    let early = count_commands(20);
    let late = count_commands(40);
    for run in runs {
        run.complete()?;
    }
    host.join().expect("the host panicked")?;

    println!("One host waits a minute for {RUNNING_ITEMS} running items");
    println!(
        "  first 20 s: {:.0} scripts a second, then: {:.0}",
        early / 20.0,
        late / 40.0
    );
    println!(
        "  scripts a second: {:.0} (target: at most 150)",
        (early + late) / 60.0
    );
    Ok(())
}

fn measure_fleets(relay: &Arc<Relay>) -> Result<()> {
    // Each connection takes three descriptors here, and many shells allow only 1,024.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    println!("Fleets against a prefilled list, with {ROUND_TRIP:?} added to each round trip");
    for clients in FLEET_SIZES {
        for (duration, items_per_thread) in FLEET_WORKLOADS {
            let threads = clients * THREADS;
            let items = threads * items_per_thread;
            let server = Server::start()?;
            let link = Link::new(Some(relay), slice::from_ref(&server), 1)?;
            let url = &link.urls[0];
            let calls = AtomicUsize::new(0);
            let work = || {
                calls.fetch_add(1, Ordering::Relaxed);
                thread::sleep(duration);
            };

            let () = connect(url)?.rpush("pending", (0..items).collect::<Vec<_>>())?;
            let list = seconds(|| in_parallel(threads, || drain_list(url, work)))?;
            assert_eq!(calls.swap(0, Ordering::Relaxed), items);
            let batch = seconds(|| in_parallel(clients, || run_batch(url, items, work)))?;
            assert_eq!(calls.into_inner(), items);

            println!(
                "  {clients} clients, {items} items of {duration:?}: list {list:.2} s, \
                 Batch {batch:.2} s, ratio of rates {:.2}",
                list / batch
            );
        }
    }
    Ok(())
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

fn connect(url: &str) -> Result<redis::Connection> {
    Ok(redis::Client::open(url)?.get_connection()?)
}

fn job(client: &Client, item: usize) -> Job {
    client.job(format!("upload:2026-03-01:{item:06}.csv"))
}

/// Runs a batch on a new client with the default settings.
fn run_batch(url: &str, items: usize, work: impl Fn() + Sync) -> Result<()> {
    let client = Client::open(url)?;
    Batch::new(0..items, |&item| job(&client, item))
        .with_threads(THREADS)
        .run(|_, _| {
            work();
            Ok::<(), Infallible>(())
        })?;
    Ok(())
}

fn in_parallel(threads: usize, f: impl Fn() -> Result<()> + Sync) -> Result<()> {
    thread::scope(|scope| {
        let handles: Vec<_> = (0..threads).map(|_| scope.spawn(&f)).collect();
        for handle in handles {
            handle.join().expect("a thread panicked")?;
        }
        Ok(())
    })
}

fn seconds(f: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    f()?;
    Ok(start.elapsed().as_secs_f64())
}

/// Returns a field of `/proc/self/status`, in bytes.
fn memory(field: &str) -> Result<usize> {
    let status = fs::read_to_string("/proc/self/status")?;
    let value = status.lines().find_map(|line| line.strip_prefix(field));
    let value = value.ok_or("the kernel does not report memory usage")?;
    Ok(value.trim_end_matches("kB").trim().parse::<usize>()? * 1024)
}
