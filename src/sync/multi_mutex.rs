//! Locking all of several mutexes, or any one of them.

use std::fmt;
use std::marker::PhantomData;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;

use redis::{FromRedisValue, Pipeline};

use super::{MutexGuard, Sendable, ThreadBound_use_into_sendable, guard};
use crate::admin::{self, LockInfo};
use crate::client::Client;
use crate::error::{Error, Result};
use crate::options::LockOptions;
use crate::protocol::{Keys, LockKind, MutexSpec};
use crate::raw::{Lease, Queueing, RawLock, RawMultiGuard, lock_any, transaction};
use crate::util::text::to_strings;
use crate::wait::Wait;
#[cfg(doc)]
use crate::{ErrorKind, Mutex};

const MAX_LOCKS: usize = 64;

/// A set of up to 64 [`Mutex`]es that are acquired and released together.
///
/// Use it when one operation needs several locks, such as a transfer between two accounts. To
/// acquire just one of the mutexes, whichever is available, use [`lock_any`](Self::lock_any). To
/// process more than 64 items, lock them in chunks, or protect all of them with one coarser mutex.
///
/// A free set is locked in one round trip, and released in one. Otherwise, the caller waits for
/// the mutexes in the order of their names' bytes. Because every `MultiMutex` uses the same order,
/// overlapping sets cannot deadlock with each other. If your code also locks several of these
/// mutexes individually, it must follow that order too.
///
/// While it waits for one mutex, the caller holds those that precede it, or a busy set would
/// starve. One slow holder therefore also delays everybody who needs one of those earlier mutexes.
/// Use a timeout to limit that.
///
/// If one of the mutexes cannot be acquired, the others are released as
/// [unused](MutexGuard::release_unused). A caller may hold any mutex of its set for a moment, which
/// can make another caller's `try_lock` fail.
///
/// # Fairness
///
/// Each mutex has a FIFO queue, with the usual [exceptions](crate::guide::limits#fairness). A caller
/// waits in one queue at a time, so a later one can get the rest of its set first. Under contention,
/// the sets whose names sort first wait longest. [`lock_any`](Self::lock_any) has its own rules.
///
/// # Examples
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// # fn transfer() {}
/// let guard = client.multi_mutex(["lock:account:7", "lock:account:3"]).lock()?;
/// assert!(client.mutex("lock:account:3").is_locked()?);
/// assert!(client.mutex("lock:account:7").is_locked()?);
/// transfer();
/// guard.unlock()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct MultiMutex {
    /// Sorted by name, without duplicates.
    locks: Vec<RawLock>,
}

impl Client {
    /// Creates a [`MultiMutex`] over `names`, without contacting Redis.
    ///
    /// The order of `names` does not matter, and duplicates are ignored.
    #[must_use = "creating a handle does not acquire the lock"]
    pub fn multi_mutex(&self, names: impl IntoIterator<Item = impl AsRef<str>>) -> MultiMutex {
        let mut names = to_strings(names);
        names.sort_unstable();
        names.dedup();
        let locks = names
            .into_iter()
            .map(|name| RawLock::new(&self.inner, &name, LockKind::Mutex))
            .collect();
        MultiMutex { locks }
    }
}

