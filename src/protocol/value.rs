//! The two commands of an update of shared values.
//!
//! Each acquire brings its value, and [`Store`] writes all of them and releases the locks. Those
//! scripts share their connection, and nothing renews a lease during a store. Long values therefore
//! take transactions instead, in which [`store_long`] makes the same comparison.

use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redis::{FromRedisValue, ParsingError, Pipeline, Value};

use super::acquire::{Acquire, AcquireSpec, NoReply, WakeKey};
use super::entry::millis;
use super::keys::Keys;
use super::lua;
use super::reply::{is_mutex_value, split_status, word};
use super::transaction::Fence;
use crate::error::{Error, ErrorKind, Result};
use crate::transport::{Command, Invocation, KeyGroup, Policy, Scope};

/// The longest value that passes through a script. `value/store.lua` must agree.
pub(crate) const MAX_INLINE_LEN: usize = 16 << 10;
/// The most that one update compares, because hashing blocks the server. `value/store_long.lua`
/// must agree.
pub(crate) const MAX_UPDATE_LEN: usize = 64 << 20;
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
    Set {
        json: Arc<Vec<u8>>,
        expiry: Expiry,
    },
    Delete,
    /// The value only has to be as expected.
    Keep,
}

/// What a shared value must still hold when an update writes it. Its lock does not stop another
/// program from writing it.
#[derive(Clone)]
pub(crate) struct Expected {
    /// `None` if there was no value.
    pub(crate) data: Option<Arc<Vec<u8>>>,
    /// The server's time from which a value that is gone has expired, and may still be written.
    pub(crate) expires_at_ms: Option<u64>,
    /// From when on that may happen before a write arrives.
    pub(crate) may_expire_from: Option<Instant>,
}

impl Expected {
    pub(crate) fn unmet() -> Error {
        let message = "the value has changed during the update, so nothing was written";
        Error::new(ErrorKind::Changed, message)
    }

    /// Returns what a script compares with, which saves sending the old value back. No value has
    /// the empty digest.
    fn digest(&self) -> String {
        let sha1 = |data: &Arc<Vec<u8>>| sha1_smol::Sha1::from(&**data).digest().to_string();
        self.data.as_ref().map(sha1).unwrap_or_default()
    }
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

/// A change to the shared value at `key`.
#[derive(Clone)]
pub(crate) struct Write {
    pub(crate) key: Arc<str>,
    pub(crate) change: Change,
    /// `None` if the change does not depend on the old value.
    pub(crate) expected: Option<Expected>,
}

impl Write {
    /// Returns the length of the old value or of the new one, whichever is longer.
    pub(crate) fn len(&self) -> usize {
        let new = match &self.change {
            Change::Set { json, .. } => json.len(),
            Change::Delete | Change::Keep => 0,
        };
        new.max(self.old().map_or(0, <[u8]>::len))
    }

    fn old(&self) -> Option<&[u8]> {
        Some(self.expected.as_ref()?.data.as_ref()?)
    }

    /// A script compares the old value first, so it can take the unchanged ends from there. The
    /// exception is a write with a new expiry, which goes ahead even if that value has expired.
    fn edit(&self) -> Edit<'_> {
        let Change::Set { json, expiry } = &self.change else {
            return Edit::default();
        };
        let may_expire_from = self.expected.as_ref().and_then(|it| it.may_expire_from);
        let is_expiring = may_expire_from.is_some_and(|at| Instant::now() >= at);
        let may_recreate = is_expiring && matches!(expiry, Expiry::After(_));
        let old = self.old().filter(|_| !may_recreate);
        Edit::between(old.unwrap_or_default(), json)
    }

    /// Appends the seven arguments of this write to `call`.
    fn append_to(&self, call: Invocation) -> Invocation {
        let expected = self.expected.as_ref();
        let call = call
            .optional_arg(expected.map(Expected::digest))
            .optional_arg(expected.and_then(|it| it.expires_at_ms));
        let options = match &self.change {
            Change::Set { expiry, .. } => expiry.options(),
            Change::Delete => return call.omit(5),
            Change::Keep => return call.arg("keep").omit(4),
        };
        let edit = self.edit();
        call.arg(edit.prefix_len)
            .arg(edit.middle)
            .arg(edit.suffix_len)
            .arg(&options[0])
            .optional_arg(options.get(1))
    }
}

