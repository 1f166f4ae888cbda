//! Lazy, self-repairing connections, and their r2d2 manager.
//!
//! To r2d2, a [`ManagedConnection`] never fails. It is the right to use one socket, which the
//! request borrows from the node's `sockets` or opens, within its own deadline.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use redis::{Msg, RedisError, Value};

use super::endpoint::Endpoint;
use super::sockets::{Condition, Open, Purpose, Sockets};
use super::tls::Tls;
use crate::backend::budget::Budget;
use crate::backend::failure::{Cause, Failure, Limit, is_from_replica};
use crate::error::{Delivery, Error, Result};
use crate::timing::{MAX_IDLE, MIN_MEANINGFUL_TIMEOUT, MIN_TIMEOUT};

/// An r2d2 connection manager, for configuring the pool passed to
/// [`ClientBuilder::pool`](crate::ClientBuilder::pool).
///
/// Connections are established on first use and validate themselves within the caller's deadline.
/// r2d2's `test_on_check_out` therefore has no effect.
///
/// # Examples
///
/// ```no_run
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let manager = leasehold::connection::ConnectionManager::open("redis://127.0.0.1:6379/")?;
/// let pool = r2d2::Pool::builder()
///     .max_size(4)
///     .min_idle(Some(0))
///     .build(manager)?;
/// let client = leasehold::Client::builder().pool(pool).build()?;
/// # drop(client); Ok(()) }
/// ```
#[derive(Clone)]
pub struct ConnectionManager {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) purpose: Purpose,
    sockets: Arc<Sockets>,
}

impl fmt::Debug for ConnectionManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionManager")
            .field("address", &self.endpoint.address())
            .finish_non_exhaustive()
    }
}

impl ConnectionManager {
    /// Creates a manager for the server at `url`, without connecting.
    ///
    /// # Errors
    ///
    /// - [`InvalidOptions`](crate::ErrorKind::InvalidOptions) if `url` is not a valid Redis URL.
    /// - [`Unsupported`](crate::ErrorKind::Unsupported) if `url` requires TLS and the `tls` feature
    ///   is disabled.
    pub fn open(url: &str) -> Result<ConnectionManager> {
        Endpoint::parse(url, &Tls::default()).map(|endpoint| Self::new(Arc::new(endpoint)))
    }

    pub(crate) fn new(endpoint: Arc<Endpoint>) -> ConnectionManager {
        ConnectionManager {
            endpoint,
            purpose: Purpose::Requests,
            sockets: Arc::default(),
        }
    }

    /// Returns a manager for the renewals of the same node.
    pub(crate) fn for_renewals(&self) -> ConnectionManager {
        ConnectionManager {
            purpose: Purpose::Renewals,
            ..self.clone()
        }
    }

    /// Whether any socket that has served a request is still open.
    pub(crate) fn has_working_socket(&self) -> bool {
        self.sockets.has_working()
    }

    /// Opens a socket, and adds it to the idle ones if the server serves it.
    pub(crate) fn add_socket(&self, budget: Budget) {
        let mut connection = ManagedConnection::new(self.clone());
        let _ = connection
            .dial(budget)
            .and_then(|()| connection.ping(budget));
        self.sockets.put_back(connection.open.take());
    }
}

impl r2d2::ManageConnection for ConnectionManager {
    type Connection = ManagedConnection;
    type Error = Error;

    /// Defers connecting until first use. r2d2 would otherwise retry failures in the background and
    /// hide their cause.
    fn connect(&self) -> Result<ManagedConnection> {
        Ok(ManagedConnection::new(self.clone()))
    }

    /// Leaves validation to the request. A `PING` here would ignore the caller's deadline, delay
    /// the callers behind it, and make r2d2 reconnect without a pause for as long as it fails.
    fn is_valid(&self, _: &mut ManagedConnection) -> Result<()> {
        Ok(())
    }

