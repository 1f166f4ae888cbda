//! Server addresses and connection establishment.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use parking_lot::Mutex;
use redis::io::tcp::{TcpSettings, socket2::TcpKeepalive};
use redis::{ConnectionAddr, ConnectionInfo, RedisConnectionInfo, RedisError};

use super::credentials::CredentialsProvider;
use super::failure::{Cause, Failure, Limit};
use super::tls::Tls;
use crate::error::{Error, ErrorKind, Result};
use crate::telemetry::isolate;

/// Bounds the threads that a hung resolver or credentials provider can accumulate.
const MAX_ABANDONED_ATTEMPTS: usize = 32;

/// A server's address and credentials. `Debug` omits the credentials.
pub(crate) struct Endpoint {
    /// Updated on failover.
    info: Mutex<ConnectionInfo>,
    /// `host:port/db`.
    address: Mutex<Arc<str>>,
    /// Cleared while the host is a Sentinel service name, which must never be dialed.
    is_discovered: AtomicBool,
    /// Connections of an earlier generation are replaced before their next use.
    generation: AtomicU64,
    /// Counts topology changes. Connections of an earlier epoch are not even used as a fallback.
    epoch: AtomicU64,
    /// Whether a fallback has been logged since the last successful connection attempt.
    has_warned: AtomicBool,
    /// Set once the server has replied, which proves that the URL has the right scheme.
    has_replied: AtomicBool,
    credentials: Option<CredentialsProvider>,
    /// Connection attempts that outlived their deadline.
    abandoned: Mutex<Vec<(thread::JoinHandle<()>, Failure)>>,
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Endpoint").field(&self.address()).finish()
    }
}

impl Endpoint {
    /// Parses a Redis URL. Errors never quote it, because it may contain a password.
    pub(crate) fn parse(url: &str, tls: &Tls) -> Result<Endpoint> {
        Endpoint::new(super::url::parse(url)?, tls)
    }

    /// Fails if `tls` is invalid, or conflicts with `info`.
    pub(crate) fn new(info: ConnectionInfo, tls: &Tls) -> Result<Endpoint> {
        let info = super::credentials::ensure_authenticated(tls.apply(info)?);
        let db = info.redis_settings().db();
        let address = match info.addr() {
            ConnectionAddr::Unix(path) => format!("{}/{db}", path.display()),
            other => format!("{other}/{db}"),
        };
        let keepalive = TcpKeepalive::new()
            .with_time(Duration::from_secs(15))
            .with_interval(Duration::from_secs(5));
        let tcp = TcpSettings::default()
            .set_nodelay(true)
            .set_keepalive(keepalive)
            // Discard unsent requests on close, so that they cannot be delivered late.
            .set_linger_time(Duration::ZERO);
        Ok(Endpoint {
            info: Mutex::new(info.set_tcp_settings(tcp)),
            address: Mutex::new(address.into()),
            is_discovered: AtomicBool::new(true),
            generation: AtomicU64::new(0),
            epoch: AtomicU64::new(0),
            has_warned: AtomicBool::new(false),
            has_replied: AtomicBool::new(false),
            credentials: None,
            abandoned: Mutex::default(),
        })
    }

    pub(super) fn with_credentials(self, credentials: Option<CredentialsProvider>) -> Endpoint {
        Endpoint {
            credentials,
            ..self
        }
    }

    /// Treats the host as a service name. Connecting fails until [`Self::move_to`] is called.
    pub(crate) fn undiscovered(self) -> Endpoint {
        *self.address.lock() = format!("the primary of {:?}", self.host()).into();
        self.is_discovered.store(false, Ordering::Release);
        self
    }

    pub(crate) fn address(&self) -> Arc<str> {
        self.address.lock().clone()
    }

    /// Returns an endpoint with the same settings and a different address.
    pub(crate) fn at(&self, host: &str, port: u16) -> Endpoint {
        let info = self.info.lock().clone();
        let addr = with_host(info.addr(), host, port);
        Endpoint {
            address: Mutex::new(format!("{addr}/{}", info.redis_settings().db()).into()),
            is_discovered: AtomicBool::new(true),
            info: Mutex::new(info.set_addr(addr)),
            generation: AtomicU64::new(0),
            epoch: AtomicU64::new(0),
            has_warned: AtomicBool::new(false),
            has_replied: AtomicBool::new(false),
            credentials: self.credentials.clone(),
            abandoned: Mutex::default(),
        }
    }

