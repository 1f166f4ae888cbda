//! A value in Redis, together with the lock that protects it.

mod json;
mod slot;
mod update;
mod values;

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::slot::Slot;
pub use self::values::SharedValues;
use crate::admin::{self, LockInfo};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::LockOptions;
use crate::transport::Budget;
use crate::wait::Wait;
#[cfg(doc)]
use crate::{ClientBuilder, ErrorKind, Mutex};

/// A value that processes share through Redis: the distributed counterpart of
/// [`std::sync::Mutex<T>`].
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default, Deserialize, Serialize)]
/// struct Stock {
///     available: u32,
/// }
///
/// let stock = client.shared_value::<Stock>("stock:tea");
/// stock.set(&Stock { available: 3 })?;
///
/// let sold = stock.update(|stock| {
///     let sold = stock.available.min(5);
///     stock.available -= sold;
///     sold
/// })?;
/// assert_eq!(sold, 3);
/// assert_eq!(stock.get()?.available, 0);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// [`update`](Self::update) acquires a lock, reads the value, calls your closure, writes the result
/// and releases the lock. If a process stalls and loses the lock along the way, it gets an error
/// instead of overwriting a newer value, because the read and the write are
/// [fenced](crate::guide::writing#fencing).
///
/// An update takes two round trips: the value arrives with the lock, and the write releases it. A
/// value of more than 16 KiB takes four, because it is read and written in transactions.
///
/// To change several values at once, as in a transfer, use [`SharedValues`]. Do not nest
/// updates, because the inner one commits even if the outer one fails.
///
/// Unlike the mutex in `std`, this type takes a closure rather than returning a guard, because
/// dropping a guard could not report a failed write.
///
/// # A hot value
///
/// Threads of one [`Client`] that update the same value share a *turn* at its lock. Each passes its
/// result straight to the next closure, and their writes are pipelined, so the whole turn takes as
/// long as two round trips. Every write is still fenced, and each call returns only once its own
/// write and the earlier ones are confirmed.
///
/// To benefit, give your threads clones of one client, and equal options without a `max_hold`, a
/// fixed lease or a cooldown. A turn lasts for [10 ms](ClientBuilder::local_handoff) or 32 updates.
/// It also ends once it has sent 16 KiB. Each write sends the part of the JSON from its first change
/// to its last, or all of it if the value is [about to expire](Self::with_expiry). A value of more
/// than 16 KiB gains nothing.
///
/// The price is that a closure can be given a value that is never stored. If that write fails, the
/// later updates of its turn fail too, with [`ErrorKind::Changed`], or with [`ErrorKind::Lost`] if the
/// lock was lost. So act on what `update` returns, and not inside the closure. To prevent such
/// values, set `local_handoff(Duration::ZERO)`.
///
/// # Storage
///
/// The value is stored as unencrypted JSON, so other programs can read it. Its key is its name,
/// prefixed with the client's namespace. A missing value reads as `T::default()`. The value never
/// expires unless you [set an expiry](Self::with_expiry).
///
/// The JSON can have up to 512 MiB, which is the limit of a Redis string, and up to 127 levels of
/// arrays and objects. An update takes at most 64 MiB, because it reads the whole value, and the
/// server does nothing else while it hashes that. Keep values small.
///
/// Do not give a [`Mutex`] and a value the same name. They would use the same key, so a write could
/// destroy the mutex. A call that finds the mutex held fails with [`ErrorKind::KeyConflict`].
///
/// Like any data in Redis, a recent write can be lost in a restart or a failover; see
/// [`ClientBuilder::min_replicas`]. Redlock is not supported.
///
/// # Other writers
///
/// An operator or another program may write the key without the lock, for example to restock an
/// integer with `INCRBY`, as long as that leaves JSON that parses as `T`. An update that has read the
/// old value then writes nothing, and fails with [`ErrorKind::Changed`]. [Retry
/// it](crate::guide::writing#retrying-a-write) a few times, and it sees the new one. If such writes
/// never pause, it may never succeed, so make every change to that key with a
/// [query](Client::query).
///
/// A deletion counts as such a change. But if the value has a TTL that the update would keep, the
/// update counts as having come just before, so it returns `Ok`, and the value stays deleted.
///
/// # Changing the type
///
/// During a deploy, two versions of your program share the value, and an update erases nothing that
/// only the other one knows. It edits the outermost object: the fields keep their order, and those
/// that your closure has not changed keep their bytes. That includes the fields that `T` lacks, and
/// a variant that `#[serde(other)]` stands in for. [`set`](Self::set) replaces everything, and so
/// does a new value that is not an object.
///
/// If such a field or variant lies deeper, or is the key of a map, the update fails with
/// [`ErrorKind::InvalidData`] before it calls your closure.
///
/// Serde does not say what it ignores, so an update infers that from how `T` reacts to changed
/// JSON. A field with both `skip_deserializing` and `skip_serializing_if` then looks like one that
/// `T` lacks. A nested stand-in goes unnoticed if it is a number, or if `skip_serializing_if` omits
/// it.
///
/// | To | Do this |
/// |---|---|
/// | Add a field | Give it `#[serde(default)]`. A nested field also needs `skip_serializing_if`, or a change to its neighbor stores it, and the old version can no longer update the value. Set it only once every process has it. |
/// | Add a variant | Deploy it everywhere before you store it, or the old version cannot even read the value. To accept unknown variants at any depth, end the enum with `#[serde(untagged)] Other(serde_json::Value)`. |
/// | Rename a field | Keep its stored name with `#[serde(rename)]`. With an `alias`, the old version can store both names, which the new one cannot read. |
/// | Remove a field | Give it `#[serde(default)]` in every version, and then `#[serde(skip_serializing)]`. Delete it once every process skips it, and an update has since changed every value. |
///
/// To carry nested data that you do not parse, declare a field of the type `serde_json::Value`,
/// which rounds a number that does not fit in 64 bits. A `Box<serde_json::value::RawValue>` does
/// not, but Serde cannot read one inside a tagged, untagged or flattened type.
pub struct SharedValue<T> {
    slot: Slot,
    marker: PhantomData<fn() -> T>,
}

