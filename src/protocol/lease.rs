//! The commands that make a lease last longer or shorter, and what its holder says about it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use redis::{RedisWrite, ToRedisArgs};

use super::entry::millis;
use super::keys::Keys;
use super::lua;
use super::record::{Holder, Owner};
use super::reply::Ownership;
use super::script::{by_kind, removing};
use crate::fencing::FencingToken;
use crate::transport::{Command, Invocation, KeyGroup, Lane, Policy, PrimaryCheck, Scope};
use crate::util::signal::Signal;

/// Makes a lease last at least `ttl` from the arrival of the command. It never shortens a lease,
/// so a late or repeated copy is harmless.
#[derive(Clone, Debug)]
pub(crate) struct Renew {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) ttl: Duration,
    /// Lets the script protect this holder if the server has forgotten it.
    pub(crate) witness: Option<(Holder, Testimony)>,
    /// Set for a routine renewal, such as a watchdog's.
    pub(crate) withdrawn: Option<Arc<Signal>>,
    /// Set while a cluster migrates the slot, when it accepts only one key at a time.
    pub(crate) is_lock_key_only: bool,
}

impl Renew {
    pub(crate) fn new(keys: Arc<Keys>, owner: Owner, ttl: Duration) -> Self {
        Self {
            keys,
            owner,
            ttl,
            witness: None,
            withdrawn: None,
            is_lock_key_only: false,
        }
    }

    pub(crate) fn lock_key_only(&self) -> Self {
        Self {
            is_lock_key_only: true,
            ..self.clone()
        }
    }
}

impl Command for Renew {
    type Reply = Ownership;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        let mut keys = vec![&*self.keys.lock];
        if !self.is_lock_key_only {
            keys.push(&self.keys.record);
        }
        let ttl_ms = millis(self.ttl);
        let witness = self.witness.as_ref();
        let testimony = witness.map(|(holder, testimony)| testimony.with_entry(holder, ttl_ms));
        by_kind(&self.keys, &lua::MUTEX_RENEW, &lua::PERMITS_RENEW)
            .with_keys(&keys)
            .arg(self.owner)
            .arg(ttl_ms)
            .optional_arg(testimony)
    }

    /// A watchdog's renewal waits only for the required replicas, so a failover can undo it. The
    /// new primary then has an earlier expiry, and the lock is lost unless a renewal precedes that.
    fn policy(&self) -> Policy {
        let replicas = match self.withdrawn {
            Some(_) => Scope::Minimum,
            None => Scope::All,
        };
        Policy {
            lane: Lane::Renewals,
            primary_check: PrimaryCheck::Always,
            replicas,
            ..Policy::IDEMPOTENT
        }
    }

    fn has_succeeded(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held
    }

    fn on_key_conflict(&self) -> Option<Ownership> {
        Some(Ownership::NotHeld)
    }

    fn withdrawn(&self) -> Option<Arc<Signal>> {
        self.withdrawn.clone()
    }
}

/// Makes a lease last at most `ttl` from the arrival of the command. A late or repeated copy is
/// harmless: it never lengthens a lease, and it shortens it less than a prompt one would.
#[derive(Clone, Debug)]
pub(crate) struct Shorten {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) ttl: Duration,
}

impl Command for Shorten {
    type Reply = Ownership;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        let keys = &self.keys;
        by_kind(keys, &lua::MUTEX_SHORTEN, &lua::PERMITS_SHORTEN)
            .with_keys(&[&keys.lock, &keys.record])
            .arg(self.owner)
            .arg(millis(self.ttl))
    }

    /// The acquire has opened a socket for this lane, whereas renewals may not have one yet. If a
    /// failover undoes this, the lease merely lasts for its whole TTL.
    fn policy(&self) -> Policy {
        removing(self.owner, true)
    }
}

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

#[cfg(test)]
mod tests {
    use super::Ownership::{Held, NotHeld};
    use super::*;
    use crate::protocol::{LockKind, Mode};

    #[test]
    fn renewal_needs_replication_only_on_success() {
        let keys = Arc::new(Keys::new("", "a".into(), LockKind::Mutex).unwrap());
        let renew = Renew::new(
            keys,
            Owner::generate(Mode::Exclusive),
            Duration::from_secs(1),
        );
        assert_eq!(renew.policy().replicas, Scope::All);
        assert!(renew.has_succeeded(&Held) && !renew.has_succeeded(&NotHeld));
        assert_eq!(renew.on_key_conflict(), Some(NotHeld));
    }
}
