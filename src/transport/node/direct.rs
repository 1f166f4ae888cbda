//! Drives an exchange on the caller's thread, with a connection to itself.

use std::time::Instant;

use redis::Value;

use super::exchange::Exchange;
use super::replica_wait::ReplicaWait;
use super::request::{Request, Resend};
use crate::error::Delivery;
use crate::transport::budget::Budget;
use crate::transport::connection::{Connection, Endpoint};
use crate::transport::failure::Failure;

/// Makes one attempt at `request`, with `wait` behind it. Afterward, it has all of its replies.
pub(super) fn send(connection: &mut Connection, request: &mut Request, wait: Option<ReplicaWait>) {
    let budget = request.budget;
    send_with(connection, request, wait, |connection, sent_at| {
        connection.receive(sent_at, budget)
    });
}

/// Like [`send`], but calls `read` for each reply, with the result of [`Exchange::sent_at`].
pub(super) fn send_with(
    connection: &mut Connection,
    request: &mut Request,
    wait: Option<ReplicaWait>,
    read: impl Fn(&mut Connection, Option<Instant>) -> Result<Value, Failure>,
) {
    let mut exchange = Exchange::new();
    let mut result = connection.write(&exchange.send([request], connection.term(), wait));
    while result.is_ok() && exchange.expects_reply() {
        let mut reply = read(connection, exchange.sent_at());
        // A transaction takes the error replies to its commands as values, but not one to `WAIT`.
        if exchange.unanswered().is_empty() {
            reply = reply.and_then(|reply| connection.check(reply));
        }
        result = exchange.receive(reply, connection.is_broken());
    }
    if let Err(failure) = result {
        connection.close();
        exchange.abort(failure);
    }
}

/// Sends `commands` in one round trip, and returns a result for each.
pub(crate) fn send_all(
    connection: &mut Connection,
    commands: redis::Pipeline,
    budget: Budget,
) -> Vec<Result<Value, Failure>> {
    let mut request = Request::new(commands, budget);
    send(connection, &mut request, None);
    request.replies
}

/// Calls `request`, and once more if another socket may help. It must not matter whether the server
/// has run that request, so every failure counts as not applied.
pub(super) fn run_idempotent<T>(
    endpoint: &Endpoint,
    budget: Budget,
    mut request: impl FnMut() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut resend = Resend::default();
    loop {
        match request().map_err(|failure| failure.with_delivery(Delivery::NotApplied)) {
            Err(failure) if resend.try_use(endpoint, &failure, budget) => {}
            result => return result,
        }
    }
}
