//! The acquire command, and the part of it that depends on the kind of lock.

use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value};

use super::entry::millis;
use super::keys::Keys;
use super::lua::Script;
use super::record::{Identity, Mode, Owner};
use super::reply::{AcquireReply, Busy, Sighting};
use super::script::adding;
use crate::error::Result;
use crate::transport::{Command, Invocation, KeyGroup, Lane, Policy, Scope, Source};

/// The key of `lib/quarantine.lua`. It is not a valid lock name.
pub(super) const QUARANTINE_KEY: &str = "leasehold:lh:boot";

/// The part of an acquire that depends on the kind of lock: its script and its own replies.
pub(crate) trait AcquireSpec: Clone + Send + 'static {
    /// A reply that ends the wait without granting the lock.
    type Reply: FromRedisValue + Send;
    /// What such a reply means for the caller, unless it is an error.
    type Done;

    fn mode(&self) -> Mode {
        Mode::Exclusive
    }

    fn invocation(acquire: &Acquire<Self>) -> Invocation;

    fn conclude(&self, reply: Self::Reply) -> Result<Self::Done>;

    /// Updates the spec for the next attempt.
    fn on_busy(&mut self, _busy: &Busy) {}

    /// Notes that the caller continues without `owner`, whose rollback may be delayed.
    fn on_restart(&mut self, _owner: Owner) {}
}

/// Acquires a lock, or joins its queue if there is a `channel` to be notified on.
#[derive(Clone, Debug)]
pub(crate) struct Acquire<S> {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) identity: Identity,
    pub(crate) ttl: Duration,
    pub(crate) channel: Option<Arc<str>>,
    /// Whether a release should push to the wake key, because the waiter may send its next attempt
    /// in advance, behind a `BLPOP` on that key.
    pub(crate) wants_wake_push: bool,
    /// How long a restarted node must refuse to grant locks.
    pub(crate) quarantine: Option<Duration>,
    /// Whether this is a routine repetition, which is always multiplexed.
    pub(crate) is_poll: bool,
    /// What the last refusal has said about the holder. Each spec appends it to its arguments.
    pub(crate) sighting: Option<Sighting>,
    pub(crate) spec: S,
}

/// The list that a blocked claim waits on.
#[derive(Clone, Copy)]
pub(super) enum WakeKey {
    /// The lock's, because only the head of the queue blocks.
    Shared,
    /// The waiter's own.
    Own,
}

impl<S> Acquire<S> {
    /// Returns the sighting, unless a failover has made it void.
    pub(super) fn valid_sighting(&self) -> Option<&Sighting> {
        self.sighting
            .as_ref()
            .filter(|sighting| !sighting.is_void())
    }

    /// Returns the list behind which this request can block on a primary. Several waiters can get
    /// permits at once, so each of those has its own.
    pub(crate) fn wake_key(&self) -> String {
        match &self.keys.wake {
            Some(shared) => shared.clone(),
            None => self.keys.own_wake_key(self.owner),
        }
    }

    /// Calls `script` with the arguments that all acquires share. A spec may append more.
    pub(super) fn invoke(&self, script: &'static Script) -> Invocation {
        self.invoke_with(script, WakeKey::Shared, None)
    }

    /// `data_key` follows the keys of the lock.
    pub(super) fn invoke_with(
        &self,
        script: &'static Script,
        wake_key: WakeKey,
        data_key: Option<&str>,
    ) -> Invocation {
        let mut keys = self.keys.all();
        keys.extend(data_key);
        if self.quarantine.is_some() {
            keys.push(QUARANTINE_KEY);
        }
        script
            .with_keys(&keys)
            .arg(self.owner)
            .arg(millis(self.ttl))
            .arg(self.identity.encode())
            .optional_arg(self.contact(wake_key))
            .optional_arg(self.quarantine.map(millis))
    }

    /// Encodes how to notify this waiter. Returns `None` for a caller that does not join the queue.
    fn contact(&self, wake_key: WakeKey) -> Option<String> {
        let channel = self.channel.as_deref()?;
        if !self.wants_wake_push {
            return Some(format!("channel={channel}"));
        }
        let blocks = match wake_key {
            WakeKey::Shared => "shared",
            WakeKey::Own => "own",
        };
        Some(format!("channel={channel} blocks={blocks}"))
    }
}

impl<S: AcquireSpec> Command for Acquire<S> {
    type Reply = AcquireReply<S::Reply>;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        S::invocation(self)
    }

    fn policy(&self) -> Policy {
        Policy {
            lane: if self.is_poll {
                Lane::Polls
            } else {
                Lane::Main
            },
            replicas: Scope::All,
            ..adding(&self.keys, self.owner)
        }
    }

    fn has_succeeded(&self, reply: &Self::Reply) -> bool {
        matches!(reply, AcquireReply::Granted(_))
    }

    /// A primary that is being replaced grants locks that their callers never get. Its successor
    /// would seem to have forgotten those, and would start a protective cooldown for nobody's sake.
    fn vet(&self, reply: &mut Self::Reply, source: impl FnOnce() -> Source) {
        if let AcquireReply::Busy(busy) = reply {
            match source() {
                Source::Trusted => {}
                Source::Doubted => busy.sighting = self.sighting.clone(),
                Source::TrustedUntil(replaced_at) => {
                    if let Some(sighting) = &busy.sighting {
                        sighting.trust_until(replaced_at);
                    }
                }
            }
        }
    }
}

/// The replies of a script that only grants or refuses the lock.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NoReply {}

impl FromRedisValue for NoReply {
    fn from_redis_value(_: Value) -> Result<Self, ParsingError> {
        Err("unknown status".into())
    }
}

#[cfg(test)]
mod tests {
    use crate::protocol::lua;
    use crate::timing::{MAX_BLOCK, MAX_HANDOFFS, MAX_IDLE, REDLOCK_TOKEN_STEP, RESERVATION};

    #[test]
    fn scripts_agree_with_the_timing_constants() {
        for definition in [
            format!("RESERVATION_MS = '{}'\n", RESERVATION.as_millis()),
            format!("WAITER_TIMEOUT_MS = {}\n", RESERVATION.as_millis()),
            // An upper bound for the client's interval, which is just below this.
            format!("POLL_INTERVAL_MS = {}\n", MAX_IDLE.as_millis()),
            format!("MAX_BLOCK_MS = {}\n", MAX_BLOCK.as_millis()),
            format!("TOKEN_GAP = {}\n", MAX_HANDOFFS + 1),
        ] {
            assert!(
                lua::MUTEX_ACQUIRE.source.contains(&definition),
                "{definition}"
            );
        }
        let step = format!("TOKEN_STEP_US = {}\n", REDLOCK_TOKEN_STEP.as_micros());
        assert!(lua::REDLOCK_ACQUIRE.source.contains(&step), "{step}");
    }
}
