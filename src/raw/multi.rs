//! Ordered locking of several mutexes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::Receiver;

use super::guard::RawGuard;
use super::lease::Lease;
use super::lock::RawLock;
use super::request::Queueing;
use crate::error::{ErrorKind, Result};
use crate::protocol::Mode;
use crate::signal::Signal;
use crate::wait::Wait;

/// How long a rollback may run past the caller's deadline before it moves to the background.
const ROLLBACK_GRACE: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct RawMultiGuard {
    guards: Vec<RawGuard>,
    /// Shared by all leases, so it fires when the first one ends.
    ended: Arc<Signal>,
}

impl RawMultiGuard {
    /// Acquires `locks` in order, or none of them. There must be at least one.
    pub(crate) fn acquire(locks: &[RawLock], wait: &Wait) -> Result<Self> {
        let requests = locks
            .iter()
            .map(|lock| lock.request(Mode::Exclusive))
            .collect::<Result<Vec<_>>>()?;
        let mut all = Self::default();
        let mut policy = locks[0].wait_policy(&requests[0], wait);
        // Losing an earlier lock interrupts the wait for the next.
        policy.cancellations.push(all.ended.clone());
        let acquired = locks.iter().zip(requests).try_for_each(|(lock, request)| {
            all.guards.push(
                lock.acquire(request, Queueing::Server, &policy, all.ended.clone())?
                    .expect_granted()?,
            );
            Ok(())
        });
        let Err(error) = all.check().and(acquired) else {
            return Ok(all);
        };
        let deadline = policy
            .cap(locks[0].client.backend.budget(), ROLLBACK_GRACE)
            .deadline();
        let _ = all.release_all(|guard| guard.rollback_by(Some(deadline)));
        Err(error)
    }

    pub(crate) fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.guards.iter().map(RawGuard::lease)
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.leases().try_for_each(Lease::check)
    }

    pub(crate) fn lost(&self) -> &Receiver<Infallible> {
        &self.ended.receiver
    }

    pub(crate) fn unbind(&self) {
        self.guards.iter().for_each(RawGuard::unbind);
    }

    pub(crate) fn unlock(self) -> Result<()> {
        self.release_all(RawGuard::unlock)
    }

    pub(crate) fn rollback(self) -> Result<()> {
        self.release_all(RawGuard::rollback)
    }

    /// Releases every lock and returns the most serious error.
    fn release_all(self, release: impl Fn(RawGuard) -> Result<()>) -> Result<()> {
        self.guards
            .into_iter()
            .filter_map(|guard| release(guard).err())
            .min_by_key(|error| match error.kind() {
                ErrorKind::Lost => 0,
                ErrorKind::Indeterminate => 1,
                _ => 2,
            })
            .map_or(Ok(()), Err)
    }
}
