//! Scenarios in which many workers call an operation in a loop.

use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use leasehold::{CancellationToken, Client, LockOptions};

use crate::Result;
use crate::meter::{Calls, Meter};

/// Long enough for every waiter to have polled once.
const WARM_UP: Duration = Duration::from_millis(1500);
const WINDOW: Duration = Duration::from_secs(2);
const WORK: Duration = Duration::from_millis(20);
/// The number of processes among which a scenario spreads its workers, unless it is about that.
const CLIENTS: u32 = 10;

type Operation = fn(&Client) -> leasehold::Result<()>;

const CONTENDED: [(&str, Operation); 5] = [
    ("Mutex::lock", |client| client.mutex("a").lock()?.unlock()),
    ("FairMutex::lock", |client| {
        client.fair_mutex("a").lock()?.unlock()
    }),
    ("read, then write", |client| {
        client.rw_lock("a").read()?.unlock()?;
        client.rw_lock("a").write()?.unlock()
    }),
    ("Semaphore::acquire", |client| {
        client.semaphore("a", 2).acquire()?.release()
    }),
    ("SharedValue::update", |client| {
        let value = client.shared_value::<u64>("value");
        value.update(|count| *count += 1)
    }),
];

/// `size` threads of one process contend for a lock.
pub(crate) fn threads(meter: &mut Meter, size: u32) -> Result {
    for (name, operation) in CONTENDED {
        crowd(meter, name, 1, size, operation)?;
    }
    Ok(())
}

/// `size` processes contend for a lock.
pub(crate) fn hosts(meter: &mut Meter, size: u32) -> Result {
    for (name, operation) in CONTENDED {
        crowd(meter, name, size, size, operation)?;
    }
    Ok(())
}

/// `size` workers poll in the queue of a lock that changes hands 50 times a second.
pub(crate) fn queue(meter: &mut Meter, size: u32) -> Result {
    crowd(meter, "FairMutex::lock", CLIENTS, size, |client| {
        let guard = client.fair_mutex("a").lock()?;
        thread::sleep(WORK);
        guard.unlock()
    })
}

/// `size` workers share a limit of 100 calls a second.
pub(crate) fn rate_limit(meter: &mut Meter, size: u32) -> Result {
    crowd(meter, "acquire", CLIENTS, size, |client| {
        let options = LockOptions::new().hold_at_least(Duration::from_secs(1));
        let limit = client.semaphore("api", 100).with_options(options);
        limit.acquire()?.release()
    })
}

/// `size` workers share eight resources.
pub(crate) fn lock_any(meter: &mut Meter, size: u32) -> Result {
    crowd(meter, "lock_any", CLIENTS, size, |client| {
        let gpus = client.multi_mutex((0..8).map(|gpu| format!("gpu:{gpu}")));
        let guard = gpus.lock_any()?;
        thread::sleep(WORK);
        guard.unlock()
    })
}

fn crowd(meter: &mut Meter, name: &str, clients: u32, workers: u32, call: Operation) -> Result {
    if !meter.is_selected(name) {
        return Ok(());
    }
    let stop = CancellationToken::new();
    let builder = || Client::builder().url(meter.server.url());
    let clients = (0..clients).map(|_| builder().cancelled_by(&stop).build());
    let clients = clients.collect::<leasehold::Result<Vec<_>>>()?;
    let total = AtomicU32::new(0);
    let failed = AtomicU32::new(0);

    thread::scope(|scope| {
        for client in clients.iter().cycle().take(workers as usize) {
            scope.spawn(|| {
                while !stop.is_cancelled() {
                    if call(client).is_err() {
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                    total.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        thread::sleep(WARM_UP);
        let result = meter.measure(name, || {
            total.store(0, Ordering::Relaxed);
            thread::sleep(WINDOW);
            Calls {
                total: total.load(Ordering::Relaxed),
                failed: failed.load(Ordering::Relaxed),
            }
        });
        stop.cancel();
        result
    })?;
    for client in clients {
        client.flush(Duration::from_secs(10));
    }
    Ok(())
}
