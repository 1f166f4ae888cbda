//! Detects a wait for a lock that an enclosing `leasehold` holds.
//!
//! That one releases its lock only after its command has exited, so the wait would never end.

use leasehold::Client;

use crate::args::plan::{Mode, Plan};
use crate::failure::{Failure, Result, USAGE};
use crate::locks::inspect_blocker;
use crate::locks::policy::WaitPolicy;
use crate::nested::enclosing_runs;

/// Returns whether the wait could end only after an enclosing run has released its lock.
pub(super) fn wait_would_deadlock(client: &Client, plan: &Plan) -> Result<bool> {
    for name in plan.names() {
        if !is_blocked_by_enclosing_run(client, plan, name)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_blocked_by_enclosing_run(client: &Client, plan: &Plan, name: &str) -> Result<bool> {
    let mut runs = enclosing_runs();
    // The name distinguishes containers that share a host name and PID. Either name may include the
    // namespace.
    runs.retain(|run| run.lock.ends_with(name) || name.ends_with(&run.lock));
    if runs.is_empty() || plan.options.wait_policy() == WaitPolicy::NonBlocking {
        return Ok(false);
    }
    let info = match inspect_blocker(client, plan.kind(), name) {
        Ok(info) => info,
        Err(error) if plan.options.wait_policy() == WaitPolicy::Blocking => {
            return Err(error.into());
        }
        // The timeout bounds an undetected deadlock.
        Err(_) => return Ok(false),
    };
    let held: u32 = info
        .holders
        .iter()
        .filter(|holder| runs.iter().any(|run| run.is(holder)))
        .map(|holder| holder.permits)
        .sum();
    if let Mode::Permits(limit) = plan.mode {
        return Ok(held >= limit);
    }
    // This includes readers: they wait only behind a writer, which waits for the enclosing run.
    Ok(held > 0)
}

pub(super) fn failure(name: &str) -> Failure {
    let message = format!(
        "lock {name:?}: deadlock: held by an enclosing leasehold that waits for this process; \
         remove the inner or the outer lock"
    );
    Failure::new(USAGE, message)
}
