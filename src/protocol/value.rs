//! The two commands of a shared value's update.
//!
//! The acquire brings the value, and [`Store`] writes it and releases the lock. Lua copies what
//! passes through a script, and scripts share connections, so a long value takes neither way.

use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redis::{FromRedisValue, ParsingError, Pipeline, Value};

use super::acquire::{Acquire, AcquireSpec, NoReply, WakeKey};
use super::entry::millis;
use super::keys::Keys;
use super::lua;
use super::record::Owner;
use super::reply::{is_mutex_value, split_status, word};
use super::transaction::Expected;
use crate::error::{Error, ErrorKind, Result};
use crate::transport::{Command, Invocation, KeyGroup, Policy, Scope};

/// The longest value that passes through a script. `value/store.lua` must agree.
pub(crate) const MAX_INLINE_LEN: usize = 16 << 10;
/// How much of a value tells it from a mutex, whose own is always shorter.
pub(crate) const MUTEX_PREFIX_LEN: usize = 64;
/// An [`Edit`] that would keep less than this sends the whole value, which costs the server less.
const MIN_KEPT_LEN: usize = 512;
/// How much of a client's ID tells its receipt from those of the others.
const CLIENT_ID_LEN: usize = 10;

/// Asks for the lock of the shared value at `key`, and for the value if it is short enough.
#[derive(Clone, Debug)]
pub(crate) struct ValueSpec {
    pub(crate) key: Arc<str>,
    pub(crate) max_len: usize,
}

impl AcquireSpec for ValueSpec {
    type Reply = NoReply;
    type Done = !;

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
    /// Whether [`Store`] can make this change to the `expected` value.
    pub(crate) fn fits_in_script(&self, expected: Option<&Expected>) -> bool {
        let new = match self {
            Self::Set { json, .. } => Some(json),
            Self::Delete => None,
        };
        let old = expected.and_then(|expected| expected.data.as_ref());
        new.into_iter()
            .chain(old)
            .all(|json| json.len() <= MAX_INLINE_LEN)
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
    /// Ends with the client's random ID.
    pub(crate) client: Arc<str>,
    pub(crate) key: Arc<str>,
    pub(crate) change: Change,
    /// `None` if the change does not depend on the old value.
    pub(crate) expected: Option<Expected>,
    /// How many local handoffs have preceded it. The threads of a turn share their owner ID.
    pub(crate) place: u32,
    /// The place of an unconfirmed store that has to precede it.
    pub(crate) after: Option<u32>,
    /// Unset if the next thread is going to take the lock over.
    pub(crate) releases: bool,
    /// Set while a cluster migrates the slot, when a script can use only keys that exist. It then
    /// neither releases the lock nor leaves a receipt.
    pub(crate) is_migrating: bool,
}

impl Store {
    /// Returns how many bytes of the value it sends.
    pub(crate) fn sent_len(&self) -> usize {
        self.edit().middle.len()
    }

    /// The script compares the old value first, so it can take the unchanged ends from there. The
    /// exception is a write with a new expiry, which goes ahead even if that value has expired.
    fn edit(&self) -> Edit<'_> {
        let Change::Set { json, expiry } = &self.change else {
            return Edit::default();
        };
        let may_expire_from = self.expected.as_ref().and_then(|it| it.may_expire_from);
        let is_expiring = may_expire_from.is_some_and(|at| Instant::now() >= at);
        let may_recreate = is_expiring && matches!(expiry, Expiry::After(_));
        let old = self.expected.as_ref().and_then(|it| it.data.as_ref());
        match old {
            Some(old) if !may_recreate => Edit::between(old, json),
            _ => Edit::between(&[], json),
        }
    }
}

/// A new value, as the bytes that go between both ends of the old one. An update often changes only
/// a small part of a value, and sending just that lets many more of them share a turn.
#[derive(Debug, Default, PartialEq, Eq)]
struct Edit<'a> {
    prefix_len: usize,
    middle: &'a [u8],
    suffix_len: usize,
}

impl<'a> Edit<'a> {
    fn between(old: &[u8], new: &'a [u8]) -> Self {
        let is_same = |(old, new): &(&u8, &u8)| old == new;
        let prefix_len = iter::zip(old, new).take_while(is_same).count();
        // The two ends must not overlap in either value.
        let old_rest = old[prefix_len..].iter().rev();
        let new_rest = new[prefix_len..].iter().rev();
        let suffix_len = iter::zip(old_rest, new_rest).take_while(is_same).count();
        if prefix_len + suffix_len < MIN_KEPT_LEN {
            return Self {
                middle: new,
                ..Self::default()
            };
        }
        Self {
            prefix_len,
            middle: &new[prefix_len..new.len() - suffix_len],
            suffix_len,
        }
    }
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
    /// The key does not hold the expected value.
    Changed,
    /// The store that has to precede this one has not been applied.
    Early,
    NotHeld,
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
            Some(b"changed") => Ok(Self::Changed),
            Some(b"early") => Ok(Self::Early),
            Some(b"not_held") => Ok(Self::NotHeld),
            _ => Err("unknown status".into()),
        }
    }
}

