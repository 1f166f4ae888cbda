//! Server addresses and connection establishment.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use parking_lot::Mutex;
use redis::{ConnectionAddr, ConnectionInfo, RedisConnectionInfo, RedisError};

use super::credentials::CredentialsProvider;
use super::health::Health;
use super::socket::Socket;
use super::tls::Tls;
use crate::backend::failure::{Failure, Limit};
use crate::error::{Error, Result};

/// Bounds the threads that a hung resolver or credentials provider can accumulate.
const MAX_ABANDONED_ATTEMPTS: usize = 32;

/// A server's address and credentials. It has no `Debug`, which could reveal them.
pub(crate) struct Endpoint {
    /// Updated on failover.
    info: Mutex<ConnectionInfo>,
    /// `host:port/db`.
    address: Mutex<Arc<str>>,
    /// Cleared while the host is a Sentinel service name, which must never be dialed.
    is_discovered: AtomicBool,
    /// Counts broken connections. Those opened before the last one are replaced on their next use.
    invalidations: AtomicU64,
    /// Connections opened before the last change are not even used as a fallback.
    topology_changes: AtomicU64,
    /// What the host last resolved to.
    resolved: Mutex<Vec<SocketAddr>>,
    pub(crate) health: Health,
    credentials: Option<CredentialsProvider>,
    /// Connection attempts that outlived their deadline.
    abandoned: Mutex<Vec<(thread::JoinHandle<()>, Failure)>>,
}

impl Endpoint {
    /// Parses a Redis URL. Errors never quote it, because it may contain a password.
    pub(crate) fn parse(url: &str, tls: &Tls) -> Result<Endpoint> {
        Endpoint::new(super::url::parse(url)?, tls)
    }

    /// Fails if `tls` is invalid, or conflicts with `info`.
    pub(crate) fn new(info: ConnectionInfo, tls: &Tls) -> Result<Endpoint> {
        let info = super::credentials::ensure_authenticated(tls.apply(info)?);
        Ok(Endpoint::from_info(info))
    }

    fn from_info(info: ConnectionInfo) -> Endpoint {
        Endpoint {
            address: Mutex::new(address_of(&info)),
            info: Mutex::new(info),
            is_discovered: AtomicBool::new(true),
            invalidations: AtomicU64::new(0),
            topology_changes: AtomicU64::new(0),
            resolved: Mutex::default(),
            health: Health::default(),
            credentials: None,
            abandoned: Mutex::default(),
        }
    }

    pub(crate) fn with_credentials(self, credentials: Option<CredentialsProvider>) -> Endpoint {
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
        Endpoint::from_info(info.set_addr(addr)).with_credentials(self.credentials.clone())
    }

