//! `leasehold run` and `leasehold once`: run a command while holding a lock.
//!
//! Each step of [`run`] has a module of the same name.

mod acquire;
mod conclude;
mod prepare;
mod supervise;

mod exit;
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
/// While the command runs, the library renews the lease. If the lock is lost anyway, or if the
/// command times out, the command is stopped, and the exit code says so. Otherwise, the exit code
/// is the command's own. A lock that stays busy is an error.
pub(super) fn run(connection: &ConnectionArgs, plan: &Plan) -> Result<u8> {
    // The reaper is a helper process that starts the command, and kills it if this process dies.
    let (reaper, runner) = Runner::prepare(connection, plan)?;
    let Some(guard) = runner.acquire()? else {
        // This is `once`, and its command has already succeeded.
        return Ok(0);
    };
    // There is no `?` here, because `conclude` also handles a command that failed to start.
    let outcome = runner.supervise(reaper, &guard);
    runner.conclude(guard, outcome)
}