impl Client {
    /// Creates a handle to the [`SharedValue`] called `name`, without contacting Redis.
    ///
    /// The [name](crate::ErrorKind::InvalidName) and the options are validated on use.
    pub fn shared_value<T>(&self, name: impl AsRef<str>) -> SharedValue<T> {
        SharedValue {
            slot: Slot::new(&self.inner, name.as_ref()),
            marker: PhantomData,
        }
    }
}

impl<T> SharedValue<T> {
    /// Applies the lock options that are set in `options`, and keeps the others.
    #[must_use]
    pub fn with_options(mut self, options: LockOptions) -> Self {
        self.slot.raw.set_options(options);
        self
    }

    /// Sets the TTL of the lock, which bounds how long a crashed update blocks the next one. To
    /// make the value itself expire, use [`with_expiry`](Self::with_expiry).
    ///
    /// This is a shorthand for [`LockOptions::ttl`], which describes the default and the limits.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_options(LockOptions::new().ttl(ttl))
    }

    /// Makes the value expire `expiry` after each write through this handle.
    ///
    /// An update that changes nothing does not extend the expiry, so to keep a value alive, have
    /// each update store the current time in it.
    ///
    /// Once the value has expired, it reads as `T::default()` again. If it expires in the middle of
    /// an update, the update still writes its result, with the new expiry. A deletion makes it
    /// fail with [`ErrorKind::Changed`] instead, unless the value would have expired by the time
    /// that the write arrives.
    ///
    /// Without this option, a write preserves any expiry that the value already has.
    ///
    /// Must be between 50 ms and 365 days.
    #[must_use]
    pub fn with_expiry(mut self, expiry: Duration) -> Self {
        self.slot.expiry = Some(expiry);
        self
    }

    /// Returns the name of the value.
    pub fn name(&self) -> &str {
        self.slot.raw.name()
    }

    /// Returns the Redis key of the value, which is its name behind the client's namespace.
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// let stock = client.shared_value::<u32>("stock:tea");
    /// let () = client.query(leasehold::redis::pipe().incr(stock.key(), 10))?;
    /// assert_eq!(stock.get()?, 10);
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn key(&self) -> &str {
        &self.slot.key
    }

    /// Fetches a snapshot of the lock's state, holder and waiters. It does not include the value.
    ///
    /// # Errors
    ///
    /// Same as [`Mutex::inspect`].
    pub fn inspect(&self) -> Result<LockInfo> {
        admin::inspect(&self.slot.raw)
    }

    /// Revokes the lock from the updates of the current [turn](Self#a-hot-value). Those that have not
    /// written yet then fail. Returns `false` if there is none.
    ///
    /// The value is not affected.
    ///
    /// # Errors
    ///
    /// Same as [`Mutex::force_unlock`].
    pub fn force_unlock(&self) -> Result<bool> {
        admin::force_unlock(&self.slot.raw)
    }
}

