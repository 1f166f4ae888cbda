//! The background worker, which retries releases and rollbacks until they are confirmed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::budget::{Budget, Timeouts};
use super::config::NodeConfig;
use super::failure::Failure;
use super::in_flight::InFlight;
use super::node::MAX_PIPELINE;
use crate::protocol::{Cleanup, Keys};
use crate::timing::{MAX_IDLE, RECOVERY_DELAY, RETRY_DELAY, ROLLBACK_REPEAT_DELAY};
use crate::util::worker::{Inbox, Worker};

/// One unresponsive node delays the cleanups on all others by this much.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a cleanup is retried if the client has no `max_ttl`.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(600);
/// Further cleanups are dropped, and their leases expire.
const MAX_PENDING: usize = 16_384;

/// Where a worker sends its commands: a whole backend, or one Redlock node.
pub(crate) trait CleanupTarget: Send + Sync + 'static {
    /// Returns the address of the node that serves `keys`, without any I/O.
    fn node_address(&self, keys: &Keys) -> Arc<str>;

    fn send_cleanup(&self, cleanup: &Cleanup, budget: Budget) -> Result<(), Failure>;

    /// Pipelines `cleanups` to a node that has just confirmed one. Returns how many succeeded before
    /// the first failure.
    fn pipeline_cleanups(&self, cleanups: &[&Cleanup], budget: Budget) -> usize;

    /// Returns when to send `cleanup` a second time, unless one confirmation settles it.
    fn repeat_after(&self, cleanup: &Cleanup) -> Option<Duration>;
}

pub(crate) struct BackgroundWorker<T> {
    target: Arc<T>,
    timeouts: Timeouts,
    lifetime: Duration,
    worker: Worker<Pending>,
    /// Cloned by every pending cleanup.
    pending: Arc<()>,
}

/// Something that has to finish before a cleanup is sent, because it could undo that cleanup.
pub(crate) enum Prerequisite {
    /// A watchdog that is still in a renewal.
    Watchdog(JoinHandle<()>),
    /// A request that may grant the lock, and whose caller has stopped waiting for it.
    ///
    /// Its pipeline stays open for the other callers, so a rollback could overtake it:
    ///
    /// 1. The rollback and its repetition arrive on other connections, and find nothing to remove.
    /// 2. The pipeline arrives, and the server grants the lock.
    ///
    /// Nobody would release that lock, although `flush` has succeeded.
    Request(InFlight),
}

impl Prerequisite {
    fn is_finished(&self) -> bool {
        match self {
            Self::Watchdog(thread) => thread.is_finished(),
            Self::Request(request) => request.is_finished(),
        }
    }
}

struct Pending {
    cleanup: Cleanup,
    prerequisite: Option<Prerequisite>,
    due: Instant,
    expires_at: Instant,
    is_repeat: bool,
    _pending: Arc<()>,
}

impl<T: CleanupTarget> BackgroundWorker<T> {
    pub(crate) fn new(target: Arc<T>, config: &NodeConfig) -> Self {
        Self {
            target,
            timeouts: config.timeouts,
            lifetime: config.max_ttl.unwrap_or(DEFAULT_LIFETIME),
            worker: Worker::new("leasehold-clean"),
            pending: Arc::default(),
        }
    }

    pub(crate) fn has_pending(&self) -> bool {
        Arc::strong_count(&self.pending) > 1
    }

    /// Waits for `prerequisite`, if there is one, and then sends `cleanup` until it is confirmed.
    pub(crate) fn submit(&self, mut cleanup: Cleanup, prerequisite: Option<Prerequisite>) {
        if let Cleanup::Release(release) = &mut cleanup {
            release.is_deferred = true;
        }
        if Arc::strong_count(&self.pending) <= MAX_PENDING {
            let now = Instant::now();
            let _ = self.worker.sender().send(Pending {
                cleanup,
                prerequisite,
                due: now,
                expires_at: now + self.lifetime,
                is_repeat: false,
                _pending: self.pending.clone(),
            });
        }
        let (target, timeouts) = (self.target.clone(), self.timeouts);
        // Keeps the queue connected, so that cleanups finish after the client is dropped.
        let sender = self.worker.sender().clone();
        // If the spawn fails, the next submission tries again.
        let _ = self.worker.start(move |inbox| {
            run(&*target, timeouts, &inbox);
            drop(sender);
        });
    }
}

