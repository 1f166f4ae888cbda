//! The background worker, which retries releases and rollbacks until they are confirmed.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::budget::{Budget, Timeouts};
use super::config::NodeConfig;
use super::failure::Failure;
use crate::protocol::{Cleanup, Keys};
use crate::timing::{MAX_IDLE, RECOVERY_DELAY, RETRY_DELAY, ROLLBACK_REPEAT_DELAY};
use crate::worker::{Inbox, Worker};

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

    fn send_cleanup(&self, cleanup: &Cleanup, budget: Budget) -> Result<Progress, Failure>;
}

/// What a confirmed cleanup has achieved.
pub(crate) enum Progress {
    Done,
    /// The acquire may still arrive.
    NeedsRepeat,
}

pub(crate) struct BackgroundWorker<T> {
    target: Arc<T>,
    timeouts: Timeouts,
    lifetime: Duration,
    worker: Worker<Pending>,
    /// Cloned by every pending cleanup.
    pending: Arc<()>,
}

struct Pending {
    cleanup: Cleanup,
    /// Must be joined before the command is sent.
    watchdog: Option<JoinHandle<()>>,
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

    /// Joins `watchdog`, if there is one, and then sends `cleanup` until it is confirmed.
    pub(crate) fn submit(&self, mut cleanup: Cleanup, watchdog: Option<JoinHandle<()>>) {
        if let Cleanup::Release(release) = &mut cleanup {
            release.is_deferred = true;
        }
        if Arc::strong_count(&self.pending) <= MAX_PENDING {
            let now = Instant::now();
            let _ = self.worker.sender().send(Pending {
                cleanup,
                watchdog,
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
        let mut failed_nodes = Vec::new();
        cleanups.retain_mut(|cleanup| {
            cleanup.due > now || cleanup.attempt(target, timeouts, &mut failed_nodes)
        });
        if !failed_nodes.is_empty() {
            thread::sleep(RETRY_DELAY);
            // A cleanup that keeps failing must not starve the others.
            cleanups.sort_by_key(|cleanup| cleanup.due);
        }
    }
}

impl Pending {
    /// Returns whether the cleanup needs another attempt. Skips nodes that failed in this round.
    fn attempt(
        &mut self,
        target: &impl CleanupTarget,
        timeouts: Timeouts,
        failed_nodes: &mut Vec<Arc<str>>,
    ) -> bool {
        if let Some(watchdog) = self.watchdog.take_if(|thread| thread.is_finished()) {
            let _ = watchdog.join();
        }
        let node = target.node_address(self.cleanup.keys());
        if self.watchdog.is_some() {
            self.due = Instant::now() + RETRY_DELAY;
        } else if !failed_nodes.contains(&node) {
            match target.send_cleanup(&self.cleanup, timeouts.budget_within(REQUEST_TIMEOUT)) {
                Ok(Progress::Done) => return false,
                // A node that demands a password turns away every cleanup, so do not dial for each.
                Err(failure) if failure.is_transient() || failure.is_turned_away => {
                    if failure.is_turned_away {
                        // This delays other nodes no more than an unresponsive one does.
                        thread::sleep(RECOVERY_DELAY);
                    }
                    failed_nodes.push(node);
                    self.due = Instant::now() + RETRY_DELAY;
                }
                _ => {
                    self.due = Instant::now() + ROLLBACK_REPEAT_DELAY;
                    return !std::mem::replace(&mut self.is_repeat, true);
                }
            }
        }
        Instant::now() < self.expires_at
    }
}
