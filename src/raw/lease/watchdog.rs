//! The watchdog: a dedicated thread that renews one lease and then exits.
//!
//! The `starter` decides when to spawn it.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};

use super::restore::Restorer;
use super::shorten::shorten_if_exiting;
use super::state::{LeaseState, Report};
use crate::error::{Error, LossReason, Result};
use crate::options::LeasePolicy;
use crate::protocol::Renew;
use crate::telemetry::EventKind;
use crate::timing::PRIMARY_POLL_INTERVAL;
use crate::util::random;
use crate::util::signal::Signal;

/// Timers stop while the machine is suspended but leases do not, so sleeps are capped.
const MAX_SLEEP: Duration = Duration::from_secs(10);

pub(crate) struct Watchdog {
    /// Wakes the thread, and withdraws a renewal that is still waiting for a connection.
    pub(super) stop: Arc<Signal>,
    pub(crate) thread: JoinHandle<()>,
    /// Disconnects when the thread finishes, which allows a join with a timeout.
    finished: Receiver<!>,
}

impl Watchdog {
    /// `on_exit` is the last thing that the thread does.
    pub(super) fn spawn(
        lease: Arc<LeaseState>,
        on_exit: impl FnOnce() + Send + 'static,
    ) -> Result<Self> {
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
                on_exit();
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
    pub(crate) fn join(self, timeout: Duration) -> Option<Self> {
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
    let mut restorer = Restorer::new(lease);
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
        sleep(delay.min(MAX_SLEEP), stop, exit, restorer.as_mut());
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

/// Waits for up to `delay`, or until `stop` or `exit` is sent. Restores missing Redlock votes
/// meanwhile, and returns early if it is time to plan more rounds of that.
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

/// Whether a renewal would move the deadline. It would not if the lease is fixed, or if it already
/// lasts until its maximum hold time or the deadline of an exit.
fn is_renewable(lease: &LeaseState) -> bool {
    lease.reason_at_deadline() == LossReason::Expired
}

pub(super) fn is_renewal_due(lease: &LeaseState) -> bool {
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

/// Renews `lease` for the watchdog or the starter, and emits the outcome as an event.
pub(super) fn renew_and_emit(
    lease: &LeaseState,
    stop: &Arc<Signal>,
    report_loss: Report,
) -> Result<()> {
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
    let (renew, extension) = lease.renewal(lease.policy().ttl());
    let timeout = renewal_timeout(lease.policy(), lease.remaining());
    // The request may have to wait for a connection before its own timeout starts.
    let give_up_at = Instant::now() + lease.remaining() * 3 / 4;
    let budget = backend.config.timeouts.budget_until(give_up_at, timeout);
    let renew = Renew {
        withdrawn: Some(stop.clone()),
        ..renew
    };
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

/// Returns how long to wait after `failures` renewals of `lease` have failed in a row, the last of
/// which began at `attempted_at`.
pub(super) fn retry_delay(lease: &LeaseState, failures: u32, attempted_at: Instant) -> Duration {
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
