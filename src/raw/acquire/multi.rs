//! Ordered locking of several mutexes.

use std::convert::Infallible;
use std::mem;
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::Receiver;

use super::call::Call;
use super::cutoff::hurried;
use super::lock::RawLock;
use crate::error::{Error, ErrorKind, Result};
use crate::protocol::{Mode, MutexSpec};
use crate::raw::guard::{RawGuard, send_all};
use crate::raw::lease::Lease;
use crate::raw::request::{AcquireRequest, Admission, Queueing};
use crate::util::signal::Signal;
use crate::wait::Wait;

/// The guards of a set of mutexes that are held together.
#[derive(Default)]
pub(crate) struct RawMultiGuard {
    guards: Vec<RawGuard>,
    /// The leases of `guards`, which callers borrow as a slice.
    leases: Vec<Lease>,
    /// Shared by all leases, so it fires when the first one ends.
    ended: Arc<Signal>,
}

impl RawMultiGuard {
    /// Acquires `locks` in order, or none of them. There must be at least one.
    ///
    /// Each lock is held during the wait for the next, so all callers must use the same order.
    /// Otherwise, two of them could each hold the lock that the other is waiting for.
    pub(crate) fn acquire(locks: &[RawLock], wait: &Wait) -> Result<Self> {
        let requests = locks
            .iter()
            .map(|lock| lock.request(Mode::Exclusive))
            .collect::<Result<Vec<_>>>()?;
        let mut all = Self::default();
        let mut call = locks[0].start(&requests[0], wait);
        // Losing an earlier lock interrupts the wait for the next.
        call.cancellations.push(all.ended.clone());
        locks[0].run(call, |call| {
            for (lock, request) in locks.iter().zip(requests) {
                if let Err(error) = all.add(lock, request, call) {
                    let error = lock.report_failure(error, call);
                    all.roll_back_after(&error, call);
                    return Err(error);
                }
            }
            Ok(all)
        })
    }

    /// Rolls back the locks of a call that has failed.
    fn roll_back_after(self, error: &Error, call: &Call) {
        let cutoff = match error.kind() {
            ErrorKind::Cancelled => Some(hurried(call.cutoff())),
            _ => call.cutoff(),
        };
        let _ = self.roll_back_until(cutoff);
    }

    fn roll_back_until(mut self, cutoff: Option<Instant>) -> Result<()> {
        let mut guards = mem::take(&mut self.guards);
        let releases = guards.iter_mut().map(RawGuard::end_unused);
        send_all(releases.collect(), cutoff)
    }

    /// Acquires one more lock, and checks that the earlier ones are still held.
    fn add(&mut self, lock: &RawLock, request: AcquireRequest, call: &Call) -> Result<()> {
        // What the call has seen so far concerns the earlier locks.
        call.seen.take();
        let ended = self.ended.clone();
        let result = lock.acquire(request, MutexSpec, Queueing::Server, call, ended);
        let result = result.map(|Admission::Granted(guard)| {
            self.leases.push(guard.lease().clone());
            self.guards.push(guard);
        });
        // The loss of an earlier lock cancels the wait. The caller needs to hear of the loss,
        // rather than of a cancellation that it never asked for. A plain `check` would wait for an
        // exit, which in turn waits for this call.
        self.leases.iter().try_for_each(Lease::check_promptly)?;
        Ok(result?)
    }

    pub(crate) fn leases(&self) -> &[Lease] {
        &self.leases
    }

    pub(crate) fn check(&self) -> Result<()> {
        self.leases.iter().try_for_each(Lease::check)
    }

    pub(crate) fn ended(&self) -> &Receiver<Infallible> {
        &self.ended.receiver
    }

    pub(crate) fn unbind(&self) {
        self.guards.iter().for_each(RawGuard::unbind);
    }

    pub(crate) fn unlock(mut self) -> Result<()> {
        RawGuard::unlock_all(mem::take(&mut self.guards))
    }

    pub(crate) fn rollback(self) -> Result<()> {
        self.roll_back_until(None)
    }
}

impl Drop for RawMultiGuard {
    fn drop(&mut self) {
        if !self.guards.is_empty() {
            let guards = self.guards.iter_mut();
            let _ = send_all(guards.map(|guard| guard.end_used(None)).collect(), None);
        }
    }
}
