//! One update, of any number of values.
//!
//! The locks are taken from the longest key to the shortest, and the last value is the *anchor*.
//! Only its lock goes through the local queue, and it carries the turn and the receipt, as a single
//! value does. The others add conditions, writes and releases to its store.
//!
//! Every list in this file begins with the anchor, except those that the caller sees.

use std::ptr;
use std::sync::Arc;
use std::time::Instant;

use redis::Value;

use super::slot::{self, Slot};
use crate::backend::TopologyKind;
use crate::error::{Error, ErrorKind, Result};
use crate::protocol::{
    Change, Expected, MAX_INLINE_LEN, MAX_UPDATE_LEN, StoredValue, Write, store_long,
};
use crate::raw::{Reading, ValueGuard, script_transaction, transaction};
use crate::util::slot::slot_of;
use crate::wait::Wait;

const MAX_VALUES: usize = 64;
/// The most new JSON that a set sends in its store, during which nothing renews the leases.
const MAX_STORE_LEN: usize = 128 << 10;

/// For each value, its new JSON if that differs.
pub(super) type Changes = Vec<Option<Vec<u8>>>;

/// One value of an update.
struct Entry<'a> {
    slot: &'a Slot,
    old: Reading,
    /// `None` unless the JSON has changed.
    new: Option<Arc<Vec<u8>>>,
}

/// Locks and reads the values of `listed`, and stores what `f` makes of them, unless that fails.
pub(super) fn update<R, E: From<Error>>(
    listed: &[&Slot],
    wait: &Wait,
    f: impl FnOnce(&[Option<&[u8]>]) -> Result<(R, Changes), E>,
) -> Result<R, E> {
    if listed.is_empty() {
        return f(&[]).map(|(output, _)| output);
    }
    let order = sort(listed)?;
    let slots: Vec<_> = order.iter().map(|&position| listed[position]).collect();
    let mut guard = slot::lock(&slots, MAX_INLINE_LEN, wait)?;
    let mut entries = read(&slots, &mut guard)?;

    let mut stored = vec![None; listed.len()];
    for (entry, &position) in entries.iter().zip(&order) {
        stored[position] = entry.stored();
    }
    let apply = || -> Result<(R, Changes), E> {
        check_stored(&entries)?;
        let (output, changes) = f(&stored)?;
        let pairs = changes.iter().zip(&stored);
        let values = pairs.filter_map(|(new, old)| new.as_deref().or(*old));
        check_len(slots[0], values.map(<[u8]>::len).sum())?;
        Ok((output, changes))
    };
    let result = apply().map(|(output, mut changes)| {
        for (entry, &position) in entries.iter_mut().zip(&order) {
            entry.new = changes[position].take().map(Arc::new);
        }
        output
    });
    // Even the closure's error counts only if the values that it was given do.
    commit(guard, &entries)?;
    result
}

/// Returns the positions of `slots`, from that of the anchor to that of the first lock. Fails
/// unless they can be used together.
///
/// This order is part of the stored format, because processes that disagreed on it could deadlock.
pub(super) fn sort(slots: &[&Slot]) -> Result<Vec<usize>> {
    if slots.len() > MAX_VALUES {
        let message = format!("a set has at most {MAX_VALUES} values, got {}", slots.len());
        return Err(Error::invalid(message));
    }
    let mut order: Vec<_> = (0..slots.len()).collect();
    order.sort_by_key(|&position| (slots[position].key.len(), &slots[position].key));
    for &[first, second] in order.array_windows() {
        let previous = slots[first];
        let slot = slots[second];
        let client = &slot.raw.client;
        let is_cluster = client.backend.store.kind() == TopologyKind::Cluster;
        let error = if !ptr::eq(&**client, &*previous.raw.client) {
            Error::invalid("the values of a set come from different clients")
                .with_hint("create them all with one client")
        } else if slot.key == previous.key {
            Error::invalid("the value occurs twice in one set")
                .with_hint("merge repeated items, and reject a transfer to the same account")
        } else if is_cluster && slot_of(&*slot.key) != slot_of(&*previous.key) {
            Error::invalid("on a cluster, the values of a set must share a hash slot")
                .with_hint("give their names one hash tag, as in {bank}:alice and {bank}:bob")
        } else {
            continue;
        };
        return slot.named(Err(error));
    }
    Ok(order)
}

/// Returns the values that have come with the locks. If one is missing, this reads all of them.
fn read<'a>(slots: &[&'a Slot], guard: &mut ValueGuard) -> Result<Vec<Entry<'a>>> {
    let granted = guard.take_readings()?.into_iter();
    let granted = granted.map(|reading| reading.filter(|it| it.value.data.is_some()));
    let readings = match granted.collect() {
        Some(readings) => readings,
        None => read_fenced(slots, guard)?,
    };
    let entry = |(&slot, old)| Entry {
        slot,
        old,
        new: None,
    };
    Ok(slots.iter().zip(readings).map(entry).collect())
}

