//! A tour of the primitives other than `Mutex`.
//!
//! ```text
//! cargo run --example primitives
//! ```

use std::thread;
use std::time::Duration;

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, ErrorKind, Result};

fn main() -> Result<()> {
    let server = Server::start()?;
    let client = Client::open(server.url())?;
    reentrant_mutex(&client)?;
    fair_mutex(&client)?;
    rw_lock(&client)?;
    semaphore(&client)?;
    multi_mutex(&client)
}

/// The thread that holds the lock can acquire it again.
fn reentrant_mutex(client: &Client) -> Result<()> {
    let account = client.reentrant_mutex("lock:account:7");
    let outer = account.lock()?;
    let inner = account.lock()?; // No round trip.
    assert_eq!(inner.fencing_token(), outer.fencing_token());
    println!("ReentrantMutex: recursion depth {}", outer.depth());
    inner.unlock()?;
    outer.unlock()
}

/// Waiters acquire the lock in FIFO order.
fn fair_mutex(client: &Client) -> Result<()> {
    let printer = client.fair_mutex("printer");
    let guard = printer.lock()?;
    thread::scope(|scope| {
        let mut jobs = Vec::new();
        for job in 1..=3 {
            let printer = &printer;
            jobs.push(scope.spawn(move || {
                let guard = printer.lock()?;
                println!("FairMutex: printing job {job}");
                guard.unlock()
            }));
            // Let this job join the queue before the next one starts.
            while printer.inspect()?.waiter_count < job {
                thread::sleep(Duration::from_millis(1));
            }
        }
        guard.unlock()?;
        jobs.into_iter().try_for_each(|job| job.join().unwrap())
    })
}

/// Allows concurrent readers or a single writer.
fn rw_lock(client: &Client) -> Result<()> {
    let prices = client.rw_lock("prices");
    let read = || {
        let reader = prices.read()?;
        println!("RwLock: reading");
        thread::sleep(Duration::from_millis(100)); // The other reader does not wait for this one.
        reader.unlock()
    };
    thread::scope(|scope| {
        let readers = [scope.spawn(read), scope.spawn(read)];
        readers
            .into_iter()
            .try_for_each(|reader| reader.join().unwrap())
    })?;
    let writer = prices.write()?;
    println!("RwLock: writing with token {}", writer.fencing_token());
    let reader = writer.downgrade()?; // Atomic: no other writer can intervene.
    reader.unlock()
}

/// Limits concurrency to three across all hosts.
fn semaphore(client: &Client) -> Result<()> {
    let uploads = client.semaphore("uploads", 3);
    let two = uploads.acquire_many(2)?;
    let one = uploads.acquire()?;
    let error = uploads.try_acquire().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
    println!("Semaphore: {} permits left", uploads.available_permits()?);
    one.release()?;
    two.release()
}

/// Acquires locks in sorted order, so that transfers in opposite directions cannot deadlock.
fn multi_mutex(client: &Client) -> Result<()> {
    let accounts = client.multi_mutex(["lock:account:7", "lock:account:3"]);
    let guard = accounts.lock()?;
    for lease in guard.leases() {
        let name = lease.name();
        let token = lease.fencing_token();
        println!("MultiMutex: locked {name} with token {token}");
    }
    guard.unlock()
}
