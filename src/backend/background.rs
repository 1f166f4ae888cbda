//! The background worker, which retries releases and rollbacks until they are confirmed.
//!
//! A *cleanup* is a release, or the rollback of an acquire. If it never reaches the server, the
//! lock stays unavailable until its lease expires. A caller cannot wait out an outage, so it
//! submits the cleanup here and returns. The table in `follow_up.rs` says when that happens, and
//! what the worker does after each attempt. It also resends the `unsettled` cleanups that a failover
//! has undone.
//!
//! One thread serves all cleanups, and exits when it is idle. Each cleanup passes these states:
//!
//! | State | Fields of [`Pending`] | Ends when |
//! |---|---|---|
//! | Blocked | `watchdog` is set | That thread has finished |
//! | Due | `due` has passed | An attempt is confirmed, or fails for good |
//! | Awaiting its repetition | `unanswered` is unset, and `due` is in the future | `due` passes. It is then due again, but is not repeated a second time |
//!
//! In any state, a cleanup is dropped at the end of the first round after `expires_at`, and its
//! lease is left to expire. `Client::flush` waits until every cleanup is finished or dropped.
//!
//! The thread outlives its client if it has to. A program can drop any number of clients during an
//! outage, so their retries back off.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::follow_up::{FollowUp, Hazard, Origin, follow_up};
use super::unsettled::Unsettled;
use crate::protocol::{Cleanup, Keys, Ownership};
use crate::timing::{MAX_IDLE, RECOVERY_DELAY, RETRY_DELAY};
use crate::transport::{Budget, Bundle, Failure, PendingReply, Timeouts};
use crate::util::counter::{Counted, Counter, wait_until};
use crate::util::worker::{Inbox, Worker};

/// One unresponsive node delays the cleanups on all others by this much.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the unsettled cleanups are reviewed, and how long each is left to settle by itself.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
/// How long a cleanup is retried if the client has no `max_ttl`.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(600);
/// The longest pause between the retries of a client that has been dropped.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Further cleanups are dropped, and their leases expire.
const MAX_PENDING: usize = 16_384;
/// The most cleanups in one bundle, which the server should finish within [`REQUEST_TIMEOUT`].
const MAX_BUNDLE: usize = 256;

/// Where a worker sends its commands: a whole deployment, or one Redlock node.
pub(crate) trait CleanupTarget: Send + Sync + 'static {
    /// Returns the address of the node that serves `keys`, without any I/O.
    fn node_address(&self, keys: &Keys) -> Arc<str>;

    /// Begins a release or a rollback. A whole deployment reports `Held` for a rollback, whether or
    /// not that finds the lock.
    fn begin_cleanup(
        &self,
        cleanup: &Cleanup,
        budget: Budget,
        bundle: &mut Bundle,
    ) -> PendingReply<'_, Ownership>;

    /// Sends one cleanup, and waits for the result.
    fn clean_up(&self, cleanup: &Cleanup, budget: Budget) -> Result<Ownership, Failure> {
        let mut replies = Bundle::begin_all([cleanup], |cleanup, bundle| {
            self.begin_cleanup(cleanup, budget, bundle)
        });
        replies.remove(0)(budget)
    }

    /// Returns what could undo `cleanup` after the worker has had it confirmed.
    fn deferred_hazard(&self, cleanup: &Cleanup) -> Hazard;
}

/// The thread has a reference to this, because it outlives the client if it has to.
pub(crate) struct BackgroundWorker {
    target: Arc<dyn CleanupTarget>,
    timeouts: Timeouts,
    lifetime: Duration,
    /// When the client was dropped.
    orphaned_at: OnceLock<Instant>,
    worker: Worker<Pending>,
    unsettled: Arc<Unsettled>,
    /// Includes the cleanups that are in the channel, in a request, or awaiting their repetition.
    pending: Counter,
    /// Like `pending`, but without the repetitions.
    unanswered: Counter,
    /// Whether a release has been left to the worker, or resent by it, since the last wait for that.
    pub(crate) has_retries: AtomicBool,
}

