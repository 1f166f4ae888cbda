//! Operations for inspecting and repairing locks from the outside.

mod doctor;
mod force_unlock;
mod glob;
mod inspect;
mod list;

pub(crate) use doctor::doctor;
pub use doctor::{Finding, Severity};
pub(crate) use force_unlock::force_unlock;
pub use inspect::{LockInfo, LockState, Permits};
pub(crate) use inspect::{inspect, inspect_set, is_locked, summarize};
pub(crate) use list::{list, scan};
use redis::{FromRedisValue, InfoDict};

use crate::backend::Backend;
use crate::error::{Error, ErrorKind, Result};
use crate::protocol::{self, GetHistory, Inspect, Question, StoredHistory};
use crate::raw::{ClientInner, RawLock};
use crate::transport::{Budget, Bundle, Cause, Failure, Node, PendingReply};

/// How many requests [`pipeline`] sends before it reads their replies.
pub(crate) const PIPELINE_DEPTH: usize = 128;

/// Reads a lock's state. Unlike [`inspect()`], this fails if one of its keys holds other data.
pub(crate) fn snapshot(lock: &RawLock, question: Question) -> Result<protocol::Snapshot> {
    let backend = &lock.client.backend;
    let inspect = Inspect::new(lock.keys()?, question);
    loop {
        let snapshot = backend
            .store
            .inspect(&inspect, backend.budget())
            .map_err(|failure| failure.error.about(lock.subject()))?;
        if !snapshot.is_unanswered {
            return Ok(snapshot);
        }
    }
}

/// Reads a job's completion and its attempts.
pub(crate) fn stored_history(lock: &RawLock) -> Result<StoredHistory> {
    let backend = &lock.client.backend;
    let keys = lock.keys()?;
    backend
        .primaries()
        .and_then(|primaries| primaries.execute(&GetHistory { keys }, backend.budget()))
        .map_err(|failure| failure.error.about(lock.subject()))
}

/// Sends a request for each item, and yields the replies in order.
///
/// The requests are pipelined in batches, so that their round trips overlap. A batch is sent only
/// when the previous one has been consumed, so a caller can stop at the first error.
pub(crate) fn pipeline<'a, T, R>(
    backend: &'a Backend,
    items: &'a [T],
    begin: impl Fn(&'a T, Budget, &mut Bundle) -> PendingReply<'a, R>,
) -> impl Iterator<Item = Result<R, Failure>> {
    items.chunks(PIPELINE_DEPTH).flat_map(move |batch| {
        let budget = backend.budget();
        let replies = Bundle::begin_all(batch, |item, bundle| begin(item, budget, bundle));
        replies
            .into_iter()
            .map(move |reply| reply(budget.restarted()))
    })
}

/// Ends the restart quarantine of every node.
pub(crate) fn end_quarantine(client: &ClientInner) -> Result<()> {
    client.check_not_forked()?;
    let backend = &client.backend;
    if backend.quarantine().is_none() {
        return Err(Error::invalid(
            "this client uses neither Redlock nor a restart quarantine",
        ));
    }
    for node in backend.nodes()? {
        node.query(&protocol::end_quarantine().eval(), backend.budget())?;
    }
    Ok(())
}

/// Sends a read-only command to a node that has just answered a `PING`. Some proxies close the
/// connection on commands that they do not support.
fn query<T: FromRedisValue>(backend: &Backend, node: &Node, command: &[&str]) -> Result<T> {
    match send_query(backend, node, command) {
        Ok(reply) => Ok(reply),
        Err(failure) if failure.cause == Cause::Disconnected => {
            let address = node.address();
            let name = command[0];
            let message = format!("{address} closed the connection in response to {name}");
            Err(Error::unavailable(message)
                .on_node(&address)
                .with_hint("try again; if a proxy keeps doing this, connect to Redis directly"))
        }
        Err(failure) => Err(failure.error),
    }
}

/// Sends a read-only command to a node that may be unreachable.
fn send_query<T: FromRedisValue>(
    backend: &Backend,
    node: &Node,
    command: &[&str],
) -> Result<T, Failure> {
    let name = command[0];
    let request = redis::cmd(name).arg(&command[1..]).get_packed_command();
    let reply = node.query(&request, backend.budget())?;
    redis::from_redis_value(reply).map_err(|_| {
        let message = format!("{} sent an unexpected reply to {name}", node.address());
        Error::new(ErrorKind::Script, message).into()
    })
}

fn is_cluster(info: &InfoDict) -> bool {
    info.get("cluster_enabled") == Some(1)
}
