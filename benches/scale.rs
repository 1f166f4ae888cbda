//! Measures resource usage with many locks, waiters and names. Fails if a lock is lost or an
//! acquire fails.
//!
//! Pass scenario names to select them, or `--quick` to run at a tenth of the size.

use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use leasehold::testing::Server;
use leasehold::{Client, LockOptions};
use rustix::time::{ClockId, clock_gettime};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
type Scenario = fn(&Server, usize) -> Result<()>;

const SCENARIOS: [(&str, Scenario, usize); 5] = [
    ("held", held, 10_000),
    (
        "waiters",
        |server, n| contend(server, 10, n / 10, 1, 1),
        10_000,
    ),
    (
        "processes",
        |server, n| contend(server, n, 20, 100, 100),
        50,
    ),
    ("idle", idle, 50),
    ("names", names, 200_000),
];

fn main() -> Result<()> {
    let args: Vec<_> = env::args().skip(1).collect();
    if let [flag, url, threads, names, rounds] = &args[..]
        && flag == "--worker"
    {
        return worker(url, threads.parse()?, names.parse()?, rounds.parse()?);
    }
    let quick = args.iter().any(|arg| arg == "--quick");
    let selected: Vec<_> = args
        .iter()
        .map(String::as_str)
        .filter(|arg| !arg.starts_with("--"))
        .collect();
    let known = SCENARIOS.map(|(name, ..)| name);
    if let Some(name) = selected.iter().find(|name| !known.contains(name)) {
        return Err(format!("unknown scenario {name}; expected {}", known.join(", ")).into());
    }
    for (name, scenario, size) in SCENARIOS {
        if selected.is_empty() || selected.contains(&name) {
            scenario(&Server::start()?, if quick { size / 10 } else { size })?;
        }
    }
    Ok(())
}

/// Holds many locks for longer than their TTL.
fn held(server: &Server, locks: usize) -> Result<()> {
    const TTL: Duration = Duration::from_secs(30);
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    let client = Client::builder().url(&server.url()).ttl(TTL).build()?;
    let memory = resident_kib()?;
    let guards = (0..locks).map(|n| client.mutex(format!("held:{n}")).lock());
    let guards = guards.collect::<leasehold::Result<Vec<_>>>()?;
    let (start, cpu) = (Instant::now(), cpu_time()?);
    thread::sleep(TTL + Duration::from_secs(1));
    println!(
        "{locks} held locks: {:.1} KiB and {:.1} renewals per lock, {:.1}% CPU",
        (resident_kib()? - memory) / locks as f64,
        client.metrics().renewals as f64 / locks as f64,
        (cpu_time()? - cpu).div_duration_f64(start.elapsed()) * 100.0,
    );
    match guards
        .iter()
        .filter(|guard| !guard.lease().is_held())
        .count()
    {
        0 => Ok(()),
        lost => Err(format!("{lost} locks were lost").into()),
    }
}

/// Queues every thread of every process on one lock, then times how long they take to finish.
fn contend(
    server: &Server,
    processes: usize,
    threads: usize,
    names: usize,
    rounds: usize,
) -> Result<()> {
    let client = server.client();
    let gate = client.fair_mutex("lock:0").lock()?;
    let mut command = Command::new(env::current_exe()?);
    command.args(["--worker", &server.url()]);
    command.args([threads, names, rounds].map(|n| n.to_string()));
    let children = (0..processes).map(|_| command.spawn());
    let children = children.collect::<std::io::Result<Vec<_>>>()?;
    await_waiters(&client, "lock:0", processes * threads)?;
    let start = Instant::now();
    gate.unlock()?;
    for mut child in children {
        let status = child.wait()?;
        if !status.success() {
            return Err(format!("a worker failed ({status})").into());
        }
    }
    let rate = (processes * threads * rounds) as f64 / start.elapsed().as_secs_f64();
    println!("{processes} processes × {threads} threads on {names} lock(s): {rate:.0} locks/s");
    Ok(())
}

fn worker(url: &str, threads: usize, names: usize, rounds: usize) -> Result<()> {
    let client = Client::open(url)?;
    let run = || {
        let mut index = 0;
        for _ in 0..rounds {
            let mutex = client.fair_mutex(format!("lock:{index}"));
            drop(mutex.lock().expect("failed to acquire"));
            index = fastrand::usize(..names);
        }
    };
    thread::scope(|scope| {
        for _ in 0..threads {
            thread::Builder::new()
                .stack_size(256 << 10)
                .spawn_scoped(scope, run)?;
        }
        Ok(())
    })
}

/// Measures the request rate of blocked threads that share a client.
fn idle(server: &Server, threads: usize) -> Result<()> {
    const WINDOW: Duration = Duration::from_secs(10);
    let (holder, client) = (server.client(), server.client());
    for (name, fair) in [("Mutex", false), ("FairMutex", true)] {
        thread::scope(|scope| -> Result<()> {
            // A fixed lease keeps renewals out of the count.
            let _guard = holder
                .mutex(name)
                .with_options(LockOptions::new().fixed_lease(WINDOW * 30))
                .lock()?;
            for _ in 0..threads {
                scope.spawn(|| {
                    if fair {
                        drop(client.fair_mutex(name).lock().expect("failed to acquire"));
                    } else {
                        drop(client.mutex(name).lock().expect("failed to acquire"));
                    }
                });
            }
            await_waiters(&holder, name, if fair { threads } else { 1 })?;
            let calls = || info(server, "cmdstat_evalsha:calls=");
            let before = calls()?;
            thread::sleep(WINDOW);
            let rate = (calls()? - before) / WINDOW.as_secs_f64();
            println!("{threads} threads waiting for a {name}: {rate:.1} requests/s");
            Ok(())
        })?;
    }
    Ok(())
}

/// Measures the memory that released locks retain.
fn names(server: &Server, names: usize) -> Result<()> {
    let client = server.client();
    client.mutex("warmup").lock()?.unlock()?;
    let (server_memory, client_memory) = (info(server, "used_memory:")?, resident_kib()?);
    for n in 0..names {
        client.mutex(format!("name:{n:06}")).lock()?.unlock()?;
    }
    println!(
        "{names} released locks: {:.0} bytes each on the server, {:+.0} KiB total in the client",
        (info(server, "used_memory:")? - server_memory) / names as f64,
        resident_kib()? - client_memory,
    );
    Ok(())
}

fn await_waiters(client: &Client, name: &str, count: usize) -> Result<()> {
    let start = Instant::now();
    while client.mutex(name).inspect()?.waiter_count < count as u64 {
        if start.elapsed() > Duration::from_secs(120) {
            return Err(format!("timed out waiting for {count} waiters").into());
        }
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn info(server: &Server, prefix: &str) -> Result<f64> {
    let mut client = redis::Client::open(server.url())?;
    let info: String = redis::cmd("INFO").arg("all").query(&mut client)?;
    number_after(&info, prefix)
}

fn resident_kib() -> Result<f64> {
    number_after(&fs::read_to_string("/proc/self/status")?, "VmRSS:")
}

fn number_after(text: &str, prefix: &str) -> Result<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(prefix));
    let number = rest.and_then(|rest| rest.trim().split([' ', ',']).next());
    Ok(number.ok_or(format!("missing {prefix}"))?.parse()?)
}
