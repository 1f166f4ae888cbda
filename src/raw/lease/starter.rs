//! Spawns the watchdogs of a client.
//!
//! Spawning and joining a thread costs about as much as an uncontended lock and unlock, so the
//! client's [`Starter`] spawns watchdogs only for locks that are still held a moment later.
//!
//! A guard therefore owns a [`WatchdogSlot`] rather than a thread. The slot has three states:
//!
//! | State | Meaning | The starter | The release |
//! |---|---|---|---|
//! | `Pending` | There is no thread yet | Spawns it, or else renews the lease | Waits for that renewal |
//! | `Running` | The thread has been spawned | Is done with the slot | Stops and joins it |
//! | `Stopped` | The lease is being released or is lost | Spawns nothing | Has nothing to join |
//!
//! By the time a spawn can fail, the acquire has returned, so the lease must still be renewed. The
//! starter does that itself, and keeps trying to spawn the thread. It renews one lease at a time,
//! so new acquires fail meanwhile, which bounds the number of leases that depend on it.
//!
//! When its lease is lost, the thread stops its own slot, which detaches it. It cannot wait to be
//! joined, because a forgotten guard is never released, so the thread's stack would leak.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use std::{fs, thread};

use crossbeam_channel::Receiver;
use parking_lot::Mutex;

use super::state::LeaseState;
use super::watchdog::{Watchdog, is_renewal_due, renew_and_emit, retry_delay};
use crate::error::{Error, ErrorKind, Result};
use crate::util::clock::BootTime;
use crate::util::worker::Worker;

/// A lock that is released sooner than this never gets a thread, unless its lease is short.
const MAX_SPAWN_DELAY: Duration = Duration::from_millis(100);
/// How often the starter looks for watchdogs that are due. Waking it for each lock would cost more.
const STARTER_INTERVAL: Duration = Duration::from_millis(5);

/// Returns how long a lease with this much time `remaining` does without a watchdog.
fn spawn_delay(remaining: Duration, is_exiting: bool) -> Duration {
    if is_exiting {
        // The exit is waiting for the watchdog to shorten the lease.
        return Duration::ZERO;
    }
    MAX_SPAWN_DELAY.min(remaining / 20)
}

/// A lease's watchdog, which may not have been spawned yet.
pub(crate) struct WatchdogSlot(Mutex<SlotState>);

/// The number of slots in this process that have not been stopped.
static SLOTS: AtomicUsize = AtomicUsize::new(0);

impl Drop for WatchdogSlot {
    fn drop(&mut self) {
        self.0.lock().stop();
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
        // Other systems do not have this file, and get no limit.
        let mappings: usize = mappings.trim().parse().unwrap_or(usize::MAX);
        mappings / 8
    })
}

enum SlotState {
    Pending(Pending),
    Running(Watchdog),
    Stopped,
}

/// A lease that has no watchdog yet.
struct Pending {
    lease: Arc<LeaseState>,
    /// Set once a spawn has failed. New acquires fail until every slot has dropped its reference.
    spawn_error: Option<Arc<Error>>,
    /// How many of the starter's renewals have failed in a row.
    failures: u32,
    /// The earliest time for the next renewal, if the last one failed.
    retry_at: Option<BootTime>,
}

impl Pending {
    fn spawn_delay(&self) -> Duration {
        spawn_delay(self.lease.remaining(), self.lease.context.exit.has_begun())
    }

    fn needs_renewal(&self) -> bool {
        let clock = &self.lease.context.clock;
        let is_backing_off = self.retry_at.is_some_and(|at| clock.now() < at);
        !is_backing_off && is_renewal_due(&self.lease)
    }

    /// Renews the lease in place of its watchdog.
    fn renew(&mut self) {
        let lease = &self.lease;
        let stop = lease.new_stop_signal();
        let attempted_at = Instant::now();
        if renew_and_emit(lease, &stop, LeaseState::report_later).is_ok() {
            self.failures = 0;
            self.retry_at = None;
        } else {
            self.failures += 1;
            let delay = retry_delay(lease, self.failures, attempted_at);
            self.retry_at = Some(lease.context.clock.now() + delay);
        }
    }
}

impl SlotState {
    /// Stops counting the slot, and returns its watchdog if it has one.
    fn stop(&mut self) -> Option<Watchdog> {
        let watchdog = match std::mem::replace(self, Self::Stopped) {
            Self::Pending(_) => None,
            Self::Running(watchdog) => Some(watchdog),
            Self::Stopped => return None,
        };
        SLOTS.fetch_sub(1, Ordering::Relaxed);
        watchdog
    }
}

