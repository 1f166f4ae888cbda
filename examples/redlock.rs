//! Keeps a mutex on three independent servers, and continues to lock after one of them has crashed.
//!
//! ```text
//! cargo run --example redlock
//! ```

use leasehold::Client;
use leasehold::testing::Server; // Requires the `testing` feature.

fn main() -> leasehold::Result<()> {
    let nodes = [Server::start()?, Server::start()?, Server::start()?];
    let client = Client::builder()
        .redlock(nodes.iter().map(Server::url))
        .build()?;

    // New nodes refuse locks at first, in case they have restarted and forgotten one. In
    // production, end this quarantine once, when you provision them, and never at startup.
    client.end_quarantine()?;

    let mutex = client.mutex("settlement");
    let guard = mutex.lock()?;
    println!("locked with all three nodes up");
    guard.unlock()?;

    nodes[0].kill()?;
    let guard = mutex.lock()?;
    println!("locked with two of the three nodes up");
    guard.unlock()?;

    nodes[1].kill()?;
    let error = mutex.try_lock().expect_err("one node is not a majority");
    println!("{error}");
    Ok(())
}
