//! Classifies failed requests: what to tell the user, and whether the server may have applied them.

use std::fmt;
use std::time::Duration;

use redis::{ErrorKind as RedisKind, RedisError, ServerErrorKind};

use crate::error::{Delivery, Error, ErrorKind, Remedy};

/// What to do about a slot that is being migrated.
pub(crate) const MIGRATION_HINT: &str = "wait until the migration has finished; if it was \
    interrupted, finish it with `redis-cli --cluster fix`";

/// A failed request.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) error: Error,
    pub(crate) delivery: Delivery,
    pub(crate) cause: Cause,
    /// Whether the server replied that it does not accept this connection, because it is at its
    /// connection limit or requires a password.
    pub(crate) is_turned_away: bool,
}

/// The causes that callers recover from in a specific way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    NoScript,
    /// The connection is broken or leads to a replica. A new one may work.
    Disconnected,
    TimedOut,
    /// No pooled connection became free in time, which says nothing about the server.
    PoolBusy,
    /// The reply had the wrong shape.
    Malformed,
    /// The server does not allow one of the commands.
    Forbidden,
    /// The slot belongs to the cluster node at this `host:port`.
    Moved(String),
    /// The slot is being migrated to the cluster node at this `host:port`.
    Ask(String),
    /// The slot is being migrated, and the command's keys are not all on one node.
    Migrating,
    /// The node has restarted, and grants nothing until a known time.
    Quarantined,
    /// No quorum has confirmed a release, and a Redlock node no longer had the holder's vote.
    LostVote,
    Other,
}

/// The timeout that applied to a request. `Display` continues a message such as "… timed out".
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    Connect(Duration),
    Io(Duration),
    /// For a whole operation, which may include queueing, connecting and several round trips.
    Total(Duration),
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (timeout, name) = match *self {
            Self::Connect(timeout) => (timeout, "the connect timeout"),
            Self::Io(timeout) => (timeout, "the I/O timeout"),
            Self::Total(timeout) => (timeout, "derived from the I/O and connect timeouts"),
        };
        let timeout = Duration::from_millis(timeout.as_millis() as u64);
        write!(f, " after {timeout:?} ({name}, or less near a deadline)")
    }
}

impl Failure {
    pub(crate) fn not_applied(error: Error) -> Self {
        Self {
            error,
            delivery: Delivery::NotApplied,
            cause: Cause::Other,
            is_turned_away: false,
        }
    }

    pub(crate) fn maybe_applied(error: Error) -> Self {
        Self::not_applied(error).with_delivery(Delivery::MaybeApplied)
    }

    pub(crate) fn timed_out(address: &str, delivery: Delivery) -> Self {
        let error = Error::unavailable(format!("request to {address} timed out"));
        Self {
            delivery,
            cause: Cause::TimedOut,
            ..Self::not_applied(error.on_node(address))
        }
    }

    /// Returns the failure of a request whose connection broke because of `cause`.
    pub(super) fn disconnected(address: &str, cause: impl fmt::Display) -> Self {
        let error = Error::unavailable(format!("connection to {address} failed: {cause}"));
        Self {
            cause: Cause::Disconnected,
            ..Self::maybe_applied(error.on_node(address))
        }
    }

    /// Returns the failure of a request whose connection the client has closed for another reason.
    pub(super) fn closed(address: &str) -> Self {
        Self::disconnected(address, "it was closed")
    }

    /// The message does not quote the reply, which may hold a secret.
    pub(super) fn malformed(address: &str, request: &str) -> Self {
        let message = format!("{address} sent an unexpected reply to {request}");
        let error = Error::new(ErrorKind::Script, message);
        Self {
            cause: Cause::Malformed,
            ..Self::maybe_applied(error.on_node(address))
        }
    }

    /// Turns a failure that has closed a socket into that of the requests that were written behind
    /// it. The server may have run those even if it rejected this one, unless it turned the whole
    /// connection away.
    pub(super) fn for_later_requests(self) -> Self {
        if self.is_turned_away {
            self
        } else {
            self.with_delivery(Delivery::MaybeApplied)
        }
    }