impl<T: Serialize + DeserializeOwned + Default> SharedValue<T> {
    /// Modifies the value under its lock, blocking the current thread until that is available.
    ///
    /// Calls `f` at most once, and returns its output. Nothing is written if `f` panics, or if the
    /// value serializes the same before and after. Once the write is confirmed, this returns `Ok`
    /// even if the release fails. The read and the write ride out an outage as a
    /// [transaction](crate::MutexGuard::transaction) does.
    ///
    /// The value is written whatever `f` returns. If `f` can fail, use
    /// [`try_update`](Self::try_update).
    ///
    /// # Errors
    ///
    /// After an error, nothing was written unless [`Error::is_indeterminate`] returns `true`. In
    /// that case the write may have taken effect, but never twice. If you need to know the
    /// outcome, record an operation ID in the value and look for it in the next update.
    ///
    /// - [`ErrorKind::Lost`] if the lock was lost before the read or the write. You can repeat the
    ///   update.
    /// - [`ErrorKind::Changed`] if [another writer](Self#other-writers) has changed the value, or
    ///   an earlier update of the same [turn](Self#a-hot-value) has failed.
    /// - [`ErrorKind::InvalidData`] if the stored JSON is not a `T`, or has a nested field or
    ///   variant that `T` [lacks](Self#changing-the-type).
    /// - [`ErrorKind::InvalidData`] if the value is [too large or too deep](Self#storage). One
    ///   with more than 512 levels is leaked, because dropping it could overflow the stack.
    /// - [`ErrorKind::InvalidData`] if the new value could not be read back from JSON. For example,
    ///   JSON has no NaN and no infinity.
    /// - [`ErrorKind::KeyConflict`] if the key holds a mutex, or something other than a string.
    /// - [`ErrorKind::Unsupported`] on Redlock, or behind a
    ///   [proxy](crate::guide::servers#proxies) that ignores hash tags or breaks a transaction that
    ///   the update needs.
    /// - Any error of [`Mutex::lock`]. A nested update fails with [`ErrorKind::Deadlock`], or times
    ///   out if the client has a [maximum wait](ClientBuilder::max_wait).
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// let stock = client.shared_value::<u32>("stock:tea");
    /// let is_sold = stock.update(|stock| stock.checked_sub(1).map(|left| *stock = left).is_some())?;
    /// assert!(!is_sold);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[doc(alias = "lock")]
    pub fn update<R>(&self, f: impl FnOnce(&mut T) -> R) -> Result<R> {
        self.update_with(Wait::default(), f)
    }

    /// Like [`update`](Self::update), but waits for the lock with the timeout and cancellation
    /// token of a [`Wait`].
    ///
    /// They no longer apply once the closure has been called. The update then rides out any outage,
    /// until its own write and the earlier ones of its [turn](Self#a-hot-value) have a result.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`], [`ErrorKind::TimedOut`] or [`ErrorKind::Cancelled`] if the wait
    /// ends first. Other errors are the same as for [`update`](Self::update).
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// use std::time::Duration;
    ///
    /// let visits = client.shared_value::<u64>("visits");
    /// visits.update_with(Duration::from_secs(3), |visits| *visits += 1)?;
    /// assert_eq!(visits.get()?, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn update_with<R>(&self, wait: impl Into<Wait>, f: impl FnOnce(&mut T) -> R) -> Result<R> {
        self.try_update_with(wait, |value| Ok(f(value)))
    }

    /// Waits for the lock like [`update`](Self::update), but takes a closure that can fail.
    ///
    /// Nothing is written if `f` returns an error. To limit the wait, use
    /// [`try_update_with`](Self::try_update_with).
    ///
    /// # Errors
    ///
    /// The closure's error, or any error of [`update`](Self::update). The latter takes precedence if
    /// the closure was given a value that was [never stored](Self#a-hot-value).
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// let seats = client.shared_value::<u32>("seats:7");
    /// let booking: Result<(), Box<dyn std::error::Error>> = seats.try_update(|seats| {
    ///     *seats = seats.checked_sub(1).ok_or("sold out")?;
    ///     Ok(())
    /// });
    /// assert_eq!(booking.unwrap_err().to_string(), "sold out");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn try_update<R, E: From<Error>>(
        &self,
        f: impl FnOnce(&mut T) -> Result<R, E>,
    ) -> Result<R, E> {
        self.try_update_with(Wait::default(), f)
    }

    /// Like [`try_update`](Self::try_update), but waits for the lock with the timeout and
    /// cancellation token of a [`Wait`].
    ///
    /// # Errors
    ///
    /// The closure's error, or any error of [`update_with`](Self::update_with).
    pub fn try_update_with<R, E: From<Error>>(
        &self,
        wait: impl Into<Wait>,
        f: impl FnOnce(&mut T) -> Result<R, E>,
    ) -> Result<R, E> {
        SharedValues::try_update_with(self, wait, f)
    }
}

