//! Failure drill: an operator deletes the key of a held lock. Two holders overlap until the first
//! detects the loss at its next renewal. A conditional update prevents overselling.
//!
//! ```text
//! cargo run -p leasehold-examples --features rusqlite --bin drill_deleted_key
//! ```

mod database;

use std::time::{Duration, Instant};

use database::{Database, Result};
use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, LossReason, redis};

const TTL: Duration = Duration::from_secs(3);

/// The lock reduces contention; the `WHERE` clause enforces the invariant.
fn sell_one(db: &Database) -> Result<bool> {
    db.write("UPDATE drill_stock SET quantity = quantity - 1 WHERE quantity >= 1")
}

fn drill(db: &Database) -> Result<()> {
    db.recreate_table("drill_stock", "quantity INTEGER")?;
    db.write("INSERT INTO drill_stock VALUES (1)")?;
    let server = Server::start()?;
    let connect = || Client::builder().url(server.url()).ttl(TTL).build();

    // An owned guard is exempt from deadlock detection, so this thread can play both holders.
    let first = connect()?.mutex("stock").lock()?.into_sendable();
    let () = connect()?.query(redis::pipe().del("stock"))?;
    let deleted_at = Instant::now();
    let _second = connect()?.mutex("stock").try_lock()?;
    println!("deleted the key, and a second client acquired the lock");

    assert_eq!([sell_one(db)?, sell_one(db)?], [true, false]);
    assert_eq!(db.query("SELECT quantity FROM drill_stock")?, Some(0));
    println!("both tried to sell the last item, and only one succeeded");

    let _ = first.lease().ended().recv_deadline(deleted_at + TTL);
    let error = first.check().expect_err("the deletion went undetected");
    assert_eq!(error.loss_reason(), Some(LossReason::Revoked));
    println!("first holder, after {:.0?}: {error}", deleted_at.elapsed());
    Ok(())
}

fn main() -> Result<()> {
    database::for_each(drill)
}