    /// r2d2 calls this at every check-in. A broken connection reconnects on its next use.
    fn has_broken(&self, connection: &mut ManagedConnection) -> bool {
        connection.is_pooled = true;
        self.sockets.put_back(connection.open.take());
        false
    }
}

/// A connection in a pool that is managed by [`ConnectionManager`].
///
/// You cannot send your own commands over it, because a command such as `SELECT` would switch
/// databases and could give a lock two holders.
pub struct ManagedConnection {
    manager: ConnectionManager,
    open: Option<Open>,
    /// The timeout of the current request.
    timeout: Duration,
    /// When the current request was sent, until its first reply arrives.
    sent_at: Option<Instant>,
    /// Whether the connection has ever been returned to a pool.
    is_pooled: bool,
}

impl Drop for ManagedConnection {
    fn drop(&mut self) {
        // A custom pool drops its connections in order to limit their lifetime or idle time.
        if self.is_pooled && !self.endpoint().health.is_refusing() {
            self.manager.sockets.close_idle(self.manager.purpose);
        }
    }
}

impl fmt::Debug for ManagedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManagedConnection")
            .field("address", &self.address())
            .finish_non_exhaustive()
    }
}

impl ManagedConnection {
    pub(crate) fn new(manager: ConnectionManager) -> ManagedConnection {
        ManagedConnection {
            manager,
            open: None,
            timeout: Duration::ZERO,
            sent_at: None,
            is_pooled: false,
        }
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.endpoint().address()
    }

    pub(crate) fn manager(&self) -> &ConnectionManager {
        &self.manager
    }

    pub(crate) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.manager.endpoint
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Whether the server may have closed the socket for being idle. Panics if there is none.
    pub(crate) fn is_idle(&mut self) -> bool {
        self.received_at().elapsed() >= MAX_IDLE
    }

    /// Returns when bytes last arrived on the socket, which must be open.
    pub(crate) fn received_at(&mut self) -> Instant {
        self.open.as_mut().expect("connected").socket.received_at()
    }

    /// Whether a long-lived borrower may keep using its socket for new requests.
    pub(crate) fn is_fit_to_keep(&self) -> bool {
        self.open.as_ref().is_some_and(|open| {
            open.condition(self.endpoint()) == Condition::Fresh
                && open.purpose == self.manager.purpose
                && !self.manager.sockets.is_contended()
        })
    }

    /// Fails if the primary has changed since the socket was opened.
    pub(crate) fn check_primary(&self) -> Result<(), Failure> {
        match &self.open {
            Some(open) if !open.has_primary_changed(self.endpoint()) => Ok(()),
            _ => Err(Failure::closed(&self.address())),
        }
    }

    /// Borrows a fresh socket, and returns whether one was idle.
    pub(crate) fn try_take_fresh(&mut self) -> bool {
        let sockets = &self.manager.sockets;
        self.open = sockets.take_fresh(self.endpoint(), self.manager.purpose);
        self.is_open()
    }

    /// Borrows any socket that works, even a stale one, and returns whether there was one.
    pub(crate) fn try_take_any(&mut self, budget: Budget) -> bool {
        while !self.is_open() && !budget.remaining().is_zero() {
            let sockets = &self.manager.sockets;
            self.open = sockets.take_any(self.endpoint(), self.manager.purpose, budget.deadline());
            if !self.is_open() {
                break;
            }
            // This closes a dead socket, on which a release would be indeterminate. An error reply
            // leaves the socket open, and shows just as well that it is alive.
            let _ = self.ping(budget);
        }
        self.is_open()
    }

    /// Opens a new socket. A failure is never applied.
    pub(crate) fn dial(&mut self, budget: Budget) -> Result<(), Failure> {
        let timeout = budget.connect_timeout();
        match Open::new(self.endpoint(), self.manager.purpose, timeout) {
            Ok(open) => {
                self.open = Some(open);
                Ok(())
            }
            Err(failure) => {
                if is_suspicious(&failure, timeout) {
                    self.endpoint().health.record_refusal(&failure.error);
                }
                Err(failure.with_delivery(Delivery::NotApplied))
            }
        }
    }

