//! Measures the uncontended latency of each primitive.
//!
//! Every operation alternates with a baseline of `SET NX PX` and a compare-and-delete script, so
//! the ratios are less sensitive to machine load than the absolute times.

use std::time::Instant;

use leasehold::testing::Server;

const COMPARE_AND_DELETE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end";
const OWNER: &str = "6f1c9a2e1c514a1d9a537d1ff2a0c111";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let quick = std::env::args().any(|arg| arg == "--quick");
    let iterations = if quick { 200 } else { 20_000 };
    let server = Server::start()?;
    let mut connection = redis::Client::open(server.url())?.get_connection()?;
    let mut acquire = redis::cmd("SET");
    acquire.arg(&["baseline", OWNER, "NX", "PX", "30000"]);
    let release = redis::Script::new(COMPARE_AND_DELETE);

    let client = server.client();
    let mutex = client.mutex("mutex");
    let fair = client.fair_mutex("fair");
    let reentrant = client.reentrant_mutex("reentrant");
    let recursive = client.reentrant_mutex("recursive");
    let _outer = recursive.lock()?;
    let rw_lock = client.rw_lock("rw");
    let semaphore = client.semaphore("semaphore", 5);
    let multi = client.multi_mutex(["a", "b", "c"]);
    let operations: [(&str, &dyn Fn() -> leasehold::Result<()>); 8] = [
        ("Mutex", &|| mutex.lock()?.unlock()),
        ("FairMutex", &|| fair.lock()?.unlock()),
        ("ReentrantMutex", &|| reentrant.lock()?.unlock()),
        ("ReentrantMutex, recursive", &|| recursive.lock()?.unlock()),
        ("RwLock, read", &|| rw_lock.read()?.unlock()),
        ("RwLock, write", &|| rw_lock.write()?.unlock()),
        ("Semaphore", &|| semaphore.acquire()?.release()),
        ("MultiMutex, 3 names", &|| multi.lock()?.unlock()),
    ];

    for (name, operation) in operations {
        let (mut baseline, mut latency) = (Vec::new(), Vec::new());
        for _ in 0..iterations {
            let start = Instant::now();
            acquire.exec(&mut connection)?;
            release
                .key("baseline")
                .arg(OWNER)
                .invoke::<()>(&mut connection)?;
            baseline.push(start.elapsed());
            let start = Instant::now();
            operation()?;
            latency.push(start.elapsed());
        }
        let [baseline, latency] = [baseline, latency].map(|mut times| {
            times.sort_unstable();
            times[times.len() / 2].as_secs_f64() * 1e6
        });
        let ratio = latency / baseline;
        println!("{name:26} {latency:6.1} µs, baseline {baseline:6.1} µs, ratio {ratio:.2}");
    }
    Ok(())
}
