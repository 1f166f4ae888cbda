//! One Redlock node and its long-lived worker threads.
//!
//! Each lock is assigned to one worker, so its requests reach the node in order even when the
//! caller has moved on with the votes of other nodes. Renewals use the node's batches instead.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use crossbeam_channel::{Receiver, Select};
use parking_lot::Mutex;

use crate::backend::background::{BackgroundWorker, Cleanup, CleanupTarget, Progress};
use crate::backend::budget::Budget;
use crate::backend::config::NodeConfig;
use crate::backend::failure::{Failure, Limit};
use crate::backend::node::Node;
use crate::error::Delivery;
use crate::protocol::{Acquire, AcquireReply, Claim, Command, Keys, Owner, Ownership, Rollback};
use crate::worker::{Inbox, Worker};

/// Requests beyond this backlog fail immediately.
const MAX_BACKLOG: usize = 1024;

/// Receives a node's reply.
pub(super) trait Report<R>: FnOnce(Result<R, Failure>) + Send + 'static {}

impl<R, F: FnOnce(Result<R, Failure>) + Send + 'static> Report<R> for F {}

/// A request. It is called with an error if no worker accepted it.
type Task = Box<dyn FnOnce(Result<(), Failure>) + Send>;

/// What the acquires of one owner ID may have left on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnerState {
    /// The reply is outstanding.
    Expected,
    /// The request is queued behind others, so the node may be slow.
    Backlogged,
    /// The node has nothing to clean up.
    Refused,
    /// The owner ID is in the node's queue, or the lock is reserved for it.
    Queued,
    Granted,
    /// A request failed, but the node may have applied it or may still do so.
    Indeterminate {
        /// Whether no earlier request can have left a lease or a reservation.
        is_first: bool,
    },
}

impl OwnerState {
    /// Returns the state after a reply. A waiter may ask many times with one owner ID.
    fn after<R>(self, result: &Result<AcquireReply<R>, Failure>, may_queue: bool) -> Self {
        match (self, result) {
            (Self::Indeterminate { .. }, _) => self,
            (_, Err(failure)) if failure.delivery == Delivery::MaybeApplied => {
                Self::Indeterminate {
                    is_first: !matches!(self, Self::Queued | Self::Granted),
                }
            }
            (_, Ok(AcquireReply::Granted(_))) => Self::Granted,
            (_, Ok(_)) if may_queue => Self::Queued,
            (Self::Queued | Self::Granted, _) => self,
            _ => Self::Refused,
        }
    }
}

pub(super) struct Voter {
    pub(super) node: Arc<Node>,
    /// Cloned by every pending task.
    background: Arc<BackgroundWorker<Node>>,
    workers: Vec<Worker<Task>>,
    /// The owner IDs that still need a release or a rollback.
    owners: Arc<Mutex<HashMap<Owner, OwnerState>>>,
}

impl Voter {
    pub(super) fn new(node: Node, config: &NodeConfig) -> Self {
        let node = Arc::new(node);
        Self {
            background: Arc::new(BackgroundWorker::new(node.clone(), config)),
            node,
            workers: (0..config.pool_size)
                .map(|_| Worker::new("leasehold-vote").with_capacity(MAX_BACKLOG))
                .collect(),
            owners: Arc::default(),
        }
    }

    pub(super) fn has_pending(&self) -> bool {
        Arc::strong_count(&self.background) > 1 || self.background.has_pending()
    }

    /// Asks for this node's vote. Whatever the result, [`clean_up`](Self::clean_up) must follow.
    pub(super) fn acquire<C: Claim>(
        &self,
        acquire: &Acquire<C>,
        budget: Budget,
        report: impl Report<AcquireReply<C::Reply>>,
    ) {
        let worker = self.worker(&acquire.keys);
        let pending = if worker.sender().is_empty() {
            OwnerState::Expected
        } else {
            OwnerState::Backlogged
        };
        let (owners, owner) = (self.owners.clone(), acquire.owner);
        let (background, keys) = (self.background.clone(), acquire.keys.clone());
        let may_queue = acquire.channel.is_some();
        // An earlier refusal says nothing about this request.
        if let state @ OwnerState::Refused = owners.lock().entry(owner).or_insert(pending) {
            *state = pending;
        }
        // A poll would overtake the requests of this lock's worker.
        let acquire = Acquire {
            is_poll: false,
            ..acquire.clone()
        };
        let earlier = owners.clone();
        let request = move |node: &Node| {
            // Cleanup can account for only one request that may still arrive.
            if matches!(
                earlier.lock().get(&owner),
                Some(OwnerState::Indeterminate { .. })
            ) {
                return Err(Failure::timed_out(&node.address(), Delivery::NotApplied));
            }
            node.execute(&acquire, budget)
        };
        self.run(worker, budget, request, move |result| {
            if let Some(state) = owners.lock().get_mut(&owner) {
                *state = state.after(&result, may_queue);
            } else if pending.after(&result, may_queue) != OwnerState::Refused {
                // The cleanup did not fit into the backlog, so it may have overtaken this request.
                // No holder counts on this vote, because an owner ID ends with its cleanup.
                background.submit(Cleanup::Rollback(Rollback { keys, owner }), None);
            }
            report(result);
        });
    }

