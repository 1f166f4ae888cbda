//! A release that writes a shared value in the same script.
//!
//! The watchdog is joined before each attempt, as for any release. But the lease ends only once the
//! script has a result, because a retry may still need it:
//!
//! | The attempts so far | Until the next one | Retried for |
//! |---|---|---|
//! | Have certainly not run, as on a full server | A new watchdog renews the lease | An outage |
//! | May have run | Nothing does, because the script's own release would look like a loss | The rest of the lease, but at least one I/O timeout |

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::RawGuard;
use super::commit::{Retries, end_leases};
use super::release::interpret;
use crate::backend::{Backend, Hazard};
use crate::error::{Delivery, Error, ErrorKind, LossReason, Result};
use crate::protocol::{
    Change, Expected, Owner, Ownership, Store, StoreReply, StoredValue, holder_beside,
    mutex_conflict,
};
use crate::transport::{Budget, Cause, Command, Failure, Subscriber};

impl RawGuard {
    /// Returns the shared value, if it has come with the grant.
    pub(crate) fn granted_value(&self) -> Option<&StoredValue> {
        self.lease.state.acquisition.value.as_ref()
    }

    /// Returns the time since the request that the server has granted was sent.
    pub(crate) fn age_of_request(&self) -> Duration {
        let state = &self.lease.state;
        state.context.clock.now().since(state.acquisition.sent_at)
    }

    /// Whether [`check_shard`](Self::check_shard) could fail.
    pub(crate) fn may_be_behind_shards(&self) -> bool {
        let primaries = self.client.backend.primaries();
        primaries.is_ok_and(|it| it.possible_proxy().is_some())
    }

    /// Fails if a proxy keeps the value at `key` on another server than its lock, because it ignores
    /// hash tags. The lock's scripts would then see a value that nobody else does.
    pub(crate) fn check_shard(&self, key: &str, budget: Budget) -> Result<()> {
        let Some(node) = self.client.backend.primaries()?.possible_proxy() else {
            return Ok(());
        };
        let holder = node.query(&holder_beside(key, self.lease.keys()), budget)?;
        let holder = redis::from_redis_value::<String>(holder).unwrap_or_default();
        if Owner::parse(&holder) == Some(self.lease.state.owner()) {
            return Ok(());
        }
        self.lease.verify()?;
        let message = format!(
            "{} keeps the value and its lock on different servers",
            node.address()
        );
        let hint = "enable hash tags in the proxy, such as hash_tag: \"{}\" in twemproxy";
        Err(Error::new(ErrorKind::Unsupported, message).with_hint(hint))
    }

    /// Applies `change` to the shared value at `key` if that is as `expected`, and releases the
    /// lock. Returns whether a deleted value existed.
    pub(crate) fn store(
        self,
        key: Arc<str>,
        change: Change,
        expected: Option<Expected>,
    ) -> Result<bool> {
        let lease = self.lease.clone();
        let command = Store {
            keys: lease.keys().clone(),
            owner: lease.state.owner(),
            client: self.client.backend.subscription.channel(),
            key,
            change,
            expected,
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
                    self.conclude_release();
                }
                Ok(existed)
            }
            StoreReply::Mutex => Err(mutex_conflict(&command.key)),
            StoreReply::Changed => Err(Expected::unmet()),
            StoreReply::NotHeld => {
                self.lease.check_promptly()?;
                Err(self.lease.state.lose(LossReason::Revoked))
            }
        }
    }

    /// Ends the lease, whose lock the script has released.
    ///
    /// The lock was held until then, but the reply may have waited for replicas past the deadline.
    /// Moving that avoids the report of a loss. It is safe because nothing uses the lease any longer.
    fn conclude_release(&mut self) {
        let state = &self.lease.state;
        let now = state.context.clock.now();
        state.deadline.raise(now + state.policy().ttl());
        let verdict = interpret(Ok(Ownership::Held), Hazard::None, || None);
        self.end_used(None).conclude(verdict);
    }

    /// Sends `command`, and rides out an outage as a transaction does.
    fn send_store(&mut self, command: &mut Store) -> Result<StoreReply> {
        let state = self.lease.state.clone();
        let backend = self.client.backend.clone();
        let mut retries = Retries::during_outage(&state);
        loop {
            self.join_watchdog()?;
            // Nothing renews the lease now, so a dead connection must leave time for another one.
            let budget = backend.config.timeouts.budget_within(state.remaining() / 2);
            let failure = match attempt(&backend, command, budget) {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            if failure.delivery == Delivery::MaybeApplied {
                return self.settle(command, failure, retries.give_up_at);
            }
            if !failure.is_transient() || !retries.has_time_at(Instant::now()) {
                return Err(failure.error);
            }
            if let Some((slot, _)) = &mut self.held {
                *slot = self.client.starter.watch(state.clone());
            }
            retries.pause()?;
        }
    }

    /// Stops and joins the watchdog. Fails if the lease is lost.
    fn join_watchdog(&mut self) -> Result<()> {
        self.lease.check_promptly()?;
        let state = self.lease.state.clone();
        let watchdog = self.stop_watchdog();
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
    /// its receipt, or still holds the lock and writes for the first time. A receipt outlasts the
    /// lease, and the copy that finds it waits for the replicas again.
    fn settle(
        &self,
        command: &Store,
        mut failure: Failure,
        give_up_at: Instant,
    ) -> Result<StoreReply> {
        let state = &self.lease.state;
        let backend = &self.client.backend;
        let timeout = state.remaining().max(backend.config.timeouts.io);
        let mut retries = Retries::during_outage(state);
        retries.give_up_at = give_up_at.min(Instant::now() + timeout);
        let is_unreplicated = |failure: &Failure| failure.error.kind() == ErrorKind::Replication;
        loop {
            // A stalled server runs the first copy as soon as it resumes. The next one should be
            // waiting for it by then, before other clients push the receipt out. The same goes for
            // a stalled replica, which holds up their writes.
            let mut retry_at = Instant::now();
            if failure.cause != Cause::TimedOut && !is_unreplicated(&failure) {
                retry_at = retries.next_at();
            }
            let may_retry = failure.is_transient() && command.policy().is_retry_safe;
            if !may_retry
                || !retries.has_time_at(retry_at)
                || retries.pause_until(retry_at).is_err()
            {
                break;
            }
            failure = match backend.primaries()?.execute(command, backend.budget()) {
                Ok(reply @ StoreReply::Stored { .. }) => return Ok(reply),
                // This says nothing about the earlier copy, whose receipt may be gone.
                Ok(_) => break,
                Err(next) => next.after(Delivery::MaybeApplied),
            };
        }
        if is_unreplicated(&failure) {
            // The primary has the write, but `min_replicas` is not met.
            return Err(failure.into_write_error());
        }
        Err(end_leases(&[&self.lease], &failure))
    }
}

/// Sends `command`, and again without its release if the slot is migrating.
fn attempt(backend: &Backend, command: &mut Store, budget: Budget) -> Result<StoreReply, Failure> {
    command.keeps_lock = false;
    let failure = match backend.primaries()?.execute(command, budget) {
        Err(failure) if failure.cause == Cause::Migrating => failure,
        result => return result,
    };
    if failure.delivery == Delivery::MaybeApplied {
        return Err(failure);
    }
    command.keeps_lock = true;
    match backend.primaries()?.execute(command, backend.budget()) {
        // Only the whole script can look for a receipt, so only its reply proves a loss.
        Ok(StoreReply::NotHeld) => Err(failure),
        result => result,
    }
}
