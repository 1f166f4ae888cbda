//! What a holder tells the server about its own lease.

use std::fmt;
use std::time::Duration;

use redis::{RedisWrite, ToRedisArgs};

use super::record::Holder;
use crate::fencing::FencingToken;

/// A holder's sighting of itself. It lets a renewal or a release notice that the server has
/// forgotten the lease, even if nobody is waiting. See `lua/lib/testimony.lua`.
///
/// Its times refer to the server's clock, so it stays true however late or often it arrives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Testimony {
    /// The token that the server issued. It is also the time of the grant.
    pub(crate) token: FencingToken,
    /// At least this long after the grant, the server still had the lease.
    pub(crate) confirmed_after: Duration,
    /// The lease then had at least this long left.
    pub(crate) left: Duration,
}

impl Testimony {
    /// Appends the entry that the record needs in order to protect `holder` for `ttl_ms`.
    pub(super) fn with_entry(self, holder: &Holder, ttl_ms: u64) -> String {
        let holder = Holder {
            fencing_token: self.token,
            ..holder.clone()
        };
        format!("{self} {} term={ttl_ms}", holder.encode())
    }
}

impl fmt::Display for Testimony {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let token = self.token.get();
        let confirmed_at = Duration::from_micros(token) + self.confirmed_after;
        // Both times are lower bounds, so they are rounded down.
        let confirmed_ms = confirmed_at.as_millis();
        write!(f, "{token} {confirmed_ms} {}", self.left.as_millis())
    }
}

impl ToRedisArgs for Testimony {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        out.write_arg_fmt(self);
    }
}
