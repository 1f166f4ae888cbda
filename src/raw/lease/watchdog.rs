//! The life of a watchdog: the dedicated thread that renews one lease and then exits.
//!
//! This file follows it from the [`Starter`] that spawns it, through its loop of renewals, to the
//! release that joins it. The rare cases come last: renewals that fail, a thread that cannot be
//! spawned, missing Redlock votes, and an exit.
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
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, mem};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use parking_lot::Mutex;

use super::state::{LeaseState, Report};
use crate::error::{Error, ErrorKind, LossReason, Result};
use crate::options::LeasePolicy;
use crate::protocol::Shorten;
use crate::raw::request::drift;
use crate::telemetry::EventKind;
use crate::timing::{MAX_RESTORE_PAUSE, PRIMARY_POLL_INTERVAL, RESTORE_DELAY, RESTORE_ROUNDS};
use crate::util::clock::BootTime;
use crate::util::random;
use crate::util::signal::Signal;
use crate::util::worker::Worker;

/// A lock that is released sooner than this never gets a thread, unless its lease is short.
const MAX_SPAWN_DELAY: Duration = Duration::from_millis(100);
/// How often the starter looks for watchdogs that are due. Waking it for each lock would cost more.
const STARTER_INTERVAL: Duration = Duration::from_millis(5);
/// Timers stop while the machine is suspended but leases do not, so sleeps are capped.
const MAX_SLEEP: Duration = Duration::from_secs(10);

/// The number of slots in this process that have not been stopped.
static SLOTS: AtomicUsize = AtomicUsize::new(0);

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
    pub(in crate::raw) fn ensure_ready(&self) -> Result<()> {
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
    pub(in crate::raw) fn watch(&self, lease: Arc<LeaseState>) -> Arc<WatchdogSlot> {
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
    for weak in mem::take(batch) {
        if let Some(slot) = weak.upgrade()
            && let Some(delay) = slot.serve(&mut sweep)
        {
            pause = pause.min(delay);
            batch.push(weak);
        }
    }
    sweep.error.is_some().then_some(pause)
}

/// A lease's watchdog, which may not have been spawned yet.
pub(in crate::raw) struct WatchdogSlot(Mutex<SlotState>);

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
        let delay = spawn_delay(lease.remaining(), lease.context.exit.has_begun());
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
            match Watchdog::spawn(lease.clone(), self.clone()) {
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
    pub(in crate::raw) fn stop(&self) -> Option<Watchdog> {
        let watchdog = self.0.lock().stop()?;
        watchdog.stop.send();
        Some(watchdog)
    }
}

impl Drop for WatchdogSlot {
    fn drop(&mut self) {
        self.0.lock().stop();
    }
}

impl SlotState {
    /// Stops counting the slot, and returns its watchdog if it has one.
    fn stop(&mut self) -> Option<Watchdog> {
        let watchdog = match mem::replace(self, Self::Stopped) {
            Self::Pending(_) => None,
            Self::Running(watchdog) => Some(watchdog),
            Self::Stopped => return None,
        };
        SLOTS.fetch_sub(1, Ordering::Relaxed);
        watchdog
    }
}

/// Returns how long a lease with this much time `remaining` does without a watchdog.
fn spawn_delay(remaining: Duration, is_exiting: bool) -> Duration {
    if is_exiting {
        // The exit is waiting for the watchdog to shorten the lease.
        return Duration::ZERO;
    }
    MAX_SPAWN_DELAY.min(remaining / 20)
}

pub(in crate::raw) struct Watchdog {
    /// Wakes the thread, and withdraws a renewal that is still waiting for a connection.
    stop: Arc<Signal>,
    pub(in crate::raw) thread: JoinHandle<()>,
    /// Disconnects when the thread finishes, which allows a join with a timeout.
    finished: Receiver<!>,
}

impl Watchdog {
    /// Spawns the thread for `slot`, which it stops as its last step.
    fn spawn(lease: Arc<LeaseState>, slot: Arc<WatchdogSlot>) -> Result<Self> {
        // The multiplexers get their threads first, because by the first renewal, watchdogs may
        // have taken the last ones. All renewals would then be sent one at a time, and to one
        // Redlock node after another, which is too slow if a server is distant or frozen.
        if let Ok(backend) = lease.backend() {
            backend.prepare_for_renewals(&lease.request.keys);
        }
        let stop = lease.new_stop_signal();
        let (running, finished) = bounded(0);
        let signal = stop.clone();
        let thread = thread::Builder::new()
            .name("leasehold-watchdog".into())
            .spawn(move || {
                run(&lease, &signal);
                // An exit shortens the leases that are already lost, and leaves the others to
                // their watchdogs. This covers a lease that is lost in between:
                //
                // 1. The exit finds the lease held, and skips it.
                // 2. The holder abandons it, so `run` returns before it has seen the exit.
                shorten_if_exiting(&lease);
                drop(slot.0.lock().stop());
                // The slot must be gone before `running` wakes whoever joins this thread.
                drop(slot);
                drop(running);
            })
            .map_err(Error::spawn_failed)?;
        Ok(Self {
            stop,
            thread,
            finished,
        })
    }

    /// Joins the thread, or returns it if it is still in a renewal after `timeout`.
    pub(in crate::raw) fn join(self, timeout: Duration) -> Option<Self> {
        if self.finished.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            return Some(self);
        }
        let _ = self.thread.join();
        None
    }
}