struct Pending {
    cleanup: Cleanup,
    /// The thread that renews the lease, if the guard could not join it in time.
    ///
    /// The rest of the crate assumes that a lease sends nothing after its release. On Redlock, for
    /// example, a watchdog that is still running could ask a node to restore a vote that the
    /// release has just removed.
    watchdog: Option<JoinHandle<()>>,
    /// The earliest time for the next attempt.
    due: Instant,
    /// When to give up, so that a server that never returns does not keep the thread alive.
    expires_at: Instant,
    /// `None` once the server has answered, so that only the repetition is left.
    unanswered: Option<Counted>,
    _pending: Counted,
}

impl BackgroundWorker {
    pub(super) fn new(
        target: Arc<dyn CleanupTarget>,
        unsettled: Arc<Unsettled>,
        timeouts: Timeouts,
        max_ttl: Option<Duration>,
    ) -> Arc<Self> {
        Arc::new(Self {
            target,
            timeouts,
            lifetime: max_ttl.unwrap_or(DEFAULT_LIFETIME),
            orphaned_at: OnceLock::new(),
            worker: Worker::new("leasehold-clean"),
            unsettled,
            pending: Counter::default(),
            unanswered: Counter::default(),
            has_retries: AtomicBool::new(false),
        })
    }

    /// Makes the retries back off from now on, because the client has been dropped.
    pub(crate) fn back_off(&self) {
        self.orphaned_at.get_or_init(Instant::now);
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.pending.get() > 0
    }

    /// Blocks until the servers have answered every cleanup, though not its repetition. Returns
    /// `false` if `timeout` elapses first.
    pub(crate) fn await_answers(self: &Arc<Self>, timeout: Duration) -> bool {
        let now = Instant::now();
        wait_until(timeout, || self.settle(now) && self.unanswered.get() == 0)
    }

    /// Finds out about the unsettled cleanups up to `until`, and returns whether none of them is left.
    /// Later ones do not count, because a busy client always has some.
    pub(crate) fn settle(self: &Arc<Self>, until: Instant) -> bool {
        if self.unsettled.is_empty() {
            return true;
        }
        // An earlier spawn may have failed.
        if self.has_pending() {
            self.start();
        }
        self.unsettled.review(until, |cleanup| {
            self.submit(cleanup, None);
            self.has_retries.store(true, SeqCst);
        })
    }

    /// Has the worker look after the unsettled cleanups. Whoever has sent a cleanup calls this.
    pub(crate) fn watch(self: &Arc<Self>) {
        if !self.unsettled.is_empty() {
            self.start();
        }
    }

    /// Hands `cleanup` to the worker, which sends it once `watchdog` has finished.
    pub(crate) fn submit(self: &Arc<Self>, mut cleanup: Cleanup, watchdog: Option<JoinHandle<()>>) {
        // The server may be receiving our requests although its replies are lost. This flag makes a
        // release independent of any reply, as a rollback always is: it carries its whole script,
        // and skips the `PING` that checks an idle connection.
        if let Cleanup::Release(release) = &mut cleanup {
            release.is_deferred = true;
            release.is_last = false;
        }
        if let Some(counted) = self.pending.try_add(MAX_PENDING) {
            let now = Instant::now();
            let _ = self.worker.sender().send(Pending {
                cleanup,
                watchdog,
                due: now,
                expires_at: now + self.lifetime,
                unanswered: Some(self.unanswered.add()),
                _pending: counted,
            });
        }
        self.start();
    }

    /// This has to follow whatever gives the thread work. Otherwise, an idle thread could exit in
    /// between, and the cleanup would wait for the next submission, as it does if the spawn fails.
    fn start(self: &Arc<Self>) {
        let this = self.clone();
        let _ = self.worker.start(move |inbox| this.run(&inbox));
    }

    fn run(self: &Arc<Self>, inbox: &Inbox<Pending>) {
        let submitted = &inbox.messages;
        let mut cleanups: Vec<Pending> = Vec::new();
        loop {
            let pause = if self.unsettled.is_empty() {
                MAX_IDLE
            } else {
                REVIEW_INTERVAL
            };
            let due = cleanups.iter().map(|cleanup| cleanup.due);
            let wake_at = due.fold(Instant::now() + pause, Ord::min);
            cleanups.extend(submitted.recv_deadline(wake_at).ok());
            self.settle(Instant::now() - REVIEW_INTERVAL);
            cleanups.extend(submitted.try_iter());
            let is_idle = || self.unsettled.is_empty() && submitted.is_empty();
            if cleanups.is_empty() && inbox.exit_if(is_idle) {
                return;
            }

            // A failure that has to be retried ends the round for its node. With the cleanups
            // grouped by node, a dead primary of a cluster costs the others only one timeout per
            // round, however many cleanups are waiting for it.
            let now = Instant::now();
            let mut by_node = BTreeMap::<_, VecDeque<_>>::new();
            for pending in cleanups.extract_if(.., |pending| pending.is_ready(now)) {
                let node = self.target.node_address(pending.cleanup.keys());
                by_node.entry(node).or_default().push_back(pending);
            }
            for due in by_node.into_values() {
                cleanups.extend(self.send_all(due));
            }
            cleanups.retain(|pending| now < pending.expires_at);
        }
    }