impl MultiMutex {
    /// Sets the TTL, which bounds how long a crashed holder keeps each mutex.
    ///
    /// This is a shorthand for [`LockOptions::ttl`], which describes the default and the limits.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_options(LockOptions::new().ttl(ttl))
    }

    /// Applies the options that are set in `options`, and keeps the others.
    #[must_use]
    pub fn with_options(mut self, options: LockOptions) -> Self {
        for raw in &mut self.locks {
            raw.set_options(options.clone());
        }
        self
    }

    /// Acquires all mutexes, blocking the current thread until it holds every one.
    ///
    /// Each lease starts when its own mutex is acquired, so time spent waiting for later ones
    /// counts toward a fixed lease or maximum hold time.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidOptions`] unless there are 1 to 64 distinct names.
    /// - [`ErrorKind::Lost`] if an earlier mutex is lost while waiting for a later one.
    ///
    /// Other errors are the same as for [`Mutex::lock`].
    pub fn lock(&self) -> Result<MultiMutexGuard> {
        self.lock_with(Wait::default())
    }

    /// Attempts to acquire all mutexes without waiting for other holders.
    ///
    /// This takes two round trips. On a cluster, it can take one for each mutex, unless their names
    /// share a hash tag.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if any of them is locked or has waiters. Other errors are the same
    /// as for [`lock`](Self::lock).
    pub fn try_lock(&self) -> Result<MultiMutexGuard> {
        self.lock_with(Wait::immediate())
    }

    /// Attempts to acquire all mutexes, waiting for other holders for at most `timeout`.
    ///
    /// See [`Mutex::try_lock_for`] for how outages and short timeouts are handled.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] if a mutex is still held when the timeout expires. Other errors
    /// are the same as for [`lock`](Self::lock).
    pub fn try_lock_for(&self, timeout: Duration) -> Result<MultiMutexGuard> {
        self.lock_with(Wait::for_duration(timeout))
    }

    /// Attempts to acquire all mutexes, waiting for other holders until `deadline`.
    ///
    /// # Errors
    ///
    /// Same as [`try_lock_for`](Self::try_lock_for).
    pub fn try_lock_until(&self, deadline: Instant) -> Result<MultiMutexGuard> {
        self.lock_with(Wait::until(deadline))
    }

    /// Attempts to acquire all mutexes with the timeout and cancellation token of a [`Wait`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Cancelled`] if the wait is cancelled. Other errors are the same as for
    /// [`try_lock_for`](Self::try_lock_for).
    pub fn lock_with(&self, wait: impl Into<Wait>) -> Result<MultiMutexGuard> {
        self.check_count()?;
        let raw =
            RawMultiGuard::acquire(&self.locks, |_| MutexSpec, Queueing::Server, &wait.into())?;
        Ok(MultiMutexGuard {
            raw,
            marker: PhantomData,
        })
    }

    /// Acquires any one of the mutexes, blocking the current thread until one is available.
    ///
    /// Use this for a pool of interchangeable resources, such as GPUs or test accounts.
    /// [`MutexGuard::name`] tells you which one you got.
    ///
    /// The mutexes are tried one at a time in random order, and each try costs a round trip. Those
    /// that the current thread already holds are skipped.
    ///
    /// # Fairness
    ///
    /// If every mutex is busy, or other callers are already waiting for the same set of names, the
    /// caller normally joins a queue for that set. Its waiters are served in order, and one that
    /// crashes delays the others by up to four seconds.
    ///
    /// A new caller can overtake the queue if the queue has advanced within the last few round
    /// trips. The caller then tries a few of the mutexes first, and takes one if it is free. This
    /// keeps the queue from limiting the throughput of a busy set. If the queue stalls for longer,
    /// new callers join it, so overtaking cannot starve a waiter.
    ///
    /// Only the first caller in the queue polls the mutexes. The pause between its polls starts at
    /// 1 ms and grows in proportion to the time that it has waited. The longest pause is 100 ms, or
    /// 10 ms per mutex if the set has more than ten.
    ///
    /// Each set has its own queue, so callers that wait for different sets are served in no
    /// particular order. A caller that waits for one specific mutex, as in [`Mutex::lock`], goes
    /// ahead of them all.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::InvalidOptions`] unless there are 1 to 64 distinct names.
    /// - [`ErrorKind::Deadlock`] if the current thread already holds all of the mutexes. With
    ///   [`max_wait`](crate::ClientBuilder::max_wait), the call waits and times out instead.
    ///   Deadlocks between threads are not detected.
    /// - [`ErrorKind::Unavailable`] if Redis stays unreachable for as long as [`Mutex::lock`]
    ///   allows. Here, Redis also counts as unreachable if it takes more than 500 ms to reply, or
    ///   if any Cluster shard that the call needs is down.
    ///
    /// Other errors are the same as for [`Mutex::lock`]. An error that concerns the whole set
    /// carries the name of its first mutex.
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// # fn train(_: &str) {}
    /// # let _other = server.client().mutex("gpu:0").lock()?.into_sendable();
    /// // Another host is using the first GPU.
    /// let gpu = client.multi_mutex(["gpu:0", "gpu:1"]).lock_any()?;
    /// assert_eq!(gpu.name(), "gpu:1");
    /// train(gpu.name());
    /// gpu.unlock()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn lock_any(&self) -> Result<MutexGuard> {
        self.lock_any_with(Wait::default())
    }

    /// Attempts to acquire any one of the mutexes without waiting for other holders.
    ///
    /// This tries each mutex once, and can overtake callers of [`lock_any`](Self::lock_any).
    ///
    /// # Errors
    ///
    /// [`ErrorKind::WouldBlock`] if none is available. Other errors are the same as for
    /// [`lock_any`](Self::lock_any).
    pub fn try_lock_any(&self) -> Result<MutexGuard> {
        self.lock_any_with(Wait::immediate())
    }

    /// Attempts to acquire any one of the mutexes with the timeout and cancellation token of a
    /// [`Wait`].
    ///
    /// A call that has begun a pass over the mutexes finishes it, even if its timeout expires in
    /// the meantime. That takes up to one round trip for each mutex.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::TimedOut`] if the timeout expires, or [`ErrorKind::Cancelled`] if the wait is
    /// cancelled. Other errors are the same as for [`lock_any`](Self::lock_any).
    pub fn lock_any_with(&self, wait: impl Into<Wait>) -> Result<MutexGuard> {
        self.check_count()?;
        lock_any(&self.locks, &wait.into()).map(MutexGuard::new)
    }

    /// Fetches a snapshot of the callers that wait for this set in [`lock_any`](Self::lock_any).
    ///
    /// Its kind is [`LockKind::MutexSet`]. These callers do not join the queues of the individual
    /// mutexes, so [`Mutex::inspect`] does not show them.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidOptions`] unless there are 1 to 64 distinct names. Other errors are the
    /// same as for [`Mutex::inspect`].
    pub fn inspect_any(&self) -> Result<LockInfo> {
        self.check_count()?;
        let keys: Result<Vec<_>> = self.locks.iter().map(RawLock::keys).collect();
        admin::inspect_set(&self.locks[0], &Keys::set_id(&keys?))
    }

    fn check_count(&self) -> Result<()> {
        let count = self.locks.len();
        if !(1..=MAX_LOCKS).contains(&count) {
            return Err(Error::invalid(format!(
                "a MultiMutex requires 1 to {MAX_LOCKS} names, got {count}"
            ))
            .with_hint(
                "lock a larger batch in chunks, or protect all of it with one coarser mutex",
            ));
        }
        Ok(())
    }
}

