//! Deducts stock in Redis with fenced transactions.
//!
//! ```text
//! cargo run --example stock_redis
//! ```

use std::thread;

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, ErrorKind, Result, redis};

/// The hash tag puts the lock in the same cluster slot as the key `stock`.
const LOCK: &str = "lock:{stock}";

/// Sells one item, or returns `false` if it is sold out. Safe to retry with the same `order`, even
/// after a lost reply. Never retry an `ErrorKind::Command`, because the sale may be half done.
fn sell(client: &Client, order: u32) -> Result<bool> {
    let guard = client.mutex(LOCK).lock()?;
    let mut read = redis::pipe();
    read.get("stock").sismember("{stock}:orders", order);
    let (stock, is_duplicate): (u32, bool) = guard.transaction(&read)?;
    if is_duplicate || stock == 0 {
        return Ok(is_duplicate);
    }
    let mut write = redis::pipe();
    write.set("stock", stock - 1).sadd("{stock}:orders", order);
    let () = guard.transaction(&write)?;
    Ok(true)
}

fn main() -> Result<()> {
    let server = Server::start()?;
    let mutex = Client::open(server.url())?.mutex(LOCK);
    let stale = mutex.lock()?;
    let () = stale.transaction(redis::pipe().set("stock", 5))?;
    // Simulates a holder that stalls past its TTL, and has yet to notice.
    server.client().mutex(LOCK).force_unlock()?;

    let mut buyers = Vec::new();
    for order in 0..8 {
        let client = Client::open(server.url())?;
        buyers.push(thread::spawn(move || sell(&client, order)));
    }
    let mut sold = 0;
    for buyer in buyers {
        sold += u32::from(buyer.join().unwrap()?);
    }
    assert_eq!(sold, 5);

    let late_write = stale.transaction::<()>(redis::pipe().set("stock", 4));
    assert_eq!(late_write.unwrap_err().kind(), ErrorKind::Lost);
    assert!(!sell(&Client::open(server.url())?, 8)?);
    println!("sold {sold} items, and rejected the stale holder's write");
    Ok(())
}
