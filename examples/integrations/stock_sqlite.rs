//! Deducts stock in SQLite, using fencing tokens to reject a stale holder's write.
//!
//! ```text
//! cargo run -p leasehold-examples --features rusqlite --bin stock_sqlite
//! ```

use std::time::Duration;

use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, Lease, LockOptions};
use rusqlite::{Connection, OptionalExtension};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Reads the quantity and stores the fencing token, which blocks all earlier holders' writes.
fn claim(db: &Connection, lease: &Lease, item: &str) -> Result<u32> {
    let sql = "UPDATE stock SET token = ?1 WHERE item = ?2 AND token <= ?1 RETURNING qty";
    let token = i64::try_from(lease.fencing_token().get())?;
    let qty = db.query_row(sql, (token, item), |row| row.get(0));
    Ok(qty.optional()?.ok_or("unknown item or stale token")?)
}

/// Writes the quantity, unless a later holder has claimed the row.
fn write(db: &Connection, lease: &Lease, item: &str, qty: u32) -> Result<()> {
    let sql = "UPDATE stock SET qty = ?3 WHERE item = ?2 AND token = ?1";
    let token = i64::try_from(lease.fencing_token().get())?;
    if db.execute(sql, (token, item, qty))? == 0 {
        lease.report_stale_write();
        return Err("stale token".into());
    }
    Ok(())
}

/// Sells one item, or returns `false` if it is sold out.
fn sell(db: &Connection, lease: &Lease, item: &str) -> Result<bool> {
    let qty = claim(db, lease, item)?;
    if qty > 0 {
        write(db, lease, item, qty - 1)?;
    }
    Ok(qty > 0)
}

fn main() -> Result<()> {
    let server = Server::start()?;
    let client = Client::open(server.url())?;
    let db = Connection::open_in_memory()?;
    db.execute_batch(
        "CREATE TABLE stock (item TEXT PRIMARY KEY, qty INTEGER NOT NULL, token BIGINT NOT NULL);
         INSERT INTO stock VALUES ('tea', 5, 0);",
    )?;

    // Simulates another process that reads the row and then stalls until its lease expires.
    let mutex = Client::open(server.url())?.mutex("lock:stock:tea");
    let mutex = mutex.with_options(LockOptions::new().fixed_lease(Duration::from_secs(1)));
    let stale = mutex.lock()?.into_sendable();
    let stale_qty = claim(&db, stale.lease(), "tea")?;

    let guard = client.mutex("lock:stock:tea").lock()?;
    for _ in 0..5 {
        assert!(sell(&db, guard.lease(), "tea")?);
    }
    // Without fencing, this would put four sold items back in stock.
    assert!(write(&db, stale.lease(), "tea", stale_qty - 1).is_err());
    assert!(!sell(&db, guard.lease(), "tea")?);
    println!("sold 5 items, and rejected the stale holder's write");
    // Drop the guard: an error from `unlock` would make committed work look failed.
    Ok(())
}