    /// Points this endpoint at the current address of `other`.
    pub(crate) fn follow(&self, other: &Endpoint) {
        let addr = other.info.lock().addr().clone();
        if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = addr {
            self.move_to(&host, port);
        }
    }

    /// Points this endpoint at a new primary, invalidating its connections if the address changed.
    pub(crate) fn move_to(&self, host: &str, port: u16) {
        let mut info = self.info.lock();
        let addr = with_host(info.addr(), host, port);
        if !self.is_discovered.swap(true, Ordering::AcqRel) || *info.addr() != addr {
            *self.address.lock() = format!("{addr}/{}", info.redis_settings().db()).into();
            *info = info.clone().set_addr(addr);
            self.advance_epoch();
        }
    }

    pub(crate) fn host(&self) -> String {
        match self.info.lock().addr() {
            ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } => host.clone(),
            _ => String::new(),
        }
    }

    pub(crate) fn db(&self) -> i64 {
        self.info.lock().redis_settings().db()
    }

    pub(crate) fn has_tls(&self) -> bool {
        matches!(self.info.lock().addr(), ConnectionAddr::TcpTls { .. })
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Retires all connections, because they may lead to a former primary.
    pub(super) fn advance_epoch(&self) {
        self.epoch.fetch_add(1, Ordering::AcqRel);
    }

    /// Logs once per outage, on another thread because a blocking logger must not stall a renewal.
    pub(super) fn warn_of_fallback(&self, error: &Error) {
        if log::max_level() < log::Level::Warn || self.has_warned.swap(true, Ordering::AcqRel) {
            return;
        }
        let message = format!(
            "using existing connections to {} for held locks, regardless of their age, because \
             new ones cannot authenticate: {error}",
            self.address()
        );
        let warn = move || isolate(|| log::warn!(target: "leasehold", "{message}"));
        drop(
            thread::Builder::new()
                .name("leasehold-log".into())
                .spawn(warn),
        );
    }

    /// Invalidates all connections of `generation`. When one fails, the rest are likely stale too.
    pub(crate) fn invalidate_connections(&self, generation: u64) {
        let next = generation + 1;
        let _ =
            self.generation
                .compare_exchange(generation, next, Ordering::AcqRel, Ordering::Acquire);
    }

    pub(super) fn classify(&self, error: RedisError) -> Failure {
        Failure::from_redis(error, &self.address())
    }

    pub(super) fn record_reply(&self) {
        self.has_replied.store(true, Ordering::Relaxed);
    }

    /// Adds the likely cause to the failure of a request or connection attempt that had `limit`.
    pub(super) fn explain(&self, failure: Failure, limit: Limit) -> Failure {
        let failure = failure.with_limit(limit);
        if self.has_replied.load(Ordering::Relaxed) || self.host().is_empty() {
            return failure;
        }
        failure.with_scheme_advice(self.has_tls())
    }

    /// Connects and authenticates within `timeout`.
    ///
    /// DNS lookups and credentials providers have no timeout, and redis-rs applies its own to each
    /// of a host's addresses. Attempts that involve them run on a thread that can be abandoned.
    pub(crate) fn connect(
        self: &Arc<Self>,
        timeout: Duration,
    ) -> Result<redis::Connection, Failure> {
        if !self.is_discovered.load(Ordering::Acquire) {
            let error = io::Error::other("no sentinel has reported its address yet");
            return Err(self.classify(error.into()));
        }
        let deadline = Instant::now() + timeout;
        let host = self.host();
        if self.credentials.is_none() && (host.is_empty() || host.parse::<IpAddr>().is_ok()) {
            return self.establish(&self.settings()?, deadline);
        }

        let awaits_provider = Arc::new(AtomicBool::new(self.credentials.is_some()));
        let timed_out = || {
            if awaits_provider.load(Ordering::Acquire) {
                let limit = Limit::Connect(timeout);
                let message = format!("timed out obtaining credentials{limit}");
                self.unauthenticated(Error::unavailable(message).with_hint(None))
            } else {
                self.classify(io::Error::from(io::ErrorKind::TimedOut).into())
            }
        };
        let mut abandoned = self.abandoned.lock();
        abandoned.retain(|(thread, _)| !thread.is_finished());
        if let Some((_, failure)) = abandoned.get(MAX_ABANDONED_ATTEMPTS - 1) {
            return Err(failure.clone());
        }
        drop(abandoned);
        let (sender, receiver) = crossbeam_channel::bounded(1);
        let (endpoint, flag) = (self.clone(), awaits_provider.clone());
        let attempt = move || {
            let settings = endpoint.settings()?;
            flag.store(false, Ordering::Release);
            endpoint.establish(&settings, deadline)
        };
        let spawned = thread::Builder::new()
            .name("leasehold-dial".into())
            .spawn(move || drop(sender.send(attempt())));
        let Ok(thread) = spawned else {
            // A process that has run out of threads must still renew its leases.
            return self.establish(&self.settings()?, deadline);
        };
        receiver.recv_deadline(deadline).unwrap_or_else(|_| {
            let failure = timed_out();
            self.abandoned.lock().push((thread, failure.clone()));
            Err(failure)
        })
    }

    fn unauthenticated(&self, error: Error) -> Failure {
        Failure {
            cause: Cause::Unauthenticated,
            ..Failure::not_applied(error.on_node(&self.address()))
        }
    }

    /// Returns the database and the current credentials.
    fn settings(&self) -> Result<RedisConnectionInfo, Failure> {
        let mut settings = self.info.lock().redis_settings().clone();
        if let Some(provider) = &self.credentials {
            let credentials = provider
                .get()
                .map_err(|error| self.unauthenticated(error))?;
            settings = settings.set_password(credentials.password);
            if let Some(username) = credentials.username {
                settings = settings.set_username(username);
            }
        }
        Ok(settings)
    }

    fn establish(
        &self,
        settings: &RedisConnectionInfo,
        deadline: Instant,
    ) -> Result<redis::Connection, Failure> {
        #[cfg(feature = "tls")]
        if self.has_tls() {
            super::tls::install_default_provider();
        }
        let info = self.info.lock().clone();
        let connection = handshake(info, settings, deadline).map_err(|error| {
            let mut failure = self.classify(error);
            if failure.error.kind() == ErrorKind::AccessDenied {
                failure.cause = Cause::Unauthenticated;
            }
            failure
        })?;
        self.has_warned.store(false, Ordering::Release);
        Ok(connection)
    }
}

