//! Lazy, self-repairing connections, and their r2d2 manager.

use std::fmt;
use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redis::{RedisResult, Value};

use super::config::{Budget, Timeouts};
use super::endpoint::Endpoint;
use super::failure::{Cause, Failure, Limit};
use super::tls::Tls;
use crate::error::{Delivery, Error, Result};

/// Connections are replaced at this age, which bounds split brain behind an address that moves.
const MAX_AGE: Duration = Duration::from_secs(300);
/// A server may close a connection after this much idle time, its shortest `timeout` setting.
const MAX_IDLE: Duration = Duration::from_secs(1);
/// A timeout at least this long suggests that the endpoint's other connections are dead too.
const MIN_SUSPICIOUS_TIMEOUT: Duration = Duration::from_millis(250);

/// An r2d2 connection manager, for configuring the pool passed to
/// [`ClientBuilder::pool`](crate::ClientBuilder::pool).
///
/// Connections are established on first use and validate themselves within the caller's deadline.
/// Build the pool with `test_on_check_out(false)`: r2d2's own validation costs a round trip and
/// ignores that deadline.
///
/// # Examples
///
/// ```no_run
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let manager = leasehold::ConnectionManager::open("redis://127.0.0.1:6379/")?;
/// let pool = r2d2::Pool::builder()
///     .max_size(4)
///     .test_on_check_out(false)
///     .min_idle(Some(0))
///     .build(manager)?;
/// let client = leasehold::Client::builder().pool(pool).build()?;
/// # drop(client); Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct ConnectionManager {
    endpoint: Arc<Endpoint>,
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
        ConnectionManager { endpoint }
    }
}

impl r2d2::ManageConnection for ConnectionManager {
    type Connection = ManagedConnection;
    type Error = Error;

    /// Defers connecting until first use. r2d2 would otherwise retry failures in the background and
    /// hide their cause.
    fn connect(&self) -> Result<ManagedConnection> {
        Ok(ManagedConnection::new(self.endpoint.clone()))
    }

    fn is_valid(&self, connection: &mut ManagedConnection) -> Result<()> {
        let second = Duration::from_secs(1);
        connection.ping(
            Timeouts {
                connect: second,
                io: second,
            }
            .budget(),
        )?;
        Ok(())
    }

    fn has_broken(&self, _: &mut ManagedConnection) -> bool {
        // A broken connection reconnects on its next use.
        false
    }
}

/// A pooled connection.
///
/// It is opaque on purpose: an application command such as `SELECT` could create two holders.
pub struct ManagedConnection {
    endpoint: Arc<Endpoint>,
    open: Option<Open>,
}

struct Open {
    connection: redis::Connection,
    generation: u64,
    epoch: u64,
    /// Waives the checks of age and generation until the next checkout.
    is_fallback: bool,
    since: Instant,
    last_used: Instant,
    /// The current socket timeout, cached to avoid system calls.
    timeout: Duration,
}

impl fmt::Debug for ManagedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManagedConnection")
            .field("address", &self.endpoint.address())
            .field("is_open", &self.open.is_some())
            .finish()
    }
}

impl ManagedConnection {
    pub(crate) fn new(endpoint: Arc<Endpoint>) -> ManagedConnection {
        ManagedConnection {
            endpoint,
            open: None,
        }
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.endpoint.address()
    }

    pub(crate) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Whether the connection is open, and neither aged nor invalidated.
    pub(crate) fn is_usable(&self, now: Instant) -> bool {
        self.open.as_ref().is_some_and(|open| {
            let is_fresh = open.generation == self.endpoint.generation()
                && now.duration_since(open.since) < MAX_AGE;
            open.epoch == self.endpoint.epoch() && (is_fresh || open.is_fallback)
        })
    }

    /// Allows or forbids using the socket although it is due for replacement.
    pub(super) fn set_fallback(&mut self, is_fallback: bool) {
        if let Some(open) = &mut self.open {
            open.is_fallback = is_fallback;
        }
    }

    /// Whether the socket is open, and no topology change has been detected since it was opened.
    pub(super) fn can_fall_back(&self) -> bool {
        self.open
            .as_ref()
            .is_some_and(|open| open.epoch == self.endpoint.epoch())
    }

