//! Failure drill: the primary fails before it replicates a lock, which then has two holders. Each
//! tries to sell six of ten items, and a conditional update prevents overselling. The first holder
//! detects the loss, and fencing rejects its stale write.
//!
//! ```text
//! cargo run -p leasehold-examples --features rusqlite --bin drill_failover
//! ```

mod database;

use std::time::Duration;

use database::{Database, Result};
use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, ErrorKind, Lease, redis};

const TTL: Duration = Duration::from_secs(2);

/// The lock reduces contention; the `WHERE` clause enforces the invariant.
fn sell_six(db: &Database) -> Result<bool> {
    db.write("UPDATE drill_stock SET quantity = quantity - 6 WHERE quantity >= 6")
}

/// Writes the row, unless a later holder has already done so.
fn fenced_write(db: &Database, lease: &Lease) -> Result<bool> {
    let token = lease.fencing_token();
    let sql = format!("UPDATE drill_stock SET token = {token} WHERE token <= {token}");
    db.write(&sql)
}

/// Starts a primary and a replica, and waits until they are in sync.
fn start_servers() -> Result<(Server, Server)> {
    let primary = Server::start_with(["--repl-diskless-sync-delay", "0"])?;
    let replica = Server::start_with(["--replicaof", "127.0.0.1", &primary.port().to_string()])?;
    let mut probe = redis::pipe();
    probe.set("probe", 1).ignore().cmd("WAIT").arg(&[1, 100]);
    let mut admin = redis::Client::open(primary.url())?;
    for _ in 0..200 {
        if probe.query::<(u32,)>(&mut admin)? == (1,) {
            return Ok((primary, replica));
        }
    }
    Err("timed out waiting for replication".into())
}

fn send(server: &Server, command: &str, args: &[&str]) -> Result<()> {
    let mut admin = redis::Client::open(server.url())?;
    Ok(redis::cmd(command).arg(args).exec(&mut admin)?)
}

fn drill(db: &Database) -> Result<()> {
    db.recreate_table("drill_stock", "quantity INTEGER, token BIGINT")?;
    db.write("INSERT INTO drill_stock VALUES (10, 0)")?;
    let (primary, replica) = start_servers()?;
    let builder = |server: &Server| Client::builder().url(server.url()).ttl(TTL);

    // Cut the replication link, so that the replica cannot catch up when it resumes.
    replica.pause()?;
    send(&primary, "CLIENT", &["KILL", "TYPE", "replica"])?;

    // A client that requires replica acknowledgment refuses the unreplicated lock.
    let strict = builder(&primary).min_replicas(1).build()?;
    let error = strict.mutex("stock").try_lock().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Replication);
    println!("with min_replicas(1): {error}");

    let first = builder(&primary).build()?.mutex("stock").lock()?;
    primary.kill()?;
    replica.resume()?;
    send(&replica, "REPLICAOF", &["NO", "ONE"])?;
    let second = builder(&replica).build()?.mutex("stock").try_lock()?;
    println!("without it, the old and the new primary each granted the lock");

    assert_eq!([sell_six(db)?, sell_six(db)?], [true, false]);
    assert_eq!(db.query("SELECT quantity FROM drill_stock")?, Some(4));
    println!("both holders tried to sell six of ten items, and only one succeeded");

    assert!(fenced_write(db, second.lease())?);
    assert!(!fenced_write(db, first.lease())?);
    println!("the database rejected the first holder's stale write");

    let _ = first.lease().ended().recv_timeout(2 * TTL);
    let error = first.check().expect_err("the loss went undetected");
    println!("first holder: {error}");
    Ok(())
}

fn main() -> Result<()> {
    database::for_each(drill)
}