/// Renews `lease` until it ends or `stop` is sent.
///
/// A lease that cannot be renewed, such as a fixed one, needs this loop too. Its `check` notices
/// the deadline, and so wakes the threads that are waiting for the lease to end.
fn run(lease: &LeaseState, stop: &Arc<Signal>) {
    let mut failures = 0;
    let mut attempted_at = Instant::now();
    let mut restore_delay = RESTORE_DELAY;
    while lease.check().is_ok() {
        let exit = if lease.context.exit.has_begun() {
            // The watchdog shortens its own lease, between two renewals. If the exiting thread did
            // it, a renewal could undo its work:
            //
            // 1. The watchdog prepares a renewal for a full TTL.
            // 2. The exit begins, and its request reaches the server first.
            // 3. The renewal arrives, and makes the lease long again.
            shorten_if_exiting(lease);
            // The signal stays ready, so it would end every later sleep at once.
            None
        } else {
            Some(&*lease.context.exit.begun)
        };
        let delay = if failures == 0 {
            time_until_due(lease)
        } else {
            retry_delay(lease, failures, attempted_at)
        };
        let until = Instant::now() + delay.min(MAX_SLEEP);
        let signals: Vec<_> = exit.into_iter().chain([&**stop]).collect();
        // Only the owner ID of a Redlock holder has an attempt number.
        if lease.owner().attempt.is_some() {
            sleep_and_restore_votes(lease, &signals, mem::take(&mut restore_delay), until);
        } else {
            Signal::wait_for_any(&signals, until);
        }
        if stop.is_sent() {
            return;
        }
        if !is_renewal_due(lease) {
            continue;
        }
        attempted_at = Instant::now();
        match renew_and_emit(lease, stop, LeaseState::report_now) {
            Ok(()) => failures = 0,
            Err(error) if error.is_lost() || stop.is_sent() => return,
            Err(_) => failures += 1,
        }
    }
}

fn is_renewal_due(lease: &LeaseState) -> bool {
    is_renewable(lease) && time_until_due(lease).is_zero()
}

/// A lease is renewed after a third of its TTL. One that cannot be renewed is due at its deadline.
fn time_until_due(lease: &LeaseState) -> Duration {
    if is_renewable(lease) {
        let margin = lease.policy().ttl() * 2 / 3;
        lease.remaining().saturating_sub(margin)
    } else {
        lease.remaining()
    }
}

/// Whether a renewal would move the deadline. It would not if the lease is fixed, or if it already
/// lasts until its maximum hold time or the deadline of an exit.
fn is_renewable(lease: &LeaseState) -> bool {
    lease.reason_at_deadline() == LossReason::Expired
}

/// Renews `lease` for the watchdog or the starter, and emits the outcome as an event.
fn renew_and_emit(lease: &LeaseState, stop: &Arc<Signal>, report_loss: Report) -> Result<()> {
    let result = renew(lease, stop, report_loss);
    let event = match &result {
        Ok(()) => EventKind::Renewed,
        // A loss has an event of its own, and a renewal that was withdrawn has not failed.
        Err(error) if error.is_lost() || stop.is_sent() => return result,
        Err(error) => EventKind::RenewalFailed {
            error: error.clone(),
        },
    };
    if let Some(event) = lease.event(event) {
        // A logger that blocked this thread would let the lease expire.
        lease.context.telemetry.emit_deferred(event);
    }
    result
}

/// Sends one renewal, and moves the deadline if the server confirms it in time. Sending `stop`
/// withdraws a request that is still waiting for a connection.
pub(super) fn renew(lease: &LeaseState, stop: &Arc<Signal>, report_loss: Report) -> Result<()> {
    lease.check_with(report_loss)?;
    let backend = lease.backend()?;
    let (mut renew, extension) = lease.renewal(lease.policy().ttl());
    let timeout = renewal_timeout(lease.policy(), lease.remaining());
    // The request may have to wait for a connection before its own timeout starts.
    let give_up_at = Instant::now() + lease.remaining() * 3 / 4;
    let budget = backend.config.timeouts.budget_until(give_up_at, timeout);
    renew.withdrawn = Some(stop.clone());
    let ownership = backend
        .store
        .renew(&renew, budget, &budget)
        .inspect_err(|failure| {
            // A renewal that was withdrawn has not failed.
            if !stop.is_sent() {
                failure.record_in(&mut lease.renewal_failure.lock());
            }
        })?;
    lease.accept_renewal(ownership, extension, report_loss)?;
    *lease.renewal_failure.lock() = None;
    Ok(())
}

/// Returns a timeout that leaves room for several attempts before the lease expires.
fn renewal_timeout(policy: LeasePolicy, remaining: Duration) -> Duration {
    policy.max_round_trip().min(remaining / 4)
}

