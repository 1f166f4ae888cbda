//! The wait behind the client's other threads, which comes before any request.

use std::time::Instant;

use super::call::Call;
use super::last_seen::Obstacle;
use crate::error::Result;
use crate::raw::local_queue::{Clearance, Position, Promotion, Status};
use crate::raw::request::AcquireRequest;
use crate::timing::earliest;

/// Blocks until the current thread is the head of the lock's local queue, or has no time to wait.
pub(super) fn wait_for_clearance(request: &AcquireRequest, call: &Call) -> Result<Clearance> {
    let client = call.client;
    let key = &request.keys.lock;
    let options = &request.options;
    if let Some(clearance) = client.local_queues.try_enter(key) {
        return Ok(clearance);
    }
    if call.deadline.is_immediate {
        return overtake(request, call);
    }
    let _waiting = call.register_waiter(request)?;
    let identity = client.identity(options);
    let now = client.context.clock.now();
    let position = client
        .local_queues
        .join(key, options.clone(), identity, now);
    call.begin_notice(Instant::now());
    let promotion = wait_for_promotion(request, &position, call);
    call.seen.borrow_mut().was_busy |= position.has_seen_contention();
    if let Ok(Some(handoff)) = promotion {
        // The outage of the previous head continues, rather than starting over for each thread.
        if let Some(outage) = client.local_queues.outage(key) {
            call.seen.borrow_mut().on_outage(outage);
        }
        return Ok(position.into_clearance(handoff));
    }
    // If the lock was handed off just as the wait ended, the call succeeds after all. The previous
    // holder has sent no release, so only this thread can free the lock.
    if let Some(clearance) = position.leave() {
        return Ok(clearance);
    }
    promotion.and_then(|_| overtake(request, call))
}

/// Lets a call that has no time to wait make an attempt of its own, unless the lock is known to be
/// busy. A thread ahead of it proves nothing, because that may be waiting for an unresponsive
/// server, with a timeout of its own.
fn overtake(request: &AcquireRequest, call: &Call) -> Result<Clearance> {
    let status = call.client.local_queues.status(&request.keys.lock);
    if status.as_ref().is_some_and(Status::is_busy) {
        call.on_busy(local_obstacle(request, call, status));
        return Err(call.give_up().error);
    }
    Ok(Clearance::unqueued())
}

/// Returns what keeps a thread behind the head from the lock, given the head's `status`.
fn local_obstacle(request: &AcquireRequest, call: &Call, status: Option<Status>) -> Obstacle {
    if call.client.is_held_by_current_thread(&request.keys) {
        Obstacle::CurrentThread
    } else if let Some(Status::Refused(busy, _)) = status {
        Obstacle::Refusal(busy, request.mode)
    } else {
        Obstacle::OtherThread
    }
}

/// Blocks until the thread becomes the head. Returns `None` if the deadline passes first.
///
/// The thread sends no requests while it waits, so it learns of an outage from the head.
fn wait_for_promotion(
    request: &AcquireRequest,
    position: &Position,
    call: &Call,
) -> Result<Option<Promotion>> {
    // Of the threads that wait for one lock, only one gets its event logged. That need not be the
    // head, so each of them names the holder that the server has reported to the head.
    let reason = || {
        let status = call.client.local_queues.status(&request.keys.lock);
        local_obstacle(request, call, status).describe()
    };
    loop {
        let now = Instant::now();
        let outage = call.client.local_queues.outage(&request.keys.lock);
        // Nothing wakes this thread when an outage begins, so it assumes that one begins now.
        let since = outage.as_ref().map_or(now, |outage| outage.counts_from);
        let give_up_at = call.deadline.during_outage(since, true);
        let wake_at = earliest(give_up_at, call.notice_due());
        if let Some(handoff) = call.recv(&position.promoted, wake_at)? {
            return Ok(Some(handoff));
        }
        // `now` is deliberately the time before the sleep. An outage may have ended since then, or
        // never have begun, so a limit that was reached while sleeping is computed again first.
        if call.deadline.has_passed(now) {
            return Ok(None);
        }
        if let Some(outage) = outage
            && give_up_at.is_some_and(|at| at <= now)
        {
            call.seen.borrow_mut().on_outage(outage);
            return Err(call.give_up().error);
        }
        call.emit_if_due(&request.keys, reason);
    }
}
