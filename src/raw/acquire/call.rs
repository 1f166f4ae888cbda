//! One blocking call: when it gives up, what cancels it, and what it has seen.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select, never};

use super::cutoff::Cutoff;
use super::deadline::Deadline;
use super::last_seen::{LastSeen, Obstacle};
use super::missing_ttl::MissingTtls;
use super::notice::Notice;
use super::sightings::Sightings;
use super::wait_state::{Action, Setback, WaitState};
use crate::backend::{Budget, Cause, Failure};
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::options::LeasePolicy;
use crate::protocol::Keys;
use crate::raw::client::ClientInner;
use crate::raw::deadlock::{self, Deadlock, Waiting};
use crate::raw::exit_state::Unfinished;
use crate::raw::request::AcquireRequest;
use crate::telemetry::{Event, EventKind};
use crate::util::signal::Signal;
use crate::wait::{Outages, Until, Wait};

/// The state of one call by the application, which may wait for several locks in turn.
#[derive(Clone)]
pub(super) struct Call {
    pub(super) deadline: Deadline,
    /// When the next occurrence of a job is due.
    pub(super) obsolete_at: Option<Instant>,
    cutoff: Rc<Cutoff>,
    /// Whether the call's locks may be on several shards, of which some can fail while others work.
    pub(super) spans_shards: bool,
    pub(super) seen: RefCell<LastSeen>,
    /// Any one of these ends the wait with `Cancelled`.
    pub(super) cancellations: Vec<Arc<Signal>>,
    pub(super) notice: Notice,
    pub(super) missing_ttls: Rc<MissingTtls>,
    pub(super) sightings: Arc<Sightings>,
    /// Makes an exit wait until the call has left its queue.
    _unfinished: Unfinished,
}

impl Call {
    /// Starts a call, deriving its deadline from `wait`, the client's settings and the lease.
    pub(super) fn start(wait: &Wait, client: &ClientInner, lease: LeasePolicy) -> Self {
        let settings = &client.settings;
        let now = Instant::now();
        let mut deadline = Deadline::without_timeout(now, lease.max_outage());
        let timeout = wait.deadline(now, settings.max_wait);
        if let Until::Now = wait.until {
            deadline.is_immediate = true;
        } else {
            deadline.at = timeout.into_iter().chain(wait.obsolete_at).min();
            // Even a timeout that has long passed leaves time for one attempt.
            deadline.timeout_at = timeout.map(|at| at.max(now));
        }
        deadline.ends_at_refusal = matches!(wait.until, Until::Refused);
        match wait.outages {
            Outages::Limited => {}
            Outages::UnlimitedAfterContact { at_least } => {
                deadline.max_outage_before_contact = Some(lease.max_outage().max(at_least));
                deadline.max_outage = None;
            }
            Outages::Unlimited => {
                deadline.max_outage_before_contact = None;
                deadline.max_outage = None;
            }
        }
        let exit = &client.context.exit;
        let own = wait.cancellation.iter().map(|token| &token.0);
        let signals = client.context.cancellations().chain(own);
        let budget = client.backend.config.timeouts.total();
        Self {
            deadline,
            obsolete_at: wait.obsolete_at,
            cutoff: Rc::new(Cutoff::new(&deadline, budget)),
            spans_shards: false,
            seen: RefCell::default(),
            cancellations: signals.cloned().collect(),
            notice: Notice::new(deadline.at),
            missing_ttls: Rc::default(),
            sightings: Arc::default(),
            _unfinished: exit.unfinished.add(),
        }
    }

    /// Whether the application has limited the wait. Such a call waits even for a lock that its own
    /// thread holds, and times out instead of reporting a deadlock.
    pub(super) fn has_timeout(&self) -> bool {
        self.deadline.timeout_at.is_some()
    }

    /// Returns the time by which the requests of this call must have ended, unless one is answered.
    pub(super) fn cutoff(&self) -> Option<Instant> {
        self.cutoff.get()
    }

    /// Moves the cutoff as an answer does, and returns it.
    pub(super) fn extend_cutoff(&self) -> Option<Instant> {
        self.cutoff.extend(Instant::now());
        self.cutoff()
    }

