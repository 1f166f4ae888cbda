//! Measures what `Batch` adds to the work, how it scales with items and hosts, how fast it skips
//! finished items, and what a waiting host costs.
//!
//! Arguments select some of the [`PARTS`] by name.

#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "peers/link.rs"]
mod link;
#[allow(dead_code, reason = "shared with the `peers` benchmark")]
#[path = "peers/protocol.rs"]
mod protocol;

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{env, fmt, fs, slice, thread};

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
const LARGE_FLEET: usize = 30;
const ITEMS_PER_THREAD: usize = 50;
const RUNNING_ITEMS: usize = 800;

type Part = fn(&Arc<Relay>) -> Result<()>;

/// `scaling` comes first, because reusing memory that was freed earlier would hide some of its own.
const PARTS: [(&str, Part); 7] = [
    ("scaling", measure_scaling),
    ("rate", measure_rate),
    ("one-host", measure_one_host),
    ("waiting", measure_waiting),
    ("short-items", measure_short_items),
    ("long-items", measure_long_items),
    ("half", measure_rerun_of_half),
];

fn main() -> Result<()> {
    // `cargo test --all-targets` runs this program too, but only `cargo bench` appends `--bench`.
    if !env::args().any(|arg| arg == "--bench") {
        eprintln!("no tests here; run `cargo bench -p leasehold-benches --bench batch`");
        return Ok(());
    }
    let selected: Vec<_> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let names = PARTS.map(|(name, _)| name);
    if let Some(unknown) = selected.iter().find(|arg| !names.contains(&arg.as_str())) {
        return Err(format!("{unknown:?} is not one of {names:?}").into());
    }
    // Each connection takes three descriptors here, and many shells allow only 1,024.
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;

    let relay = Relay::start()?;
    relay.set_delay(ROUND_TRIP);
    for (name, measure) in PARTS {
        if selected.is_empty() || selected.iter().any(|arg| arg == name) {
            measure(&relay)?;
        }
    }
    Ok(())
}

fn measure_scaling(_: &Arc<Relay>) -> Result<()> {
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

fn measure_rate(relay: &Arc<Relay>) -> Result<()> {
    let server = Server::start()?;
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
    measure_rerun(&server, relay)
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

/// Times a host that has the counter to itself, and so gains nothing from it.
fn measure_one_host(relay: &Arc<Relay>) -> Result<()> {
    println!("One client with {THREADS} threads, with {ROUND_TRIP:?} added to each round trip");
    for (duration, items) in [(Duration::ZERO, 5_000), (WORK, 200)] {
        let cost = Setup::start(relay)?.run_fleet(1, items, duration, items)?;
        println!("  {items} items of {duration:?}: {cost}");
    }
    Ok(())
}

/// Counts the commands of a host whose items are all running elsewhere.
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
        "  first 20 s: {:.0} commands a second, then: {:.0}",
        early / 20.0,
        late / 40.0
    );
    println!("  commands a second: {:.0}", (early + late) / 60.0);
    Ok(())
}

fn measure_short_items(relay: &Arc<Relay>) -> Result<()> {
    println!("Fleets against a prefilled list, with {ROUND_TRIP:?} added to each round trip");
    let small = compare_with_list(relay, CLIENTS, WORK, ITEMS_PER_THREAD, 0.92)?;
    compare_with_list(relay, 10, WORK, ITEMS_PER_THREAD, 0.88)?;
    // This fleet saturates a small machine, which makes it noisier, so it runs three times.
    let mut large = Vec::new();
    for _ in 0..3 {
        let cost = compare_with_list(relay, LARGE_FLEET, WORK, ITEMS_PER_THREAD, 0.75)?;
        large.push(cost.cpu_per_item);
    }
    large.sort_by(f64::total_cmp);
    println!(
        "  CPU per item, {LARGE_FLEET} clients against {CLIENTS}: {:.2} (target: at most 1.5)",
        large[1] / small.cpu_per_item
    );
    Ok(())
}

