//! What the r2d2 pools hold: a [`Connection`] that is opened on first use, and reopened in place.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use super::endpoint::Endpoint;
use super::established::Connection;
use super::tls::Tls;
use crate::error::{Delivery, Error, Result};
use crate::transport::budget::Budget;
use crate::transport::failure::Failure;
use crate::util::counter::Counter;

/// An r2d2 connection manager, for configuring the pool passed to
/// [`ClientBuilder::pool`](crate::ClientBuilder::pool).
///
/// Connections are established on first use and validate themselves within the caller's deadline.
/// r2d2's `test_on_check_out` therefore has no effect. Its `max_lifetime` and `idle_timeout` close
/// a connection even if the server would not accept a new one, which can cost a lock.
///
/// # Examples
///
/// ```no_run
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let manager = leasehold::connection::ConnectionManager::open("redis://127.0.0.1:6379/")?;
/// let pool = leasehold::r2d2::Pool::builder()
///     .max_size(4)
///     .min_idle(Some(0))
///     .max_lifetime(None)
///     .idle_timeout(None)
///     .build(manager)?;
/// let client = leasehold::Client::builder().pool(pool).build()?;
/// # drop(client); Ok(()) }
/// ```
#[derive(Clone)]
pub struct ConnectionManager {
    pub(in crate::transport) endpoint: Arc<Endpoint>,
    /// The connections that have served a request, and are not broken.
    pub(in crate::transport) working: Counter,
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
    pub fn open(url: impl AsRef<str>) -> Result<ConnectionManager> {
        Endpoint::parse(url.as_ref(), &Tls::default()).map(|endpoint| Self::new(Arc::new(endpoint)))
    }

    pub(crate) fn new(endpoint: Arc<Endpoint>) -> ConnectionManager {
        ConnectionManager {
            endpoint,
            working: Counter::default(),
        }
    }
}

impl r2d2::ManageConnection for ConnectionManager {
    type Connection = ManagedConnection;
    type Error = Error;

    /// Defers connecting until first use. r2d2 would otherwise retry failures in the background and
    /// hide their cause.
    fn connect(&self) -> Result<ManagedConnection> {
        Ok(ManagedConnection {
            manager: self.clone(),
            open: None,
        })
    }

    /// Leaves validation to the request. A `PING` here would ignore the caller's deadline, delay
    /// the callers behind it, and make r2d2 reconnect without a pause for as long as it fails.
    fn is_valid(&self, _: &mut ManagedConnection) -> Result<()> {
        Ok(())
    }

    /// Closes a broken socket, but keeps its place in the pool. If r2d2 dropped the connection, it
    /// would not wake a caller that waits for one.
    fn has_broken(&self, connection: &mut ManagedConnection) -> bool {
        if connection.open.as_ref().is_some_and(Connection::is_broken) {
            connection.open = None;
        }
        false
    }
}

/// A connection in a pool that is managed by [`ConnectionManager`].
///
/// You cannot send your own commands over it, because a command such as `SELECT` would switch
/// databases and could give a lock two holders.
pub struct ManagedConnection {
    manager: ConnectionManager,
    open: Option<Connection>,
}

impl fmt::Debug for ManagedConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ManagedConnection")
            .field("address", &self.manager.endpoint.address())
            .finish_non_exhaustive()
    }
}

/// An application's own pool may close an idle connection without asking its manager.
impl Drop for ManagedConnection {
    fn drop(&mut self) {
        if let Some(connection) = &mut self.open {
            connection.record_hangup();
        }
    }
}

impl ManagedConnection {
    pub(crate) fn manager(&self) -> &ConnectionManager {
        &self.manager
    }

    /// Returns the open connection, and fails if there is none. This never connects.
    pub(crate) fn connection(&mut self) -> Result<&mut Connection, Failure> {
        let Some(connection) = &mut self.open else {
            let address = self.manager.endpoint.address();
            return Err(Failure::closed(&address).with_delivery(Delivery::NotApplied));
        };
        Ok(connection)
    }

    /// Returns the open connection, but first closes one that must not be used again.
    pub(crate) fn keep_if_usable(&mut self) -> Option<&mut Connection> {
        if self.open.as_ref().is_some_and(|open| !open.is_usable()) {
            self.open = None;
        }
        self.open.as_mut()
    }

    /// Opens a new connection. An old one is closed only once the new one has answered.
    pub(crate) fn reopen(&mut self, budget: Budget) -> Result<(), Failure> {
        if let Some(old) = &mut self.open {
            old.record_hangup();
        }
        let ConnectionManager { endpoint, working } = &self.manager;
        let mut new = Connection::open(endpoint, working.clone(), budget)?;
        if self.open.is_some() {
            // A server that turns a connection away may say so only in its first reply. Renewals may
            // be waiting for the old connection, so that reply gets only the connect timeout.
            new.check_alive(budget.capped_at(Instant::now() + budget.connect_timeout()))?;
        }
        self.open = Some(new);
        Ok(())
    }
}