    /// Calls `send` with as much of `limit` as the cutoff allows. An answer moves the cutoff.
    pub(super) fn request<T, E>(
        &self,
        limit: Budget,
        send: impl FnOnce(Budget) -> Result<T, E>,
    ) -> Result<T, E> {
        let answer = send(limit.capped_at(self.cutoff()))?;
        self.extend_cutoff();
        Ok(answer)
    }

    pub(super) fn check_cancelled(&self) -> Result<()> {
        if self.cancellations.iter().any(|signal| signal.is_sent()) {
            return Err(cancelled());
        }
        Ok(())
    }

    /// Blocks until a message arrives. Returns `None` if `until` passes first or the channel is
    /// disconnected, and fails if the wait is cancelled.
    pub(super) fn recv<T>(
        &self,
        messages: &Receiver<T>,
        until: Option<Instant>,
    ) -> Result<Option<T>> {
        let mut select = Select::new();
        for signal in &self.cancellations {
            select.recv(&signal.receiver);
        }
        select.recv(messages);
        let ready = match until {
            Some(until) => select.select_deadline(until).ok(),
            None => Some(select.select()),
        };
        let Some(ready) = ready else { return Ok(None) };
        // The cancellations were added first, so the index past their end is that of `messages`.
        match self.cancellations.get(ready.index()) {
            Some(signal) => {
                // `Select` panics if the selected operation is not completed.
                let _ = ready.recv(&signal.receiver);
                Err(cancelled())
            }
            None => Ok(ready.recv(messages).ok()),
        }
    }

    pub(super) fn on_busy(&self, obstacle: Obstacle) -> Setback {
        self.seen.borrow_mut().on_busy(obstacle);
        self.notice.on_busy(Instant::now());
        Setback::Busy
    }

    /// Records and classifies a failed attempt. Returns an error only if retrying cannot help.
    pub(super) fn on_failure(&self, failure: Failure) -> Result<Setback> {
        let is_full = failure.error.kind() == ErrorKind::OutOfMemory;
        if !failure.is_transient() || (is_full && self.deadline.ends_at_refusal) {
            return Err(failure.error);
        }
        let setback = match (failure.delivery, &failure.cause) {
            (Delivery::NotApplied, _) => Setback::Rejected,
            (Delivery::MaybeApplied, Cause::Disconnected | Cause::Replaced) => {
                Setback::Disconnected
            }
            (Delivery::MaybeApplied, _) => Setback::Indeterminate,
        };
        self.seen.borrow_mut().on_failure(failure, Instant::now());
        Ok(setback)
    }

    pub(super) fn is_in_outage(&self) -> bool {
        self.seen.borrow().outage().is_some()
    }

    pub(super) fn give_up(&self) -> Failure {
        let mut failure = self.seen.borrow().give_up(&self.deadline);
        // The last request got only the time that was left, which is what its error names.
        if let Some(at) = self.deadline.timeout_at
            && at > self.deadline.started_at
            && at <= Instant::now()
            && !failure.error.is_busy()
        {
            let timeout = at - self.deadline.started_at;
            let suffix = format!("; gave up after the call's timeout of {timeout:.1?}");
            failure.error = failure.error.with_suffix(&suffix);
        }
        failure
    }

    /// Emits `AcquireRetrying` if there is an outage.
    pub(super) fn report_outage(&self, client: &ClientInner, keys: &Keys) {
        if let Some(outage) = self.seen.borrow().outage() {
            let error = outage.failure.error.clone().or_about(keys.subject());
            let outage = outage.since.elapsed();
            client.context.telemetry.emit(Event {
                name: keys.name.clone(),
                lock_kind: keys.kind,
                fencing_token: None,
                kind: EventKind::AcquireRetrying { outage, error },
            });
        }
    }