fn run(target: &impl CleanupTarget, timeouts: Timeouts, inbox: &Inbox<Pending>) {
    let submitted = &inbox.messages;
    let mut cleanups: Vec<Pending> = Vec::new();
    loop {
        let next_due = cleanups.iter().map(|cleanup| cleanup.due).min();
        cleanups
            .extend(submitted.recv_deadline(next_due.unwrap_or_else(|| Instant::now() + MAX_IDLE)));
        cleanups.extend(submitted.try_iter());
        if cleanups.is_empty() && inbox.exit_if(|| submitted.is_empty()) {
            return;
        }

        let now = Instant::now();
        let mut by_node = BTreeMap::<_, VecDeque<_>>::new();
        for pending in cleanups.extract_if(.., |pending| pending.is_ready(now)) {
            let node = target.node_address(pending.cleanup.keys());
            by_node.entry(node).or_default().push_back(pending);
        }
        for due in by_node.into_values() {
            cleanups.extend(send_all(target, timeouts, due));
        }
        cleanups.retain(|pending| now < pending.expires_at);
    }
}

/// Sends the cleanups that are `due` on one node, and returns those that must be sent again.
///
/// One cleanup goes first, which locates the node and shows that it works. Others then follow in a
/// pipeline. If one of those fails, for example because of a redirect, it is the next to go first.
fn send_all(
    target: &impl CleanupTarget,
    timeouts: Timeouts,
    mut due: VecDeque<Pending>,
) -> Vec<Pending> {
    let budget = || timeouts.budget_within(REQUEST_TIMEOUT);
    let mut later = Vec::new();
    while let Some(first) = due.pop_front() {
        match target.send_cleanup(&first.cleanup, budget()) {
            Ok(()) => {
                later.extend(first.confirm(target));
                if due.is_empty() {
                    break;
                }
                let batch = due.iter().take(MAX_PIPELINE).map(|next| &next.cleanup);
                let confirmed = target.pipeline_cleanups(&Vec::from_iter(batch), budget());
                later.extend(
                    due.drain(..confirmed)
                        .filter_map(|next| next.confirm(target)),
                );
            }
            Err(failure) if failure.is_transient() || failure.is_turned_away => {
                // A node that turns one cleanup away does so with all, so do not dial for each. The
                // pause delays other nodes no more than an unresponsive one does.
                thread::sleep(if failure.is_turned_away {
                    RECOVERY_DELAY
                } else {
                    RETRY_DELAY
                });
                // A cleanup that keeps failing must not starve the others.
                due.push_back(first);
                break;
            }
            Err(_) => later.extend(first.repeat_once(ROLLBACK_REPEAT_DELAY)),
        }
    }
    later.extend(due);
    later
}

impl Pending {
    /// Whether the cleanup can be sent now. Joins the watchdog if that has finished.
    fn is_ready(&mut self, now: Instant) -> bool {
        if let Some(prerequisite) = &self.prerequisite
            && !prerequisite.is_finished()
        {
            self.due = now + RETRY_DELAY;
            return false;
        }
        if let Some(Prerequisite::Watchdog(thread)) = self.prerequisite.take() {
            let _ = thread.join();
        }
        self.due <= now
    }

    /// Returns the cleanup if it must be repeated although it has succeeded.
    fn confirm(self, target: &impl CleanupTarget) -> Option<Self> {
        let delay = target.repeat_after(&self.cleanup)?;
        self.repeat_once(delay)
    }

    fn repeat_once(self, delay: Duration) -> Option<Self> {
        let due = Instant::now() + delay;
        (!self.is_repeat).then(|| Self {
            due,
            // The repetition is attempted even if the first one came at the last moment.
            expires_at: self.expires_at.max(due + REQUEST_TIMEOUT),
            is_repeat: true,
            ..self
        })
    }
}