    pub(crate) fn ensure_connected(&mut self, budget: Budget) -> Result<(), Failure> {
        if self.is_usable(Instant::now()) {
            return Ok(());
        }
        // The old socket stays open until it is replaced, in case it is needed as a fallback.
        let (generation, epoch) = (self.endpoint.generation(), self.endpoint.epoch());
        let timeout = budget.connect_timeout();
        let connection = self
            .endpoint
            .connect(timeout)
            .map_err(|failure| self.endpoint.explain(failure, Limit::Connect(timeout)))
            .map_err(|failure| failure.with_delivery(Delivery::NotApplied))?;
        let now = Instant::now();
        self.open = Some(Open {
            connection,
            generation,
            epoch,
            is_fallback: false,
            since: now,
            last_used: now,
            timeout: Duration::ZERO,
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
        match self.send(&redis::cmd("PING").get_packed_command(), budget) {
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

    /// Sends a request on the same socket as the previous one, which must have succeeded.
    pub(crate) fn send_follow_up(
        &mut self,
        request: &[u8],
        budget: Budget,
    ) -> Result<Value, Failure> {
        self.write(request, budget)?;
        self.read()
    }

    /// Sends an idempotent request, and retries it once if the connection was stale.
    pub(crate) fn send_idempotent(
        &mut self,
        request: &[u8],
        budget: Budget,
    ) -> Result<Value, Failure> {
        let was_open = self.is_usable(Instant::now());
        match self.send(request, budget) {
            Err(failure) if was_open && failure.cause == Cause::Disconnected => {
                self.send(request, budget)
            }
            reply => reply,
        }
    }

    /// Pipelines `requests` on the open socket and returns one result for each.
    pub(crate) fn send_batch(
        &mut self,
        requests: &[&[u8]],
        budget: Budget,
    ) -> Vec<Result<Value, Failure>> {
        let mut fatal = self.write(&requests.concat(), budget).err();
        let read = |_| {
            if let Some(failure) = &fatal {
                return Err(failure.clone());
            }
            let reply = self.read();
            if self.open.is_none() {
                fatal = reply
                    .clone()
                    .err()
                    .map(|failure| failure.with_delivery(Delivery::MaybeApplied));
            }
            reply
        };
        requests.iter().map(read).collect()
    }

    /// Sends a pipeline on the open socket. Error replies are returned as values.
    pub(super) fn send_pipeline(
        &mut self,
        pipeline: &redis::Pipeline,
        budget: Budget,
    ) -> Result<Vec<Value>, Failure> {
        self.write(&pipeline.get_packed_pipeline(), budget)?;
        (0..pipeline.len()).map(|_| self.read_raw()).collect()
    }

    pub(super) fn close(&mut self) {
        self.open = None;
    }

    /// Returns the payload of the next pub/sub message, or `None` after `timeout`.
    pub(crate) fn next_message(&mut self, timeout: Duration) -> Result<Option<String>, Failure> {
        let open = self.open.as_mut().expect("subscribed");
        let message = open.set_timeout(timeout).and_then(|()| {
            // Dropping the `PubSub` would unsubscribe, and `recv_response` skips a message after
            // every timeout.
            ManuallyDrop::new(open.connection.as_pubsub()).get_message()
        });
        match message {
            Ok(message) => Ok(Some(message.get_payload().unwrap_or_default())),
            Err(error) if error.is_timeout() => Ok(None),
            Err(error) => Err(self.handle_error(error)),
        }
    }

    /// Returns the round-trip time of a `PING`.
    pub(crate) fn ping(&mut self, budget: Budget) -> Result<Duration, Failure> {
        self.ensure_connected(budget)?;
        let start = Instant::now();
        self.send_idempotent(&redis::cmd("PING").get_packed_command(), budget)?;
        Ok(start.elapsed())
    }

    fn write(&mut self, request: &[u8], budget: Budget) -> Result<(), Failure> {
        let open = self.open.as_mut().expect("connected");
        open.set_timeout(budget.io_timeout())
            .and_then(|()| open.connection.send_packed_command(request))
            .map_err(|error| self.handle_error(error))
    }

    fn read(&mut self) -> Result<Value, Failure> {
        self.read_raw()?
            .extract_error()
            .map_err(|error| self.handle_error(error))
    }

    fn read_raw(&mut self) -> Result<Value, Failure> {
        let open = self.open.as_mut().expect("connected");
        let reply = open.connection.recv_response();
        open.last_used = Instant::now();
        let reply = reply.map_err(|error| self.handle_error(error))?;
        self.endpoint.record_reply();
        Ok(reply)
    }

    /// Classifies `error`, and closes the socket if a late reply could be mistaken for the next.
    pub(super) fn handle_error(&mut self, error: redis::RedisError) -> Failure {
        let is_reply = error.code().is_some();
        let mut failure = self.endpoint.classify(error);
        if let Some(open) = &self.open {
            failure = self.endpoint.explain(failure, Limit::Io(open.timeout));
        }
        let is_disconnected = failure.cause == Cause::Disconnected;
        // The server replied that it is a replica.
        if is_disconnected && is_reply && self.can_fall_back() {
            self.endpoint.advance_epoch();
        }
        if let Some(open) = self.open.take_if(|_| is_disconnected || !is_reply)
            && (is_disconnected || open.timeout >= MIN_SUSPICIOUS_TIMEOUT)
        {
            self.endpoint.invalidate_connections(open.generation);
        }
        failure
    }
}

impl Open {
    fn set_timeout(&mut self, timeout: Duration) -> RedisResult<()> {
        // Sockets reject a zero timeout.
        let timeout = timeout.max(Duration::from_millis(1));
        let is_close = self.timeout >= timeout && self.timeout - self.timeout / 50 <= timeout;
        if !is_close {
            self.connection.set_read_timeout(Some(timeout))?;
            self.connection.set_write_timeout(Some(timeout))?;
            self.timeout = timeout;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// See redis-py#1764, where clients stayed on the old server after its address was reassigned.
    #[test]
    fn connection_is_unusable_after_max_age() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("redis://{}/", listener.local_addr().unwrap());
        let endpoint = Endpoint::parse(&url, &Tls::default()).unwrap();
        let mut connection = ManagedConnection::new(Arc::new(endpoint));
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

        connection.set_fallback(true);
        assert!(connection.is_usable(opened + MAX_AGE));
        connection.endpoint.move_to("127.0.0.1", 1);
        assert!(!connection.is_usable(opened) && !connection.can_fall_back());
    }
}