    /// Repeats `attempt` until it returns `Some`, for a wait that gets no notifications. The last
    /// attempt is made at the deadline.
    ///
    /// - `attempt` returns `None` if `obstacle` is in its way. If it fails, it must roll itself
    ///   back, so its failure counts as not applied.
    /// - `pause` maps the time spent so far to the pause after an attempt that returned `None`.
    pub(super) fn poll<T>(
        &self,
        client: &ClientInner,
        keys: &Keys,
        obstacle: Obstacle,
        pause: impl Fn(Duration) -> Duration,
        mut attempt: impl FnMut() -> Result<Option<T>, Failure>,
    ) -> Result<T> {
        let start = Instant::now();
        let mut state = WaitState::new(self.deadline);
        loop {
            let setback = match attempt() {
                Ok(Some(output)) => return Ok(output),
                Ok(None) => self.on_busy(obstacle.clone()),
                Err(failure) => self.on_failure(failure.with_delivery(Delivery::NotApplied))?,
            };
            let give_up_at = self.seen.borrow().give_up_at(&self.deadline);
            let delay = match state.on(setback, give_up_at, Instant::now()) {
                Action::GiveUp => return Err(self.give_up().error),
                Action::Pause(limit) if setback == Setback::Busy => {
                    limit.min(pause(start.elapsed()))
                }
                Action::Pause(backoff) | Action::Restart(backoff) => backoff,
                Action::RestartNow => Duration::ZERO,
            };
            self.report_outage(client, keys);
            self.recv(&never::<()>(), Some(Instant::now() + delay))?;
        }
    }

    /// Fails if the current thread holds the lock, unless the call has a timeout.
    pub(super) fn check_not_held(&self, client: &ClientInner, keys: &Keys) -> Result<()> {
        if !self.has_timeout() && client.is_held_by_current_thread(keys) {
            return Err(self.deadlock_error(Deadlock::AlreadyHeld));
        }
        Ok(())
    }

    /// Adds the current thread to the wait-for graph, unless waiting for the lock would deadlock.
    pub(super) fn register_waiter(
        &self,
        client: &ClientInner,
        request: &AcquireRequest,
    ) -> Result<deadlock::Edge> {
        self.check_not_held(client, &request.keys)?;
        let now = client.context.clock.now();
        let waiting = Waiting {
            lock: client.lock_id(&request.keys),
            mode: request.mode,
            has_deadline: !self.deadline.waits_for_holder() || self.deadline.at.is_some(),
        };
        deadlock::register_waiter(waiting, now).map_err(|deadlock| self.deadlock_error(deadlock))
    }

    /// Returns the error for a wait that could never end. A call that does not wait cannot
    /// deadlock, so it finds the lock busy instead.
    pub(super) fn deadlock_error(&self, deadlock: Deadlock) -> Error {
        let message = match deadlock {
            Deadlock::AlreadyHeld => "already held by the current thread",
            Deadlock::Cycle => "waiting would create a cycle among the threads of this process",
        };
        if !self.deadline.waits_for_holder() {
            Error::new(ErrorKind::WouldBlock, message).with_hint("drop its guard first")
        } else {
            Error::new(ErrorKind::Deadlock, message)
        }
    }
}

fn cancelled() -> Error {
    Error::new(ErrorKind::Cancelled, "the wait was cancelled")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    const HOUR: Duration = Duration::from_secs(3600);

    fn client(max_wait: Duration) -> Client {
        let builder = Client::builder().url("redis://127.0.0.1/");
        builder.max_wait(max_wait).build().unwrap()
    }

    fn start(client: &Client, wait: Wait) -> Call {
        Call::start(&wait, &client.inner, LeasePolicy::Fixed(HOUR))
    }

    #[test]
    fn deadline_is_the_timeout_or_max_wait_whichever_is_first() {
        let client = client(2 * HOUR);
        for (wait, timeout) in [
            (Wait::for_duration(HOUR), HOUR),
            (Wait::for_duration(3 * HOUR), 2 * HOUR),
            (Wait::default(), 2 * HOUR),
        ] {
            let deadline = start(&client, wait).deadline;
            let expected = Some(deadline.started_at + timeout);
            assert_eq!((deadline.at, deadline.timeout_at), (expected, expected));
        }
        let at = Instant::now() + HOUR;
        let deadline = start(&client, Wait::until(at)).deadline;
        assert_eq!((deadline.at, deadline.timeout_at), (Some(at), Some(at)));
    }
}