impl Command for Store {
    type Reply = StoreReply;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.keys
    }

    fn invocation(&self) -> Invocation {
        let mut keys = self.keys.all();
        keys.insert(0, &self.key);
        if self.is_migrating {
            keys.truncate(2);
        }
        let client = &self.client[self.client.len() - CLIENT_ID_LEN..];
        let call = lua::VALUE_STORE
            .with_keys(&keys)
            .arg(self.owner)
            .arg(client)
            .arg(self.place)
            .optional_arg(self.after)
            .arg(self.releases)
            .optional_arg(self.expected.as_ref().map(digest))
            .optional_arg(self.expected.as_ref().and_then(|it| it.expires_at_ms));
        let Change::Set { expiry, .. } = &self.change else {
            return call;
        };
        let edit = self.edit();
        call.arg(edit.prefix_len)
            .arg(edit.middle)
            .arg(edit.suffix_len)
            .arg(expiry.options())
    }

    /// It writes only while its owner holds the lock, and no other change has that owner ID and
    /// place. But without a receipt, a second deletion would report that there was no value.
    fn policy(&self) -> Policy {
        Policy {
            replicas: Scope::All,
            is_retry_safe: !self.is_migrating,
            is_all_or_nothing: true,
            is_durable: true,
            ..Policy::IDEMPOTENT
        }
    }

    fn has_succeeded(&self, reply: &StoreReply) -> bool {
        matches!(reply, StoreReply::Stored { .. })
    }

    /// The first attempt may still arrive, or other clients may have pushed its receipt out.
    fn is_ambiguous_after_retry(&self, reply: &StoreReply) -> bool {
        !self.has_succeeded(reply)
    }
}

/// Returns what the script compares with, which saves sending the old value back. No value has the
/// empty digest.
fn digest(expected: &Expected) -> String {
    let sha1 = |data: &Arc<Vec<u8>>| sha1_smol::Sha1::from(&**data).digest().to_string();
    expected.data.as_ref().map(sha1).unwrap_or_default()
}

/// Wraps the one command of `write` in a script that first compares the value with the `expected`
/// one. Its reply is whether they were the same.
pub(crate) fn only_if(expected: &Expected, write: &Pipeline) -> Pipeline {
    const SCRIPT: &str = "local old = redis.pcall('GET', KEYS[1]) \
        local is_same = type(old) == 'string' and redis.sha1hex(old) == ARGV[1] \
        local time = redis.call('TIME') \
        local may_be_gone = ARGV[1] == '' or time[1] * 1000 + time[2] / 1000 >= tonumber(ARGV[2]) \
        if not (is_same or (not old and may_be_gone)) then return 0 end \
        redis.call((table.unpack or unpack)(ARGV, 3)) return 1";
    let mut pipeline = redis::pipe();
    pipeline.cmd("EVAL").arg((SCRIPT, 1, &*expected.key));
    pipeline.arg((digest(expected), expected.expires_at_ms.unwrap_or(u64::MAX)));
    for arg in write.cmd_iter().flat_map(redis::Cmd::args_iter) {
        if let redis::Arg::Simple(bytes) = arg {
            pipeline.arg(bytes);
        }
    }
    pipeline
}

/// Returns a request whose reply is the holder of the lock with `keys`, as seen from the server
/// that has the value at `key`. A proxy routes a script by its first key.
pub(crate) fn holder_beside(key: &str, keys: &Keys) -> Vec<u8> {
    let mut request = redis::cmd("EVAL");
    request.arg("return redis.call('GET', KEYS[2])");
    request
        .arg(2)
        .arg(key)
        .arg(&*keys.lock)
        .get_packed_command()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_sends_only_what_lies_between_the_unchanged_ends() {
        let pad = "x".repeat(MIN_KEPT_LEN);
        for (old, new, middle) in [
            ("P1P", "P2P", "2"),
            ("10P", "9P", "9"),
            ("[P]", "[P,1]", ",1"),
            ("P", "Px", "x"),
            ("Px", "P", ""),
            ("1P1", "2P2", "2P2"),
            ("[1]", "[2]", "[2]"),
            ("", "P", "P"),
        ] {
            let [old, new, middle] = [old, new, middle].map(|text| text.replace('P', &pad));
            let edit = Edit::between(old.as_bytes(), new.as_bytes());
            assert_eq!(edit.middle, middle.as_bytes());
            let suffix = &old[old.len() - edit.suffix_len..];
            assert_eq!([&old[..edit.prefix_len], &middle, suffix].concat(), new);
        }
    }
}
