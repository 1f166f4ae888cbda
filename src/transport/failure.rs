//! A failed request: what to tell the user, and whether the server may have applied it.

use std::fmt;
use std::time::Duration;

use crate::error::{Delivery, Error, ErrorKind};
use crate::timing::MIN_TIMEOUT;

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
    /// The reply does not count, because its server is no longer the primary.
    Replaced,
    TimedOut,
    /// No pooled connection became free in time, which says nothing about the server.
    PoolBusy,
    /// The reply had the wrong shape.
    Malformed,
    /// The server may evict keys, so the client sends it no acquire.
    Evicting,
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
    /// The caller has stopped waiting for the verdict on a replica that has not acknowledged.
    Unreplicated,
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
        let (timeout, step) = match *self {
            Self::Connect(timeout) => (timeout, " while connecting"),
            Self::Io(timeout) => (timeout, " without a reply"),
            Self::Total(timeout) => (timeout, ""),
        };
        let timeout = Duration::from_millis(timeout.as_millis() as u64);
        if timeout <= MIN_TIMEOUT {
            // The earlier steps have used up the operation's time, so this is nobody's setting.
            return f.write_str(step);
        }
        write!(f, " after {timeout:?}{step}")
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
        let failure = Self::not_applied(error.on_node(address));
        failure.with_cause(Cause::TimedOut).with_delivery(delivery)
    }

    /// Returns the failure of a request whose connection broke because of `cause`.
    pub(super) fn disconnected(address: &str, cause: impl fmt::Display) -> Self {
        let error = Error::unavailable(format!("connection to {address} failed: {cause}"));
        Self::maybe_applied(error.on_node(address)).with_cause(Cause::Disconnected)
    }

    /// Returns the failure of a request whose connection the client has closed for another reason.
    pub(super) fn closed(address: &str) -> Self {
        Self::disconnected(address, "it was closed")
    }

    /// Returns the failure of a request whose server is no longer the primary.
    pub(super) fn replaced(address: &str) -> Self {
        let error = Error::unavailable("the primary was replaced during the request");
        Self::maybe_applied(error.on_node(address)).with_cause(Cause::Replaced)
    }

    pub(crate) fn unreplicated_grant_is_gone() -> Self {
        let message = "the lock disappeared before it was replicated";
        Self::maybe_applied(Error::unavailable(message))
    }

    /// The message does not quote the reply, which may hold a secret.
    pub(super) fn malformed(address: &str, request: &str) -> Self {
        let message = format!("{address} sent an unexpected reply to {request}");
        let error = Error::new(ErrorKind::Script, message);
        Self::maybe_applied(error.on_node(address)).with_cause(Cause::Malformed)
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

    pub(crate) fn with_cause(self, cause: Cause) -> Self {
        Self { cause, ..self }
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

    /// Whether this should replace an earlier failure as the cause of an outage. A timeout should
    /// not, because the last attempts before a deadline get very little time.
    pub(crate) fn is_informative(&self) -> bool {
        !matches!(self.cause, Cause::TimedOut | Cause::PoolBusy)
    }

    /// Stores this as the cause of an outage, unless the earlier one says more.
    pub(crate) fn record_in(&self, cause: &mut Option<Self>) {
        if self.is_informative() || cause.is_none() {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_named_unless_no_time_was_left() {
        let describe = |micros| Limit::Io(Duration::from_micros(micros)).to_string();
        assert_eq!(describe(300_000), " after 300ms without a reply");
        assert_eq!(describe(1_200), " without a reply");
    }
}