impl<T> SharedValue<T> {
    /// Replaces the value under its lock, without parsing what was stored.
    ///
    /// # Errors
    ///
    /// Same as [`update`](Self::update), except that any stored data other than a mutex is
    /// overwritten rather than reported.
    pub fn set(&self, value: &T) -> Result<()>
    where
        T: Serialize + DeserializeOwned,
    {
        self.slot.set(self.slot.named(json::encode(value))?)
    }

    /// Deletes the value under its lock, without parsing it. Returns whether there was one.
    ///
    /// # Errors
    ///
    /// Same as [`set`](Self::set).
    pub fn remove(&self) -> Result<bool> {
        self.slot.remove()
    }
}

impl<T: DeserializeOwned + Default> SharedValue<T> {
    /// Fetches a snapshot of the value, without taking its lock.
    ///
    /// The value may change right after you read it, and may be stale after a failover. To change
    /// the value based on what it contains, use [`update`](Self::update).
    ///
    /// Even with [`min_replicas`](ClientBuilder::min_replicas), this can see a write that no
    /// replica has confirmed yet. If a failover undoes it, a later call returns the older value.
    ///
    /// During an outage, this retries for as long as [`Mutex::lock`] does, or until the client's
    /// [maximum wait](ClientBuilder::max_wait) has passed.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidData`] or [`ErrorKind::KeyConflict`] if the stored data is not a `T`.
    /// - [`ErrorKind::Unavailable`] if an outage outlasts the retries.
    /// - [`ErrorKind::Cancelled`] if there is an outage, and the client has been
    ///   [cancelled](ClientBuilder::cancelled_by).
    /// - [`ErrorKind::InvalidName`] if the name is invalid.
    /// - [`ErrorKind::Unsupported`] on Redlock.
    pub fn get(&self) -> Result<T> {
        self.get_with(Wait::default())
    }

    /// Like [`get`](Self::get), but limits the retries during an outage with the timeout and
    /// cancellation token of a [`Wait`]. It always makes at least one attempt, and can take up to a
    /// second longer than the timeout if the server hangs.
    ///
    /// # Errors
    ///
    /// Same as [`get`](Self::get). A timeout results in the outage's own error, such as
    /// [`ErrorKind::Unavailable`].
    ///
    /// # Examples
    ///
    /// To fail fast instead of retrying, make a single attempt:
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// use leasehold::Wait;
    ///
    /// let visits = client.shared_value::<u64>("visits");
    /// let count = visits.get_with(Wait::immediate())?;
    /// # assert_eq!(count, 0);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get_with(&self, wait: impl Into<Wait>) -> Result<T> {
        self.slot
            .raw
            .retry(&wait.into(), |budget| self.get_within(budget))
    }

    /// Blocks the current thread while `condition` returns `true`, and returns the first snapshot
    /// for which it does not.
    ///
    /// This polls [`get`](Self::get) with exponential backoff, from every 5 ms to every 500 ms, so
    /// it may miss intermediate values. It takes no lock, and the value may change again before you
    /// act on it. Outages are retried for as long as in [`Mutex::lock`].
    ///
    /// # Errors
    ///
    /// Same as [`wait_while_with`](Self::wait_while_with), because the client may have a
    /// [maximum wait](ClientBuilder::max_wait) or a cancellation token.
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// let paused = client.shared_value::<bool>("uploads-paused");
    /// // If an operator has paused the uploads, wait before starting the next one.
    /// paused.wait_while(|is_paused| *is_paused)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn wait_while(&self, condition: impl FnMut(&T) -> bool) -> Result<T> {
        self.wait_while_with(Wait::default(), condition)
    }

    /// Like [`wait_while`](Self::wait_while), with the timeout and cancellation token of a
    /// [`Wait`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] or [`ErrorKind::Cancelled`] if the wait ends first. Other errors are
    /// the same as for [`get`](Self::get).
    pub fn wait_while_with(
        &self,
        wait: impl Into<Wait>,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<T> {
        self.slot.raw.poll(&wait.into(), |budget| {
            let value = self.get_within(budget)?;
            Ok(if condition(&value) { None } else { Some(value) })
        })
    }

    fn get_within(&self, budget: Budget) -> Result<T> {
        let stored = slot::read(&[&self.slot], budget)?.pop().flatten();
        self.slot.named(json::decode(stored.as_deref()))
    }
}

impl<T> Clone for SharedValue<T> {
    fn clone(&self) -> Self {
        Self {
            slot: self.slot.clone(),
            marker: PhantomData,
        }
    }
}

impl<T> fmt::Debug for SharedValue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SharedValue").field(&self.slot.raw).finish()
    }
}
