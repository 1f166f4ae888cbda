//! Shares three devices among five workers. Each worker locks whichever device is available, or
//! waits until one is.
//!
//! ```text
//! cargo run --example resource_pool
//! ```

use std::thread;
use std::time::Duration;

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, Result};

fn work(worker: u32, client: &Client) -> Result<()> {
    let devices = client.multi_mutex(["device:0", "device:1", "device:2"]);
    for _ in 0..4 {
        let guard = devices.lock_any()?; // Blocks until a device is available.
        guard.check()?; // Check before each step: a device cannot verify fencing tokens.
        println!("worker {worker} is using {}", guard.name());
        thread::sleep(Duration::from_millis(20));
        guard.unlock()?; // Fails if the lock was lost while the device was in use.
    }
    Ok(())
}

fn main() -> Result<()> {
    let server = Server::start()?;
    let mut workers = Vec::new();
    for worker in 1..=5 {
        let client = Client::open(server.url())?;
        workers.push(thread::spawn(move || work(worker, &client)));
    }
    for worker in workers {
        worker.join().unwrap()?;
    }
    Ok(())
}