    /// Sends a packed request on the open socket. An error reply is a [`Failure`].
    pub(crate) fn send(&mut self, request: &[u8], budget: Budget) -> Result<Value, Failure> {
        self.begin(request, budget)?;
        self.read()
    }

    /// Pipelines `requests` on the open socket and returns one result for each.
    pub(crate) fn send_batch(
        &mut self,
        requests: &[Vec<u8>],
        budget: Budget,
    ) -> Vec<Result<Value, Failure>> {
        let mut fatal = self.begin(&requests.concat(), budget).err();
        requests
            .iter()
            .map(|_| self.read_pipelined(&mut fatal))
            .collect()
    }

    /// Like [`send_batch`](Self::send_batch), for a blocking command and any behind it.
    pub(crate) fn send_blocking<const N: usize>(
        &mut self,
        requests: [Vec<u8>; N],
        budget: Budget,
    ) -> [Result<Value, Failure>; N] {
        let mut fatal = self.begin(&requests.concat(), budget).err();
        // The time until the reply says nothing about the link.
        self.sent_at = None;
        requests.map(|_| self.read_pipelined(&mut fatal))
    }

    /// Reads one reply of a pipeline.
    ///
    /// A failure that closes the socket is stored in `fatal`, and becomes the result of the
    /// remaining requests.
    fn read_pipelined(&mut self, fatal: &mut Option<Failure>) -> Result<Value, Failure> {
        if let Some(failure) = fatal {
            return Err(failure.clone());
        }
        let reply = self.read();
        if let Err(failure) = &reply
            && self.open.is_none()
        {
            *fatal = Some(failure.clone().for_later_requests());
        }
        reply
    }

    /// Sends a pipeline on the open socket. Error replies are returned as values.
    pub(crate) fn send_pipeline(
        &mut self,
        pipeline: &redis::Pipeline,
        budget: Budget,
    ) -> Result<Vec<Value>, Failure> {
        self.begin(&pipeline.get_packed_pipeline(), budget)?;
        (0..pipeline.len()).map(|_| self.read_raw()).collect()
    }

    /// Ends any pending `WATCH` or `MULTI`, or else closes the socket. It is worth keeping, because
    /// it may be the last one that the server accepts.
    pub(crate) fn reset(&mut self, budget: Budget) {
        let replies = self.send_pipeline(redis::pipe().cmd("DISCARD").cmd("UNWATCH"), budget);
        // Inside a `MULTI`, the reply would be `QUEUED`.
        if !matches!(replies.as_deref(), Ok([_, Value::Okay])) {
            self.close();
        }
    }

    pub(crate) fn close(&mut self) {
        self.open = None;
        self.manager.sockets.put_back(None);
    }

    /// Closes the socket after a reply of the wrong shape, because later ones may be misaligned.
    pub(crate) fn close_if_malformed<T>(
        &mut self,
        result: Result<T, Failure>,
    ) -> Result<T, Failure> {
        if matches!(&result, Err(failure) if failure.cause == Cause::Malformed) {
            self.close();
        }
        result
    }

    /// Closes the socket, because it leads to the wrong server. The node's other sockets become
    /// obsolete, and the next one tries the host's other addresses first.
    pub(crate) fn reject_peer(&mut self) {
        self.avoid_peer();
        self.endpoint().record_topology_change();
        self.close();
    }

    fn avoid_peer(&self) {
        if let Some(open) = &self.open
            && let Some(peer) = &open.socket.peer
        {
            peer.avoid();
        }
    }

    /// Returns the next pub/sub message, or `None` after `timeout` or another kind of reply.
    pub(crate) fn next_message(&mut self, timeout: Duration) -> Result<Option<Msg>, Failure> {
        Ok(self.recv(timeout)?.and_then(Msg::from_owned_value))
    }

