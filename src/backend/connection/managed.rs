//! Lazy, self-repairing connections, and their r2d2 manager.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use redis::{Msg, Value};

use super::endpoint::Endpoint;
use super::idle::{IdleSockets, Slot};
use super::socket::Socket;
use super::tls::Tls;
use crate::backend::budget::Budget;
use crate::backend::failure::{Cause, Failure, Limit, is_from_replica};
use crate::error::{Delivery, Error, Result};
use crate::timing::{MAX_IDLE, MIN_MEANINGFUL_TIMEOUT};

/// Connections are replaced at this age, which bounds split brain behind an address that moves.
const MAX_AGE: Duration = Duration::from_secs(300);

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
    idle: Arc<IdleSockets<Open>>,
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
            idle: Arc::new(IdleSockets::new()),
        }
    }

    /// Whether any of this manager's connections is open and has served a request.
    pub(crate) fn has_working_connection(&self) -> bool {
        self.idle.has_working()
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
        connection.check_in();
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
    /// Holds the socket instead of `open` while the connection is in its pool.
    slot: Option<Arc<Slot<Open>>>,
}

/// An authenticated socket.
struct Open {
    socket: Socket,
    /// The slot of the connection that opened it.
    home: Weak<Slot<Open>>,
    invalidations: u64,
    topology_changes: u64,
    /// Set once a request has succeeded. A server at its connection limit accepts a socket first,
    /// and only then refuses it.
    working: Option<Arc<()>>,
    /// Waives the checks of age and invalidation until the next check-in.
    is_fallback: bool,
    since: Instant,
    last_used: Instant,
    /// When the current request was sent, until its first reply arrives.
    sent_at: Option<Instant>,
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
            slot: None,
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

    /// Takes the parked socket back, unless another connection has borrowed it.
    pub(crate) fn check_out(&mut self) {
        if let (None, Some(slot)) = (&self.open, &self.slot) {
            self.open = slot.lock().take();
        }
    }

    fn check_in(&mut self) {
        if let Some(mut open) = self.open.take() {
            open.is_fallback = false;
            let home = open.home.upgrade();
            self.manager.idle.park(open, home);
        }
        self.manager.idle.notify();
    }

    /// Whether the connection is open, and neither aged nor invalidated.
    pub(crate) fn is_usable(&self, now: Instant) -> bool {
        self.open.as_ref().is_some_and(|open| {
            let is_fresh = open.invalidations == self.endpoint().invalidations()
                && now.duration_since(open.since) < MAX_AGE;
            open.topology_changes == self.endpoint().topology_changes()
                && (is_fresh || open.is_fallback)
        })
    }

    /// Makes this connection usable with any working socket, even one that is due for replacement.
    /// If there is none, the connection is closed.
    pub(crate) fn try_fall_back(&mut self, budget: Budget) -> bool {
        let (idle, deadline) = (self.manager.idle.clone(), budget.deadline());
        while !budget.remaining().is_zero()
            && let Some(open) = self.open.take().or_else(|| idle.take(deadline))
        {
            // After a topology change, it may lead to a former primary.
            if open.topology_changes != self.endpoint().topology_changes()
                || !self.endpoint().resolves_to(&open.socket)
            {
                continue;
            }
            self.open = Some(Open {
                is_fallback: true,
                ..open
            });
            // This closes a dead socket, on which a release would be indeterminate.
            let _ = self.send_follow_up(&redis::cmd("PING").get_packed_command(), budget);
            if self.open.is_some() {
                return true;
            }
        }
        false
    }

    pub(crate) fn ensure_connected(&mut self, budget: Budget) -> Result<(), Failure> {
        if self.is_usable(Instant::now()) {
            return Ok(());
        }
        if let Some(old) = self.open.take()
            && old.working.is_some()
        {
            self.manager.idle.retire(old);
        }
        let (invalidations, topology_changes) = (
            self.endpoint().invalidations(),
            self.endpoint().topology_changes(),
        );
        let timeout = budget.connect_timeout();
        let socket = match self.endpoint().connect(timeout) {
            Ok(socket) => socket,
            Err(failure) => {
                if is_suspicious(&failure, timeout) {
                    self.endpoint().health.record_refusal(&failure.error);
                }
                return Err(failure.with_delivery(Delivery::NotApplied));
            }
        };
        let now = Instant::now();
        let slot = self
            .slot
            .get_or_insert_with(|| self.manager.idle.new_slot());
        self.open = Some(Open {
            socket,
            home: Arc::downgrade(slot),
            invalidations,
            topology_changes,
            working: None,
            is_fallback: false,
            since: now,
            last_used: now,
            sent_at: None,
        });
        Ok(())
    }

