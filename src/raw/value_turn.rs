//! A *turn*: one grant of a shared value's lock, which the threads of a client use in sequence.
//!
//! A thread that has a successor does not wait for its store. It submits the script without a
//! release, hands off the lease and the new value, and only then awaits the reply. The last
//! thread's store releases the lock, so the whole turn takes two round trips.
//!
//! Each thread of a turn has a [`ValueTurn`], which is in one of these stages:
//!
//! | [`Stage`] | Meaning | The guard ends with | Next stage |
//! |---|---|---|---|
//! | `Open` | The turn has had no store | An ordinary handoff, or a release | Either other |
//! | `Closed` | The turn has had a store, or the server may be a proxy | A release, unless a store has included that | `HandedOff`, with a value |
//! | `HandedOff` | A later thread holds the lock, and this one waits for a result | Nothing | None |
//!
//! A thread that has no value to hand on, as after `set`, a long value or a panic, therefore ends a
//! turn that has written.
//!
//! A store that has been handed on is *pending* until its thread gives it a [`Fate`]:
//!
//! | Fate | The store | A thread that was given its value |
//! |---|---|---|
//! | None yet | May still be sent again | Makes one attempt at its own store, and then waits |
//! | `Stored` | Is confirmed | Continues as if it were alone |
//! | `Failed` | Has been refused, or lacks the required replicas | Fails with `Changed` |
//! | `Lost` | Has failed with the lease, and may still be in flight | Loses the lease too |
//!
//! # Why this is correct
//!
//! **The stores apply in order.** Each names its *place* in the turn, and that of the pending store
//! that it is based on. The script refuses it unless the client's receipt shows that place.
//! Comparing the value would not be enough, because a value can recur, or be gone.
//!
//! **A fate is final for the whole turn so far.** A thread sets it only after it has joined its
//! watchdog, and after the store before its own has a fate. Waiting for one store therefore waits
//! for all earlier ones. None of their watchdogs outlives the release, unless it has been stuck for
//! a whole timeout.
//!
//! **A receipt lasts as long as it is needed.** The last thread stays the head of the local queue
//! until every store has a fate. The client's next turn could otherwise replace the receipt that a
//! retry is about to look for. Only a lease that expires or is revoked gives up that position
//! sooner, and a retry that then finds no receipt is indeterminate.
//!
//! **No call is given a value that is older than itself.** A value goes only to a thread that was
//! already waiting when the server was asked to read or store it. The comparison in a store would
//! not be enough, because a call may send none:
//!
//! 1. A grant brings a stock of zero, and an operator restocks just after that.
//! 2. A thread that knows of the restock begins a sale, and is handed the lock.
//! 3. It finds the item sold out.
//!
//! **Nobody waits for a later thread,** so a slow closure delays no earlier update, and there is
//! no cycle.
#![cfg_attr(not(feature = "serde"), allow(dead_code))]

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::error::LossReason;
use crate::protocol::StoredValue;
use crate::util::clock::BootTime;

/// The most bytes that the stores of a turn may carry. They share a connection with other locks,
/// whose requests would otherwise wait behind them on a narrow link.
const MAX_TURN_LEN: usize = 16 << 10;
/// The `PTTL` of a key without an expiry, and of one that does not exist.
const NO_EXPIRY: i64 = -1;
const NO_KEY: i64 = -2;

/// One thread's part in a turn. Any other kind of lock has the default, which stays `Open`.
#[derive(Debug, Default)]
pub(super) struct ValueTurn {
    pub(super) stage: Stage,
    /// The value that has come with the lock.
    reading: Option<Reading>,
    /// The store that `reading` comes from, until this thread has waited for it.
    earlier: Option<Arc<PendingStore>>,
    /// How many bytes the earlier stores have carried.
    len: usize,
    /// This thread's own store, if a later thread may be waiting for it.
    own: Option<Arc<PendingStore>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stage {
    #[default]
    Open,
    Closed,
    HandedOff,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Stored,
    Failed,
    Lost(LossReason),
}

/// A shared value, as the server has it at some moment after `as_of`.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    pub(crate) value: StoredValue,
    /// When the request that reads or stores it was about to be sent.
    pub(crate) as_of: BootTime,
}

impl Reading {
    /// Returns the value after a store of `data` that is about to be sent, with or without a new
    /// `expiry`.
    ///
    /// A store that keeps an expiry is skipped if the key has gone, and counts as having come just
    /// before that. It shows nothing about any later time, so its value stays as old as this one.
    pub(crate) fn replaced(
        &self,
        data: Arc<Vec<u8>>,
        expiry: Option<Duration>,
        now: BootTime,
    ) -> Self {
        let (pttl, as_of) = match expiry {
            Some(expiry) => (expiry.as_millis() as i64, now),
            None if self.value.pttl >= 0 => (self.value.pttl, self.as_of),
            None => (NO_EXPIRY, now),
        };
        // This is about when the store arrives. If it is later, so that an expiry passes for a
        // deletion, the next update merely fails with `Changed`.
        let read_at_ms = self.value.read_at_ms + as_of.since(self.as_of).as_millis() as u64;
        let value = StoredValue {
            pttl,
            read_at_ms,
            data: Some(data),
        };
        Self { value, as_of }
    }

    /// Returns `None` if there is no key, or if the value was too long to come along.
    pub(crate) fn data(&self) -> Option<&Arc<Vec<u8>>> {
        self.value
            .data
            .as_ref()
            .filter(|_| self.value.pttl != NO_KEY)
    }

