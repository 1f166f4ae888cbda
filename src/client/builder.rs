//! Client configuration.

use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt};

use redis::ConnectionInfo;

use crate::backend::{
    AddressMapping, Backend, Cluster, ConnectionManager, Credentials, CredentialsProvider,
    Endpoint, Node, NodeConfig, Redlock, Scheduler, Sentinel, Timeouts, Tls, Topology,
};
use crate::client::Client;
use crate::client::env::Variables;
use crate::error::{Error, Remedy, Result};
use crate::options::{LeaseOptions, LeasePolicy, check_duration, check_text};
use crate::raw::{ClientHandle, Settings, Starter};
use crate::telemetry::{Event, Observer, Telemetry};
use crate::wait::CancellationToken;

const DEFAULT_TTL: Duration = Duration::from_secs(30);
const DEFAULT_MAX_TTL: Duration = Duration::from_secs(60);
const DEFAULT_LOCAL_HANDOFF: Duration = Duration::from_millis(10);
const DEFAULT_POOL_SIZE: u32 = 8;
const DEFAULT_IO_TIMEOUT: Duration = Duration::from_secs(2);
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A builder for configuring a [`Client`].
///
/// Select the servers with [`url`](Self::url), [`connection`](Self::connection),
/// [`pool`](Self::pool), [`sentinel`](Self::sentinel), [`cluster`](Self::cluster) or
/// [`redlock`](Self::redlock); the last call wins. Options are validated by [`build`](Self::build).
///
/// # Examples
///
/// ```no_run
/// # fn main() -> leasehold::Result<()> {
/// use std::time::Duration;
/// let client = leasehold::Client::builder()
///     .url("redis://127.0.0.1:6379/")
///     .namespace("billing")
///     .ttl(Duration::from_secs(10))
///     .build()?;
/// # drop(client); Ok(()) }
/// ```
#[derive(Clone, Default)]
#[must_use]
pub struct ClientBuilder {
    servers: Option<Servers>,
    tls: Tls,
    credentials: Option<CredentialsProvider>,
    address_mapping: AddressMapping,
    namespace: String,
    label: Option<String>,
    ttl: Option<Duration>,
    max_wait: Option<Duration>,
    local_handoff: Option<Duration>,
    pool_size: Option<u32>,
    io_timeout: Option<Duration>,
    connect_timeout: Option<Duration>,
    min_replicas: u32,
    max_ttl: Option<Duration>,
    restart_quarantine: bool,
    cancellation: Option<CancellationToken>,
    observer: Option<Observer>,
}

