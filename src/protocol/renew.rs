//! The command that keeps a lease alive.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use super::command::{Command, PrimaryCheck, Route, SingleKey, by_kind, millis};
use super::keys::Keys;
use super::lua;
use super::record::Owner;
use super::reply::Ownership;
use super::script::Invocation;

/// Makes a lease last at least `ttl` from the arrival of the command. It never shortens a lease,
/// so a late or repeated copy is harmless.
#[derive(Clone, Debug)]
pub(crate) struct Renew {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) ttl: Duration,
    pub(crate) withdrawn: Option<Arc<AtomicBool>>,
}

impl Renew {
    fn invoke(&self, keys: &[&str]) -> Invocation {
        by_kind(&self.keys, &lua::MUTEX_RENEW, &lua::PERMITS_RENEW)
            .with_keys(keys)
            .arg(self.owner)
            .arg(millis(self.ttl))
    }

    pub(crate) fn lock_key_only(&self) -> SingleKey<Self> {
        SingleKey {
            whole: self.clone(),
            invocation: |this| this.invoke(&[&this.keys.lock]),
        }
    }
}

impl Command for Renew {
    type Reply = Ownership;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn is_from_holder(&self) -> bool {
        true
    }

    fn invocation(&self) -> Invocation {
        self.invoke(&[&self.keys.lock, &self.keys.record])
    }

    fn route(&self) -> Route {
        Route::Renewals
    }

    fn needs_replication(&self, reply: &Ownership) -> bool {
        *reply == Ownership::Held
    }

    fn on_key_conflict(&self) -> Option<Ownership> {
        Some(Ownership::NotHeld)
    }

    fn primary_check(&self) -> PrimaryCheck {
        PrimaryCheck::Always
    }

    fn withdrawn(&self) -> Option<Arc<AtomicBool>> {
        self.withdrawn.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::Ownership::{Held, NotHeld};
    use super::*;
    use crate::protocol::{LockKind, Mode};

    #[test]
    fn single_key_renewal_follows_the_rules_of_the_whole() {
        let whole = Renew {
            keys: Arc::new(Keys::new("", "a".into(), LockKind::Mutex).unwrap()),
            owner: Owner::generate(Mode::Exclusive),
            ttl: Duration::from_secs(1),
            withdrawn: Some(Arc::default()),
        };
        let renew = whole.lock_key_only();
        assert!(renew.needs_replication(&Held) && !renew.needs_replication(&NotHeld));
        assert_eq!(renew.on_key_conflict(), Some(NotHeld));
        assert_eq!(renew.route(), Route::Renewals);
        assert!(renew.is_retry_safe() && renew.withdrawn().is_some());
    }
}
