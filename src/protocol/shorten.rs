//! The command that makes the lease of an exiting process expire soon.

use std::sync::Arc;
use std::time::Duration;

use super::command::{Command, Lane, PrimaryCheck, Replication, by_kind};
use super::duration::millis;
use super::keys::Keys;
use super::lua;
use super::record::Owner;
use super::reply::Ownership;
use super::script::Invocation;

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

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        let keys = &self.keys;
        by_kind(keys, &lua::MUTEX_SHORTEN, &lua::PERMITS_SHORTEN)
            .with_keys(&[&keys.lock, &keys.record])
            .arg(self.owner)
            .arg(millis(self.ttl))
    }

    fn is_retry_safe(&self) -> bool {
        true
    }

    /// If a failover undoes this, the lease merely lasts for its whole TTL.
    fn replication(&self) -> Replication<Self::Reply> {
        Replication::None
    }

    /// The acquire has opened a socket for this route, whereas renewals may not have one yet.
    fn lane(&self) -> Lane {
        Lane::Cleanups
    }

    fn is_blind(&self) -> bool {
        true
    }

    fn primary_check(&self) -> PrimaryCheck {
        PrimaryCheck::BestEffort
    }

    fn owner(&self) -> Option<Owner> {
        Some(self.owner)
    }
}
