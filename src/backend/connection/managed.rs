//! Lazy, self-repairing connections, and their r2d2 manager.
//!
//! To r2d2, a [`ManagedConnection`] never fails. It is a holder for a socket, which the request
//! that needs it opens or replaces, on its own thread and within its own deadline.
//!
//! | The socket | Meaning | The next request |
//! |---|---|---|
//! | Is missing | It was never opened, has failed, or has been borrowed | Connects |
//! | Is fresh | None of the rows below applies | Uses it |
//! | Is due for replacement | It is [`MAX_AGE`] old, or the failure of another socket has invalidated it | Connects, and may fall back on it if that fails |
//! | Is obsolete | The primary has changed since it was opened | Connects, and never falls back on it |
//!
//! Sockets belong to many threads, so nothing visits them all to mark them. The [`Endpoint`] counts
//! invalidations and topology changes instead, and each socket remembers the counts that it began
//! with.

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
    /// Holds the socket instead of `open` while the connection is in its pool, so that another
    /// connection can borrow it. It is created with the first socket.
    slot: Option<Arc<Slot<Open>>>,
}

/// An authenticated socket.
struct Open {
    socket: Socket,
    /// The slot of the connection that opened it.
    home: Weak<Slot<Open>>,
    /// The endpoint's count of invalidations just before the socket was opened.
    invalidations: u64,
    /// The endpoint's count of topology changes at the same time.
    topology_changes: u64,
    /// Set once a request has succeeded. A server at its connection limit accepts a socket first,
    /// and only then refuses it.
    working: Option<Arc<()>>,
    /// Waives the checks of age and invalidation until the next check-in.
    is_fallback: bool,
    opened_at: Instant,
    /// When the last reply arrived, or else when the socket was opened.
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
        if self.open.is_none()
            && let Some(slot) = &self.slot
        {
            self.open = slot.lock().take();
        }
    }

    /// Parks the socket. A borrowed one goes back to the connection that opened it.
    fn check_in(&mut self) {
        if let Some(mut open) = self.open.take() {
            open.is_fallback = false;
            let home = open.home.upgrade();
            self.manager.idle.park(open, home);
        }
        // Without a socket too, because a borrower may be waiting for the one that was just closed.
        self.manager.idle.notify();
    }

    /// Whether the connection has a socket that is fresh, or that it has chosen to fall back on.
    pub(crate) fn is_usable(&self, now: Instant) -> bool {
        let Some(open) = &self.open else {
            return false;
        };
        let is_fresh = open.invalidations == self.endpoint().invalidations()
            && now.duration_since(open.opened_at) < MAX_AGE;
        let is_obsolete = open.topology_changes != self.endpoint().topology_changes();
        !is_obsolete && (is_fresh || open.is_fallback)
    }

    /// Makes this connection usable with any working socket, even one that is due for replacement.
    /// If there is none, the connection is closed.
    pub(crate) fn try_fall_back(&mut self, budget: Budget) -> bool {
        while !budget.remaining().is_zero() {
            let own = self.open.take();
            let Some(open) = own.or_else(|| self.manager.idle.take(budget.deadline())) else {
                break;
            };
            // After a topology change, or once the host name has moved, the socket may lead to a
            // former primary. Skipping it closes it.
            if open.topology_changes != self.endpoint().topology_changes()
                || !self.endpoint().resolves_to(&open.socket)
            {
                continue;
            }
            self.open = Some(Open {
                is_fallback: true,
                ..open
            });
            // This closes a dead socket, on which a release would be indeterminate. An error reply
            // leaves the socket open, and shows just as well that it is alive.
            let _ = self.send_follow_up(&redis::cmd("PING").get_packed_command(), budget);
            if self.open.is_some() {
                return true;
            }
        }
        false
    }

    /// Opens a new socket, unless the current one is usable. A failure is never applied.
    pub(crate) fn ensure_connected(&mut self, budget: Budget) -> Result<(), Failure> {
        if self.is_usable(Instant::now()) {
            return Ok(());
        }
        // If the server refuses a new socket, the old one may be the only way to renew a lease.
        if let Some(old) = self.open.take()
            && old.working.is_some()
        {
            self.manager.idle.retire(old);
        }
        // Read the counts before connecting, because a failover can overtake the attempt:
        //
        // 1. This thread begins to connect to the old primary.
        // 2. Another thread moves the endpoint to the new one, and counts a topology change.
        // 3. The attempt succeeds.
        //
        // With the count from after step 3, the socket would pass for one to the new primary.
        let invalidations = self.endpoint().invalidations();
        let topology_changes = self.endpoint().topology_changes();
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
            opened_at: now,
            last_used: now,
            sent_at: None,
        });
        Ok(())
    }

    /// Pings an idle socket, and discards it if the server has closed it.
    ///
    /// Writing to such a socket usually succeeds, and only the read fails. That looks the same as a
    /// server that ran the request and then hung up, so the outcome would be indeterminate.
    ///
    /// Only a timeout is an error. After any other failure, the caller still has time to connect.
    pub(crate) fn validate(&mut self, budget: Budget) -> Result<(), Failure> {
        let now = Instant::now();
        let Some(open) = &self.open else {
            return Ok(());
        };
        let is_idle = now.duration_since(open.last_used) >= MAX_IDLE;
        if !is_idle || !self.is_usable(now) {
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
            // Whatever became of the `PING`, the caller's own request has not been sent.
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
        let mut fatal = self.write(&requests.concat(), budget).err();
        if let Some(open) = &mut self.open {
            // The time until the reply says nothing about the link.
            open.sent_at = None;
        }
        requests.map(|_| self.read_pipelined(&mut fatal))
    }

    /// Reads one reply of a pipeline.
    ///
    /// A failure that closes the socket is stored in `fatal`, and becomes the result of the
    /// remaining requests. They have already been written, so the server may have run them even if
    /// it rejected this one.
    fn read_pipelined(&mut self, fatal: &mut Option<Failure>) -> Result<Value, Failure> {
        if let Some(failure) = fatal {
            return Err(failure.clone());
        }
        let reply = self.read();
        if let Err(failure) = &reply
            && self.open.is_none()
        {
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

    /// Writes `request`, and sets the timeout for reading its replies. It never connects.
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
        // A timeout closes the socket, which cannot be replaced during a refusal. One caller that
        // is nearly out of time must not cost every lease its last connection, so it waits longer.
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

    /// Reads one reply. An error reply is a [`Failure`].
    fn read(&mut self) -> Result<Value, Failure> {
        self.read_raw()?
            .extract_error()
            .map_err(|error| self.handle_error(error))
    }

    /// Reads one reply, and updates the node's health. An error reply is returned as a value.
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

    /// Classifies `error`, and draws the conclusions for this socket and for the node's others.
    ///
    /// The socket is closed unless the server has replied and would serve another request. After a
    /// timeout, the reply may still arrive, and the next request would take it for its own.
    ///
    /// | Failure (the first row that applies) | This socket | The others |
    /// |---|---|---|
    /// | An ordinary error reply | Stays open | Are unaffected |
    /// | Any, on an obsolete socket | Is closed | Are unaffected |
    /// | The server says that it is a replica | Is closed | Become obsolete |
    /// | A timeout below [`MIN_MEANINGFUL_TIMEOUT`] | Is closed | Are unaffected |
    /// | Any, before the socket has served a request | Is closed | Are shared, as a refusal begins |
    /// | Any other | Is closed | Become due for replacement |
    pub(crate) fn handle_error(&mut self, error: redis::RedisError) -> Failure {
        let endpoint = &self.manager.endpoint;
        let is_reply = error.code().is_some();
        let is_replica = is_from_replica(&error);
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
        if is_replica {
            endpoint.avoid_peer_of(&open.socket);
            endpoint.record_topology_change();
            return failure;
        }
        if !is_suspicious(&failure, open.socket.timeout()) {
            return failure;
        }
        if open.working.is_none() {
            // The server accepts connections but does not serve them. Older ones may work.
            endpoint.avoid_peer_of(&open.socket);
            endpoint.health.record_refusal(&failure.error);
            return failure;
        }
        // A healthy server also closes idle connections, so only a timeout counts against its
        // address.
        if failure.cause == Cause::TimedOut {
            endpoint.avoid_peer_of(&open.socket);
        }
        endpoint.invalidate_connections(open.invalidations);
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