    /// Pings an idle connection and discards it if it was closed. A request sent on such a
    /// connection would have an indeterminate outcome.
    pub(crate) fn validate(&mut self, budget: Budget) -> Result<(), Failure> {
        let now = Instant::now();
        let is_idle = |open: &Open| now.duration_since(open.last_used) >= MAX_IDLE;
        if !self.open.as_ref().is_some_and(is_idle) || !self.is_usable(now) {
            return Ok(());
        }
        let ping = redis::cmd("PING").get_packed_command();
        let reply = match self.send(&ping, budget) {
            Err(failure) if self.endpoint().may_work_elsewhere(&failure, budget) => {
                self.send(&ping, budget)
            }
            reply => reply,
        };
        match reply {
            Err(failure) if failure.cause == Cause::TimedOut => {
                Err(failure.with_delivery(Delivery::NotApplied))
            }
            _ => Ok(()),
        }
    }

    /// Sends a packed request, connecting first if necessary. An error reply is a [`Failure`].
    pub(crate) fn send(&mut self, request: &[u8], budget: Budget) -> Result<Value, Failure> {
        self.ensure_connected(budget)?;
        self.send_follow_up(request, budget)
    }

    /// Sends a request on the same socket as the previous one.
    fn send_follow_up(&mut self, request: &[u8], budget: Budget) -> Result<Value, Failure> {
        self.write(request, budget)?;
        self.read()
    }

    /// Pipelines `requests` on the open socket and returns one result for each.
    pub(crate) fn send_batch(
        &mut self,
        requests: &[Vec<u8>],
        budget: Budget,
    ) -> Vec<Result<Value, Failure>> {
        let mut fatal = self.write(&requests.concat(), budget).err();
        let read = |_| self.read_pipelined(&mut fatal);
        requests.iter().map(read).collect()
    }

    /// Like [`send_batch`](Self::send_batch), for a blocking command and any behind it.
    pub(crate) fn send_blocking<const N: usize>(
        &mut self,
        requests: [Vec<u8>; N],
        budget: Budget,
    ) -> [Result<Value, Failure>; N] {
        let mut fatal = self.write(&requests.concat(), budget).err();
        if let Some(open) = &mut self.open {
            // The time until the reply says nothing about the link.
            open.sent_at = None;
        }
        requests.map(|_| self.read_pipelined(&mut fatal))
    }

    /// Reads one reply of a pipeline. A failure that closes the socket is `fatal` to the rest.
    fn read_pipelined(&mut self, fatal: &mut Option<Failure>) -> Result<Value, Failure> {
        if let Some(failure) = fatal {
            return Err(failure.clone());
        }
        let reply = self.read();
        if let (Err(failure), None) = (&reply, &self.open) {
            // A server that turns the connection away has run none of its remaining requests.
            let delivery = if failure.is_turned_away {
                Delivery::NotApplied
            } else {
                Delivery::MaybeApplied
            };
            *fatal = Some(failure.clone().with_delivery(delivery));
        }
        reply
    }

    /// Sends a pipeline on the open socket. Error replies are returned as values.
    pub(crate) fn send_pipeline(
        &mut self,
        pipeline: &redis::Pipeline,
        budget: Budget,
    ) -> Result<Vec<Value>, Failure> {
        self.write(&pipeline.get_packed_pipeline(), budget)?;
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
    }

    /// Returns the next pub/sub message, or `None` after `timeout`.
    pub(crate) fn next_message(&mut self, timeout: Duration) -> Result<Option<Msg>, Failure> {
        let socket = &mut self.open.as_mut().expect("subscribed").socket;
        match socket
            .set_timeout(timeout)
            .and_then(|()| socket.recv_message())
        {
            Ok(message) => Ok(Some(message)),
            Err(error) if error.is_timeout() => Ok(None),
            Err(error) => Err(self.handle_error(error)),
        }
    }

    /// Checks that a subscription is alive. Returns a message if one arrives ahead of the reply.
    pub(crate) fn ping_subscription(&mut self, budget: Budget) -> Result<Option<Msg>, Failure> {
        self.write(&redis::cmd("PING").get_packed_command(), budget)?;
        // An error reply is a sign of life too.
        self.read_raw().map(Msg::from_owned_value)
    }