fn handshake(
    info: ConnectionInfo,
    settings: &RedisConnectionInfo,
    deadline: Instant,
) -> Result<redis::Connection, RedisError> {
    let remaining = || {
        deadline
            .saturating_duration_since(Instant::now())
            .max(Duration::from_millis(1))
    };
    // Authenticate manually, because redis-rs drops the server's reply from its error.
    let anonymous = RedisConnectionInfo::default().set_skip_set_lib_name();
    let client = redis::Client::open(info.set_redis_settings(anonymous))?;
    let mut connection = client.get_connection_with_timeout(remaining())?;
    connection.set_read_timeout(Some(remaining()))?;
    connection.set_write_timeout(Some(remaining()))?;
    if let Some(password) = settings.password() {
        redis::cmd("AUTH")
            .arg(settings.username())
            .arg(password)
            .exec(&mut connection)?;
    }
    if settings.db() != 0 {
        connection.set_read_timeout(Some(remaining()))?;
        redis::cmd("SELECT")
            .arg(settings.db())
            .exec(&mut connection)?;
    }
    Ok(connection)
}

fn with_host(old: &ConnectionAddr, host: &str, port: u16) -> ConnectionAddr {
    let host = host.to_owned();
    match old {
        ConnectionAddr::TcpTls {
            insecure,
            tls_params,
            ..
        } => ConnectionAddr::TcpTls {
            host,
            port,
            insecure: *insecure,
            tls_params: tls_params.clone(),
        },
        _ => ConnectionAddr::Tcp(host, port),
    }
}

/// Joins the sorted addresses of `endpoints`, which identifies a deployment.
pub(super) fn join_addresses(endpoints: &[Endpoint]) -> String {
    let mut addresses: Vec<_> = endpoints.iter().map(Endpoint::address).collect();
    addresses.sort_unstable();
    addresses.join(",")
}

/// Parses the URLs of nodes that vote, and therefore must be distinct.
pub(super) fn parse_voters(urls: &[String], tls: &Tls) -> Result<Vec<Endpoint>> {
    let mut endpoints: Vec<Endpoint> = Vec::new();
    for url in urls {
        let endpoint = Endpoint::parse(url, tls)?;
        let address = endpoint.address();
        if endpoints.iter().any(|other| other.address() == address) {
            return Err(Error::invalid(format!("{address} is listed twice")));
        }
        endpoints.push(endpoint);
    }
    Ok(endpoints)
}