/// Returns the commands for a transaction that sets `key` to `json`, whatever it holds.
pub(crate) fn set_long(key: &str, json: &[u8], expiry: Expiry) -> Pipeline {
    let mut pipeline = redis::pipe();
    pipeline.cmd("SET").arg(key).arg(json).arg(expiry.options());
    pipeline
}

/// Returns the commands for a transaction that makes the `writes` of an update. Their one reply is
/// the index of a value that has changed, if any.
pub(crate) fn store_long(writes: &[Write]) -> Pipeline {
    let keys: Vec<_> = writes.iter().map(|write| &*write.key).collect();
    let call = lua::VALUE_STORE_LONG.with_keys(&keys);
    let call = writes.iter().fold(call, |call, it| it.append_to(call));
    let mut pipeline = redis::pipe();
    pipeline.add_command(call.with_source());
    pipeline
}

/// Changes shared values if their locks are still held, and releases those.
#[derive(Clone)]
pub(crate) struct Store {
    /// One for each of `writes`. The first has the receipt, and the turn that the fields below are
    /// about.
    pub(crate) locks: Vec<Fence>,
    pub(crate) writes: Vec<Write>,
    /// Ends with the client's random ID.
    pub(crate) client: Arc<str>,
    /// How many local handoffs have preceded it. The threads of a turn share their owner ID.
    pub(crate) place: u32,
    /// The place of an unconfirmed store that has to precede it.
    pub(crate) after: Option<u32>,
    /// Unset if the next thread is going to take the first lock over.
    pub(crate) releases: bool,
    /// Set while a cluster migrates the slot, when a script can use only keys that exist. It then
    /// neither releases a lock nor leaves a receipt.
    pub(crate) is_migrating: bool,
}

impl Store {
    /// Returns how many bytes of the values it sends.
    pub(crate) fn sent_len(&self) -> usize {
        self.writes.iter().map(|it| it.edit().middle.len()).sum()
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
        /// Whether all locks but the first are released.
        are_others_released: bool,
    },
    /// The key holds a mutex of the same name.
    Mutex,
    /// The key with this index does not hold the expected value.
    Changed(usize),
    /// The store that has to precede this one has not been applied.
    Early,
    /// The lock with this index is not held.
    NotHeld(usize),
}

impl FromRedisValue for StoreReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        use Value::Int;
        let lone = || Some((word(&value)?, &[][..]));
        match split_status(&value).or_else(lone) {
            Some((b"stored", [Int(existed), Int(released), others @ ..])) => Ok(Self::Stored {
                existed: *existed == 1,
                is_released: *released == 1,
                are_others_released: others == [Int(1)],
            }),
            Some((b"mutex", [])) => Ok(Self::Mutex),
            Some((b"early", [])) => Ok(Self::Early),
            Some((b"changed", [])) => Ok(Self::Changed(0)),
            Some((b"changed", [Int(index @ 0..)])) => Ok(Self::Changed(*index as usize)),
            Some((b"not_held", [])) => Ok(Self::NotHeld(0)),
            Some((b"not_held", [Int(index @ 0..)])) => Ok(Self::NotHeld(*index as usize)),
            _ => Err("unknown status".into()),
        }
    }
}

impl Command for Store {
    type Reply = StoreReply;

    fn keys(&self) -> &dyn KeyGroup {
        &*self.locks[0].keys
    }

    fn invocation(&self) -> Invocation {
        let mut keys = Vec::new();
        for (write, lock) in iter::zip(&self.writes, &self.locks) {
            keys.push(&*write.key);
            if self.is_migrating {
                keys.push(&*lock.keys.lock);
            } else {
                keys.extend(lock.keys.all());
            }
        }
        let mut call = lua::VALUE_STORE.with_keys(&keys);
        for lock in &self.locks {
            call = call.arg(lock.owner);
        }
        let call = call
            .arg(&self.client[self.client.len() - CLIENT_ID_LEN..])
            .arg(self.place)
            .optional_arg(self.after)
            .arg(self.releases);
        self.writes.iter().fold(call, |call, it| it.append_to(call))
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