    /// Points this endpoint at a new primary, invalidating its connections if the address changed.
    pub(crate) fn move_to(&self, host: &str, port: u16) {
        let mut info = self.info.lock();
        let addr = with_host(info.addr(), host, port);
        if !self.is_discovered.swap(true, Ordering::AcqRel) || *info.addr() != addr {
            *info = info.clone().set_addr(addr);
            *self.address.lock() = address_of(&info);
            self.record_topology_change();
            self.health.clear_timeout();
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

    pub(crate) fn invalidations(&self) -> u64 {
        self.invalidations.load(Ordering::Acquire)
    }

    pub(super) fn topology_changes(&self) -> u64 {
        self.topology_changes.load(Ordering::Acquire)
    }

    /// Retires all connections, because they may lead to a former primary.
    pub(super) fn record_topology_change(&self) {
        self.topology_changes.fetch_add(1, Ordering::AcqRel);
    }

    /// Whether the host still resolved to the peer of `socket` at the last attempt to connect. If
    /// not, the name has moved to another server.
    pub(super) fn resolves_to(&self, socket: &Socket) -> bool {
        let resolved = self.resolved.lock();
        socket.peers.iter().all(|peer| resolved.contains(peer))
    }

    /// Invalidates all connections, because the rest are likely stale when one fails. Does nothing
    /// if that has happened since the failed one was opened, after `seen` invalidations.
    pub(crate) fn invalidate_connections(&self, seen: u64) {
        let next = seen + 1;
        let _ =
            self.invalidations
                .compare_exchange(seen, next, Ordering::AcqRel, Ordering::Acquire);
    }

    pub(super) fn classify(&self, error: RedisError) -> Failure {
        Failure::from_redis(error, &self.address())
    }

    /// Adds the likely cause to the failure of a request or connection attempt that had `limit`.
    pub(super) fn explain(&self, failure: Failure, limit: Limit) -> Failure {
        let failure = failure.with_limit(limit);
        // Any reply proves that the URL has the right scheme.
        if !self.health.latency().is_zero() || self.host().is_empty() {
            return failure;
        }
        failure.with_scheme_advice(self.has_tls())
    }

    /// Connects and authenticates within `timeout`.
    ///
    /// DNS lookups and credentials providers have no timeout, and each of a host's addresses gets
    /// its own. Attempts that involve them run on a thread that can be abandoned.
    pub(super) fn connect(self: &Arc<Self>, timeout: Duration) -> Result<Socket, Failure> {
        if !self.is_discovered.load(Ordering::Acquire) {
            let error = io::Error::other("no sentinel has reported its address yet");
            return Err(self.classify(error.into()));
        }
        let deadline = Instant::now() + timeout;
        let host = self.host();
        if self.credentials.is_none() && (host.is_empty() || host.parse::<IpAddr>().is_ok()) {
            return self.establish(deadline, &AtomicBool::default());
        }

        let awaits_provider = Arc::new(AtomicBool::default());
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
        let attempt = move || endpoint.establish(deadline, &flag);
        let spawned = thread::Builder::new()
            .name("leasehold-dial".into())
            .spawn(move || drop(sender.send(attempt())));
        let Ok(thread) = spawned else {
            // A process that has run out of threads must still renew its leases.
            return self.establish(deadline, &awaits_provider);
        };
        receiver.recv_deadline(deadline).unwrap_or_else(|_| {
            let failure = timed_out();
            self.abandoned.lock().push((thread, failure.clone()));
            Err(failure)
        })
    }

    fn unauthenticated(&self, error: Error) -> Failure {
        Failure::not_applied(error.on_node(&self.address()))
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

    /// Sets `awaits_provider` while the credentials provider is running.
    fn establish(
        &self,
        deadline: Instant,
        awaits_provider: &AtomicBool,
    ) -> Result<Socket, Failure> {
        let info = self.info.lock().clone();
        // Resolve first, so that a host that has moved is noticed even if the provider fails.
        let peers = self.resolve(info.addr())?;
        awaits_provider.store(self.credentials.is_some(), Ordering::Release);
        let settings = self.settings()?;
        awaits_provider.store(false, Ordering::Release);
        handshake(info, peers, &settings, deadline).map_err(|error| self.classify(error))
    }

    fn resolve(&self, addr: &ConnectionAddr) -> Result<Vec<SocketAddr>, Failure> {
        let (ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. }) = addr
        else {
            return Ok(Vec::new());
        };
        let peers: Vec<_> = (host.as_str(), *port)
            .to_socket_addrs()
            .map_err(|error| {
                let error = Error::unavailable(format!("cannot resolve {host}: {error}"));
                let error = error.with_hint("check the host name");
                Failure::not_applied(error.on_node(&self.address()))
            })?
            .collect();
        self.resolved.lock().clone_from(&peers);
        Ok(peers)
    }
}

fn handshake(
    info: ConnectionInfo,
    peers: Vec<SocketAddr>,
    settings: &RedisConnectionInfo,
    deadline: Instant,
) -> Result<Socket, RedisError> {
    let remaining = || deadline.saturating_duration_since(Instant::now());
    let mut socket = Socket::connect(info, peers, remaining())?;
    let mut execute = |command: &redis::Cmd| {
        socket.set_timeout(remaining())?;
        socket.send(&command.get_packed_command())?;
        socket.recv()?.extract_error()
    };
    if let Some(password) = settings.password() {
        execute(redis::cmd("AUTH").arg(settings.username()).arg(password))?;
    }
    if settings.db() != 0 {
        execute(redis::cmd("SELECT").arg(settings.db()))?;
    }
    Ok(socket)
}

fn address_of(info: &ConnectionInfo) -> Arc<str> {
    let db = info.redis_settings().db();
    match info.addr() {
        ConnectionAddr::Unix(path) => format!("{}/{db}", path.display()).into(),
        other => format!("{other}/{db}").into(),
    }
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
pub(crate) fn join_addresses(endpoints: &[Endpoint]) -> String {
    let mut addresses: Vec<_> = endpoints.iter().map(Endpoint::address).collect();
    addresses.sort_unstable();
    addresses.join(",")
}

/// Parses the URLs of nodes that vote, and therefore must be distinct.
pub(crate) fn parse_voters(urls: &[String], tls: &Tls) -> Result<Vec<Endpoint>> {
    let mut endpoints: Vec<Endpoint> = Vec::new();
    for url in urls {
        let endpoint = Endpoint::parse(url, tls)?;
        // The databases of one server fail together.
        let server = endpoint.info.lock().addr().to_string();
        let is_same = |other: &Endpoint| {
            other
                .info
                .lock()
                .addr()
                .to_string()
                .eq_ignore_ascii_case(&server)
        };
        if endpoints.iter().any(is_same) {
            return Err(Error::invalid(format!("{server} is listed twice"))
                .with_hint("list independent servers; another database is not another server"));
        }
        endpoints.push(endpoint);
    }
    Ok(endpoints)
}
