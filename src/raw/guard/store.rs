//! A release that writes a shared value in the same script.
//!
//! The watchdog is joined before each attempt, as for any release. But the lease ends only once the
//! script has a result, because a retry may still need it:
//!
//! | The attempts so far | Until the next one | Retried for |
//! |---|---|---|
//! | Have certainly not run, as on a full server | A new watchdog renews the lease | An outage |
//! | May have run | Nothing does, because the script's own release would look like a loss | The rest of the lease |

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::RawGuard;
use super::transaction::{end_leases, pause};
use super::verdict::interpret;
use crate::backend::{Backend, Cause, Failure, Hazard};
use crate::error::{Delivery, ErrorKind, LossReason, Result};
use crate::protocol::{Change, Command, Ownership, Store, StoreReply, StoredValue, mutex_conflict};
use crate::timing::{POLL_INTERVAL, RETRY_DELAY};

impl RawGuard {
    /// Returns the shared value, if it has come with the grant.
    pub(crate) fn granted_value(&self) -> Option<&StoredValue> {
        self.lease.state.acquisition.value.as_ref()
    }

    /// Applies `change` to the shared value at `key`, and releases the lock. Returns whether a
    /// deleted value existed.
    pub(crate) fn store(self, key: Arc<str>, change: Change) -> Result<bool> {
        let lease = self.lease.clone();
        let command = Store {
            keys: lease.keys().clone(),
            owner: lease.state.owner(),
            key,
            change,
            keeps_lock: false,
        };
        lease.state.has_sent_store.store(true, Ordering::Relaxed);
        let result = self.store_and_release(command);
        lease.delay_error(result.map_err(|error| error.or_about(lease.subject())))
    }

    /// Unless the script has released the lock, dropping the guard does.
    fn store_and_release(mut self, mut command: Store) -> Result<bool> {
        match self.send_store(&mut command)? {
            StoreReply::Stored {
                existed,
                is_released,
            } => {
                if is_released {
                    let verdict = interpret(Ok(Ownership::Held), Hazard::None, || None);
                    self.end_used(None).conclude(verdict);
                }
                Ok(existed)
            }
            StoreReply::Mutex => Err(mutex_conflict(&command.key)),
            StoreReply::NotHeld => {
                self.lease.check_promptly()?;
                Err(self.lease.state.lose(LossReason::Revoked))
            }
        }
    }

    /// Sends `command`, and rides out an outage as a transaction does.
    fn send_store(&mut self, command: &mut Store) -> Result<StoreReply> {
        let state = self.lease.state.clone();
        let backend = self.client.backend.clone();
        let give_up_at = Instant::now() + state.policy().max_outage();
        let mut backoff = RETRY_DELAY;
        loop {
            self.join_watchdog()?;
            let failure = match attempt(&backend, command) {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            // The script cannot fail once it has written, so a denied command precedes the write.
            if failure.delivery == Delivery::MaybeApplied && failure.cause != Cause::Forbidden {
                return self.settle(command, failure, give_up_at);
            }
            if !failure.is_transient() || Instant::now() >= give_up_at {
                return Err(failure.error);
            }
            if let Some((slot, _)) = &mut self.held {
                *slot = self.client.starter.watch(state.clone());
            }
            pause(&state, give_up_at.min(Instant::now() + backoff))?;
            backoff = POLL_INTERVAL.min(2 * backoff);
        }
    }

    /// Stops and joins the watchdog. Fails if the lease is lost.
    fn join_watchdog(&mut self) -> Result<()> {
        self.lease.check_promptly()?;
        let state = self.lease.state.clone();
        let watchdog = self.held.as_ref().and_then(|(slot, _)| slot.stop());
        // A renewal times out before the lease does, so only a stalled thread stays unjoined.
        if let Some(unjoined) = watchdog.and_then(|watchdog| watchdog.join(state.remaining())) {
            let loss = state.lose(LossReason::Expired);
            let mut release = self.end_used(None);
            release.watchdog = Some(unjoined);
            let _ = release.send(None);
            return Err(loss);
        }
        self.lease.check_promptly()
    }

    /// Resends `command` after a `failure` that leaves its outcome unknown. The script either finds
    /// its receipt, or still holds the lock and writes for the first time.
    fn settle(
        &self,
        command: &Store,
        mut failure: Failure,
        give_up_at: Instant,
    ) -> Result<StoreReply> {
        let state = &self.lease.state;
        let backend = &self.client.backend;
        let give_up_at = give_up_at.min(Instant::now() + state.remaining());
        let mut backoff = RETRY_DELAY;
        loop {
            if failure.error.kind() == ErrorKind::Replication {
                // The primary has the write, but `min_replicas` is not met.
                return Err(failure.into_write_error());
            }
            // A stalled server runs the first copy as soon as it resumes. The next one should be
            // waiting for it by then, before other writes push the receipt out.
            let mut retry_at = Instant::now();
            if failure.cause != Cause::TimedOut {
                retry_at += backoff;
                backoff = POLL_INTERVAL.min(2 * backoff);
            }
            let may_retry = failure.is_transient() && command.is_retry_safe();
            if !may_retry || retry_at >= give_up_at || pause(state, retry_at).is_err() {
                break;
            }
            failure = match backend.execute(command, backend.budget().capped_at(give_up_at)) {
                Ok(reply @ StoreReply::Stored { .. }) => return Ok(reply),
                // This says nothing about the earlier copy, whose receipt may be gone.
                Ok(_) => break,
                Err(next) => next.after(Delivery::MaybeApplied),
            };
        }
        Err(end_leases(&[&self.lease], &failure))
    }
}

/// Sends `command`, and again without its release if the slot is migrating.
fn attempt(backend: &Backend, command: &mut Store) -> Result<StoreReply, Failure> {
    command.keeps_lock = false;
    let failure = match backend.execute(command, backend.budget()) {
        Err(failure) if failure.cause == Cause::Migrating => failure,
        result => return result,
    };
    if failure.delivery == Delivery::MaybeApplied {
        return Err(failure);
    }
    command.keeps_lock = true;
    match backend.execute(command, backend.budget()) {
        // Only the whole script can look for a receipt, so only its reply proves a loss.
        Ok(StoreReply::NotHeld) => Err(failure),
        result => result,
    }
}