#[derive(Clone)]
enum Servers {
    Url(String),
    Connection(ConnectionInfo),
    Pool(r2d2::Pool<ConnectionManager>),
    Sentinel(String, Vec<String>),
    Cluster(Vec<String>),
    Redlock(Vec<String>),
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The URL may contain a password.
        f.debug_struct("ClientBuilder")
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

impl ClientBuilder {
    /// Creates a builder from the same environment variables as the CLI.
    ///
    /// One of these selects the servers, with `REDIS_URL` as the fallback:
    ///
    /// - `LEASEHOLD_URL`: the URL of a standalone server.
    /// - `LEASEHOLD_SENTINEL`: the service name followed by the sentinels, comma-separated.
    /// - `LEASEHOLD_CLUSTER`: comma-separated URLs of seed nodes.
    /// - `LEASEHOLD_REDLOCK`: comma-separated URLs of Redlock nodes.
    ///
    /// The others are optional. An empty variable counts as unset, and calling a method of the
    /// builder overrides its variable.
    ///
    /// | Variable | Sets | Value |
    /// |---|---|---|
    /// | `LEASEHOLD_NAMESPACE` | [`namespace`](Self::namespace) | Text |
    /// | `LEASEHOLD_LABEL` | [`label`](Self::label) | Text |
    /// | `LEASEHOLD_MIN_REPLICAS` | [`min_replicas`](Self::min_replicas) | A number |
    /// | `LEASEHOLD_RESTART_QUARANTINE` | [`restart_quarantine`](Self::restart_quarantine) | `true` or `false` |
    /// | `LEASEHOLD_MAX_TTL` | [`max_ttl`](Self::max_ttl) | Seconds (`0.5`) or units (`1m 30s`) |
    /// | `LEASEHOLD_CONNECT_TIMEOUT` | [`connect_timeout`](Self::connect_timeout) | Seconds or units |
    /// | `LEASEHOLD_IO_TIMEOUT` | [`io_timeout`](Self::io_timeout) | Seconds or units |
    /// | `LEASEHOLD_MAP_ADDRESS` | [`address_mapping`](Self::address_mapping) | Comma-separated `FROM=TO` rules |
    /// | `LEASEHOLD_PASSWORD_FILE` | [`credentials_provider`](Self::credentials_provider) | A file, read for each new connection |
    /// | `LEASEHOLD_USER` | The user for that password | Text |
    /// | `LEASEHOLD_CACERT` | `tls_roots` | A PEM file |
    /// | `LEASEHOLD_CERT`, `LEASEHOLD_KEY` | `tls_identity` | PEM files |
    /// | `LEASEHOLD_INSECURE` | `tls_insecure` | `true` or `false` |
    ///
    /// Each side of an address rule is `HOST` or `HOST:PORT`, with IPv6 addresses in brackets. In
    /// `FROM`, `*` matches any host. If `TO` has no port, the announced one is kept. The first
    /// matching rule applies.
    ///
    /// # Errors
    ///
    /// - [`InvalidOptions`](crate::ErrorKind::InvalidOptions) if no variable or several select the
    ///   servers, a value is malformed, or a file is unreadable or invalid.
    /// - [`Unsupported`](crate::ErrorKind::Unsupported) if a TLS variable is set without the Cargo
    ///   feature that it needs.
    pub fn from_env() -> Result<ClientBuilder> {
        Variables(&|name| env::var_os(name)).builder()
    }

    /// Uses the standalone server at `url`. See [`Client::open`] for the format.
    pub fn url(mut self, url: &str) -> Self {
        self.servers = Some(Servers::Url(url.to_owned()));
        self
    }

    /// Uses a standalone server with the address, credentials and database in `info`.
    ///
    /// This lets you reuse the configuration of an existing `redis::Client`. Pass a URL to
    /// [`url`](Self::url) instead, because redis-rs drops settings such as `?db=2` when parsing it.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let redis = redis::Client::open("redis://user:password@127.0.0.1/3")?;
    /// let info = redis.get_connection_info().clone();
    /// let client = leasehold::Client::builder().connection(info).build()?;
    /// # drop(client); Ok(()) }
    /// ```
    pub fn connection(mut self, info: ConnectionInfo) -> Self {
        self.servers = Some(Servers::Connection(info));
        self
    }

    /// Uses a custom r2d2 pool, built with [`ConnectionManager`], for acquires and releases.
    ///
    /// If you have a `Pool<redis::Client>`, pass that client's connection info to
    /// [`connection`](Self::connection) instead. Locks cannot share connections with application
    /// commands, because a stray `SELECT` could give a lock two holders.
    ///
    /// Watchdogs and waiting threads use separate connections to the same server.
    pub fn pool(mut self, pool: r2d2::Pool<ConnectionManager>) -> Self {
        self.servers = Some(Servers::Pool(pool));
        self
    }

    /// Uses the primary that a majority of `sentinels` agree on, and follows it across failovers.
    ///
    /// `service` is the name of the monitored primary. To supply credentials or a database, pass a
    /// URL with that name as its host, such as `redis://user:password@mymaster/2`. Sentinel ports
    /// default to 26379. An address without a scheme uses TLS if another address does, or if a TLS
    /// option is set.
    pub fn sentinel<S: Into<String>>(
        mut self,
        service: &str,
        sentinels: impl IntoIterator<Item = S>,
    ) -> Self {
        let sentinels = sentinels.into_iter().map(Into::into).collect();
        self.servers = Some(Servers::Sentinel(service.to_owned(), sentinels));
        self
    }

