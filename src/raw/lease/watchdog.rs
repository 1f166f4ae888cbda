//! The watchdog: a dedicated thread that renews one lease and then exits.
//!
//! Spawning and joining a thread costs about as much as an uncontended lock and unlock, so the
//! client's [`Starter`] spawns watchdogs only for locks that are still held a moment later.

use std::convert::Infallible;
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use parking_lot::Mutex;

use super::restore::Restorer;
use super::shorten::shorten_if_exiting;
use super::state::LeaseState;
use crate::error::{Error, LossReason, Result};
use crate::options::LeasePolicy;
use crate::protocol::Renew;
use crate::telemetry::{EventKind, Telemetry};
use crate::util::random;
use crate::util::signal::Signal;
use crate::util::worker::Worker;

const SPAWN_DELAY: Duration = Duration::from_millis(5);
/// Timers stop while the machine is suspended but leases do not, so sleeps are capped.
const MAX_SLEEP: Duration = Duration::from_secs(10);

struct Watchdog {
    /// Wakes the thread, and withdraws a renewal that is still waiting for a connection.
    stop: Arc<Signal>,
    thread: JoinHandle<()>,
    /// Disconnects when the thread finishes, which allows a join with a timeout.
    finished: Receiver<Infallible>,
}

impl Watchdog {
    fn spawn(lease: Arc<LeaseState>) -> Result<Self> {
        let stop = Arc::clone(lease.stop_watchdog.get_or_init(Arc::default));
        let (running, finished) = bounded(0);
        let signal = stop.clone();
        let thread = thread::Builder::new()
            .name("leasehold-watchdog".into())
            .spawn(move || {
                run(&lease, &signal);
                // The lease may have been lost after the exit looked for such leases.
                shorten_if_exiting(&lease);
                drop(running);
            })
            .map_err(Error::spawn_failed)?;
        Ok(Self {
            stop,
            thread,
            finished,
        })
    }

    fn stop_and_join(self, timeout: Duration) -> Option<JoinHandle<()>> {
        self.stop.send();
        if self.finished.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            return Some(self.thread);
        }
        let _ = self.thread.join();
        None
    }
}

fn run(lease: &LeaseState, stop: &Arc<Signal>) {
    let mut failures = 0;
    let mut restorer = Restorer::new(lease);
    while lease.check().is_ok() {
        // The signal of an exit stays ready, so it must not interrupt the sleeps that follow it.
        let mut exit = Some(&*lease.context.exit.begun);
        if lease.context.exit.has_begun() {
            // Doing this here keeps it behind the last renewal that could make the lease long again.
            shorten_if_exiting(lease);
            exit = None;
        }
        let delay = match failures {
            0 => time_until_due(lease),
            _ => jitter(backoff(lease.policy().ttl(), failures, lease.remaining())),
        };
        sleep(delay.min(MAX_SLEEP), stop, exit, restorer.as_mut());
        if stop.is_sent() {
            return;
        }
        if lease.reason_at_deadline() != LossReason::Expired || !time_until_due(lease).is_zero() {
            continue;
        }
        let event = match renew(lease, stop) {
            Ok(()) => {
                failures = 0;
                EventKind::Renewed
            }
            Err(error) if error.is_lost() || stop.is_sent() => return,
            Err(error) => {
                failures += 1;
                EventKind::RenewalFailed(error)
            }
        };
        if let Some(event) = lease.event(event) {
            lease.context.telemetry.emit_deferred(event);
        }
    }
}

/// Waits for up to `delay`, or until `stop` or `exit` is sent. Restores missing Redlock votes
/// meanwhile.
fn sleep(delay: Duration, stop: &Signal, exit: Option<&Signal>, restorer: Option<&mut Restorer>) {
    let mut until = Instant::now() + delay;
    let signals: Vec<_> = exit.into_iter().chain([stop]).collect();
    if let Some(restorer) = restorer {
        restorer.plan_rounds();
        until = until.min(Instant::now() + restorer.max_sleep());
        while let Some(pause) = restorer.time_until_due()
            && Instant::now() + pause < until
        {
            if Signal::wait_for_any(&signals, Instant::now() + pause) {
                return;
            }
            restorer.run_round();
        }
    }
    Signal::wait_for_any(&signals, until);
}

/// A lease is renewed after a third of its TTL. One that cannot be renewed is due at its deadline.
fn time_until_due(lease: &LeaseState) -> Duration {
    match lease.reason_at_deadline() {
        LossReason::Expired => lease
            .remaining()
            .saturating_sub(lease.policy().ttl() * 2 / 3),
        _ => lease.remaining(),
    }
}

pub(super) fn renew(lease: &LeaseState, stop: &Arc<Signal>) -> Result<()> {
    lease.check()?;
    let backend = lease.backend()?;
    let (renew, deadline) = lease.renewal(lease.policy().ttl());
    let timeout = renewal_timeout(lease.policy(), lease.remaining());
    // The request may have to wait for a connection before its own timeout starts.
    let give_up_at = Instant::now() + lease.remaining() * 3 / 4;
    let budget = backend.config.timeouts.budget_until(give_up_at, timeout);
    let renew = Renew {
        withdrawn: Some(stop.clone()),
        ..renew
    };
    let ownership = backend.renew(&renew, budget).inspect_err(|failure| {
        // A renewal that was withdrawn has not failed.
        if !stop.is_sent() {
            failure.record_in(&mut lease.renewal_failure.lock());
        }
    })?;
    lease.accept_renewal(ownership, deadline)?;
    *lease.renewal_failure.lock() = None;
    Ok(())
}

/// Returns a timeout that leaves room for several attempts before the lease expires.
fn renewal_timeout(policy: LeasePolicy, remaining: Duration) -> Duration {
    policy.max_round_trip().min(remaining / 4)
}

