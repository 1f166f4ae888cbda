//! The command that makes the lease of an exiting process expire soon.

use std::sync::Arc;
use std::time::Duration;

use super::duration::millis;
use super::keys::Keys;
use super::lua;
use super::record::Owner;
use super::reply::Ownership;
use super::script::{by_kind, removing};
use crate::transport::{Command, Invocation, KeyGroup, Policy};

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
