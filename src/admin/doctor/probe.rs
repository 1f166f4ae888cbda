//! Tries out locking and `WATCH`, which no setting can vouch for.

use std::sync::Arc;

use super::finding::{Finding, Severity};
use crate::error::{Error, Result};
use crate::protocol::{Keys, LockKind, MutexSpec, PROBE_NAME};
use crate::raw::{ClientHandle, Queueing, RawLock};
use crate::transport::Node;
use crate::util::random;
use crate::wait::Wait;

/// Enough to find a name for a node that has only one of a cluster's 16,384 slots.
const MAX_PROBE_NAMES: u32 = 1_000_000;

/// Makes the check that precedes a client's first fenced write to `node`.
pub(super) fn honors_watch(client: &ClientHandle, node: &Arc<Node>) -> Result<bool> {
    let keys = keys_on(client, node)?;
    Ok(node.honors_watch(&*keys, client.backend.budget())?)
}

/// Returns the keys of a lock that `node` serves. A cluster node accepts only those of its own slots.
pub(super) fn keys_on(client: &ClientHandle, node: &Arc<Node>) -> Result<Arc<Keys>> {
    for number in 0..MAX_PROBE_NAMES {
        let name = format!("{PROBE_NAME}-{number}");
        let keys = RawLock::new(client, &name, LockKind::Mutex).keys()?;
        let serving = client.backend.store.cached_nodes(&keys);
        if serving.iter().any(|other| Arc::ptr_eq(other, node)) {
            return Ok(keys);
        }
    }
    let message = format!("{} no longer serves any slot", node.address());
    Err(Error::unavailable(message).with_hint("run doctor again"))
}

/// Tests the ACL and the server's Lua by acquiring, renewing and releasing a lock.
pub(super) fn probe(client: &ClientHandle) -> Result<(), Finding> {
    let failed = |step: &str, error: Error| {
        Finding::from_error(Severity::Unsafe, &format!("no lock can be {step}"), &error)
    };
    let try_lock = |name: String| {
        let lock = RawLock::new(client, &name, LockKind::Mutex);
        lock.lock(MutexSpec, Queueing::Server, &Wait::immediate())
    };
    // Each name leaves a record for a while, so a fixed one is preferred. That it is held proves
    // nothing: the holder may be another user, or an acquire that failed halfway.
    let result = match try_lock(PROBE_NAME.into()) {
        Err(error) if error.is_busy() => try_lock(format!("{PROBE_NAME}-{}", random::uuid())),
        result => result,
    };
    let guard = result.map_err(|error| failed("acquired", error))?;
    guard
        .lease()
        .renew()
        .map_err(|error| failed("renewed", error))?;
    guard.unlock().map_err(|error| failed("released", error))
}