    /// Uses a Redis Cluster, discovered through the seed nodes at `urls`.
    pub fn cluster<S: Into<String>>(mut self, urls: impl IntoIterator<Item = S>) -> Self {
        self.servers = Some(Servers::Cluster(urls.into_iter().map(Into::into).collect()));
        self
    }

    /// Uses the Redlock algorithm, in which a majority of independent nodes must grant each lock.
    ///
    /// Use three or five primaries without replicas, and call [`Client::end_quarantine`] once after
    /// provisioning them. Only [`Mutex`](crate::Mutex), [`FairMutex`](crate::FairMutex),
    /// [`ReentrantMutex`](crate::ReentrantMutex) and [`MultiMutex`](crate::MultiMutex) are
    /// supported.
    ///
    /// Each URL must name a different server. Their order does not matter.
    ///
    /// Concurrent clients can each win only a minority of the nodes. `try_lock` then retries up to
    /// 16 times, after a random pause of up to three round trips, so that one of them can win.
    ///
    /// Renewal does not restore a lock on a node that has lost it, so the lock is lost once fewer
    /// than a majority hold it.
    pub fn redlock<S: Into<String>>(mut self, urls: impl IntoIterator<Item = S>) -> Self {
        self.servers = Some(Servers::Redlock(urls.into_iter().map(Into::into).collect()));
        self
    }

    /// Sets the number of replicas that must acknowledge a lease, using `WAIT`. Defaults to 0.
    ///
    /// This reduces the risk of losing a lock in a failover, but does not eliminate it.
    ///
    /// An unacknowledged acquire is rolled back and retried as in any outage, and eventually fails
    /// with [`Replication`](crate::ErrorKind::Replication). A failover can still undo
    /// [`force_unlock`](crate::Mutex::force_unlock), which does not send `WAIT`.
    pub fn min_replicas(mut self, replicas: u32) -> Self {
        self.min_replicas = replicas;
        self
    }

    /// Sets the maximum TTL for Redlock or a [restart quarantine](Self::restart_quarantine).
    ///
    /// All clients must use the same value, between 50 ms and 365 days. Defaults to 60 seconds.
    pub fn max_ttl(mut self, max: Duration) -> Self {
        self.max_ttl = Some(max);
        self
    }

    /// Sets whether a restarted server refuses to grant locks until any leases it may have lost
    /// have expired.
    ///
    /// The quarantine lasts for [`max_ttl`](Self::max_ttl) plus one minute from the first acquire
    /// attempt or [`Client::doctor`] call after the restart. `lock` waits for it to end, and so
    /// does a wait with a timeout, until that expires.
    ///
    /// It is effective only if all clients enable it. It is disabled by default, always applies to
    /// Redlock, and is not supported on a cluster.
    pub fn restart_quarantine(mut self, enabled: bool) -> Self {
        self.restart_quarantine = enabled;
        self
    }

    /// Sets the PEM-encoded root certificates for `rediss://` URLs, replacing the system's roots.
    #[cfg(feature = "tls")]
    pub fn tls_roots(mut self, certificates: impl Into<Vec<u8>>) -> Self {
        self.tls.roots = Some(certificates.into());
        self
    }