/// Returns the delay after a failed renewal. It doubles from 1/60 to 1/6 of the TTL, and shrinks
/// again as the deadline approaches.
fn backoff(ttl: Duration, failures: u32, remaining: Duration) -> Duration {
    let min = (ttl / 60).max(Duration::from_millis(1));
    let doubled = min * (1 << (failures - 1).min(4));
    doubled
        .min(ttl / 6)
        .min(remaining / 3)
        .max(min)
        .min(remaining)
}

/// Shortens `delay` by up to a quarter.
///
/// The renewals of a batch fail together. If they retried together too, one that never gets a reply,
/// as behind a proxy that has lost a shard, would hold up the others until all of them expire.
fn jitter(delay: Duration) -> Duration {
    delay - random::up_to(delay / 4)
}

/// A lease's watchdog, which may not have been spawned yet.
pub(crate) struct WatchdogSlot(Mutex<SlotState>);

/// The number of slots in this process.
static SLOTS: AtomicUsize = AtomicUsize::new(0);

impl Drop for WatchdogSlot {
    fn drop(&mut self) {
        SLOTS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns how many locks a process may hold.
///
/// A thread needs four memory mappings on Linux, and aborts the process if it cannot get them while
/// it starts. The watchdogs may use half of those that the kernel allows.
fn max_slots() -> usize {
    static LIMIT: OnceLock<usize> = OnceLock::new();
    *LIMIT.get_or_init(|| {
        let mappings = fs::read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
        mappings.trim().parse().unwrap_or(usize::MAX) / 8
    })
}

enum SlotState {
    Pending(Arc<LeaseState>),
    Running(Watchdog),
    Stopped,
}

impl WatchdogSlot {
    fn start(&self) -> Result<()> {
        let mut state = self.0.lock();
        if let SlotState::Pending(lease) = &*state
            && lease.check_with(Telemetry::report_deferred).is_ok()
        {
            *state = SlotState::Running(Watchdog::spawn(lease.clone())?);
        }
        Ok(())
    }

    /// Stops and joins the watchdog, or prevents it from being spawned. Returns the thread instead
    /// if it is still in a renewal after `timeout`.
    pub(crate) fn stop_and_join(&self, timeout: Duration) -> Option<JoinHandle<()>> {
        let state = std::mem::replace(&mut *self.0.lock(), SlotState::Stopped);
        match state {
            SlotState::Running(watchdog) => watchdog.stop_and_join(timeout),
            SlotState::Pending(_) | SlotState::Stopped => None,
        }
    }
}

/// The thread that spawns a client's watchdogs. It never renews or calls application code.
pub(crate) struct Starter {
    worker: Worker<Weak<WatchdogSlot>>,
    /// Set while a watchdog cannot be spawned.
    spawn_error: Arc<Mutex<Option<Error>>>,
}

impl Starter {
    pub(crate) fn spawn() -> Result<Self> {
        let starter = Self {
            worker: Worker::new("leasehold-start"),
            spawn_error: Arc::default(),
        };
        let spawn_error = starter.spawn_error.clone();
        starter
            .worker
            .start(move |inbox| start_watchdogs(&inbox.messages, &spawn_error))?;
        Ok(starter)
    }

    /// Fails if a lock acquired now could not be given a watchdog.
    pub(crate) fn ensure_ready(&self) -> Result<()> {
        let limit = max_slots();
        if SLOTS.load(Ordering::Relaxed) >= limit {
            let message = format!("this process holds {limit} locks, and each needs a thread");
            let hint = "hold fewer locks at once, or raise vm.max_map_count";
            return Err(Error::unavailable(message).with_hint(hint));
        }
        self.spawn_error.lock().clone().map_or(Ok(()), Err)
    }

    pub(crate) fn watch(&self, lease: Arc<LeaseState>) -> Arc<WatchdogSlot> {
        SLOTS.fetch_add(1, Ordering::Relaxed);
        let slot = Arc::new(WatchdogSlot(Mutex::new(SlotState::Pending(lease))));
        let _ = self.worker.sender().send(Arc::downgrade(&slot));
        slot
    }
}

fn start_watchdogs(slots: &Receiver<Weak<WatchdogSlot>>, spawn_error: &Mutex<Option<Error>>) {
    while let Ok(first) = slots.recv() {
        let mut batch = vec![first];
        while !batch.is_empty() {
            batch.extend(slots.try_iter());
            thread::sleep(SPAWN_DELAY);
            let mut last_error = None;
            for weak in std::mem::take(&mut batch) {
                if let Some(slot) = weak.upgrade()
                    && let Err(error) = slot.start()
                {
                    last_error = Some(error);
                    batch.push(weak);
                }
            }
            *spawn_error.lock() = last_error;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_timeout_shrinks_as_the_deadline_approaches() {
        let policy = LeasePolicy::Renewed {
            ttl: Duration::from_secs(60),
            max_hold: None,
        };
        let timeout = |remaining| renewal_timeout(policy, Duration::from_secs(remaining)).as_secs();
        assert_eq!([60, 40, 20, 4].map(timeout), [10, 10, 5, 1]);
    }

    #[test]
    fn backoff_grows_but_leaves_time_for_another_attempt() {
        let minute = Duration::from_secs(60);
        assert_eq!(
            [1, 2, 3, 9].map(|failures| backoff(minute, failures, minute).as_secs()),
            [1, 2, 4, 10]
        );
        assert_eq!(backoff(minute, 9, Duration::from_secs(6)).as_secs(), 2);
        // The holder learns of the loss at the deadline.
        let remaining = Duration::from_millis(5);
        assert_eq!(backoff(minute, 9, remaining), remaining);
    }
}
