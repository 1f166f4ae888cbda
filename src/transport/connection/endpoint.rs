//! Where a server is, and what all connections to it share.
//!
//! All connections to a node share one [`Endpoint`]. On Sentinel, a failover keeps the endpoint and
//! changes its address, so the pools, the multiplexers and the listener all follow the primary
//! without being told.

use std::mem;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use redis::{ConnectionAddr, ConnectionInfo};

use super::capabilities::{Capabilities, Capability};
use super::credentials::{AbandonedCalls, CredentialsProvider};
use super::health::Health;
use super::lineage::{Lineage, Term};
use super::lockout::Lockout;
use super::resolver::Resolver;
#[cfg(feature = "tls-no-provider")]
use super::tls::Connector;
use super::tls::Tls;
use crate::error::{Error, Result};
use crate::util::clock::Clock;

/// A server's address and credentials. It has no `Debug`, which could reveal them.
pub(crate) struct Endpoint {
    /// Updated on failover.
    pub(super) info: Mutex<ConnectionInfo>,
    /// `host:port/db`.
    address: Mutex<Arc<str>>,
    /// Cleared while the host is a Sentinel service name, which must never be dialed.
    pub(super) is_discovered: AtomicBool,
    /// Whether the address comes from a cluster or a sentinel, rather than from the application.
    pub(super) is_announced: bool,
    /// Whether new connections ask for the [role](super::role).
    pub(super) checks_role: bool,
    /// Set by the first successful TLS handshake.
    pub(super) is_tls_confirmed: AtomicBool,
    /// Counts the failures that put all connections in doubt. Those opened before the last one are
    /// replaced on their next use.
    invalidations: AtomicU64,
    /// Counts the moves to a new primary, the slot maps that take away all slots, and the replies
    /// from a replica. Connections opened before the last one are not even used as a fallback.
    topology_changes: AtomicU64,
    /// When the primary was replaced. Each term has its own, which outlives it.
    replaced_at: Mutex<Arc<OnceLock<Instant>>>,
    /// `None` for a Unix socket. It is replaced while `info` is locked, whenever the host changes.
    resolver: Mutex<Option<Arc<Resolver>>>,
    #[cfg(feature = "tls-no-provider")]
    pub(super) tls: Option<Arc<Connector>>,
    pub(crate) health: Health,
    pub(crate) lockout: Lockout,
    /// Measures the age of sockets.
    pub(crate) clock: Clock,
    pub(crate) capabilities: Capabilities,
    pub(in crate::transport) credentials: Option<CredentialsProvider>,
    pub(super) abandoned_calls: AbandonedCalls,
}

impl Endpoint {
    /// Parses a Redis URL. Errors never quote it, because it may contain a password.
    pub(crate) fn parse(url: &str, tls: &Tls) -> Result<Endpoint> {
        Endpoint::new(super::url::parse(url)?, tls)
    }

    /// Fails if `tls` is invalid, or conflicts with `info`.
    pub(crate) fn new(info: ConnectionInfo, tls: &Tls) -> Result<Endpoint> {
        tls.check(info.addr())?;
        let info = super::credentials::ensure_authenticated(info);
        Ok(Endpoint {
            #[cfg(feature = "tls-no-provider")]
            tls: match info.addr() {
                ConnectionAddr::TcpTls { .. } => Some(Arc::new(Connector::new(tls)?)),
                _ => None,
            },
            ..Endpoint::from_info(info)
        })
    }

    fn from_info(info: ConnectionInfo) -> Endpoint {
        Endpoint {
            address: Mutex::new(address_of(&info)),
            resolver: Mutex::new(resolver_for(info.addr())),
            #[cfg(feature = "tls-no-provider")]
            tls: None,
            info: Mutex::new(info),
            is_discovered: AtomicBool::new(true),
            is_announced: false,
            checks_role: false,
            is_tls_confirmed: AtomicBool::new(false),
            invalidations: AtomicU64::new(0),
            topology_changes: AtomicU64::new(0),
            replaced_at: Mutex::default(),
            health: Health::default(),
            lockout: Lockout::default(),
            clock: Clock::default(),
            capabilities: Capabilities::default(),
            credentials: None,
            abandoned_calls: AbandonedCalls::default(),
        }
    }