    /// Returns the round-trip time of a `PING`.
    pub(crate) fn ping(&mut self, budget: Budget) -> Result<Duration, Failure> {
        self.ensure_connected(budget)?;
        let start = Instant::now();
        self.send_follow_up(&redis::cmd("PING").get_packed_command(), budget)?;
        Ok(start.elapsed())
    }

    fn write(&mut self, request: &[u8], budget: Budget) -> Result<(), Failure> {
        // An earlier request in the same batch may have closed the socket.
        let Some(open) = &mut self.open else {
            let address = self.address();
            let error = Error::unavailable(format!("the connection to {address} was closed"));
            return Err(Failure {
                cause: Cause::Disconnected,
                ..Failure::not_applied(error.on_node(&address))
            });
        };
        let mut timeout = budget.io_timeout();
        // A timeout closes the socket, which cannot be replaced during a refusal.
        if open.working.is_some() && self.manager.endpoint.health.is_refusing() {
            timeout = timeout.max(MIN_MEANINGFUL_TIMEOUT);
        }
        open.sent_at = Some(Instant::now());
        let socket = &mut open.socket;
        socket
            .set_timeout(timeout)
            .and_then(|()| socket.send(request))
            .map_err(|error| self.handle_error(error))
    }

    fn read(&mut self) -> Result<Value, Failure> {
        self.read_raw()?
            .extract_error()
            .map_err(|error| self.handle_error(error))
    }

    fn read_raw(&mut self) -> Result<Value, Failure> {
        let open = self.open.as_mut().expect("connected");
        let reply = match open.socket.recv() {
            Ok(reply) => reply,
            Err(error) => return Err(self.handle_error(error)),
        };
        let endpoint = &self.manager.endpoint;
        open.last_used = Instant::now();
        let round_trip = open.sent_at.take().map(|sent_at| open.last_used - sent_at);
        endpoint.health.record_reply(round_trip);
        if open.working.is_none() && !matches!(reply, Value::ServerError(_)) {
            open.working = Some(self.manager.idle.record_working());
            endpoint.health.clear_refusal();
        }
        Ok(reply)
    }

    /// Classifies `error`, and closes the socket if a late reply could be mistaken for the next.
    pub(crate) fn handle_error(&mut self, error: redis::RedisError) -> Failure {
        let endpoint = &self.manager.endpoint;
        let (is_reply, is_replica) = (error.code().is_some(), is_from_replica(&error));
        let failure = endpoint.classify(error);
        let is_disconnected = failure.cause == Cause::Disconnected;
        if is_reply && !is_disconnected {
            return failure;
        }
        let Some(open) = self.open.take() else {
            return failure;
        };
        let failure = endpoint.explain(failure, Limit::Io(open.socket.timeout()));
        if open.topology_changes != endpoint.topology_changes() {
            // This says nothing about the current primary.
            return failure;
        }
        // A server also closes idle connections, which is no reason to leave its address.
        let is_suspicious = is_suspicious(&failure, open.socket.timeout());
        let is_unresponsive = failure.cause == Cause::TimedOut || open.working.is_none();
        if is_replica || (is_suspicious && is_unresponsive) {
            endpoint.avoid_peer_of(&open.socket);
        }
        if is_replica {
            endpoint.record_topology_change();
        } else if is_suspicious {
            if open.working.is_some() {
                endpoint.invalidate_connections(open.invalidations);
            } else {
                // The server accepts connections but does not serve them. Older ones may work.
                endpoint.health.record_refusal(&failure.error);
            }
        }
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
        let (short, long) = (MIN_MEANINGFUL_TIMEOUT / 2, MIN_MEANINGFUL_TIMEOUT);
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
        connection
            .ensure_connected(
                Timeouts {
                    connect: timeout,
                    io: timeout,
                }
                .budget(),
            )
            .unwrap();
        let opened = Instant::now();
        assert!(connection.is_usable(opened));
        assert!(!connection.is_usable(opened + MAX_AGE));

        connection.open.as_mut().unwrap().is_fallback = true;
        assert!(connection.is_usable(opened + MAX_AGE));
        connection.endpoint().move_to("127.0.0.1", 1);
        assert!(!connection.is_usable(opened));
    }
}
