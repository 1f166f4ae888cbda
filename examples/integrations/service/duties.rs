//! The work that only one copy of the service does: that of the leader, and the nightly job.

use std::time::{Duration, SystemTime};

use leasehold::crossbeam_channel::select;
use leasehold::{CancellationToken, Client, ErrorKind, LockOptions, Result, Wait};

const HOUR: Duration = Duration::from_secs(3600);
/// How long a leader that hangs or crashes keeps its role. Each round of work must be much shorter.
const TERM: Duration = Duration::from_secs(60);

/// Repeats `task` until the shutdown, so that no error removes this host from a duty for good.
pub(crate) fn keep_running(shutdown: &CancellationToken, task: impl Fn() -> Result<()>) {
    while !shutdown.is_cancelled() {
        if let Err(error) = task()
            && error.kind() != ErrorKind::Cancelled
        {
            eprintln!("{error}");
            shutdown.wait_timeout(Duration::from_secs(1));
        }
    }
}

/// Waits to become the leader, and then works until the shutdown or the loss of the lock.
pub(crate) fn lead(client: &Client, address: &str, shutdown: &CancellationToken) -> Result<()> {
    // A watchdog would also renew the lease of a leader that hangs, so only this loop extends it.
    // Others find the leader's address with `inspect`.
    let options = LockOptions::new().fixed_lease(TERM).label(address);
    let election = client.mutex("leader").with_options(options);
    let guard = election.lock_with(Wait::forever())?;
    while !shutdown.is_cancelled() {
        guard.lease().extend(TERM)?;
        println!("sending reminders"); // Your work goes here. Make it safe to repeat.
        select! {
            recv(shutdown.cancelled()) -> _ => {}
            recv(guard.lease().ended()) -> _ => {}
            default(TERM / 4) => {}
        }
    }
    guard.unlock()
}

/// Runs the latest night's report, unless some host has completed it, and waits for the next night.
pub(crate) fn report_tonight(client: &Client, shutdown: &CancellationToken) -> Result<()> {
    let job = client.job("report").every_with_offset(24 * HOUR, 3 * HOUR); // 03:00 UTC
    let job = job.with_options(LockOptions::new().max_hold(HOUR));
    let next = job.next_occurrence()?.expect("the job has a schedule");
    let result = job.run(|run| {
        println!("building the report"); // Your work goes here. If it fails, another host tries.
        run.check()
    });
    if let Err(error) = result {
        eprintln!("no report from this host: {error}");
    }
    shutdown.wait_timeout(next.duration_since(SystemTime::now()).unwrap_or_default());
    Ok(())
}