    /// Treats the host as a service name. Connecting fails until [`Self::move_to`] is called.
    pub(crate) fn undiscovered(mut self) -> Endpoint {
        self.is_announced = true;
        self.checks_role = true;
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
            #[cfg(feature = "tls-no-provider")]
            tls: self.tls.clone(),
            is_announced: true,
            ..Endpoint::from_info(info.set_addr(addr))
        }
    }

    /// Points this endpoint at a new primary, invalidating its connections if the address changed.
    pub(crate) fn move_to(&self, host: &str, port: u16) {
        let mut info = self.info.lock();
        let addr = with_host(info.addr(), host, port);
        // A thread in `connect` may see this flag while the host is still the service name. It
        // locks `info` before it reads the resolver, so it waits until both have been replaced.
        let was_discovered = self.is_discovered.swap(true, Ordering::AcqRel);
        if !was_discovered || *info.addr() != addr {
            *info = info.clone().set_addr(addr);
            *self.address.lock() = address_of(&info);
            *self.resolver.lock() = resolver_for(info.addr());
            self.record_topology_change();
            self.health.reset();
            self.lockout.clear();
        }
    }

    /// Returns the host, which is empty for a Unix socket.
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

    pub(crate) fn term(&self) -> Term {
        Term(self.topology_changes.load(Ordering::Acquire))
    }

    /// Begins a new term. All connections become obsolete, because they may lead to a former
    /// primary.
    pub(crate) fn record_topology_change(&self) {
        let _ = self.begin_term().set(Instant::now());
    }

    /// Begins a new term, although the primary may have restarted instead of being replaced. Returns
    /// the cell of the old one.
    pub(crate) fn begin_term(&self) -> Arc<OnceLock<Instant>> {
        let mut replaced_at = self.replaced_at.lock();
        self.topology_changes.fetch_add(1, Ordering::AcqRel);
        mem::take(&mut replaced_at)
    }

    /// Returns a cell that gets the time at which another server replaces the current primary.
    pub(crate) fn replaced_at(&self) -> Arc<OnceLock<Instant>> {
        self.replaced_at.lock().clone()
    }

    pub(crate) fn has_several_addresses(&self) -> bool {
        self.resolver()
            .is_some_and(|resolver| resolver.has_several_addresses())
    }

    /// Returns whether the primary of this term has `capability`, if any connection has found out.
    pub(crate) fn has(&self, capability: Capability) -> Option<bool> {
        let term = self.term();
        let applies = |lineage: Lineage| lineage.term == term;
        self.capabilities.get(capability, self.clock.now(), applies)
    }

    pub(super) fn resolver(&self) -> Option<Arc<Resolver>> {
        self.resolver.lock().clone()
    }

    /// Invalidates all connections, because the rest are likely stale when one fails.
    ///
    /// `seen` is the count of invalidations from when the failed connection was opened. If there
    /// has been another since, this does nothing, so that one outage counts once:
    ///
    /// 1. The server restarts while requests are in flight on connections A and B.
    /// 2. A fails, invalidates all connections, and reconnects.
    /// 3. B fails for the same reason, and would invalidate the socket that A has just opened.
    pub(crate) fn invalidate_connections(&self, seen: u64) {
        let next = seen + 1;
        let _ =
            self.invalidations
                .compare_exchange(seen, next, Ordering::AcqRel, Ordering::Acquire);
    }
}

fn resolver_for(addr: &ConnectionAddr) -> Option<Arc<Resolver>> {
    match addr {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            Some(Arc::new(Resolver::new(host, *port)))
        }
        _ => None,
    }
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
        ConnectionAddr::TcpTls { insecure, .. } => ConnectionAddr::TcpTls {
            host,
            port,
            insecure: *insecure,
            tls_params: None,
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
    // This omits the database, because the databases of one server fail together.
    let server_of = |endpoint: &Endpoint| endpoint.info.lock().addr().to_string();
    let mut endpoints: Vec<Endpoint> = Vec::new();
    for url in urls {
        let endpoint = Endpoint::parse(url, tls)?;
        let server = server_of(&endpoint);
        let is_same = |other: &Endpoint| server_of(other).eq_ignore_ascii_case(&server);
        if endpoints.iter().any(is_same) {
            return Err(Error::invalid(format!("{server} is listed twice"))
                .with_hint("list independent servers; another database is not another server"));
        }
        endpoints.push(endpoint);
    }
    Ok(endpoints)
}
