//! The entry point to all locks, and its configuration in code (`builder`) or in variables (`env`).

mod builder;
mod env;

use std::time::{Duration, Instant};
use std::{fmt, thread};

pub use self::builder::ClientBuilder;
pub(crate) use self::env::Variables;
pub use self::env::parse_duration;
use crate::admin::{self, Finding, LockInfo};
use crate::backend::TopologyKind;
use crate::error::Result;
use crate::raw::ClientHandle;
use crate::telemetry::Metrics;

/// A client for Redis-backed distributed locks.
///
/// Create one per process and clone it; clones are cheap and share their connections.
///
/// No matter how many threads are waiting, a client uses up to
/// [`pool_size`](ClientBuilder::pool_size) connections per node for acquires and releases, three
/// for watchdogs, two for fast handoffs, one for polling and one for pub/sub. With Sentinel, it
/// also connects to each sentinel.
///
/// # Examples
///
/// ```no_run
/// # fn main() -> leasehold::Result<()> {
/// let client = leasehold::Client::open("redis://127.0.0.1:6379/")?;
/// let guard = client.mutex("nightly-report").lock()?;
/// # drop(guard); Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    pub(crate) inner: ClientHandle,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("server", &self.inner.backend.description)
            .field("namespace", &self.inner.settings.namespace)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client with the default configuration. It connects on first use.
    ///
    /// `url` is `redis://[user:password@]host[:port][/db]`, `rediss://…` for TLS, or
    /// `redis+unix:///path/to/socket`. As in redis-py, the query parameters `db`, `username` and
    /// `password` are also accepted. Those that tune another client, such as `family` or
    /// `socket_timeout`, are ignored. A parameter is an error if its name suggests that it selects
    /// the server, the database, the credentials or TLS, as `database`, `auth` and `skip_verify`
    /// do. `rediss://` accepts a few that change nothing, such as `ssl_cert_reqs=required`.
    ///
    /// # Errors
    ///
    /// - [`InvalidOptions`](crate::ErrorKind::InvalidOptions) if `url` is not a valid Redis URL.
    /// - [`Unsupported`](crate::ErrorKind::Unsupported) if `url` requires TLS and the `tls` feature
    ///   is disabled.
    pub fn open(url: &str) -> Result<Client> {
        Client::builder().url(url).build()
    }

    /// Creates a client from the environment variables read by [`ClientBuilder::from_env`].
    ///
    /// # Errors
    ///
    /// See [`ClientBuilder::from_env`] and [`ClientBuilder::build`].
    pub fn from_env() -> Result<Client> {
        ClientBuilder::from_env()?.build()
    }

    /// Returns a builder for configuring a client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns the kind of deployment that this client was configured for.
    ///
    /// # Examples
    ///
    /// ```
    /// use leasehold::connection::TopologyKind;
    /// use leasehold::Client;
    ///
    /// let client = Client::open("redis://127.0.0.1/")?;
    /// assert_eq!(client.topology(), TopologyKind::Standalone);
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn topology(&self) -> TopologyKind {
        self.inner.backend.topology_kind()
    }

    /// Returns a snapshot of this client's metrics.
    pub fn metrics(&self) -> Metrics {
        self.inner.context.telemetry.metrics()
    }

    /// Blocks until all background releases have finished. Returns `false` if `timeout` elapses
    /// first.
    ///
    /// This is unnecessary while the servers are healthy. After a transient failure, a release
    /// continues in the background, as it does on a Redlock node that lags more than 100 ms behind
    /// the quorum. With Sentinel or Cluster, a release that follows a stall of the primary is
    /// repeated two seconds later, in case of a failover. If the process exits first, those leases linger until they expire.
    ///
    /// A lease is also left to expire if the server rejects its release, as after an ACL change, or
    /// if 16,384 releases are already pending. Retries end after ten minutes, or after
    /// [`max_ttl`](ClientBuilder::max_ttl) on Redlock or with a restart quarantine.
    pub fn flush(&self, timeout: Duration) -> bool {
        let start = Instant::now();
        while self.inner.background.has_pending() || self.inner.backend.has_pending() {
            if start.elapsed() >= timeout {
                return false;
            }
            thread::sleep(Duration::from_millis(5));
        }
        true
    }

    /// Lists the locks that have a holder or a waiter and whose names match the Redis glob
    /// `pattern`.
    ///
    /// The callers of [`lock_any`](crate::MultiMutex::lock_any) are listed as a
    /// [`MutexSet`](crate::inspect::LockKind::MutexSet), under the first name of their set.
    ///
    /// Only this client's [namespace](ClientBuilder::namespace) is searched. The search uses
    /// `SCAN`, which requires the `+scan` ACL permission, and inspects every recently used lock
    /// that matches. It finds another library's lock only if leasehold has used that name recently.
    ///
    /// # Errors
    ///
    /// Returns an error if a node is unreachable or denies access.
    pub fn list(&self, pattern: &str) -> Result<Vec<LockInfo>> {
        admin::list(&self.inner, pattern)
    }

    /// Checks the server configuration for settings that undermine locking.
    ///
    /// Findings are ordered from most to least severe, and each suggests a fix. The checks
    /// include acquiring, renewing and releasing a mutex whose name starts with `leasehold-doctor`.
    ///
    /// # Errors
    ///
    /// Returns an error if no node can be queried.
    pub fn doctor(&self) -> Result<Vec<Finding>> {
        admin::doctor(&self.inner)
    }

    /// Sends a `PING` and returns the round-trip time.
    ///
    /// # Errors
    ///
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if the server is unreachable.
    /// - [`AccessDenied`](crate::ErrorKind::AccessDenied) if authentication fails.
    pub fn ping(&self) -> Result<Duration> {
        self.inner.check_not_forked()?;
        Ok(self.inner.backend.ping()?)
    }

    /// Ends the [restart quarantine](ClientBuilder::restart_quarantine) of newly provisioned nodes,
    /// including [Redlock](ClientBuilder::redlock) nodes, so that they grant locks immediately.
    ///
    /// Call this once during provisioning, never at application startup. If a node has lost a lease
    /// that is still valid, ending its quarantine can break mutual exclusion.
    ///
    /// # Errors
    ///
    /// - [`InvalidOptions`](crate::ErrorKind::InvalidOptions) if the client uses neither Redlock
    ///   nor a restart quarantine.
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if a node is unreachable.
    pub fn end_quarantine(&self) -> Result<()> {
        admin::end_quarantine(&self.inner)
    }
}
