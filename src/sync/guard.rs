//! The traits that let one function accept any guard.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;
use std::{fmt, slice};

use crossbeam_channel::Receiver;
use redis::{FromRedisValue, Pipeline};

use super::{
    MultiMutexGuard, MutexGuard, ReentrantMutexGuard, RwLockReadGuard, RwLockWriteGuard,
    SemaphorePermit,
};
#[cfg(doc)]
use crate::JobRun;
use crate::error::{Error, Result};
use crate::fencing::FencingToken;
use crate::raw::{Lease, Predecessor, transaction};

/// A held lock of any kind.
///
/// Every guard implements this trait, and so do [`SemaphorePermit`], [`JobRun`] and
/// [`Sendable`](crate::Sendable). Use it to write a function that accepts any of them. The trait is
/// sealed, and can be used as `dyn Guard`.
///
/// # Examples
///
/// ```
/// # let server = leasehold::testing::Server::start()?;
/// # let client = server.client();
/// # fn write_batch(_: u32) {}
/// use leasehold::Guard;
///
/// fn export(guard: &dyn Guard) -> leasehold::Result<()> {
///     for batch in 0..10 {
///         guard.check()?;
///         write_batch(batch);
///     }
///     guard.check() // The lock may have been lost during the last batch.
/// }
///
/// export(&client.mutex("lock:orders").lock()?)?;
/// export(&client.multi_mutex(["lock:orders", "lock:invoices"]).lock()?)?;
/// client.job("export:2026-03-01").run(|run| export(run))?;
/// # Ok::<(), leasehold::Error>(())
/// ```
pub trait Guard: fmt::Debug + Sealed {
    /// Returns the leases, through which you can name, verify or extend the locks.
    ///
    /// A [`MultiMutexGuard`] has one lease per mutex, sorted by name. Every other guard has exactly
    /// one.
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// use leasehold::Guard;
    ///
    /// fn verify(guard: &dyn Guard) -> leasehold::Result<()> {
    ///     for lease in guard.leases() {
    ///         lease.verify()?;
    ///         println!("{} is still held", lease.name());
    ///     }
    ///     Ok(())
    /// }
    ///
    /// verify(&client.mutex("lock:orders").lock()?)?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    fn leases(&self) -> &[Lease];

    /// Checks that the lock is still held, without contacting Redis.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`](crate::ErrorKind::Lost) if the lock has been lost. A [`MultiMutexGuard`]
    /// fails if any of its locks has been lost.
    fn check(&self) -> Result<()> {
        self.leases().iter().try_for_each(Lease::check)
    }

    /// Returns how long the lock stays held without another renewal, or zero if it has been lost.
    fn remaining(&self) -> Duration {
        let leases = self.leases().iter();
        leases.map(Lease::remaining).min().unwrap_or_default()
    }

    /// Returns a channel that disconnects when the lock is lost or released.
    ///
    /// See [`Lease::ended`] for an example.
    fn ended(&self) -> &Receiver<!> {
        // The leases of a `MultiMutex` share one channel.
        self.leases()[0].ended()
    }
}

/// Implements `run` for every guard. See [`MutexGuard::run`].
pub(super) fn run<G: Guard, T, E: From<Error>>(
    guard: G,
    work: impl FnOnce(&G) -> Result<T, E>,
    unlock: fn(G) -> Result<()>,
) -> Result<T, E> {
    // Unwinding reports a panic only if it drops the last guard of a reentrant lock. Recording it
    // here also covers a panic that is caught before then.
    let result = catch_unwind(AssertUnwindSafe(|| work(&guard))).unwrap_or_else(|panic| {
        guard.leases().iter().for_each(Lease::record_panic);
        resume_unwind(panic)
    });
    match result {
        Ok(output) => {
            unlock(guard)?;
            Ok(output)
        }
        Err(error) => {
            // Unlike `abandon`, this does not end a lease, so its cooldown still starts, and other
            // reentrant guards stay valid.
            guard.leases().iter().for_each(Lease::record_crash);
            // The caller needs the closure's error. A failed release is logged.
            drop(guard);
            Err(error)
        }
    }
}

/// A guard with exclusive access to one lock, so that its fencing token can protect a resource.
///
/// [`MutexGuard`], [`ReentrantMutexGuard`], [`RwLockWriteGuard`] and [`JobRun`] implement this
/// trait, and so does a [`Sendable`](crate::Sendable) that wraps one of them. Read guards and
/// permits do not, because they are not exclusive. Neither does [`MultiMutexGuard`], which has a
/// separate token for each of its [leases](MultiMutexGuard::leases).
///
/// The trait is sealed, and can be used as `dyn FencedGuard`.
pub trait FencedGuard: Guard {
    /// Returns the fencing token of this acquisition.
    fn fencing_token(&self) -> FencingToken {
        self.leases()[0].fencing_token()
    }

    /// Returns how the previous holder left its critical section.
    #[doc(alias = "previous_holder_crashed")]
    fn predecessor(&self) -> &Predecessor {
        self.leases()[0].predecessor()
    }

    /// Runs `pipeline` as a Redis transaction that commits only if the lock is still held.
    ///
    /// This method is generic, so it needs an `impl FencedGuard` rather than a `dyn FencedGuard`.
    ///
    /// # Errors
    ///
    /// See [`MutexGuard::transaction`] for guarantees and errors.
    ///
    /// # Examples
    ///
    /// ```
    /// # let server = leasehold::testing::Server::start()?;
    /// # let client = server.client();
    /// use leasehold::{FencedGuard, Result, redis};
    ///
    /// fn save_cursor(guard: &impl FencedGuard, row: u64) -> Result<()> {
    ///     guard.transaction(redis::pipe().set("cursor", row))
    /// }
    ///
    /// save_cursor(&client.mutex("lock:cursor").lock()?, 7)?;
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    fn transaction<T: FromRedisValue>(&self, pipeline: &Pipeline) -> Result<T>
    where
        Self: Sized,
    {
        transaction(&[&self.leases()[0]], pipeline)
    }
}

#[allow(unreachable_pub)]
pub trait Sealed {}

impl Sealed for MultiMutexGuard {}
impl Sealed for MutexGuard {}
impl Sealed for ReentrantMutexGuard {}
impl Sealed for RwLockReadGuard {}
impl Sealed for RwLockWriteGuard {}
impl Sealed for SemaphorePermit {}

impl Guard for MultiMutexGuard {
    fn leases(&self) -> &[Lease] {
        MultiMutexGuard::leases(self)
    }
}

impl Guard for MutexGuard {
    fn leases(&self) -> &[Lease] {
        slice::from_ref(self.lease())
    }
}

impl Guard for ReentrantMutexGuard {
    fn leases(&self) -> &[Lease] {
        slice::from_ref(self.lease())
    }
}

impl Guard for RwLockReadGuard {
    fn leases(&self) -> &[Lease] {
        slice::from_ref(self.lease())
    }
}

impl Guard for RwLockWriteGuard {
    fn leases(&self) -> &[Lease] {
        slice::from_ref(self.lease())
    }
}

impl Guard for SemaphorePermit {
    fn leases(&self) -> &[Lease] {
        slice::from_ref(self.lease())
    }
}

impl FencedGuard for MutexGuard {}
impl FencedGuard for ReentrantMutexGuard {}
impl FencedGuard for RwLockWriteGuard {}