fn measure_long_items(relay: &Arc<Relay>) -> Result<()> {
    println!("A fleet with long items against a prefilled list");
    compare_with_list(relay, LARGE_FLEET, Duration::from_secs(1), 15, 0.93)?;
    Ok(())
}

/// Prints the rate of a batch as a fraction of that of a list, and returns the batch's cost.
fn compare_with_list(
    relay: &Arc<Relay>,
    clients: usize,
    duration: Duration,
    items_per_thread: usize,
    target: f64,
) -> Result<Cost> {
    let threads = clients * THREADS;
    let items = threads * items_per_thread;
    let setup = Setup::start(relay)?;
    let calls = AtomicUsize::new(0);
    let work = || {
        calls.fetch_add(1, Ordering::Relaxed);
        thread::sleep(duration);
    };
    let () = connect(setup.url())?.rpush("pending", (0..items).collect::<Vec<_>>())?;
    let list = seconds(|| in_parallel(threads, || drain_list(setup.url(), work)))?;
    assert_eq!(calls.into_inner(), items);
    let batch = setup.run_fleet(clients, items, duration, items)?;

    println!("  {clients} clients, {items} items of {duration:?}: list {list:.2} s, Batch {batch}");
    println!(
        "    ratio of rates: {:.2} (target: at least {target})",
        list / batch.seconds
    );
    Ok(batch)
}

/// Reruns a batch in which every other item has failed or been forgotten.
fn measure_rerun_of_half(relay: &Arc<Relay>) -> Result<()> {
    let half = LARGE_FLEET * THREADS * ITEMS_PER_THREAD;
    let first = Setup::start(relay)?.run_fleet(LARGE_FLEET, half, WORK, half)?;
    println!("{LARGE_FLEET} clients, {half} items of {WORK:?} left to do");
    println!("  first run: {first}");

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
        println!("  rerun of twice as many, half of them {cause}: {rerun}");
        println!("    ratio of rates: {:.2}", first.seconds / rerun.seconds);
    }
    Ok(())
}

/// A new server, behind the relay.
struct Setup {
    link: Link,
    server: Server,
}

impl Setup {
    fn start(relay: &Arc<Relay>) -> Result<Self> {
        let server = Server::start()?;
        let link = Link::new(Some(relay), slice::from_ref(&server), 1)?;
        Ok(Self { link, server })
    }

    fn url(&self) -> &str {
        &self.link.urls[0]
    }

    /// Runs a batch of `items` on each client, and checks that the work runs `expected` times.
    fn run_fleet(
        &self,
        clients: usize,
        items: usize,
        duration: Duration,
        expected: usize,
    ) -> Result<Cost> {
        let calls = AtomicUsize::new(0);
        let cpu_before = self.cpu_seconds()?;
        let start = Instant::now();
        let last_item = OnceLock::new();
        let work = || {
            thread::sleep(duration);
            if calls.fetch_add(1, Ordering::Relaxed) + 1 == expected {
                last_item.get_or_init(|| start.elapsed());
            }
        };
        let seconds = seconds(|| in_parallel(clients, || run_batch(self.url(), items, work)))?;
        let cpu = self.cpu_seconds()? - cpu_before;
        assert_eq!(calls.into_inner(), expected);
        Ok(Cost {
            seconds,
            last_item: last_item.into_inner().ok_or("the work never ran")?,
            cpu_per_item: cpu / expected as f64,
        })
    }

    fn cpu_seconds(&self) -> Result<f64> {
        let mut connection = connect(&self.server.url())?;
        let info: redis::InfoDict = redis::cmd("INFO").arg("cpu").query(&mut connection)?;
        let field = |name| info.get::<f64>(name).ok_or("INFO reports no CPU time");
        Ok(field("used_cpu_sys")? + field("used_cpu_user")?)
    }
}

struct Cost {
    seconds: f64,
    /// When the work on the last item ended. The rest is mostly each client's final check.
    last_item: Duration,
    /// The server's, in seconds.
    cpu_per_item: f64,
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:.2} s (last item at {:.2} s), {:.0} µs of CPU per item",
            self.seconds,
            self.last_item.as_secs_f64(),
            self.cpu_per_item * 1e6
        )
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