    /// Sets the PEM-encoded client certificate chain and private key for mutual TLS.
    #[cfg(feature = "tls")]
    pub fn tls_identity(
        mut self,
        certificate: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        self.tls.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Sets whether to accept any server certificate, regardless of [`tls_roots`](Self::tls_roots).
    ///
    /// Traffic is still encrypted, but anyone who can intercept it can impersonate the server and
    /// read the credentials. Use this only if the certificate cannot be verified, as on Heroku. A
    /// URL that ends in `#insecure` is rejected unless this is set.
    #[cfg(feature = "tls-insecure")]
    pub fn tls_insecure(mut self, insecure: bool) -> Self {
        self.tls.insecure = insecure;
        self
    }

    /// Calls `provider` for the credentials of each new connection, overriding the URL's password.
    ///
    /// Use this for rotating passwords, and for IAM or Microsoft Entra tokens. Sentinels are not
    /// affected: they use the credentials in their own URLs. To rotate a password while locks are
    /// held, add the new one on the server, update the clients, and then remove the old one.
    ///
    /// The provider runs on background threads, possibly concurrently. It counts against the
    /// [connect timeout](Self::connect_timeout), so cache tokens that are slow to fetch. An error
    /// or a panic is reported as [`AccessDenied`](crate::ErrorKind::AccessDenied). The text of the
    /// error and of its sources is logged, so it must not contain a secret.
    ///
    /// While authentication fails, held locks are renewed and released over existing connections.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use leasehold::connection::Credentials;
    /// use leasehold::Client;
    ///
    /// let client = Client::builder()
    ///     .url("redis://billing@cache.internal/")
    ///     .credentials_provider(|| {
    ///         let password = std::fs::read_to_string("/run/secrets/redis")?;
    ///         Ok(Credentials::new(password.trim_end()))
    ///     })
    ///     .build()?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn credentials_provider(
        mut self,
        provider: impl Fn() -> Result<Credentials, Box<dyn std::error::Error + Send + Sync>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        self.credentials = Some(CredentialsProvider(Arc::new(provider)));
        self
    }

    /// Translates each host and port that a cluster or sentinels announce before connecting to it.
    ///
    /// Use this behind NAT, or if nodes announce IP addresses that their certificates do not cover:
    /// certificates are verified against the mapped host. The URLs given to this builder are not
    /// mapped. `mapping` must not block. If it panics, the node is treated as unreachable.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// let client = leasehold::Client::builder()
    ///     .cluster(["rediss://cache.example.com:6380"])
    ///     .address_mapping(|_, port| ("cache.example.com".into(), port))
    ///     .build()?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn address_mapping(
        mut self,
        mapping: impl Fn(&str, u16) -> (String, u16) + Send + Sync + 'static,
    ) -> Self {
        self.address_mapping = AddressMapping(Some(Arc::new(mapping)));
        self
    }

    /// Sets a prefix for all lock names, so that several applications can share a server.
    ///
    /// Limited to 256 bytes. There is no namespace by default.
    pub fn namespace(mut self, namespace: &str) -> Self {
        self.namespace = namespace.to_owned();
        self
    }

    /// Sets the default label that identifies this client's holders and waiters in
    /// [`LockInfo`](crate::inspect::LockInfo).
    ///
    /// Limited to 128 bytes. [`LockOptions::label`](crate::LockOptions::label) overrides it per
    /// lock.
    pub fn label(mut self, label: &str) -> Self {
        self.label = Some(label.to_owned());
        self
    }

    /// Sets the default lease TTL, which bounds how long a crashed holder blocks others.
    ///
    /// Must be between 50 ms and 365 days. Defaults to 30 seconds. A TTL below 7 seconds rules out
    /// the [fast handoff](crate::guide::performance#fast-handoff).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Caps the time that any acquire spends waiting. There is no limit by default.
    pub fn max_wait(mut self, max: Duration) -> Self {
        self.max_wait = Some(max);
        self
    }

    /// Sets how long this client's threads may hand a [`Mutex`](crate::Mutex) directly to each
    /// other before releasing it on the server.
    ///
    /// Local handoff trades fairness between processes for throughput. Defaults to 10 ms; zero
    /// disables it.
    pub fn local_handoff(mut self, window: Duration) -> Self {
        self.local_handoff = Some(window);
        self
    }

    /// Sets the maximum number of connections per node for acquires and releases.
    ///
    /// Releases get a connection first, and other requests in FIFO order. A thread that waits for a
    /// lock does not occupy one. Must be between 1 and 1,000. Defaults to 8. On Redlock, each
    /// connection in use also has a thread, and further requests are pipelined.
    pub fn pool_size(mut self, connections: u32) -> Self {
        self.pool_size = Some(connections);
        self
    }

