//! The background worker, which retries releases and rollbacks until they are confirmed.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use parking_lot::Mutex;

use super::config::{Budget, NodeConfig, Timeouts};
use super::failure::Failure;
use crate::protocol::{Keys, Owner, Ownership, Release, Rollback};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How often the worker checks whether a watchdog has exited.
const JOIN_INTERVAL: Duration = Duration::from_millis(10);
/// The thread exits after this long without work.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// An acquire may arrive after its rollback, so the rollback is repeated after this delay.
const REPEAT_DELAY: Duration = Duration::from_secs(1);
/// How long a job is retried if the client has no `max_ttl`.
const DEFAULT_JOB_LIFETIME: Duration = Duration::from_secs(600);
/// Further jobs are dropped, and their leases expire.
const MAX_JOBS: usize = 16_384;

/// A command that frees a lock.
#[derive(Clone, Debug)]
pub(crate) enum Cleanup {
    Release(Release),
    Rollback(Rollback),
}

impl Cleanup {
    pub(super) fn keys(&self) -> &Keys {
        let (Self::Release(Release { keys, .. }) | Self::Rollback(Rollback { keys, .. })) = self;
        keys
    }

    pub(super) fn owner(&self) -> Owner {
        let (Self::Release(Release { owner, .. }) | Self::Rollback(Rollback { owner, .. })) = self;
        *owner
    }
}

/// Where a worker sends its commands: a whole backend, or one Redlock node.
pub(crate) trait CleanupTarget: Send + Sync + 'static {
    /// Returns the address of the node that serves `keys`, without any I/O.
    fn node_address(&self, keys: &Keys) -> Arc<str>;

    fn clean_up(&self, cleanup: &Cleanup, budget: Budget) -> Result<Ownership, Failure>;
}

#[derive(Debug)]
pub(crate) struct BackgroundWorker<T> {
    target: Arc<T>,
    timeouts: Timeouts,
    job_lifetime: Duration,
    sender: Sender<Job>,
    receiver: Receiver<Job>,
    is_running: Arc<Mutex<bool>>,
    /// Cloned by every pending job.
    pending: Arc<()>,
}

struct Job {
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
        let (sender, receiver) = unbounded();
        Self {
            target,
            timeouts: config.timeouts,
            job_lifetime: config.max_ttl.unwrap_or(DEFAULT_JOB_LIFETIME),
            sender,
            receiver,
            is_running: Arc::default(),
            pending: Arc::default(),
        }
    }

    pub(crate) fn has_pending(&self) -> bool {
        Arc::strong_count(&self.pending) > 1
    }

    /// Joins `watchdog`, if there is one, and then sends `cleanup` until it is confirmed.
    pub(crate) fn submit(&self, cleanup: Cleanup, watchdog: Option<JoinHandle<()>>) {
        if Arc::strong_count(&self.pending) <= MAX_JOBS {
            let now = Instant::now();
            let _ = self.sender.send(Job {
                cleanup,
                watchdog,
                due: now,
                expires_at: now + self.job_lifetime,
                is_repeat: false,
                _pending: self.pending.clone(),
            });
        }
        let mut is_running = self.is_running.lock();
        if !*is_running {
            let (target, timeouts) = (self.target.clone(), self.timeouts);
            let (receiver, flag) = (self.receiver.clone(), self.is_running.clone());
            // Keeps the channel connected, so that pending jobs finish after the client is dropped.
            let sender = self.sender.clone();
            // If the spawn fails, the next submission tries again.
            *is_running = thread::Builder::new()
                .name("leasehold-clean".into())
                .spawn(move || {
                    run(&*target, timeouts, &receiver, &flag);
                    drop(sender);
                })
                .is_ok();
        }
    }
}

fn run(
    target: &impl CleanupTarget,
    timeouts: Timeouts,
    submitted: &Receiver<Job>,
    is_running: &Mutex<bool>,
) {
    let mut jobs: Vec<Job> = Vec::new();
    loop {
        let next_due = jobs.iter().map(|job| job.due).min();
        jobs.extend(
            submitted.recv_deadline(next_due.unwrap_or_else(|| Instant::now() + IDLE_TIMEOUT)),
        );
        jobs.extend(submitted.try_iter());
        if jobs.is_empty() {
            let mut is_running = is_running.lock();
            *is_running = !submitted.is_empty();
            if !*is_running {
                return;
            }
        }

        let now = Instant::now();
        let mut failed_nodes = Vec::new();
        jobs.retain_mut(|job| job.due > now || job.attempt(target, timeouts, &mut failed_nodes));
        if !failed_nodes.is_empty() {
            thread::sleep(RETRY_DELAY);
            // A job that keeps failing must not starve the others.
            jobs.sort_by_key(|job| job.due);
        }
    }
}

impl Job {
    /// Returns whether the job needs another attempt. Skips nodes that failed in this round.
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
            self.due = Instant::now() + JOIN_INTERVAL;
        } else if !failed_nodes.contains(&node) {
            match target.clean_up(&self.cleanup, timeouts.budget_with_io(REQUEST_TIMEOUT)) {
                // The lock was there, so its acquire is no longer in flight.
                Ok(Ownership::Held) if matches!(self.cleanup, Cleanup::Release(_)) => return false,
                Err(failure) if failure.is_transient() => {
                    failed_nodes.push(node);
                    self.due = Instant::now() + RETRY_DELAY;
                }
                _ => {
                    self.due = Instant::now() + REPEAT_DELAY;
                    return !std::mem::replace(&mut self.is_repeat, true);
                }
            }
        }
        Instant::now() < self.expires_at
    }
}