// Renewals that fail.

/// Returns how long to wait after `failures` renewals of `lease` have failed in a row, the last of
/// which began at `attempted_at`.
fn retry_delay(lease: &LeaseState, failures: u32, attempted_at: Instant) -> Duration {
    let delay = backoff(lease.policy().ttl(), failures, lease.remaining());
    if lease.backend().is_ok_and(|backend| backend.fails_over()) {
        // A failover with the servers' default settings ends only seconds before the lease does.
        return jitter(delay.min(PRIMARY_POLL_INTERVAL.saturating_sub(attempted_at.elapsed())));
    }
    jitter(delay)
}

/// Returns the delay after a failed renewal. It doubles from 1/60 to 1/6 of the TTL, and shrinks
/// again as the deadline approaches.
fn backoff(ttl: Duration, failures: u32, remaining: Duration) -> Duration {
    let min = (ttl / 60).max(Duration::from_millis(1));
    let doubled = min * (1 << (failures - 1).min(4));
    let max = (ttl / 6).min(remaining / 3);
    // `max` drops below `min` near the deadline, where `clamp` would panic.
    let delay = doubled.min(max).max(min);
    // The watchdog has to be awake at the deadline, in order to signal the loss.
    delay.min(remaining)
}

/// Shortens `delay` by up to a quarter.
///
/// The renewals on one socket fail together. If they retried together too, one that never gets a
/// reply could hold up the others every time.
fn jitter(delay: Duration) -> Duration {
    delay - random::up_to(delay / 4)
}

// A thread that cannot be spawned.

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

impl Pending {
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

// Missing Redlock votes.

/// Sleeps `until` then, or until one of `signals` is sent. Meanwhile, it runs a few *rounds*, in
/// which it asks the nodes that lack the holder's vote to restore it. A round sends nothing if
/// every node has the vote.
///
/// The first round follows after `delay`. Rounds thus run a moment after the acquire, and again
/// whenever the watchdog goes back to sleep. They also follow a failed renewal, which may have
/// failed for lack of these very votes.
///
/// One round is not enough, because it can collide with a waiter:
///
/// 1. The waiter polls, and gets the vote of the node that lacks the holder's.
/// 2. That node refuses to restore the holder's vote.
/// 3. The waiter misses its quorum, and gives the vote back a round trip later.
///
/// A poll tends to come at the same moment as the first round, so the others follow after random
/// pauses.
fn sleep_and_restore_votes(
    lease: &LeaseState,
    signals: &[&Signal],
    delay: Duration,
    until: Instant,
) {
    let now = Instant::now();
    // A fixed lease has no renewals to wake its watchdog, but needs its votes to be extended.
    let until = until.min(now + (lease.remaining() / 3).max(RESTORE_DELAY));
    let mut round_at = now + delay;
    for _ in 0..RESTORE_ROUNDS {
        if round_at.max(Instant::now()) >= until {
            break;
        }
        if Signal::wait_for_any(signals, round_at) {
            return;
        }
        // A vote that was restored after the lease has ended would keep others from a lock that
        // nobody holds.
        let remaining = lease.remaining();
        if let Ok(backend) = lease.check().and_then(|()| lease.backend()) {
            backend.restore_votes(&lease.request.keys, &lease.acquisition.holder, remaining);
        }
        round_at += random::up_to(MAX_RESTORE_PAUSE);
    }
    Signal::wait_for_any(signals, until);
}

// An exit.

/// Asks the server to end `lease` just after the deadline of the exit, if one has begun.
///
/// Only the thread that takes the lease's `Unfinished` sends a request, so there is at most one,
/// and none once a release has begun. The exit waits until that thread has dropped it.
pub(in crate::raw) fn shorten_if_exiting(lease: &LeaseState) {
    let Some(deadline) = lease.context.exit.deadline() else {
        return;
    };
    if let Some(_unfinished) = lease.take_unshortened()
        && let Ok(backend) = lease.backend()
    {
        // The server counts from the arrival of the request, so its lease outlasts `deadline`.
        let left = deadline.since(lease.context.clock.now());
        let shorten = Shorten {
            keys: lease.request.keys.clone(),
            owner: lease.owner(),
            ttl: (left + drift(left)).max(lease.mandatory_cooldown()),
        };
        // If this fails, the lease lasts for its TTL.
        let _ = backend.store.shorten(&shorten, backend.budget());
    }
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

    #[test]
    fn renewal_timeout_shrinks_as_the_deadline_approaches() {
        let policy = LeasePolicy::Renewed {
            ttl: Duration::from_mins(1),
            max_hold: None,
        };
        let timeout = |remaining| renewal_timeout(policy, Duration::from_secs(remaining)).as_secs();
        assert_eq!([60, 40, 20, 4].map(timeout), [10, 10, 5, 1]);
    }

    #[test]
    fn backoff_grows_but_leaves_time_for_another_attempt() {
        let minute = Duration::from_mins(1);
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
