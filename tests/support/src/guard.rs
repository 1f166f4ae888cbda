//! A type-erased guard, and helpers for leases.

use std::fmt::Debug;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError, unbounded};
use leasehold::telemetry::EventKind;
use leasehold::{Error, Lease, Predecessor, Result};

use crate::prelude::*;

pub(super) trait Guard: Debug {
    fn lease(&self) -> &Lease;
    fn unlock(self: Box<Self>) -> Result<()>;
    fn release_unused(self: Box<Self>) -> Result<()>;
}

macro_rules! guards {
    ($($guard:ident)*) => {
        $(
            impl Guard for leasehold::$guard {
                fn lease(&self) -> &Lease {
                    self.lease()
                }

                fn unlock(self: Box<Self>) -> Result<()> {
                    leasehold::$guard::unlock(*self)
                }

                fn release_unused(self: Box<Self>) -> Result<()> {
                    leasehold::$guard::release_unused(*self)
                }
            }
        )*
    };
}

impl Guard for leasehold::SemaphorePermit {
    fn lease(&self) -> &Lease {
        self.lease()
    }

    fn release_unused(self: Box<Self>) -> Result<()> {
        leasehold::SemaphorePermit::release_unused(*self)
    }

    fn unlock(self: Box<Self>) -> Result<()> {
        self.release()
    }
}

impl Guard for leasehold::JobRun {
    fn lease(&self) -> &Lease {
        self.lease()
    }

    fn release_unused(self: Box<Self>) -> Result<()> {
        leasehold::JobRun::release_unused(*self)
    }

    fn unlock(self: Box<Self>) -> Result<()> {
        self.fail(1)
    }
}

guards! {
    MutexGuard ReentrantMutexGuard RwLockWriteGuard RwLockReadGuard
}

/// A guard of any type.
#[must_use]
#[derive(Debug)]
pub struct AnyGuard(Box<dyn Guard>);

impl AnyGuard {
    pub(super) fn new(guard: impl Guard + 'static) -> AnyGuard {
        AnyGuard(Box::new(guard))
    }

    pub fn lease(&self) -> Lease {
        self.0.lease().clone()
    }

    pub fn unlock(self) -> Result<()> {
        self.0.unlock()
    }

    pub fn release_unused(self) -> Result<()> {
        self.0.release_unused()
    }
}

impl Deref for AnyGuard {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        self.0.lease()
    }
}

/// Returns the previous holder's fencing token if it abandoned the lock.
pub fn abandoned_token(lease: &Lease) -> Option<u64> {
    match lease.predecessor() {
        Predecessor::Abandoned { fencing_token, .. } => Some(fencing_token.get()),
        _ => None,
    }
}

/// Returns the previous holder's fencing token if it panicked.
pub fn panicked_token(lease: &Lease) -> Option<u64> {
    match lease.predecessor() {
        Predecessor::Panicked { fencing_token, .. } => Some(fencing_token.get()),
        _ => None,
    }
}

/// Waits until the lock is lost or released.
#[track_caller]
pub fn wait_until_ended(lease: &Lease) {
    let ended = lease.ended().recv_timeout(TIMEOUT);
    assert_eq!(ended, Err(RecvTimeoutError::Disconnected));
}

/// Whether [`Lease::ended`] has fired.
pub fn has_ended(lease: &Lease) -> bool {
    lease.ended().try_recv() == Err(TryRecvError::Disconnected)
}

/// Waits for `count` more successful renewals across all leases of `client`.
#[track_caller]
pub fn wait_for_renewals(client: &Client, count: u64) {
    let target = client.metrics().renewals + count;
    eventually("leases are renewed", || client.metrics().renewals >= target);
}

pub fn drop_while_panicking<T>(value: T) {
    let _ = catch_unwind(AssertUnwindSafe(move || {
        let _value = value;
        resume_unwind(Box::new(()));
    }));
}

/// Asserts that `release` succeeds, although the server does not confirm it.
#[track_caller]
pub fn assert_unconfirmed(client: &Client, release: impl FnOnce() -> Result<()>) {
    assert_eq!(count_release_errors(client, release), 1);
}

/// Asserts that `release` succeeds, and that the server confirms it.
#[track_caller]
pub fn assert_confirmed(client: &Client, release: impl FnOnce() -> Result<()>) {
    assert_eq!(count_release_errors(client, release), 0);
}

#[track_caller]
fn count_release_errors(client: &Client, release: impl FnOnce() -> Result<()>) -> u64 {
    let before = client.metrics().release_errors;
    release().unwrap();
    client.metrics().release_errors - before
}

/// Receives the error of each `ReleaseFailed` event of a client.
pub struct FailedReleases(Receiver<Error>);

impl FailedReleases {
    pub fn observe(builder: ClientBuilder) -> (Client, FailedReleases) {
        let (sender, errors) = unbounded();
        let builder = builder.observer(move |event| {
            if let EventKind::ReleaseFailed { error, .. } = event.kind() {
                let _ = sender.send(error.clone());
            }
        });
        (builder.build().unwrap(), FailedReleases(errors))
    }

    /// Asserts that the next error contains `text`.
    #[track_caller]
    pub fn expect(&self, text: &str) {
        let error = self.0.recv_timeout(TIMEOUT).expect("no release failed");
        assert!(error.to_string().contains(text), "no {text:?} in: {error}");
    }
}
