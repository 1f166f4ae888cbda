//! Enforces a rate limit of five requests per 500 ms across all processes.
//!
//! ```text
//! cargo run --example rate_limit
//! ```

use std::time::{Duration, Instant};

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, LockOptions};

fn main() -> leasehold::Result<()> {
    let server = Server::start()?;
    let client = Client::open(server.url())?;

    // Each permit stays unavailable for a full period, even if it is released earlier. The margin
    // covers the time from the grant until the request reaches the service.
    let period = Duration::from_millis(500);
    let margin = Duration::from_millis(50);
    let options = LockOptions::new().hold_at_least(period + margin);
    let limiter = client.semaphore("requests", 5).with_options(options);
    let start = Instant::now();
    for request in 1..=15 {
        limiter.acquire()?.release()?;
        println!("request {request} admitted at {:.1?}", start.elapsed());
    }
    assert!(start.elapsed() >= 2 * period);
    Ok(())
}