    /// Sets the timeout for one round trip. Acquires and renewals cap it at a sixth of the TTL.
    ///
    /// Must be between 1 ms and 60 seconds. Defaults to 2 seconds. The
    /// [fast handoff](crate::guide::performance#fast-handoff) needs more than 1.1 seconds.
    ///
    /// The timeout applies to each read and write on the socket, so a reply that arrives in many
    /// pieces can take longer. Over TLS, a signal that interrupts the wait restarts the timeout.
    pub fn io_timeout(mut self, timeout: Duration) -> Self {
        self.io_timeout = Some(timeout);
        self
    }

    /// Sets the timeout for establishing a connection, including DNS, TLS and authentication.
    ///
    /// Must be between 1 ms and 60 seconds. Defaults to 1 second.
    ///
    /// If a host name has several addresses, an unresponsive one can use up the timeout before the
    /// others are tried. Connecting to a Unix socket has no timeout.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = Some(timeout);
        self
    }

    /// Sets a token that cancels all of this client's current and future acquires.
    pub fn cancelled_by(mut self, token: &CancellationToken) -> Self {
        self.cancellation = Some(token.clone());
        self
    }

    /// Registers a closure that receives the [`Event`]s of this client's locks.
    ///
    /// Events are delivered in order on a dedicated thread, so a slow or panicking observer cannot
    /// affect locking. Up to 4,096 events are buffered, and further ones are dropped.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use leasehold::Client;
    /// use leasehold::telemetry::EventKind;
    ///
    /// let client = Client::builder()
    ///     .url("redis://127.0.0.1/")
    ///     .observer(|event| {
    ///         if let EventKind::Lost(_) | EventKind::ReleaseFailed(_) = event.kind() {
    ///             eprintln!("alert: {event}");
    ///         }
    ///     })
    ///     .build()?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn observer(mut self, observer: impl Fn(&Event) + Send + Sync + 'static) -> Self {
        self.observer = Some(Arc::new(observer));
        self
    }

    /// Validates the configuration and creates the client, which connects on first use.
    ///
    /// With a custom [`pool`](Self::pool), this briefly checks out a connection.
    ///
    /// # Errors
    ///
    /// - [`InvalidOptions`](crate::ErrorKind::InvalidOptions) if no server was specified, or
    ///   options are out of range or conflict.
    /// - [`Unsupported`](crate::ErrorKind::Unsupported) if a URL requires TLS and the `tls` feature
    ///   is disabled.
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) if a thread cannot be spawned, or a custom
    ///   pool has no connection available.
    pub fn build(self) -> Result<Client> {
        let max_ttl = self
            .is_quarantined()
            .then(|| self.max_ttl.unwrap_or(DEFAULT_MAX_TTL));
        let defaults = LeaseOptions {
            lease: LeasePolicy::Renewed {
                ttl: self.ttl.unwrap_or(DEFAULT_TTL),
                max_hold: None,
            },
            hold_at_least: None,
            label: self.label.as_deref().map(Into::into),
        };
        self.validate()?;
        defaults.validate(max_ttl)?;
        let telemetry = Telemetry::new(self.observer.clone())?;
        let config = NodeConfig {
            timeouts: Timeouts {
                connect: self.connect_timeout.unwrap_or(DEFAULT_CONNECT_TIMEOUT),
                io: self.io_timeout.unwrap_or(DEFAULT_IO_TIMEOUT),
            },
            pool_size: self.pool_size.unwrap_or(DEFAULT_POOL_SIZE),
            min_replicas: self.min_replicas,
            max_ttl,
            scheduler: Scheduler::spawn()?,
            reporter: telemetry.reporter.clone(),
            credentials: self.credentials.clone(),
            address_mapping: self.address_mapping.clone(),
        };
        let backend = Backend::new(self.topology(&config)?, config);
        let settings = Settings {
            namespace: self.namespace,
            defaults,
            max_wait: self.max_wait,
            cancellation: self.cancellation,
            local_handoff: self.local_handoff.unwrap_or(DEFAULT_LOCAL_HANDOFF),
        };
        Ok(Client {
            inner: ClientHandle::new(backend, settings, Starter::spawn()?, telemetry),
        })
    }

    fn is_quarantined(&self) -> bool {
        self.restart_quarantine || matches!(self.servers, Some(Servers::Redlock(_)))
    }

    fn validate(&self) -> Result<()> {
        check_timeout("connect_timeout", self.connect_timeout)?;
        check_timeout("io_timeout", self.io_timeout)?;
        check_text("namespace", &self.namespace, 256)?;
        check_duration("max_ttl", self.max_ttl.unwrap_or(DEFAULT_MAX_TTL))?;
        let (option, problem) = match &self.servers {
            _ if self
                .pool_size
                .is_some_and(|size| !(1..=1000).contains(&size)) =>
            {
                ("pool_size", "must be between 1 and 1,000")
            }
            Some(Servers::Cluster(_)) if self.restart_quarantine => {
                ("restart_quarantine", "cannot be used with a cluster")
            }
            Some(Servers::Pool(_)) if self.tls.is_configured() => {
                ("pool", "cannot be used with TLS options")
            }
            Some(Servers::Pool(_)) if self.credentials.is_some() => {
                ("credentials_provider", "cannot be used with a custom pool")
            }
            Some(
                Servers::Url(_) | Servers::Connection(_) | Servers::Pool(_) | Servers::Redlock(_),
            ) if self.address_mapping.0.is_some() => {
                ("address_mapping", "applies only to Sentinel or a cluster")
            }
            Some(Servers::Pool(_)) if self.pool_size.is_some() => {
                ("pool_size", "cannot be used with a custom pool")
            }
            Some(Servers::Redlock(_)) if self.min_replicas > 0 => {
                ("min_replicas", "cannot be used with Redlock")
            }
            _ if self.max_ttl.is_some() && !self.is_quarantined() => {
                ("max_ttl", "applies only to Redlock or a restart quarantine")
            }
            _ => return Ok(()),
        };
        Err(Error::invalid(problem).for_option(option))
    }

    fn topology(&self, config: &NodeConfig) -> Result<Topology> {
        let servers = self.servers.as_ref().ok_or_else(|| {
            Error::invalid("no server was specified").suggesting(
                Remedy::ServerUrl,
                "call url(), connection(), pool(), sentinel(), cluster() or redlock()",
            )
        })?;
        let tls = &self.tls;
        let standalone = |node| Topology::Standalone(Arc::new(node));
        Ok(match servers {
            Servers::Url(url) => standalone(Node::new(Endpoint::parse(url, tls)?, config)),
            Servers::Connection(info) => {
                standalone(Node::new(Endpoint::new(info.clone(), tls)?, config))
            }
            Servers::Pool(pool) => {
                // r2d2 does not expose its manager, so the endpoint comes from a connection.
                let connection = pool.get_timeout(config.timeouts.connect).map_err(|error| {
                    Error::unavailable(format!("the pool has no free connection: {error}"))
                })?;
                standalone(Node::with_pool(
                    connection.manager().clone(),
                    pool.clone(),
                    config,
                ))
            }
            Servers::Sentinel(service, urls) => {
                Topology::Sentinel(Sentinel::new(service, urls, tls, config)?)
            }
            Servers::Cluster(urls) => Topology::Cluster(Cluster::new(urls, tls, config)?),
            Servers::Redlock(urls) => Topology::Redlock(Redlock::new(urls, tls, config)?),
        })
    }
}

fn check_timeout(option: &'static str, timeout: Option<Duration>) -> Result<()> {
    let valid = Duration::from_millis(1)..=Duration::from_secs(60);
    let Some(timeout) = timeout.filter(|timeout| !valid.contains(timeout)) else {
        return Ok(());
    };
    let message = format!("{timeout:?} is not between 1 ms and 60 s");
    Err(Error::invalid(message).for_option(option))
}
