//! Which server a connection leads to, as far as the client can tell.

use std::net::SocketAddr;

/// A period in which an endpoint leads to the same primary. A topology change ends it.
///
/// The default is the first term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Term(pub(super) u64);

/// Connections with the same lineage are assumed to lead to the same program. Another one, such as
/// a proxy, takes its place through a failover, a change in DNS, or a restart that breaks
/// connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Lineage {
    /// The endpoint's term just before the socket was opened.
    pub(super) term: Term,
    /// The endpoint's count of invalidations at the same time.
    pub(super) invalidations: u64,
    /// `None` for a Unix socket.
    pub(super) peer: Option<SocketAddr>,
}
