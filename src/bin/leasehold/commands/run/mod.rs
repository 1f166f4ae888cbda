//! `leasehold run` and `leasehold once`: run a command while holding a lock.
//!
//! Each step of [`run`] has a module of the same name.

mod acquire;
mod conclude;
mod prepare;
mod supervise;

mod guard;
mod progress;
mod release;
mod self_deadlock;
mod skipped;

use crate::args::plan::Plan;
use crate::connection::ConnectionArgs;
use crate::failure::Result;
use prepare::Runner;

/// Waits for the lock, runs the user's command, and releases the lock.
///
/// Returns the command's exit code, unless it timed out or the lock was lost.
pub(super) fn run(connection: &ConnectionArgs, plan: &Plan) -> Result<u8> {
    // The reaper is a helper process that starts the command, and kills it if this process dies.
    // Dropping its handle waits for it to exit, so on an early return, `runner` must be dropped
    // first. Bindings are dropped from right to left.
    let (reaper, runner) = Runner::prepare(connection, plan)?;
    let Some(guard) = runner.acquire()? else {
        // The job has already succeeded, so there is nothing to run.
        return Ok(0);
    };
    // Even if the command could not start, the lock has to be released in the right way.
    let outcome = runner.supervise(reaper, &guard);
    runner.conclude(guard, outcome)
}
