//! Waits behind the other threads of this client that want the same mutex.

use std::time::Instant;

use super::call::{CONTENDED_LOCALLY, Call};
use super::waiter::describe_busy;
use crate::error::Result;
use crate::raw::client::ClientInner;
use crate::raw::local_queue::{Position, Turn};
use crate::raw::request::{AcquireRequest, Acquisition};

/// Blocks until the current thread is the head of the lock's local queue.
pub(super) fn wait_for_turn(
    client: &ClientInner,
    request: &AcquireRequest,
    call: &Call,
) -> Result<Turn> {
    let (key, options) = (&request.keys.lock, &request.options);
    if let Some(turn) = client.local_queues.try_enter(key) {
        return Ok(turn);
    }
    if call.deadline.is_immediate {
        return Err(call.busy_error(CONTENDED_LOCALLY));
    }
    let (lock, now) = (client.lock_id(&request.keys), client.context.clock.now());
    let _waiting = call.register_waiter(lock, request.mode, now)?;
    let identity = client.identity(options);
    let position = client.local_queues.join(key, options.clone(), identity);
    call.notice.on_busy(Instant::now());
    match wait_for_promotion(client, request, &position, call) {
        Ok(handoff) => Ok(position.into_turn(handoff)),
        Err(error) => position.leave().ok_or(error),
    }
}

fn wait_for_promotion(
    client: &ClientInner,
    request: &AcquireRequest,
    position: &Position,
    call: &Call,
) -> Result<Option<Acquisition>> {
    // Only one thread's event is logged, so each of them has to name a holder in another process.
    let reason = || match position.busy() {
        Some(busy) if position.outage().is_none() => describe_busy(&busy, request),
        _ => CONTENDED_LOCALLY.into(),
    };
    loop {
        let (now, outage) = (Instant::now(), position.outage());
        // Without an outage, wake up in time for one that begins now.
        let since = outage.as_ref().map_or(now, |outage| outage.since);
        let give_up_at = call.deadline.during_outage(since, true);
        let wake_at = give_up_at.into_iter().chain(call.notice.due()).min();
        if let Some(handoff) = call.recv(&position.promoted, wake_at)? {
            return Ok(handoff);
        }
        if give_up_at.is_some_and(|at| at <= now) {
            return Err(match outage {
                Some(outage) => outage.error,
                None => call.busy_error(CONTENDED_LOCALLY),
            });
        }
        call.notice.emit_if_due(client, &request.keys, reason);
    }
}
