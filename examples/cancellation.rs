//! Cancels a blocked `lock` call from another thread, as a program would during shutdown.
//!
//! ```text
//! cargo run --example cancellation
//! ```

use std::thread;
use std::time::Duration;

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{CancellationToken, Client, ErrorKind, Result, Wait};

fn process_order(client: &Client, shutdown: &CancellationToken) -> Result<()> {
    let wait = Wait::default().cancelled_by(shutdown);
    let guard = client.mutex("lock:order:12345").lock_with(wait)?;
    ship_order();
    guard.unlock()
}

fn ship_order() {
    println!("shipping the order");
}

fn main() -> Result<()> {
    let server = Server::start()?;
    let mutex = Client::open(server.url())?.mutex("lock:order:12345");
    let guard = mutex.lock()?;

    let shutdown = CancellationToken::new();
    let client = Client::open(server.url())?;
    let token = shutdown.clone();
    let worker = thread::spawn(move || process_order(&client, &token));
    while mutex.inspect()?.waiter_count == 0 && !worker.is_finished() {
        thread::sleep(Duration::from_millis(10));
    }

    shutdown.cancel(); // Idempotent, and callable from any thread.
    let error = worker.join().unwrap().unwrap_err();
    println!("the worker stopped: {error}");
    assert_eq!(error.kind(), ErrorKind::Cancelled);

    // The worker has left the queue, and the holder is unaffected.
    assert_eq!(mutex.inspect()?.waiter_count, 0);
    guard.unlock()
}
