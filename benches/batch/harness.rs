//! Runs batches, and measures their time and their cost to the server.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{slice, thread};

use leasehold::testing::Server;
use leasehold::{Batch, Client, Job};

use crate::link::{Link, Relay};
use crate::protocol::Result;

/// The number of threads on each host.
pub(crate) const THREADS: usize = 8;
pub(crate) const WORK: Duration = Duration::from_millis(100);
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(1);

/// A new server, behind the relay.
pub(crate) struct Setup {
    pub(crate) link: Link,
    pub(crate) server: Server,
}

impl Setup {
    pub(crate) fn start(relay: &Arc<Relay>) -> Result<Self> {
        let server = Server::start()?;
        let link = Link::new(Some(relay), slice::from_ref(&server), 1)?;
        Ok(Self { link, server })
    }

    pub(crate) fn url(&self) -> &str {
        &self.link.urls[0]
    }

    /// Runs a batch of `items` on each host, and checks that the work runs `expected` times.
    pub(crate) fn run_fleet(
        &self,
        hosts: usize,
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
        let seconds = seconds(|| in_parallel(hosts, || run_batch(self.url(), items, work)))?;
        let cpu = self.cpu_seconds()? - cpu_before;
        expect_calls(calls, expected)?;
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

pub(crate) struct Cost {
    pub(crate) seconds: f64,
    /// When the work on the last item ended. The rest is mostly each host's final check.
    last_item: Duration,
    /// The server's, in seconds.
    pub(crate) cpu_per_item: f64,
}

impl Cost {
    pub(crate) const COLUMNS: [&str; 4] = [
        "Run",
        "Time (s)",
        "Last item ended (s)",
        "Server CPU per item (µs)",
    ];

    pub(crate) fn row(&self, label: impl Into<String>) -> [String; 4] {
        [
            label.into(),
            format!("{:.2}", self.seconds),
            format!("{:.2}", self.last_item.as_secs_f64()),
            format!("{:.0}", self.cpu_per_item * 1e6),
        ]
    }
}

pub(crate) fn expect_calls(calls: AtomicUsize, expected: usize) -> Result<()> {
    let calls = calls.into_inner();
    if calls != expected {
        return Err(format!("the work ran {calls} times instead of {expected}").into());
    }
    Ok(())
}

pub(crate) fn connect(url: &str) -> Result<redis::Connection> {
    Ok(redis::Client::open(url)?.get_connection()?)
}

pub(crate) fn job(client: &Client, item: usize) -> Job {
    client.job(format!("upload:2026-03-01:{item:06}.csv"))
}

/// Runs a batch on a new client with the default settings.
pub(crate) fn run_batch(url: &str, items: usize, work: impl Fn() + Sync) -> Result<()> {
    let client = Client::open(url)?;
    Batch::new(0..items, |&item| job(&client, item))
        .with_threads(THREADS)
        .run(|_, _| {
            work();
            Ok::<(), !>(())
        })?;
    Ok(())
}

pub(crate) fn in_parallel(threads: usize, f: impl Fn() -> Result<()> + Sync) -> Result<()> {
    thread::scope(|scope| {
        let handles: Vec<_> = (0..threads).map(|_| scope.spawn(&f)).collect();
        for handle in handles {
            handle.join().expect("a thread panicked")?;
        }
        Ok(())
    })
}

pub(crate) fn seconds(f: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    f()?;
    Ok(start.elapsed().as_secs_f64())
}