    pub(crate) fn with_delivery(self, delivery: Delivery) -> Self {
        Self { delivery, ..self }
    }

    /// Names `limit` in the message, if this is a timeout.
    pub(crate) fn with_limit(mut self, limit: Limit) -> Self {
        if self.cause == Cause::TimedOut {
            self.error = self.error.with_suffix(&limit.to_string());
        }
        self
    }

    /// Suggests the other URL scheme, if a server that has never replied behaves as if that were
    /// the problem. A TLS port hangs up on plaintext, and a plain port ignores a TLS handshake.
    pub(crate) fn with_scheme_advice(mut self, has_tls: bool) -> Self {
        let advice = match self.cause {
            Cause::TimedOut if has_tls => "; if the port has no TLS, use redis://",
            Cause::Disconnected if !has_tls && !self.is_turned_away => {
                "; if the port requires TLS, use rediss://"
            }
            _ => return self,
        };
        self.error = self.error.with_suffix(advice).with_hint("check the port");
        self
    }

    /// Accounts for an earlier attempt at the same request.
    pub(crate) fn after(self, earlier: Delivery) -> Self {
        Self {
            delivery: self.delivery.max(earlier),
            ..self
        }
    }

    /// Converts the failure of a write into an error that tells whether it may have been applied.
    pub(crate) fn into_write_error(self) -> Error {
        self.error.with_delivery(self.delivery)
    }

    /// Stores this as the cause of an outage. Any earlier one is more informative than a
    /// timeout, because the last attempts before a deadline get very little time.
    pub(crate) fn record_in(&self, cause: &mut Option<Self>) {
        let is_timeout = matches!(self.cause, Cause::TimedOut | Cause::PoolBusy);
        if !is_timeout || cause.is_none() {
            *cause = Some(self.clone());
        }
    }

    pub(super) fn is_redirect(&self) -> bool {
        matches!(self.cause, Cause::Moved(_) | Cause::Ask(_))
    }