/// An RAII guard that releases all mutexes of a [`MultiMutex`] when dropped.
///
/// The guard is not [`Send`]. Use [`into_sendable`](Self::into_sendable) to move it to another
/// thread.
#[must_use = "if unused, the locks are released immediately"]
pub struct MultiMutexGuard {
    raw: RawMultiGuard,
    marker: PhantomData<dyn ThreadBound_use_into_sendable>,
}

impl MultiMutexGuard {
    /// Runs `pipeline` as a Redis transaction that commits only if all of the locks are still held.
    ///
    /// # Errors
    ///
    /// See [`MutexGuard::transaction`] for guarantees and errors.
    pub fn transaction<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T> {
        transaction(&self.leases().iter().collect::<Vec<_>>(), pipeline)
    }

    /// Returns the lease of the mutex called `name`, or `None` if that is not part of the set.
    ///
    /// Each mutex has its own fencing token and predecessor.
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// # fn debit(_: &str, _: leasehold::FencingToken) {}
    /// let from = "lock:account:7";
    /// let to = "lock:account:3";
    /// let guard = client.multi_mutex([from, to]).lock()?;
    /// let lease = guard.lease(from).expect("the set contains it");
    /// debit(from, lease.fencing_token());
    /// guard.unlock()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn lease(&self, name: impl AsRef<str>) -> Option<&Lease> {
        let name = name.as_ref();
        self.leases().iter().find(|lease| lease.name() == name)
    }

    /// Returns the leases, sorted by name rather than in the order in which you listed them.
    ///
    /// To get that of one mutex, use [`lease`](Self::lease).
    pub fn leases(&self) -> &[Lease] {
        self.raw.leases()
    }

    /// Checks that all mutexes are still held, without contacting Redis.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`] if any of them has been lost.
    pub fn check(&self) -> Result<()> {
        self.raw.check()
    }

    /// Returns a channel that disconnects as soon as any of the mutexes is lost or released.
    ///
    /// See [`Lease::ended`].
    pub fn ended(&self) -> &Receiver<!> {
        self.raw.ended()
    }

    /// Calls `work` and releases all mutexes, telling their next holders whether `work` failed.
    ///
    /// This is like [`MutexGuard::run`], and records a failure on every mutex.
    ///
    /// # Errors
    ///
    /// The error of `work`, or else any error of [`unlock`](Self::unlock).
    pub fn run<T, E: From<Error>>(self, work: impl FnOnce(&Self) -> Result<T, E>) -> Result<T, E> {
        guard::run(self, work, Self::unlock)
    }

    /// Releases all mutexes, continuing even if a release fails.
    ///
    /// # Errors
    ///
    /// Same as [`MutexGuard::unlock`]. If several releases fail, a lost lock is reported in
    /// preference to other errors.
    #[doc(alias = "release")]
    pub fn unlock(self) -> Result<()> {
        self.raw.unlock()
    }

    /// Releases all mutexes and records that no work was done under them.
    ///
    /// Use this after you have only read, as for a sum of accounts. A normal release would erase
    /// the report of a writer that has crashed. See [`MutexGuard::release_unused`].
    ///
    /// # Errors
    ///
    /// Same as [`unlock`](Self::unlock).
    pub fn release_unused(self) -> Result<()> {
        self.raw.rollback()
    }

    /// Converts this guard into one that can be sent to another thread.
    ///
    /// The lock is then excluded from deadlock detection. See [`Sendable`] for an example.
    pub fn into_sendable(self) -> Sendable<Self> {
        let raw = self.raw;
        raw.unbind();
        Sendable::new(raw.leases().to_vec(), move || Self {
            raw,
            marker: PhantomData,
        })
    }
}

impl fmt::Debug for MultiMutexGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MultiMutexGuard")
            .field(&self.leases())
            .finish()
    }
}
