//! The lock behind every public primitive.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use super::client::ClientHandle;
use super::deadlock::{self, Deadlock};
use super::guard::RawGuard;
use super::local_queue::{CONTENDED_LOCALLY, QueueHead};
use super::reentrant::ReentrantGuard;
use super::request::{AcquireRequest, Acquisition, Admission, Queueing, WaitPolicy};
use super::wait_state::{OutageLimits, WaitLimit};
use super::waiter::Waiter;
use crate::error::{Error, ErrorKind, Result};
use crate::options::LockOptions;
use crate::protocol::{Job, Keys, LockKind, Mode};
use crate::signal::Signal;
use crate::telemetry::{Event, EventKind};
use crate::wait::{Outages, Until, Wait};

/// A named lock and its options. Creating a handle is infallible, so an invalid name or option is
/// reported on use.
#[derive(Clone)]
pub(crate) struct RawLock {
    pub(crate) client: ClientHandle,
    name: Arc<str>,
    keys: Result<Arc<Keys>>,
    options: LockOptions,
}

/// The result of waiting in the local queue.
#[derive(Default)]
struct LocalTurn {
    head: Option<QueueHead>,
    handoff: Option<Acquisition>,
    contended: bool,
}

impl RawLock {
    pub(crate) fn new(client: &ClientHandle, name: String, kind: LockKind) -> Self {
        let name: Arc<str> = name.into();
        Self {
            client: client.clone(),
            keys: Keys::new(&client.settings.namespace, name.clone(), kind).map(Arc::new),
            options: LockOptions::new(),
            name,
        }
    }

    pub(crate) fn lock(&self, mode: Mode, queueing: Queueing, wait: &Wait) -> Result<RawGuard> {
        let request = self.request(mode)?;
        let policy = self.wait_policy(&request, wait);
        self.acquire(request, queueing, &policy, Arc::default())?
            .expect_granted()
    }

    pub(crate) fn lock_reentrant(
        &self,
        mode: Mode,
        queueing: Queueing,
        wait: &Wait,
    ) -> Result<ReentrantGuard> {
        match ReentrantGuard::find(&self.client, &*self.keys()?) {
            Some(guard) => {
                guard.lease().check()?;
                Ok(guard)
            }
            None => self.lock(mode, queueing, wait).map(ReentrantGuard::new),
        }
    }

    /// Acquires a `Job`, giving up when the next occurrence is due.
    pub(crate) fn begin(&self, job: Job, wait: &Wait) -> Result<Admission<RawGuard>> {
        let request = AcquireRequest {
            job: Some(job),
            ..self.request(Mode::Exclusive)?
        };
        // Read the wall clock first, so that the wait cannot end before the next occurrence.
        let until_next = job.occurrence.map(|occurrence| occurrence.until_next());
        let mut policy = self.wait_policy(&request, wait);
        let next_due = until_next
            .map(|left| policy.started_at + left)
            .filter(|due| {
                !policy.is_one_attempt() && policy.limit.deadline().is_none_or(|own| *due < own)
            });
        policy.limit = next_due.map_or(policy.limit, WaitLimit::Until);
        match self.acquire(request, Queueing::Server, &policy, Arc::default()) {
            Err(error) if next_due.is_some() && error.kind() == ErrorKind::TimedOut => {
                let message = format!(
                    "occurrence missed because the next is due; {}",
                    error.message()
                );
                Err(Error::new(ErrorKind::Missed, message).for_lock(&self.name))
            }
            result => result,
        }
    }

    /// Waits in this process and then on the server. An error leaves nothing held or queued.
    pub(super) fn acquire(
        &self,
        request: AcquireRequest,
        queueing: Queueing,
        policy: &WaitPolicy,
        ended: Arc<Signal>,
    ) -> Result<Admission<RawGuard>> {
        self.wait_for_grant(request, queueing, policy, ended)
            .map_err(|error| error.for_lock(&self.name))
            .inspect_err(|error| {
                self.client.context.telemetry.emit(Event {
                    name: self.name.clone(),
                    fencing_token: None,
                    kind: EventKind::AcquireFailed {
                        waited: policy.started_at.elapsed(),
                        error: error.clone(),
                    },
                });
            })
    }

