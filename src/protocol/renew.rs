//! The command that keeps a lease alive.

use std::sync::Arc;
use std::time::Duration;

use super::duration::millis;
use super::keys::Keys;
use super::lua;
use super::record::{Holder, Owner};
use super::reply::Ownership;
use super::script::by_kind;
use super::testimony::Testimony;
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

    /// If a failover undoes a watchdog's renewal, the lease still lasts until the next one.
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