    /// Whether this node has granted the lock to `owner` or queued it, or is about to.
    ///
    /// A slow or failed node does not count, because its cleanup is left to the background.
    pub(super) fn needs_cleanup(&self, owner: Owner) -> bool {
        matches!(
            self.owners.lock().get(&owner),
            Some(OwnerState::Granted | OwnerState::Expected | OwnerState::Queued)
        )
    }

    /// Sends a release or a rollback, and continues in the background if a lease may remain.
    pub(super) fn clean_up(
        &self,
        cleanup: &Cleanup,
        budget: Budget,
        report: impl Report<Ownership>,
    ) {
        let (owners, background, retry) = (
            self.owners.clone(),
            self.background.clone(),
            cleanup.clone(),
        );
        let report = move |result: Result<Ownership, Failure>| {
            let state = owners.lock().remove(&retry.owner());
            let is_done = match (state, &result) {
                (None | Some(OwnerState::Refused), _) => true,
                (Some(_), Err(_)) => false,
                // The acquire may still be on its way.
                (Some(OwnerState::Indeterminate { is_first }), Ok(ownership)) => {
                    is_first && *ownership == Ownership::Held
                }
                (Some(_), Ok(_)) => true,
            };
            if let (Some(OwnerState::Queued), Cleanup::Release(release)) = (state, &retry) {
                // The holder bypassed this node's queue, and only a rollback leaves it.
                let (keys, owner) = (release.keys.clone(), release.owner);
                background.submit(Cleanup::Rollback(Rollback { keys, owner }), None);
            } else if !is_done {
                background.submit(retry, None);
            }
            report(result);
        };
        match cleanup {
            Cleanup::Release(release) => self.submit(release.clone(), budget, report),
            Cleanup::Rollback(rollback) => self.submit(rollback.clone(), budget, report),
        }
    }

    /// Executes `command` on a worker and passes the result to `report`. Never blocks.
    pub(super) fn submit<C: Command>(
        &self,
        command: C,
        budget: Budget,
        report: impl Report<C::Reply>,
    ) {
        let worker = self.worker(command.keys());
        let request = move |node: &Node| node.execute(&command, budget);
        self.run(worker, budget, request, report);
    }

    fn run<R>(
        &self,
        worker: &Worker<Task>,
        budget: Budget,
        request: impl FnOnce(&Node) -> Result<R, Failure> + Send + 'static,
        report: impl Report<R>,
    ) {
        let (node, pending) = (self.node.clone(), self.background.clone());
        let timeout = budget.io_timeout();
        let start_by = Instant::now() + timeout;
        let task: Task = Box::new(move |accepted| {
            report(accepted.and_then(|()| {
                if Instant::now() > start_by {
                    let failure = Failure::timed_out(&node.address(), Delivery::NotApplied);
                    return Err(failure.with_limit(Limit::Io(timeout)));
                }
                request(&node)
            }));
            drop(pending);
        });
        if let Err(error) = worker.start(run_tasks) {
            task(Err(Failure::not_applied(error)));
        } else if let Err(full) = worker.sender().try_send(task) {
            let failure = Failure::timed_out(&self.node.address(), Delivery::NotApplied);
            full.into_inner()(Err(failure));
        }
    }

    fn worker(&self, keys: &Keys) -> &Worker<Task> {
        &self.workers[usize::from(Keys::slot_of(&keys.lock)) % self.workers.len()]
    }
}

fn run_tasks(inbox: Inbox<Task>) {
    while let Some(task) = recv_parked(&inbox.messages, None) {
        task(Ok(()));
    }
}

/// Unlike `Receiver::recv`, parks without spinning first. The next message is a network round
/// trip away, and spinning takes CPU time from the threads that are working on it.
pub(super) fn recv_parked<T>(receiver: &Receiver<T>, deadline: Option<Instant>) -> Option<T> {
    let mut select = Select::new();
    select.recv(receiver);
    let ready = match deadline {
        Some(deadline) => select.select_deadline(deadline).ok()?,
        None => select.select(),
    };
    ready.recv(receiver).ok()
}

impl CleanupTarget for Node {
    fn node_address(&self, _: &Keys) -> Arc<str> {
        self.address()
    }

    fn send_cleanup(&self, cleanup: &Cleanup, budget: Budget) -> Result<Progress, Failure> {
        let ownership = match cleanup {
            Cleanup::Release(release) => self.execute(release, budget)?,
            Cleanup::Rollback(rollback) => self.execute(rollback, budget)?,
        };
        // If the lock was there, its acquire is no longer in flight.
        Ok(match ownership {
            Ownership::Held => Progress::Done,
            Ownership::NotHeld => Progress::NeedsRepeat,
        })
    }
}