impl WatchdogSlot {
    /// Spawns the watchdog if it is time to, and renews the lease if that fails. While the slot is
    /// still pending, returns how long it can wait for the next sweep.
    fn serve(self: &Arc<Self>, sweep: &mut Sweep<'_>) -> Option<Duration> {
        // The slot stays locked until the thread is stored in it, or the renewal has a result.
        // Otherwise:
        //
        // 1. The starter finds the slot pending.
        // 2. The guard is dropped, finds no thread to join, and begins its release.
        // 3. The starter spawns a watchdog that nobody joins, or renews during the release.
        let mut state = self.0.lock();
        let SlotState::Pending(pending) = &mut *state else {
            return None;
        };
        let lease = &pending.lease;
        let delay = pending.spawn_delay();
        if lease.held_for() < delay {
            return Some(delay);
        }
        // If this finds the lease expired, the logger must run elsewhere. Blocking the starter
        // would leave every later lock of the client without a watchdog.
        //
        // During an exit, a lost lease gets its watchdog too. The exit may have found the lease
        // still held, and left it to the watchdog to shorten it.
        let is_lost = lease.check_with(LeaseState::report_later).is_err();
        if is_lost && !lease.context.exit.has_begun() {
            state.stop();
            return None;
        }
        // Right after one spawn has failed, the next would fail too. It is still worth trying in
        // place of a renewal, because a sweep of those is slow on a distant server, and threads may
        // have become free since it began.
        let needs_renewal = pending.needs_renewal();
        if sweep.error.is_none() || needs_renewal {
            let slot = self.clone();
            match Watchdog::spawn(lease.clone(), move || drop(slot.0.lock().stop())) {
                Ok(watchdog) => {
                    *state = SlotState::Running(watchdog);
                    return None;
                }
                Err(error) => sweep.record(error),
            }
        }
        pending.spawn_error = sweep.error.clone();
        if needs_renewal {
            pending.renew();
        }
        Some(delay)
    }

    /// Tells the watchdog to stop and returns it, or else prevents it from being spawned. If the
    /// starter is renewing the lease, this waits for it to finish.
    pub(crate) fn stop(&self) -> Option<Watchdog> {
        let watchdog = self.0.lock().stop()?;
        watchdog.stop.send();
        Some(watchdog)
    }
}

/// The thread that spawns a client's watchdogs, and stands in for those that it cannot spawn. It
/// never calls the logger or an observer, which could block it.
pub(crate) struct Starter {
    worker: Worker<Weak<WatchdogSlot>>,
    /// A spawn fails only after its acquire has returned, so the error is reported to the acquires
    /// that follow. The slots own it, so it is gone as soon as the last of them has its watchdog or
    /// is released.
    spawn_error: Arc<Mutex<Weak<Error>>>,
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
            return Err(Error::new(ErrorKind::TooManyLocks, message));
        }
        match self.spawn_error.lock().upgrade() {
            Some(error) => Err(Error::clone(&error)),
            None => Ok(()),
        }
    }

    /// Returns a slot in which the watchdog of `lease` is spawned a moment from now.
    pub(crate) fn watch(&self, lease: Arc<LeaseState>) -> Arc<WatchdogSlot> {
        SLOTS.fetch_add(1, Ordering::Relaxed);
        let pending = Pending {
            lease,
            spawn_error: None,
            failures: 0,
            retry_at: None,
        };
        let slot = Arc::new(WatchdogSlot(Mutex::new(SlotState::Pending(pending))));
        let _ = self.worker.sender().send(Arc::downgrade(&slot));
        slot
    }
}

/// One pass of the starter over its pending slots.
struct Sweep<'a> {
    /// Why a spawn has failed in this sweep.
    error: Option<Arc<Error>>,
    /// Where acquires look for that error.
    published: &'a Mutex<Weak<Error>>,
}

impl Sweep<'_> {
    /// Keeps the sweep's first error, and makes acquires fail with it.
    fn record(&mut self, error: Error) {
        let first = self.error.get_or_insert_with(|| Arc::new(error));
        *self.published.lock() = Arc::downgrade(first);
    }
}

/// The body of the starter's thread. A slot stays in the batch for as long as it is pending.
fn start_watchdogs(slots: &Receiver<Weak<WatchdogSlot>>, spawn_error: &Mutex<Weak<Error>>) {
    while let Ok(first) = slots.recv() {
        let mut batch = vec![first];
        while !batch.is_empty() {
            thread::sleep(STARTER_INTERVAL);
            batch.extend(slots.try_iter());
            if let Some(pause) = run_sweep(&mut batch, spawn_error) {
                // A new slot ends the pause, because its lease may be shorter than the others.
                batch.extend(slots.recv_timeout(pause));
            }
        }
    }
}

/// Serves each slot in `batch`, and removes those that are no longer pending. If a spawn has
/// failed, returns how long to pause before trying again.
fn run_sweep(
    batch: &mut Vec<Weak<WatchdogSlot>>,
    spawn_error: &Mutex<Weak<Error>>,
) -> Option<Duration> {
    let mut sweep = Sweep {
        error: None,
        published: spawn_error,
    };
    let mut pause = MAX_SPAWN_DELAY;
    for weak in std::mem::take(batch) {
        if let Some(slot) = weak.upgrade()
            && let Some(delay) = slot.serve(&mut sweep)
        {
            pause = pause.min(delay);
            batch.push(weak);
        }
    }
    sweep.error.is_some().then_some(pause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_does_not_wait_out_the_spawn_delay() {
        assert!(spawn_delay(Duration::from_secs(1), true).is_zero());
    }

    #[test]
    fn short_lease_gets_its_watchdog_sooner() {
        let delay = |millis| spawn_delay(Duration::from_millis(millis), false).as_millis();
        assert_eq!([30_000, 2000, 600, 50].map(delay), [100, 100, 30, 2]);
    }
}