    /// Returns how long the value lasts at least, if it has an expiry.
    pub(crate) fn time_left(&self, now: BootTime) -> Option<Duration> {
        let pttl = u64::try_from(self.value.pttl).ok()?;
        Some(Duration::from_millis(pttl).saturating_sub(now.since(self.as_of)))
    }
}

impl ValueTurn {
    /// Begins a turn with what its grant has brought.
    pub(super) fn new(reading: Option<Reading>) -> Self {
        Self {
            stage: Stage::Open,
            reading,
            earlier: None,
            len: 0,
            own: None,
        }
    }

    pub(super) fn take_reading(&mut self) -> Option<Reading> {
        self.reading.take()
    }

    pub(super) fn as_of(&self) -> Option<BootTime> {
        self.reading.as_ref().map(|reading| reading.as_of)
    }

    /// Whether the turn can carry `len` more bytes.
    pub(super) fn has_room_for(&self, len: usize) -> bool {
        self.len + len <= MAX_TURN_LEN
    }

    /// Returns the place of the earlier store, if that is still pending.
    pub(super) fn pending_place(&self) -> Option<u32> {
        let store = self.earlier.as_ref()?;
        store.fate().is_none().then_some(store.place)
    }

    /// Blocks until all earlier stores have a fate, and returns that of the latest. From then on,
    /// this thread no longer depends on them.
    pub(super) fn await_earlier(&mut self) -> Fate {
        let Some(store) = self.earlier.take() else {
            return Fate::Stored;
        };
        let fate = store.await_fate();
        if fate != Fate::Stored {
            self.reading = None;
        }
        fate
    }

    /// Returns the next thread's part, if this one has only read the value.
    pub(super) fn after_read(&self, reading: Reading) -> Self {
        Self {
            stage: self.stage,
            reading: Some(reading),
            earlier: self.earlier.clone(),
            len: self.len,
            own: None,
        }
    }

    /// Returns the next thread's part, if this one is storing `len` bytes at `place`.
    pub(super) fn after_store(&mut self, place: u32, len: usize, reading: Reading) -> Self {
        let store = Arc::new(PendingStore {
            place,
            fate: Mutex::new(None),
            decided: Condvar::new(),
        });
        self.own = Some(store.clone());
        Self {
            stage: Stage::Closed,
            reading: Some(reading),
            earlier: Some(store),
            len: self.len + len,
            own: None,
        }
    }

    /// Gives this thread's store its `fate`, and wakes the later threads.
    pub(super) fn decide(&mut self, fate: Fate) {
        if let Some(store) = self.own.take() {
            *store.fate.lock() = Some(fate);
            store.decided.notify_all();
        }
    }
}

/// If a logger has panicked during a store, its outcome is unknown.
impl Drop for ValueTurn {
    fn drop(&mut self) {
        self.decide(Fate::Lost(LossReason::IndeterminateTransaction));
    }
}

#[derive(Debug)]
struct PendingStore {
    /// How many local handoffs have preceded it.
    place: u32,
    fate: Mutex<Option<Fate>>,
    decided: Condvar,
}

impl PendingStore {
    fn fate(&self) -> Option<Fate> {
        *self.fate.lock()
    }

    /// This needs no timeout, because each step of the store's own thread has one.
    fn await_fate(&self) -> Fate {
        let mut guard = self.fate.lock();
        loop {
            if let Some(fate) = *guard {
                return fate;
            }
            self.decided.wait(&mut guard);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(pttl: i64) -> Reading {
        let value = StoredValue {
            pttl,
            read_at_ms: 0,
            data: None,
        };
        let as_of = BootTime::from_nanos(1);
        Reading { value, as_of }
    }

    /// Returns the parts of a thread that stores at place 3, and of the next one.
    fn handed_on() -> (ValueTurn, ValueTurn) {
        let mut first = ValueTurn::default();
        let next = first.after_store(3, 10_000, reading(NO_EXPIRY));
        (first, next)
    }

    #[test]
    fn store_makes_a_value_recent_unless_it_may_be_skipped() {
        let now = BootTime::from_nanos(2);
        let second = Some(Duration::from_secs(1));
        for (pttl, expiry, new_pttl, is_recent) in [
            (NO_KEY, None, NO_EXPIRY, true),
            (NO_EXPIRY, None, NO_EXPIRY, true),
            (50, second, 1000, true),
            (50, None, 50, false),
        ] {
            let new = reading(pttl).replaced(Arc::default(), expiry, now);
            assert_eq!((new.value.pttl, new.as_of == now), (new_pttl, is_recent));
        }
    }

    #[test]
    fn value_of_a_failed_store_is_dropped() {
        let (mut writer, mut turn) = handed_on();
        writer.decide(Fate::Failed);
        assert_eq!(turn.await_earlier(), Fate::Failed);
        assert!(turn.take_reading().is_none());
    }

    #[test]
    fn thread_that_only_reads_passes_on_the_pending_store_and_its_bytes() {
        let (mut writer, reader) = handed_on();
        let turn = reader.after_read(reading(NO_EXPIRY));
        assert_eq!(turn.pending_place(), Some(3));
        assert!(turn.has_room_for(6384) && !turn.has_room_for(6385));
        writer.decide(Fate::Stored);
        assert_eq!(turn.pending_place(), None);
    }

    #[test]
    fn store_whose_thread_unwinds_ends_the_lease() {
        let (writer, mut turn) = handed_on();
        drop(writer);
        let lost = Fate::Lost(LossReason::IndeterminateTransaction);
        assert_eq!(turn.await_earlier(), lost);
    }
}
