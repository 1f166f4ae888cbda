//! The two commands of a shared value's update.
//!
//! The acquire brings the value, and [`Store`] writes it and releases the lock. Lua copies what
//! passes through a script, and scripts share connections, so a long value takes neither way.

use std::sync::Arc;
use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Pipeline, Value};

use super::acquire::{Acquire, AcquireSpec, NoReply, WakeKey};
use super::command::{Command, Replication};
use super::duration::millis;
use super::keys::Keys;
use super::lua;
use super::record::{Mode, Owner};
use super::reply::{is_mutex_value, split_status, word};
use super::script::Invocation;
use crate::error::{Error, ErrorKind, Result};

/// The longest value that passes through a script.
pub(crate) const MAX_INLINE_LEN: usize = 16 << 10;
/// How much of a value tells it from a mutex, whose own is always shorter.
pub(crate) const MUTEX_PREFIX_LEN: usize = 64;

/// Asks for the lock of the shared value at `key`, and for the value if it is short enough.
#[derive(Clone, Debug)]
pub(crate) struct ValueSpec {
    pub(crate) key: Arc<str>,
    pub(crate) max_len: usize,
}

impl AcquireSpec for ValueSpec {
    type Reply = NoReply;
    type Done = !;

    fn mode(&self) -> Mode {
        Mode::Exclusive
    }

    fn invocation(acquire: &Acquire<Self>) -> Invocation {
        let Self { key, max_len } = &acquire.spec;
        acquire
            .invoke_with(&lua::MUTEX_ACQUIRE, WakeKey::Shared, Some(key))
            .optional_arg(acquire.valid_sighting())
            .arg(max_len)
    }

    fn conclude(&self, reply: NoReply) -> Result<!> {
        match reply {}
    }
}

/// A change to a shared value.
#[derive(Clone)]
pub(crate) enum Change {
    Set { json: Arc<Vec<u8>>, expiry: Expiry },
    Delete,
}

/// When a value that is written expires.
#[derive(Clone, Copy)]
pub(crate) enum Expiry {
    After(Duration),
    /// When the old value would have, if ever.
    Keep,
    /// The same, but nothing is written if the old value is gone. It would otherwise come back
    /// without its expiry, so the change counts as having happened just before it expired.
    KeepOrSkip,
}

impl Expiry {
    /// Returns the options of `SET`.
    fn options(self) -> Vec<String> {
        match self {
            Self::After(expiry) => vec!["PX".into(), millis(expiry).to_string()],
            Self::Keep => vec!["KEEPTTL".into()],
            Self::KeepOrSkip => vec!["KEEPTTL".into(), "XX".into()],
        }
    }
}

impl Change {
    /// Whether [`Store`] can make this change.
    pub(crate) fn fits_in_script(&self) -> bool {
        match self {
            Self::Set { json, .. } => json.len() <= MAX_INLINE_LEN,
            Self::Delete => true,
        }
    }

    /// Returns the same change for a transaction. Its one reply is `true` if a deleted value existed.
    pub(crate) fn into_pipeline(self, key: &str) -> Pipeline {
        let mut pipeline = redis::pipe();
        match self {
            Self::Set { json, expiry } => {
                pipeline
                    .cmd("SET")
                    .arg(key)
                    .arg(&*json)
                    .arg(expiry.options());
            }
            Self::Delete => {
                pipeline.del(key);
            }
        }
        pipeline
    }
}

/// Changes the shared value at `key` if its lock is still held, and releases the lock.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) keys: Arc<Keys>,
    pub(crate) owner: Owner,
    pub(crate) key: Arc<str>,
    pub(crate) change: Change,
    /// Set while a cluster migrates the slot, when a script can use only keys that exist. It then
    /// leaves no receipt either.
    pub(crate) keeps_lock: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreReply {
    Stored {
        /// Whether a deleted value existed.
        existed: bool,
        is_released: bool,
    },
    /// The key holds a mutex of the same name.
    Mutex,
    NotHeld,
}

impl StoreReply {
    fn is_stored(&self) -> bool {
        matches!(self, Self::Stored { .. })
    }
}

impl FromRedisValue for StoreReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        if let Some((b"stored", [Value::Int(existed), Value::Int(released)])) = split_status(&value)
        {
            return Ok(Self::Stored {
                existed: *existed == 1,
                is_released: *released == 1,
            });
        }
        match word(&value) {
            Some(b"mutex") => Ok(Self::Mutex),
            Some(b"not_held") => Ok(Self::NotHeld),
            _ => Err("unknown status".into()),
        }
    }
}

impl Command for Store {
    type Reply = StoreReply;

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn invocation(&self) -> Invocation {
        let mut keys = self.keys.all();
        keys.insert(1, &self.key);
        if self.keeps_lock {
            keys.truncate(2);
        }
        let call = lua::VALUE_STORE.with_keys(&keys).arg(self.owner);
        match &self.change {
            Change::Set { json, expiry } => call.arg(&**json).arg(expiry.options()),
            Change::Delete => call,
        }
    }

    /// It writes only while its owner holds the lock, and no other change has that owner ID. But
    /// without a receipt, a second deletion would report that there was no value.
    fn is_retry_safe(&self) -> bool {
        !self.keeps_lock
    }

    /// The receipt of the first attempt may have been pushed out by later writes.
    fn is_ambiguous_after_retry(&self, reply: &StoreReply) -> bool {
        !reply.is_stored()
    }

    fn replication(&self) -> Replication<StoreReply> {
        Replication::Wait {
            when: StoreReply::is_stored,
        }
    }

    fn is_durable(&self) -> bool {
        true
    }
}

/// Fails if what is `stored` at the `key` of a shared value looks like a mutex.
pub(crate) fn check_not_a_mutex(key: &str, stored: &[u8]) -> Result<()> {
    // A number with 32 digits would pass for an owner ID.
    if is_mutex_value(stored) && !stored.iter().all(u8::is_ascii_digit) {
        return Err(mutex_conflict(key));
    }
    Ok(())
}

pub(crate) fn mutex_conflict(key: &str) -> Error {
    let message = format!("key {key:?} holds a mutex of the same name");
    Error::new(ErrorKind::KeyConflict, message)
}
