//! Failure drill: a process is paused for longer than its TTL, and another acquires the lock. When
//! the first resumes, the database rejects its stale write and the client's metrics record it.
//!
//! ```text
//! cargo run -p leasehold-examples --features rusqlite --bin drill_pause
//! ```

mod database;

use std::env;
use std::io::{self, BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use database::{Database, Result};
use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, Lease};

const TTL: Duration = Duration::from_secs(1);

/// Writes the row, unless a later holder has already done so.
fn fenced_write(db: &Database, lease: &Lease) -> Result<bool> {
    let token = lease.fencing_token();
    let sql = format!("UPDATE drill_result SET token = {token} WHERE token <= {token}");
    let is_accepted = db.write(&sql)?;
    if !is_accepted {
        lease.report_stale_write();
    }
    Ok(is_accepted)
}

/// Runs in the child process, which is paused between acquiring the lock and writing.
fn paused_holder(url: &str, db: &Database) -> Result<()> {
    let client = Client::builder().url(url).ttl(TTL).build()?;
    let guard = client.mutex("settlement").lock()?;
    println!("{}", guard.fencing_token());
    io::read_to_string(io::stdin())?; // Blocks until the parent closes the pipe.
    assert!(!fenced_write(db, guard.lease())?);
    assert_eq!(client.metrics().stale_writes_rejected, 1);
    assert!(guard.unlock().is_err_and(|error| error.is_lost()));
    Ok(())
}

fn signal(child: &Child, name: &str) -> Result<()> {
    // Every shell has `kill` built in, but not every system has it as a program.
    let kill = format!("kill {name} {}", child.id());
    assert!(Command::new("sh").args(["-c", &kill]).status()?.success());
    Ok(())
}

fn drill(db: &Database) -> Result<()> {
    db.recreate_table("drill_result", "token BIGINT")?;
    db.write("INSERT INTO drill_result VALUES (0)")?;
    let server = Server::start()?;
    let mutex = Client::open(server.url())?.mutex("settlement");

    let mut child = Command::new(env::current_exe()?)
        .args([&server.url(), &db.0])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let token = lines.next().ok_or("the child exited early")??;

    signal(&child, "-STOP")?;
    println!("paused the holder of token {token}");
    let result = mutex.try_lock_for(30 * TTL); // Succeeds when the child's lease expires.
    signal(&child, "-CONT")?;
    let guard = result?;
    assert!(fenced_write(db, guard.lease())?);
    println!("a second holder wrote with token {}", guard.fencing_token());

    drop(child.stdin.take());
    assert!(child.wait()?.success());
    println!("the first holder resumed, and its stale write was rejected and counted");
    Ok(())
}

fn main() -> Result<()> {
    match &env::args().collect::<Vec<_>>()[..] {
        [_, url, db] => paused_holder(url, &Database(db.clone())),
        _ => database::for_each(drill),
    }
}
