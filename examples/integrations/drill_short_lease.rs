//! Failure drill: two instances run a 2 s job under a 1 s lease.
//!
//! With a fixed lease they overlap: the loss is reported, and a unique constraint rejects the
//! duplicate result. With watchdog renewal, the default, they run one after the other.
//!
//! ```text
//! cargo run -p leasehold-examples --features rusqlite --bin drill_short_lease
//! ```

mod database;

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use database::{Database, Result};
use leasehold::testing::Server; // Requires the `testing` feature.
use leasehold::{Client, LockOptions, Mutex};

const JOB_DURATION: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(1);

struct Run {
    span: Range<Instant>,
    inserted: bool,
    lost_lock: bool,
}

fn settle(mutex: Mutex, db: &Database) -> Result<Run> {
    let guard = mutex.lock()?;
    let start = Instant::now();
    thread::sleep(JOB_DURATION);
    // The primary key guarantees one result per month, even if the lock is lost.
    let inserted = db.write("INSERT INTO drill_months VALUES (7) ON CONFLICT DO NOTHING")?;
    Ok(Run {
        span: start..Instant::now(),
        inserted,
        lost_lock: guard.unlock().is_err(),
    })
}

/// Starts two instances of the job at once, and returns their results in the order they ran.
fn race(db: &Database, configure: fn(Mutex) -> Mutex) -> Result<[Run; 2]> {
    db.recreate_table("drill_months", "month INTEGER PRIMARY KEY")?;
    let server = Server::start()?;
    let instance = || {
        settle(
            configure(Client::open(server.url())?.mutex("lock:month:7")),
            db,
        )
    };
    let [a, b] = thread::scope(|scope| {
        [scope.spawn(instance), scope.spawn(instance)].map(|thread| thread.join().unwrap())
    });
    let mut runs = [a?, b?];
    runs.sort_by_key(|run| run.span.start);
    assert_eq!(runs.iter().filter(|run| run.inserted).count(), 1);
    Ok(runs)
}

fn drill(db: &Database) -> Result<()> {
    let [first, second] = race(db, |mutex| {
        mutex.with_options(LockOptions::new().fixed_lease(TTL))
    })?;
    assert!(second.span.start < first.span.end);
    assert!(first.lost_lock);
    println!("fixed lease: the jobs overlapped, the loss was reported, and one result was stored");

    let [first, second] = race(db, |mutex| mutex.with_ttl(TTL))?;
    assert!(second.span.start >= first.span.end);
    assert!(!first.lost_lock && !second.lost_lock);
    println!("watchdog renewal: the jobs ran one after the other");
    Ok(())
}

fn main() -> Result<()> {
    database::for_each(drill)
}