    /// Checks that a subscription is alive. Returns a message if one arrives ahead of the reply.
    pub(crate) fn ping_subscription(&mut self, budget: Budget) -> Result<Option<Msg>, Failure> {
        self.begin(&redis::cmd("PING").get_packed_command(), budget)?;
        // An error reply is a sign of life too.
        self.read_raw().map(Msg::from_owned_value)
    }

    /// Returns the round-trip time of a `PING`.
    pub(crate) fn ping(&mut self, budget: Budget) -> Result<Duration, Failure> {
        let start = Instant::now();
        self.send(&redis::cmd("PING").get_packed_command(), budget)?;
        Ok(start.elapsed())
    }

    /// Returns the shortest timeout that a request may have on this socket.
    ///
    /// A timeout closes the socket, which cannot be replaced during a refusal. One caller that is
    /// nearly out of time must not cost every lease its last connection, so it waits longer.
    pub(crate) fn min_timeout(&self) -> Duration {
        let is_working = self.open.as_ref().is_some_and(Open::is_working);
        if is_working && self.endpoint().health.is_refusing() {
            MIN_MEANINGFUL_TIMEOUT
        } else {
            MIN_TIMEOUT
        }
    }

    /// Writes `request`, and sets the timeout for reading its replies.
    fn begin(&mut self, request: &[u8], budget: Budget) -> Result<(), Failure> {
        self.timeout = budget.io_timeout().max(self.min_timeout());
        self.sent_at = Some(Instant::now());
        self.write(request)
    }

    /// Writes `request` without waiting. It never connects.
    pub(crate) fn write(&mut self, request: &[u8]) -> Result<(), Failure> {
        let Some(open) = &mut self.open else {
            return Err(Failure::closed(&self.address()).with_delivery(Delivery::NotApplied));
        };
        open.socket
            .send(request)
            .map_err(|error| self.handle_error(error))
    }

    /// Reads one reply. An error reply is a [`Failure`].
    fn read(&mut self) -> Result<Value, Failure> {
        self.read_raw()?
            .extract_error()
            .map_err(|error| self.handle_error(error))
    }

    /// Reads one reply. An error reply is returned as a value.
    fn read_raw(&mut self) -> Result<Value, Failure> {
        self.recv(self.timeout)?
            .ok_or_else(|| self.time_out(self.timeout))
    }

    /// Like [`read`](Self::read), but returns `None` instead of waiting. `sent_at` is when the
    /// request was written, unless it is a blocking command.
    pub(crate) fn try_read(&mut self, sent_at: Option<Instant>) -> Result<Option<Value>, Failure> {
        self.sent_at = sent_at;
        let reply = self.recv(Duration::ZERO)?.map(Value::extract_error);
        reply.transpose().map_err(|error| self.handle_error(error))
    }

    /// Blocks until [`try_read`](Self::try_read) is worth calling, `poller` is woken, or `deadline`
    /// passes. No reply may be buffered, as after the first write or after `try_read` found none.
    pub(crate) fn wait(
        &mut self,
        poller: &mut mio::Poll,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let socket = &mut self.open.as_mut().expect("connected").socket;
        socket
            .wait(poller, deadline)
            .map_err(|error| self.handle_error(error.into()))
    }

    /// Reads one reply, and updates the node's health. Returns `None` after `timeout` of silence.
    fn recv(&mut self, timeout: Duration) -> Result<Option<Value>, Failure> {
        let open = self.open.as_mut().expect("connected");
        let reply = match open.socket.recv(timeout) {
            Ok(reply) => reply,
            Err(error) if error.is_timeout() => return Ok(None),
            Err(error) => return Err(self.handle_error(error)),
        };
        let endpoint = &self.manager.endpoint;
        let round_trip = self.sent_at.take().map(|sent_at| sent_at.elapsed());
        endpoint.health.record_reply(round_trip);
        if !open.is_working() && !matches!(reply, Value::ServerError(_)) {
            self.manager.sockets.record_working(endpoint, open);
            endpoint.health.clear_refusal();
        }
        Ok(Some(reply))
    }

