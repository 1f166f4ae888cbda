//! Counts the instructions that the server executes per lock and unlock. Requires Valgrind.
//!
//! Unlike timings, the counts barely depend on machine load. Each result is the difference between
//! a long and a short run, which cancels out the server's startup cost.

use std::error::Error;
use std::fs;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::Client;
use leasehold::testing::Port;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const SHORT_RUN: usize = 200;
const LONG_RUN: usize = 1200;
const CLIENTS: usize = 8;

/// A server running under Callgrind.
struct ProfiledServer {
    process: Child,
    url: String,
    profile: std::path::PathBuf,
}

impl ProfiledServer {
    fn start() -> Result<ProfiledServer> {
        let port = Port::reserve()?.number();
        let profile = std::env::temp_dir().join(format!("leasehold-server-cost-{port}"));
        let process = Command::new("valgrind")
            .args(["--tool=callgrind", "--quiet"])
            .arg(format!("--callgrind-out-file={}", profile.display()))
            .args(["redis-server", "--save", "", "--hz", "1", "--port"])
            .args([&port.to_string(), "--bind", "127.0.0.1"])
            .stdout(Stdio::null())
            .spawn()
            .map_err(|e| format!("failed to run valgrind: {e}"))?;
        let url = format!("redis://127.0.0.1:{port}/");
        let start = Instant::now();
        while Client::open(&url)?.ping().is_err() {
            if start.elapsed() > Duration::from_secs(60) {
                return Err("redis-server did not start within 60s".into());
            }
            thread::sleep(Duration::from_millis(50));
        }
        Ok(ProfiledServer {
            process,
            url,
            profile,
        })
    }

    fn connection(&self) -> Result<redis::Connection> {
        Ok(redis::Client::open(&*self.url)?.get_connection()?)
    }

    fn client(&self) -> Result<Client> {
        let client = Client::builder().url(&self.url);
        let client = client.io_timeout(Duration::from_secs(10));
        Ok(client.ttl(Duration::from_secs(60)).build()?)
    }

    /// Shuts down the server and returns its instruction count.
    fn shutdown(mut self) -> Result<u64> {
        // The server closes the connection without a reply.
        let _ = redis::cmd("SHUTDOWN")
            .arg("NOSAVE")
            .exec(&mut self.connection()?);
        self.process.wait()?;
        let text = fs::read_to_string(&self.profile)?;
        fs::remove_file(&self.profile)?;
        let total = text.lines().find_map(|line| line.strip_prefix("totals: "));
        Ok(total.ok_or("missing instruction count")?.trim().parse()?)
    }
}

/// Prints the marginal cost of one acquisition in `work`.
fn measure(name: &str, work: impl Fn(&ProfiledServer, usize) -> Result<()>) -> Result<()> {
    let total = |locks: usize| {
        let server = ProfiledServer::start()?;
        work(&server, locks)?;
        server.shutdown()
    };
    let per_lock =
        (total(LONG_RUN)?.saturating_sub(total(SHORT_RUN)?)) / (LONG_RUN - SHORT_RUN) as u64;
    println!("{name:<42} {per_lock:>9} instructions");
    Ok(())
}

/// Eight clients contend for one lock, with `waiters` simulated waiters queued behind them.
fn contended(server: &ProfiledServer, locks: usize, waiters: usize) -> Result<()> {
    let mut connection = server.connection()?;
    for waiter in 0..waiters {
        let owner = format!("waiter-{waiter}");
        let (arrival, last_poll) = (1e15 + waiter as f64, 1e15);
        let mut pipe = redis::pipe();
        pipe.zadd("{contended}:lh:queue", &owner, arrival);
        pipe.hset(
            "{contended}:lh:waiters",
            &owner,
            format!("polled={last_poll} channel=nobody"),
        );
        pipe.exec(&mut connection)?;
    }
    let clients: Vec<Client> = (0..CLIENTS)
        .map(|_| server.client())
        .collect::<Result<_>>()?;
    // The clients must finish together. A straggler would hand the lock to a simulated waiter on
    // every release, and then wait for that reservation to expire.
    let started = AtomicUsize::new(0);
    thread::scope(|scope| {
        let work = |client: &Client| -> Result<()> {
            let mutex = client.fair_mutex("contended");
            while started.fetch_add(1, Ordering::Relaxed) < locks {
                mutex.lock()?.unlock()?;
            }
            Ok(())
        };
        let threads: Vec<_> = clients
            .iter()
            .map(|c| scope.spawn(move || work(c)))
            .collect();
        let mut results = threads
            .into_iter()
            .map(|t| t.join().map_err(|_| "a client thread panicked")?);
        results.try_for_each(|result| result)
    })
}

fn uncontended(
    lock: impl Fn(&Client) -> leasehold::Result<()>,
) -> impl Fn(&ProfiledServer, usize) -> Result<()> {
    move |server, locks| {
        let client = server.client()?;
        Ok((0..locks).try_for_each(|_| lock(&client))?)
    }
}

fn main() -> Result<()> {
    measure("SET NX PX and compare-and-delete", |server, locks| {
        let mut connection = server.connection()?;
        let delete = redis::Script::new(
            "if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('DEL',KEYS[1]) end",
        );
        for _ in 0..locks {
            let mut set = redis::cmd("SET");
            set.arg("a").arg("owner").arg("NX").arg("PX").arg(30_000);
            set.exec(&mut connection)?;
            delete.key("a").arg("owner").invoke::<()>(&mut connection)?;
        }
        Ok(())
    })?;
    measure(
        "Mutex",
        uncontended(|client| client.mutex("a").lock()?.unlock()),
    )?;
    measure(
        "Semaphore",
        uncontended(|client| client.semaphore("a", 5).acquire()?.release()),
    )?;
    measure(
        "RwLock, reader",
        uncontended(|client| client.rw_lock("a").read()?.unlock()),
    )?;
    measure(
        "RwLock, writer",
        uncontended(|client| client.rw_lock("a").write()?.unlock()),
    )?;
    for waiters in [0, 100, 500, 10_000] {
        let name = format!("FairMutex, 8 clients, {waiters} more waiters");
        measure(&name, |server, locks| contended(server, locks, waiters))?;
    }
    Ok(())
}
