//! Shares three devices among five workers. A semaphore admits three workers in FIFO order, and a
//! mutex per device assigns one to each.
//!
//! ```text
//! cargo run --example resource_pool
//! ```

use std::thread;
use std::time::Duration;

use leasehold::guard::{MutexGuard, SemaphorePermit};
use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{BusyAsNone, Client, Result};

const DEVICES: u32 = 3;

/// Blocks until a device is available.
fn acquire_device(client: &Client) -> Result<(u32, SemaphorePermit, MutexGuard)> {
    let permit = client.semaphore("devices", DEVICES).acquire()?;
    loop {
        for device in 0..DEVICES {
            let mutex = client.mutex(format!("device:{device}"));
            if let Some(guard) = mutex.try_lock().busy_as_none()? {
                return Ok((device, permit, guard));
            }
        }
        thread::sleep(Duration::from_millis(100)); // A crashed worker's lease has yet to expire.
    }
}

fn work(worker: u32, client: &Client) -> Result<()> {
    for _ in 0..4 {
        let (device, _permit, guard) = acquire_device(client)?;
        guard.check()?; // Check before each step: a device cannot verify fencing tokens.
        println!("worker {worker} is using device {device}");
        thread::sleep(Duration::from_millis(20));
        guard.unlock()?; // Fails if the lock was lost while the device was in use.
    }
    Ok(())
}

fn main() -> Result<()> {
    let server = Server::start()?;
    let mut workers = Vec::new();
    for worker in 1..=5 {
        let client = Client::open(&server.url())?;
        workers.push(thread::spawn(move || work(worker, &client)));
    }
    for worker in workers {
        worker.join().unwrap()?;
    }
    Ok(())
}