    /// Sends the cleanups that are `due` on one node, and returns those that must be sent again.
    ///
    /// One cleanup goes first, which shows that the node works. The others follow in bundles.
    fn send_all(&self, mut due: VecDeque<Pending>) -> Vec<Pending> {
        let mut later = Vec::new();
        let mut depth = 1;
        'round: while !due.is_empty() {
            let budget = self.timeouts.budget_within(REQUEST_TIMEOUT);
            let replies = Bundle::begin_all(due.iter().take(depth), |pending, bundle| {
                self.target.begin_cleanup(&pending.cleanup, budget, bundle)
            });
            for reply in replies {
                let pending = due.pop_front().expect("each reply has its cleanup");
                let result = reply(budget);
                let hazard = self.target.deferred_hazard(&pending.cleanup);
                match follow_up(Origin::Unattended, &result, hazard) {
                    FollowUp::Done => {}
                    FollowUp::Repeat(delay) => later.extend(pending.repeat_once(delay)),
                    FollowUp::Retry => {
                        // The others would probably fail too, so they wait for the next round. This
                        // one goes last, because the fault may be its own, as in a slot that is
                        // being migrated. If it always went first, the others would never be sent.
                        due.push_back(pending);
                        if let Some(orphaned_at) = self.orphaned_at.get() {
                            let retry_at = Instant::now() + backoff(orphaned_at.elapsed());
                            due.iter_mut().for_each(|pending| pending.due = retry_at);
                        }
                        thread::sleep(retry_delay(&result));
                        break 'round;
                    }
                }
                depth = if result.is_ok() { MAX_BUNDLE } else { 1 };
            }
        }
        later.extend(due);
        later
    }
}

/// Returns how long to pause after an attempt that has to be retried.
fn retry_delay(result: &Result<Ownership, Failure>) -> Duration {
    match result {
        // A node that turns connections away replies at once, so we would dial it ten times a
        // second. The longer pause delays other nodes no more than an unresponsive one does.
        Err(failure) if failure.is_turned_away => RECOVERY_DELAY,
        _ => RETRY_DELAY,
    }
}

/// Returns the shortest pause between the retries of a client that was dropped `age` ago.
///
/// It grows with the outage, so a lock stays unavailable for at most an eighth longer than that.
fn backoff(age: Duration) -> Duration {
    (age / 8).min(MAX_BACKOFF)
}

impl Pending {
    /// Whether the cleanup can be sent now. Joins the watchdog if that has finished.
    fn is_ready(&mut self, now: Instant) -> bool {
        if let Some(watchdog) = &self.watchdog
            && !watchdog.is_finished()
        {
            self.due = now + RETRY_DELAY;
            return false;
        }
        if let Some(thread) = self.watchdog.take() {
            let _ = thread.join();
        }
        self.due <= now
    }

    /// Returns the cleanup, due after `delay`, unless its last attempt was already the repetition.
    fn repeat_once(self, delay: Duration) -> Option<Self> {
        let is_repetition = self.unanswered.is_none();
        if is_repetition {
            return None;
        }
        let due = Instant::now() + delay;
        Some(Self {
            due,
            // The repetition is attempted even if the first one came at the last moment.
            expires_at: self.expires_at.max(due + REQUEST_TIMEOUT),
            unanswered: None,
            ..self
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_client_retries_about_a_hundred_times() {
        let mut age = Duration::ZERO;
        let mut attempts = 0;
        while age < DEFAULT_LIFETIME {
            age += backoff(age).max(RETRY_DELAY);
            attempts += 1;
        }
        assert!((90..=110).contains(&attempts), "{attempts}");
    }
}