    /// Whether the same request may succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        self.error.is_retryable()
    }

    /// Classifies the error of a request that was sent to `address`.
    #[cold]
    pub(crate) fn from_redis(source: RedisError, address: &str) -> Self {
        // Redis echoes the arguments of an unknown command, which may be secret.
        if let Some((problem, _)) = source
            .detail()
            .and_then(|text| text.split_once(", with args"))
        {
            let error = Error::new(
                ErrorKind::Unsupported,
                format!("{address} replied: {problem}"),
            );
            return Self::not_applied(error.on_node(address));
        }
        let failure = match source.kind() {
            RedisKind::Server(_) | RedisKind::Extension => classify_reply(&source, address),
            _ => classify_io(&source, address),
        };
        Self {
            error: failure.error.on_node(address),
            ..failure
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::not_applied(error)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

fn classify_io(source: &RedisError, address: &str) -> Failure {
    let text = source.to_string();
    let (cause, error) = if matches!(
        source.kind(),
        RedisKind::Parse | RedisKind::UnexpectedReturnType
    ) {
        let error = Error::unavailable(format!("{address} does not speak the Redis protocol"));
        (Cause::Disconnected, error.with_hint("check the port"))
    } else if source.is_timeout() {
        let message = format!("request to {address} timed out");
        (Cause::TimedOut, Error::unavailable(message))
    } else if source.is_connection_refusal() {
        let message = format!("{address} refused the connection");
        (Cause::Other, Error::unavailable(message))
    } else if text.contains("certificate") || text.contains("fatal alert") {
        // The errors of rustls arrive wrapped in I/O errors.
        let (problem, remedy, hint) = explain_tls(&text);
        let message = format!("TLS handshake with {address} failed: {problem} ({text})");
        let error = Error::new(ErrorKind::AccessDenied, message);
        (Cause::Other, error.suggesting(remedy, hint))
    } else {
        let message = format!("connection to {address} failed: {text}");
        (Cause::Disconnected, Error::unavailable(message))
    };
    Failure {
        cause,
        ..Failure::maybe_applied(error)
    }
}

/// Returns what an error from rustls means, and how to fix it.
fn explain_tls(error: &str) -> (&'static str, Remedy, &'static str) {
    if error.contains("CaUsedAsEndEntity") {
        (
            "the server's certificate is a CA certificate",
            Remedy::ReissueCertificate,
            "`openssl req -x509` creates those by default; reissue it with \
             basicConstraints=CA:FALSE, or use tls_insecure instead of tls_roots",
        )
    } else if error.contains("not valid for name") || error.contains("NotValidForName") {
        (
            "the server's certificate is for another host",
            Remedy::AddressMapping,
            "connect to a host that the certificate names; if a cluster or sentinel announced \
             this address, translate it with address_mapping",
        )
    } else if error.contains("CertificateRequired") {
        (
            "the server requires a client certificate",
            Remedy::ClientCertificate,
            "supply one with tls_identity",
        )
    } else if error.contains("fatal alert") {
        (
            "the server rejected the client",
            Remedy::ClientCertificate,
            "check the client certificate in tls_identity",
        )
    } else if error.contains("UnknownIssuer") || error.contains("BadSignature") {
        (
            "the server's certificate is not signed by a trusted CA",
            Remedy::RootCertificates,
            "to trust a private CA, use tls_roots",
        )
    } else {
        (
            "the server's certificate is invalid",
            Remedy::RootCertificates,
            "check the server's certificate; to trust a private CA, use tls_roots",
        )
    }
}

/// How servers turn away a client that has not authenticated. Redis limits the size of such a
/// client's commands, so most scripts are rejected as protocol errors before `NOAUTH` is checked.
const UNAUTHENTICATED: [&str; 3] = [
    "NOAUTH",
    "unauthenticated multibulk length",
    "unauthenticated bulk length",
];

/// How servers report a command that an ACL denies, or that a script cannot call.
const FORBIDDEN_COMMAND: [&str; 4] = [
    "no permissions to run",
    "can't run this command",
    "command called from",
    "command is not allowed",
];

/// Matched against the text, because Redis 6 wraps errors inside scripts in a generic `ERR`.
const KINDS_BY_TEXT: [(&[&str], ErrorKind); 6] = [
    (
        &[
            "AUTH",
            "WRONGPASS",
            "NOPERM",
            "DENIED",
            "Authentication required",
            "permissions",
            "can't access",
        ],
        ErrorKind::AccessDenied,
    ),
    (&["WRONGTYPE"], ErrorKind::KeyConflict),
    (
        &["DB index is out of range", "cluster support disabled"],
        ErrorKind::InvalidOptions,
    ),
    (&["OOM"], ErrorKind::OutOfMemory),
    (
        &["BUSY", "LOADING", "MISCONF", "CLUSTERDOWN"],
        ErrorKind::Unavailable,
    ),
    (
        &["unknown command", "unknown subcommand"],
        ErrorKind::Unsupported,
    ),
];

/// Whether the server replied that it is a replica.
pub(super) fn is_from_replica(error: &RedisError) -> bool {
    let Some(code) = error.code() else {
        return false;
    };
    let text = format!("{code} {}", error.detail().unwrap_or(""));
    ["READONLY", "MASTERDOWN", "UNBLOCKED", "WAIT cannot"]
        .iter()
        .any(|word| text.contains(word))
}

fn classify_reply(source: &RedisError, address: &str) -> Failure {
    let code = source.code().unwrap_or("ERR");
    let detail = source.detail().unwrap_or("");
    let text = format!("{code} {detail}");
    let mentions = |words: &[&str]| words.iter().any(|word| text.contains(word));
    let error = |kind| Error::new(kind, format!("{address} replied: {}", text.trim()));
    let rejected = |cause, error| Failure {
        cause,
        ..Failure::not_applied(error)
    };
    let turned_away = |error| Failure {
        is_turned_away: true,
        ..rejected(Cause::Disconnected, error)
    };
    let target = || source.redirect_node().unwrap_or_default().0.to_owned();
    let cluster_node = || {
        error(ErrorKind::Unsupported)
            .with_suffix(", so it is a cluster node")
            .suggesting_cluster()
    };
    let migrating = || {
        let error = error(ErrorKind::Unavailable).with_suffix(", so the slot is being migrated");
        rejected(Cause::Migrating, error.with_hint(MIGRATION_HINT))
    };
    match source.kind() {
        RedisKind::Server(ServerErrorKind::NoScript) => {
            rejected(Cause::NoScript, error(ErrorKind::Script))
        }
        RedisKind::Server(ServerErrorKind::Moved) => {
            rejected(Cause::Moved(target()), cluster_node())
        }
        RedisKind::Server(ServerErrorKind::Ask) => rejected(Cause::Ask(target()), cluster_node()),
        // A cluster client never sends keys from several slots, except in a user's transaction.
        _ if mentions(&["CROSSSLOT", "not allowed in cluster mode"]) => {
            Failure::not_applied(cluster_node())
        }
        RedisKind::Server(ServerErrorKind::TryAgain) => migrating(),
        // A script deleted a key of a migrating slot and then accessed it again.
        _ if mentions(&["non local key"]) => migrating().with_delivery(Delivery::MaybeApplied),
        // The server closes the connection after this reply.
        _ if mentions(&["max number of clients"]) => turned_away(error(ErrorKind::Unavailable)),
        _ if is_from_replica(source) => {
            let hint = "this is a replica; connect to the primary, or use sentinel()";
            rejected(
                Cause::Disconnected,
                error(ErrorKind::Unavailable).suggesting(Remedy::Sentinel, hint),
            )
        }
        _ if code == "QUARANTINE" => {
            let message = format!(
                "{address} may have forgotten locks and is in restart quarantine for {detail}s; \
                 if the servers are new, call `Client::end_quarantine` or run \
                 `leasehold end-quarantine`"
            );
            let hint = "never end the quarantine after a restart: a lost lease may have a holder";
            rejected(
                Cause::Quarantined,
                Error::unavailable(message).with_hint(hint),
            )
        }
        _ if code == "NORUNID" => {
            let message =
                format!("{address} has no run_id in INFO, so a restart cannot be detected");
            let hint = "Redlock and the restart quarantine need a server that reports a run_id, \
                        such as Redis or Valkey";
            Failure::not_applied(Error::new(ErrorKind::Unsupported, message).with_hint(hint))
        }
        _ if mentions(&["NOREPLICAS"]) => {
            let hint = "check that the replicas are connected, or lower min-replicas-to-write";
            Failure::not_applied(error(ErrorKind::Unavailable).with_hint(hint))
        }
        _ if mentions(&UNAUTHENTICATED) => {
            let message = format!("{address} requires a password, but none was given (NOAUTH)");
            let hint =
                "put it in the URL, as in redis://:PASSWORD@host, or use credentials_provider";
            let error = Error::new(ErrorKind::AccessDenied, message);
            // Connections that were opened before the password was set may still work.
            turned_away(error.suggesting(Remedy::Password, hint))
        }
        _ if mentions(&["without any password configured"]) => Failure::not_applied(
            error(ErrorKind::AccessDenied)
                .with_hint("the server has no password, so connect without one"),
        ),
        _ if mentions(&FORBIDDEN_COMMAND) => {
            let hint = "allow the command in the user's ACL permissions and the server's settings";
            rejected(
                Cause::Forbidden,
                error(ErrorKind::Unsupported).with_hint(hint),
            )
            .with_delivery(Delivery::MaybeApplied)
        }
        _ => match KINDS_BY_TEXT.iter().find(|(words, _)| mentions(words)) {
            // A script that fails keeps the effects of its earlier commands.
            None => Failure::maybe_applied(error(ErrorKind::Script)),
            Some((_, kind @ ErrorKind::AccessDenied)) => Failure::maybe_applied(error(*kind)),
            Some((_, kind)) => Failure::not_applied(error(*kind)),
        },
    }
}