    /// Closes the socket, because nothing has arrived for `timeout`.
    pub(crate) fn time_out(&mut self, timeout: Duration) -> Failure {
        self.timeout = timeout;
        self.handle_error(io::Error::from(io::ErrorKind::TimedOut).into())
    }

    /// Classifies `error`, and draws the conclusions for this socket and for the node's others.
    ///
    /// The socket is closed unless the server has replied and would serve another request. After a
    /// timeout, the reply may still arrive, and the next request would take it for its own.
    ///
    /// | Failure (the first row that applies) | This socket | The others |
    /// |---|---|---|
    /// | An ordinary error reply | Stays open | Are unaffected |
    /// | Any, after the primary has changed | Is closed | Are unaffected |
    /// | The server says that it is a replica | Is closed | Become obsolete |
    /// | A timeout below [`MIN_MEANINGFUL_TIMEOUT`] | Is closed | Are unaffected |
    /// | Any, before the socket has served a request | Is closed | Are shared, as a refusal begins |
    /// | Any other | Is closed | Become stale |
    pub(crate) fn handle_error(&mut self, error: RedisError) -> Failure {
        let endpoint = &self.manager.endpoint;
        let is_reply = error.code().is_some();
        let is_replica = is_from_replica(&error);
        let mut failure = endpoint.classify(error.clone());
        let Some(open) = &self.open else {
            return failure;
        };
        if is_reply && failure.cause != Cause::Disconnected {
            return failure;
        }
        if !is_reply && !failure.is_transient() && open.is_working() {
            // The server has accepted our certificate before, so this TLS alert is not about that.
            failure = Failure::disconnected(&endpoint.address(), error);
        }
        let failure = endpoint.explain(failure, Limit::Io(self.timeout));
        if open.has_primary_changed(endpoint) || !is_suspicious(&failure, self.timeout) {
            // This says nothing about the other sockets.
            self.close();
            return failure;
        }
        if is_replica {
            self.reject_peer();
        } else if !open.is_working() {
            // The server accepts connections but does not serve them. Older ones may work.
            self.avoid_peer();
            endpoint.health.record_refusal(&failure.error);
        } else {
            // A healthy server also closes idle connections, so only a timeout counts against its
            // address.
            if failure.cause == Cause::TimedOut {
                self.avoid_peer();
            }
            endpoint.invalidate_connections(open.invalidations);
        }
        self.close();
        failure
    }
}

/// Whether `failure` is likely to affect other connections too.
fn is_suspicious(failure: &Failure, timeout: Duration) -> bool {
    failure.cause != Cause::TimedOut || timeout >= MIN_MEANINGFUL_TIMEOUT
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::backend::budget::Timeouts;

    #[test]
    fn only_a_short_timeout_says_nothing_about_other_connections() {
        let failure = |cause| Failure {
            cause,
            ..Failure::maybe_applied(Error::unavailable("failed"))
        };
        let short = MIN_MEANINGFUL_TIMEOUT / 2;
        let long = MIN_MEANINGFUL_TIMEOUT;
        assert!(!is_suspicious(&failure(Cause::TimedOut), short));
        assert!(is_suspicious(&failure(Cause::TimedOut), long));
        assert!(is_suspicious(&failure(Cause::Disconnected), short));
    }

    /// Clients of redis-py stayed on the old server after its address was reassigned.
    /// See <https://github.com/redis/redis-py/issues/1764>.
    #[test]
    fn connection_is_unusable_after_max_age() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("redis://{}/", listener.local_addr().unwrap());
        let endpoint = Endpoint::parse(&url, &Tls::default()).unwrap();
        let mut connection = ManagedConnection::new(ConnectionManager::new(Arc::new(endpoint)));
        let timeout = Duration::from_secs(10);
        let timeouts = Timeouts {
            connect: timeout,
            io: timeout,
        };
        connection.dial(timeouts.budget()).unwrap();
        assert!(connection.is_fit_to_keep());
        connection
            .endpoint()
            .clock
            .advance(Duration::from_secs(300));
        assert!(!connection.is_fit_to_keep());
    }
}
