//! A shared value without its type: its key, its lock, and the calls that do not parse it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::Value;

use crate::error::{Error, ErrorKind, KeyProblem, Result};
use crate::options::check_duration;
use crate::protocol::{
    Change, Expiry, Keys, LockKind, MAX_INLINE_LEN, MUTEX_PREFIX_LEN, StoredValue, ValueSpec,
    Write, check_not_a_mutex, set_long,
};
use crate::raw::{ClientHandle, RawLock, ValueGuard, snapshot, transaction};
use crate::transport::Budget;
use crate::util::clock::BootTime;
use crate::wait::Wait;

/// This is `pub` because a hidden method of `SharedValues` names it.
#[derive(Clone, Debug)]
pub struct Slot {
    pub(super) raw: RawLock,
    /// Stores the value. The lock has keys of its own in the same cluster slot.
    pub(super) key: Arc<str>,
    pub(super) expiry: Option<Duration>,
    /// Set once the value is known to be on the same server as its lock.
    is_beside_lock: Arc<OnceLock<()>>,
}

impl Slot {
    pub(super) fn new(client: &ClientHandle, name: &str) -> Self {
        Self {
            raw: RawLock::new(client, name, LockKind::SharedValue),
            key: Keys::qualified(&client.settings.namespace, name).into(),
            expiry: None,
            is_beside_lock: Arc::default(),
        }
    }

    pub(super) fn set(&self, json: Vec<u8>) -> Result<()> {
        let expiry = self.expiry_of_write(false);
        let (mut guard, is_checked) = self.lock_to_overwrite()?;
        if json.len() <= MAX_INLINE_LEN {
            let json = Arc::new(json);
            return self.store(guard, Change::Set { json, expiry }).map(drop);
        }
        // The script looks for a mutex itself. A transaction does not, so this is only best effort.
        if !is_checked {
            self.check_key(&guard)?;
        }
        guard.catch_up()?;
        transaction(&guard.leases(), &set_long(&self.key, &json, expiry))
    }

    /// Returns whether there was a value.
    pub(super) fn remove(&self) -> Result<bool> {
        let (guard, _) = self.lock_to_overwrite()?;
        self.store(guard, Change::Delete)
    }

    /// Takes the lock, and fails if the key holds a mutex. Also returns whether the grant has shown
    /// that it does not.
    fn lock_to_overwrite(&self) -> Result<(ValueGuard, bool)> {
        let mut guard = lock(&[self], MUTEX_PREFIX_LEN, &Wait::default())?;
        // This change has to follow the earlier ones, but does not depend on their success.
        let _ = guard.catch_up();
        let granted = guard.take_readings()?.pop().flatten();
        let granted = granted.map(|reading| reading.value);
        if let Some(StoredValue {
            pttl: 0.., data, ..
        }) = &granted
        {
            self.check_not_a_mutex(data.as_deref().map(Vec::as_slice))?;
        }
        Ok((guard, granted.is_some()))
    }

    fn store(&self, guard: ValueGuard, change: Change) -> Result<bool> {
        let write = Write {
            key: self.key.clone(),
            change,
            expected: None,
        };
        guard.store(vec![write], None)
    }

    /// `is_expiring` says whether the write is derived from a value that has an expiry.
    pub(super) fn expiry_of_write(&self, is_expiring: bool) -> Expiry {
        match self.expiry {
            Some(expiry) => Expiry::After(expiry),
            None if is_expiring => Expiry::KeepOrSkip,
            None => Expiry::Keep,
        }
    }

    /// Fails if the key holds a mutex.
    fn check_key(&self, guard: &ValueGuard) -> Result<()> {
        let mut read = redis::pipe();
        read.getrange(&*self.key, 0, MUTEX_PREFIX_LEN as isize)
            .pttl(&*self.key);
        match transaction::<(Vec<u8>, i64)>(&guard.leases(), &read) {
            Ok((prefix, 0..)) => self.check_not_a_mutex(Some(&prefix)),
            Err(error) if error.key_problem() != Some(KeyProblem::WrongType) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) fn check_not_a_mutex(&self, stored: Option<&[u8]>) -> Result<()> {
        self.named(check_not_a_mutex(&self.key, stored.unwrap_or_default()))
    }

    /// Converts the `reply` to a `GET` of the value.
    pub(super) fn parse_reply(&self, reply: Value) -> Result<Option<Vec<u8>>> {
        let error = match reply {
            Value::BulkString(data) => return Ok(Some(data)),
            Value::Nil => return Ok(None),
            Value::ServerError(error) if error.code() == "WRONGTYPE" => {
                let message = format!("key {:?} holds something other than a string", self.key);
                Error::new(ErrorKind::KeyConflict, message)
            }
            Value::ServerError(error) => {
                Error::new(ErrorKind::Script, format!("GET failed: {error}"))
            }
            _ => Error::new(ErrorKind::Script, "GET has returned an unexpected reply"),
        };
        self.named(Err(error))
    }

    pub(super) fn now(&self) -> BootTime {
        self.raw.client.context.clock.now()
    }

    pub(super) fn named<R>(&self, result: Result<R>) -> Result<R> {
        result.map_err(|error| error.for_lock(self.raw.name()))
    }
}

/// Takes the locks of `slots`, whose first is the anchor. A grant brings its value if that has at
/// most `max_len` bytes.
///
/// Callers drop the guard rather than unlock it, because a later loss cannot undo their write.
pub(super) fn lock(slots: &[&Slot], max_len: usize, wait: &Wait) -> Result<ValueGuard> {
    let mut locks = Vec::new();
    for slot in slots {
        if let Some(expiry) = slot.expiry {
            slot.named(check_duration("expiry", expiry))?;
        }
        let key = slot.key.clone();
        locks.push((&slot.raw, ValueSpec { key, max_len }));
    }
    let guard = ValueGuard::acquire(&locks, wait)?;
    if !guard.may_be_behind_shards() {
        return Ok(guard);
    }
    for (index, slot) in slots.iter().enumerate() {
        let check = |key: &str| slot.raw.retry(wait, |it| guard.check_shard(key, index, it));
        if slot.is_beside_lock.get().is_none() {
            check(&slot.key)?;
            let _ = slot.is_beside_lock.set(());
        }
        // The store goes to the anchor's server, where it could not tell this from a lost lock.
        // Even equal hash tags prove nothing, because the proxy may ignore them.
        if index > 0 {
            check(&slots[0].key)?;
        }
    }
    Ok(guard)
}

/// Makes one attempt to read the values of `slots` atomically, without their locks.
pub(super) fn read(slots: &[&Slot], budget: Budget) -> Result<Vec<Option<Vec<u8>>>> {
    let mut reads = redis::pipe();
    reads.ignore_errors();
    for slot in slots {
        reads.get(&*slot.key);
    }
    let replies: Vec<Value> = slots[0].named(snapshot(&slots[0].raw.client, &reads, budget))?;
    let convert = |(slot, reply): (&&Slot, Value)| {
        let stored = slot.parse_reply(reply)?;
        // This read has no TTL to tell the two apart, but it fails for either.
        slot.check_not_a_mutex(stored.as_deref()).map_err(|error| {
            error
                .with_suffix(", or a bare UUID")
                .with_hint("rename the mutex, or repair the value with set() or remove()")
        })?;
        Ok(stored)
    };
    slots.iter().zip(replies).map(convert).collect()
}