    fn wait_for_grant(
        &self,
        request: AcquireRequest,
        queueing: Queueing,
        policy: &WaitPolicy,
        ended: Arc<Signal>,
    ) -> Result<Admission<RawGuard>> {
        self.client.starter.ensure_ready()?;
        let LocalTurn {
            head,
            handoff,
            mut contended,
        } = self.wait_locally(&request, queueing, policy)?;
        let acquisition = if let Some(mut handoff) = handoff {
            handoff.holder.identity = self.client.identity(&request.options);
            handoff
        } else {
            let mut waiter = Waiter::new(&self.client, &request, policy);
            waiter.waited_locally = contended;
            let acquisition = match waiter.run(head.as_ref())? {
                Admission::Granted(acquisition) => acquisition,
                Admission::Completed => return Ok(Admission::Completed),
            };
            contended = waiter.was_contended();
            acquisition
        };
        let guard = RawGuard::new(&self.client, request, acquisition, head, ended);
        let waited = policy.started_at.elapsed();
        guard
            .lease()
            .state
            .emit(EventKind::Acquired { waited, contended });
        Ok(Admission::Granted(guard))
    }

    fn wait_locally(
        &self,
        request: &AcquireRequest,
        queueing: Queueing,
        policy: &WaitPolicy,
    ) -> Result<LocalTurn> {
        policy.check_cancelled()?;
        let (id, now) = (
            self.client.lock_id(&request.keys),
            self.client.context.clock.now(),
        );
        // A reader can share the lock with itself, so it is checked only if it has to wait.
        if request.mode != Mode::Read && deadlock::is_held_by_current_thread(&id, now) {
            return Err(policy.deadlock_error(Deadlock::AlreadyHeld));
        }
        if queueing == Queueing::Server {
            return Ok(LocalTurn::default());
        }
        let queues = &self.client.local_queues;
        if let head @ Some(_) = queues.try_enter(&request.keys.lock) {
            return Ok(LocalTurn {
                head,
                ..LocalTurn::default()
            });
        }
        if policy.is_one_attempt() {
            return Err(policy.busy_error(CONTENDED_LOCALLY));
        }
        let _waiting = policy.register_waiter(id, request.mode, now)?;
        let (head, handoff) = queues.enter(request, policy)?;
        Ok(LocalTurn {
            head: Some(head),
            handoff,
            contended: true,
        })
    }

    /// Validates the name and the options.
    pub(super) fn request(&self, mode: Mode) -> Result<AcquireRequest> {
        let keys = self.keys()?;
        let options = self
            .options
            .resolve(&self.client.settings.defaults, keys.kind)
            .map_err(|error| error.for_lock(&self.name))?;
        options
            .validate(self.client.backend.config.max_ttl)
            .map_err(|error| error.for_lock(&self.name))?;
        Ok(AcquireRequest {
            keys,
            mode,
            options,
            job: None,
        })
    }

    pub(super) fn wait_policy(&self, request: &AcquireRequest, wait: &Wait) -> WaitPolicy {
        let (settings, started_at) = (&self.client.settings, Instant::now());
        let tokens = settings.cancellation.iter().chain(&wait.cancellation);
        let deadline = wait.deadline(started_at, settings.max_wait);
        let max_outage = request.options.lease.max_outage();
        WaitPolicy {
            caller_deadline: deadline.filter(|deadline| *deadline > started_at),
            started_at,
            limit: match wait.until {
                Until::Now => WaitLimit::OneAttempt,
                _ => deadline.map_or(WaitLimit::Forever, WaitLimit::Until),
            },
            outage_limits: match wait.outages {
                Outages::Limited => OutageLimits::always(max_outage),
                Outages::UnlimitedAfterContact { at_least } => OutageLimits {
                    before_contact: Some(max_outage.max(at_least)),
                    after_contact: None,
                },
                Outages::Unlimited => OutageLimits::default(),
            },
            cancellations: tokens.map(|token| token.0.clone()).collect(),
        }
    }

    /// Returns the keys, if the name is valid and this process may use the client.
    pub(crate) fn keys(&self) -> Result<Arc<Keys>> {
        self.client
            .check_not_forked()
            .map_err(|error| error.for_lock(&self.name))?;
        self.keys.clone()
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn has_queue(&self) -> bool {
        !self.client.backend.is_redlock()
    }

    pub(crate) fn set_options(&mut self, options: LockOptions) {
        self.options.merge(options);
    }
}

impl fmt::Debug for RawLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)
    }
}