/// A plain `GET` could reach a demoted primary, which does not have these locks and may have missed
/// earlier updates.
fn read_fenced(slots: &[&Slot], guard: &mut ValueGuard) -> Result<Vec<Reading>> {
    guard.catch_up()?;
    let as_of = slots[0].now();
    let mut reads = redis::pipe();
    reads.ignore_errors();
    for Slot { key, .. } in slots {
        reads.cmd("TIME").pttl(&**key).get(&**key);
    }
    let replies: Vec<((u64, u64), i64, Value)> = transaction(&guard.leases(), &reads)?;
    let mut readings = Vec::new();
    for (slot, ((seconds, micros), pttl, reply)) in slots.iter().zip(replies) {
        let value = StoredValue {
            pttl,
            read_at_ms: seconds * 1000 + micros / 1000,
            data: Some(Arc::new(slot.parse_reply(reply)?.unwrap_or_default())),
        };
        readings.push(Reading { value, as_of });
    }
    Ok(readings)
}

fn check_stored(entries: &[Entry]) -> Result<()> {
    // A key without a TTL is not a mutex.
    for entry in entries.iter().filter(|entry| entry.old.value.pttl >= 0) {
        entry.slot.check_not_a_mutex(entry.stored())?;
    }
    let lengths = entries.iter().filter_map(Entry::stored).map(<[u8]>::len);
    check_len(entries[0].slot, lengths.sum())
}

fn check_len(anchor: &Slot, len: usize) -> Result<()> {
    if len <= MAX_UPDATE_LEN {
        return Ok(());
    }
    let message = format!(
        "an update takes at most {} MiB of JSON",
        MAX_UPDATE_LEN >> 20
    );
    let hint = "split the value, or replace it with set()";
    anchor.named(Err(
        Error::new(ErrorKind::InvalidData, message).with_hint(hint)
    ))
}

/// Writes the new values if every key still has its old one, and gives up the locks.
fn commit(mut guard: ValueGuard, entries: &[Entry]) -> Result<()> {
    let anchor = &entries[0];
    let is_alone = entries.len() == 1;
    let writes: Vec<_> = entries.iter().map(|it| it.write(is_alone)).collect();
    let is_short = writes.iter().all(|write| write.len() <= MAX_INLINE_LEN);
    // Values that have come with several grants were read at different times, so they have to be
    // compared even if none has changed. Beside a long one, they were all read at once.
    let is_unchanged = entries.iter().all(|entry| entry.new.is_none());
    if is_unchanged && (is_alone || !is_short) {
        return guard.leave_unchanged(is_short.then(|| anchor.old.clone()));
    }
    let new_len: usize = entries
        .iter()
        .flat_map(|it| &it.new)
        .map(|it| it.len())
        .sum();
    if is_short && new_len <= MAX_STORE_LEN {
        return match guard.store(writes, Some(anchor.next())) {
            Err(error) if is_unchanged && error.is_indeterminate() => {
                let message = "failed to check that the values belong together";
                anchor
                    .slot
                    .named(Err(Error::unavailable(message).with_nodes_of(&error)))
            }
            result => result.map(drop),
        };
    }
    guard.catch_up()?;
    let (changed,): (Option<usize>,) = script_transaction(&guard.leases(), &store_long(&writes))?;
    match changed {
        Some(index) => entries
            .get(index)
            .unwrap_or(anchor)
            .slot
            .named(Err(Expected::unmet())),
        None => Ok(()),
    }
}

impl Entry<'_> {
    fn stored(&self) -> Option<&[u8]> {
        self.old.data().map(|data| data.as_slice())
    }

    /// Returns the write of the new value, if the key still has the old one.
    ///
    /// Only a value that `is_alone` may have expired by then. Its update can count as having come
    /// just before that, but the other values of a set may have been read later.
    fn write(&self, is_alone: bool) -> Write {
        let Self { slot, old, new } = self;
        let left = old.time_left(slot.now());
        let mut expected = Expected {
            data: old.data().cloned(),
            expires_at_ms: None,
            may_expire_from: None,
        };
        if let Some(left) = left.filter(|_| is_alone) {
            let io_timeout = slot.raw.client.backend.config.timeouts.io;
            expected.may_expire_from = Some(Instant::now() + left.saturating_sub(io_timeout));
            // Without a new expiry, the write is skipped if the value is gone. That undoes no
            // deletion, so it does not matter when the value would have expired.
            expected.expires_at_ms = slot.expiry.map_or(Some(0), |_| old.value.expires_at_ms());
        }
        let expiry = slot.expiry_of_write(left.is_some());
        Write {
            key: slot.key.clone(),
            change: new
                .clone()
                .map_or(Change::Keep, |json| Change::Set { json, expiry }),
            expected: Some(expected),
        }
    }

    /// Returns the value for the next thread of the turn.
    fn next(&self) -> Reading {
        match self.new.clone() {
            Some(json) => self.old.replaced(json, self.slot.expiry, self.slot.now()),
            None => self.old.clone(),
        }
    }
}
