//! Words the failures to reach an endpoint, using what is known about it.

use std::sync::atomic::Ordering;

use redis::RedisError;

use super::endpoint::Endpoint;
use super::resolver::ResolveError;
use crate::error::{Delivery, Error, Remedy};
use crate::transport::classify::classify;
use crate::transport::failure::{Cause, Failure, Limit};

impl Endpoint {
    pub(super) fn classify(&self, error: RedisError) -> Failure {
        let address = self.address();
        #[cfg(feature = "tls-no-provider")]
        if let Some(error) = super::tls::explain_rejection(&error, &address) {
            return Failure::maybe_applied(error.on_node(&address));
        }
        classify(&error, &address)
    }

    /// Adds the likely cause to the failure of a request or connection attempt that had `limit`.
    pub(super) fn explain(&self, failure: Failure, limit: Limit) -> Failure {
        let mut failure = failure.with_limit(limit);
        if failure.cause == Cause::TimedOut && matches!(limit, Limit::Connect(_)) {
            // A hint would be dropped when another error, such as `Lost`, quotes this one.
            let advice = "; if the network is slow, raise the connect timeout";
            failure.error = failure.error.with_suffix(advice);
        }
        if self.has_right_scheme() {
            return failure;
        }
        // The cluster node or sentinel that announced this server has answered, so the URL is not
        // to blame. Either the server is frozen, or its plain port was announced.
        if self.is_announced && self.has_tls() && failure.cause == Cause::TimedOut {
            let advice = "; if the port has no TLS, make the servers announce their TLS ports \
                          (with tls-cluster, or with tls-replication and sentinel monitor)";
            failure.error = failure.error.with_suffix(advice);
            return failure;
        }
        failure.with_scheme_advice(self.has_tls())
    }

    /// Whether the URL is known to have the right scheme. No error may suggest the other one then,
    /// because whoever tried `redis://` on a TLS port would send the password unencrypted.
    fn has_right_scheme(&self) -> bool {
        let is_unix_socket = self.host().is_empty();
        is_unix_socket || self.has_replied() || self.is_tls_confirmed.load(Ordering::Relaxed)
    }

    /// Returns the failure of a request whose caller has stopped waiting for another thread to
    /// serve it. That thread may not have reached the server, because it is waiting for DNS.
    pub(crate) fn timed_out(&self, delivery: Delivery) -> Failure {
        match self.stalled_lookup() {
            Some(failure) => failure.with_delivery(delivery),
            None => Failure::timed_out(&self.address(), delivery),
        }
    }

    /// Returns a timeout that blames DNS, if new connections are waiting for a lookup.
    pub(crate) fn stalled_lookup(&self) -> Option<Failure> {
        let resolver = self.resolver()?;
        if !resolver.is_blocking_connections() {
            return None;
        }
        Some(self.unresolved(&resolver.host, ResolveError::TimedOut))
    }

    pub(super) fn unresolved(&self, host: &str, error: ResolveError) -> Failure {
        let (cause, message, hint) = match error {
            ResolveError::TimedOut => (
                Cause::TimedOut,
                format!("the DNS lookup of {host} timed out"),
                "check the name servers, or raise the connect timeout",
            ),
            ResolveError::Failed(reason) => (
                Cause::Other,
                format!("cannot resolve {host}: {reason}"),
                "check the host name",
            ),
        };
        self.not_connected(Error::unavailable(message).with_hint(hint))
            .with_cause(cause)
    }

    /// Explains a `failure` to reach the host. An announced address that has never worked may be
    /// valid only inside the servers' own network.
    pub(super) fn unreachable(&self, mut failure: Failure, limit: Limit) -> Failure {
        if self.is_announced && !self.has_replied() {
            let hint = "check that this announced server is running; if you reach it through a \
                        tunnel or NAT, translate its address with address_mapping";
            failure.error = failure.error.suggesting(Remedy::AnnouncedAddress, hint);
        }
        failure.with_limit(limit)
    }

    fn has_replied(&self) -> bool {
        !self.health.latency().is_zero()
    }

    pub(super) fn not_connected(&self, error: Error) -> Failure {
        Failure::not_applied(error.on_node(&self.address()))
    }
}
