//! One blocking call by the application: what ends it, and what it reports.
//!
//! A call can wait in several places, one after another: behind other threads, at a gate, and for
//! each mutex of a set. They share a [`Call`], so that the application gets one deadline, one error
//! and one `Waiting` event. Each of them sleeps through [`Call::recv`], which a cancellation
//! interrupts, and sends through [`Call::request`], which the cutoff limits.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select, never};

use super::deadline::{Action, Deadline, Setback, WaitState};
use super::last_seen::{LastSeen, MissingTtls, Obstacle, Sightings};
use crate::error::{Delivery, Error, ErrorKind, Result};
use crate::options::LeasePolicy;
use crate::protocol::{Keys, Mode};
use crate::raw::client::{ClientHandle, ClientInner};
use crate::raw::deadlock::{self, Deadlock, Waiting};
use crate::raw::exit_state::Unfinished;
use crate::raw::request::AcquireRequest;
use crate::telemetry::{Event, EventKind};
use crate::timing::{LONG_WAIT, earliest};
use crate::transport::{Budget, Cause, Failure};
use crate::util::signal::Signal;
use crate::wait::{Outages, Until, Wait};

/// The state of one call by the application, which may wait for several locks in turn.
#[derive(Clone)]
pub(super) struct Call<'a> {
    pub(super) client: &'a ClientHandle,
    pub(super) deadline: Deadline,
    /// When the next occurrence of a job is due.
    obsolete_at: Option<Instant>,
    /// When the server last answered, or the call began. Clones share this, and so the cutoff.
    answered_at: Rc<Cell<Instant>>,
    /// Whether the call's locks may be on several shards, of which some can fail while others work.
    pub(super) spans_shards: bool,
    pub(super) seen: RefCell<LastSeen>,
    /// Any one of these ends the wait with `Cancelled`.
    pub(super) cancellations: Vec<Arc<Signal>>,
    notice: Cell<Notice>,
    pub(super) missing_ttls: Rc<MissingTtls>,
    pub(super) sightings: Arc<Sightings>,
    /// Makes an exit wait until the call has left its queue.
    _unfinished: Unfinished,
}

impl<'a> Call<'a> {
    /// Starts a call, deriving its deadline from `wait`, the client's settings and the lease.
    pub(super) fn start(wait: &Wait, client: &'a ClientHandle, lease: LeasePolicy) -> Self {
        let settings = &client.settings;
        let now = Instant::now();
        let mut deadline = Deadline::without_timeout(now, lease.max_outage());
        let timeout = wait.deadline(now, settings.max_wait);
        if let Until::Now = wait.until {
            deadline.is_immediate = true;
        } else {
            deadline.at = earliest(timeout, wait.obsolete_at);
            // Even a timeout that has long passed leaves time for one attempt.
            deadline.timeout_at = timeout.map(|at| at.max(now));
        }
        deadline.ends_at_refusal = wait.ends_at_refusal;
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
        let tokens = wait.cancellation.iter().chain(&wait.stop);
        let own = tokens.map(|token| &token.0);
        let signals = client.context.cancellations().chain(own);
        let budget = client.backend.config.timeouts.total();
        Self {
            client,
            deadline: deadline.with_cutoff(budget),
            obsolete_at: wait.obsolete_at,
            answered_at: Rc::new(Cell::new(now)),
            spans_shards: false,
            seen: RefCell::default(),
            cancellations: signals.cloned().collect(),
            notice: Cell::new(Notice::Uncontended),
            missing_ttls: Rc::default(),
            sightings: Arc::default(),
            _unfinished: exit.unfinished.add(),
        }
    }

    /// Runs the `body` of the call, and returns its result to the application.
    pub(super) fn run<T>(self, body: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let exit = &self.client.context.exit;
        let result = body(&self);
        // An exit waits for every call to end, and `delay_error` waits for the exit. If the call
        // were still alive, each would wait for the other until the exit timed out.
        drop(self);
        exit.delay_error(result)
    }

    /// Fails if the call should not even try to acquire this lock.
    pub(super) fn check_ready(&self, request: &AcquireRequest) -> Result<()> {
        self.client.starter.ensure_ready()?;
        self.check_cancelled()?;
        // A reader can share the lock with itself, so it is checked only if it has to wait.
        if request.mode != Mode::Read {
            self.check_not_held(&request.keys)?;
        }
        Ok(())
    }

    /// Whether the application has limited the wait. Such a call waits even for a lock that its own
    /// thread holds, and times out instead of reporting a deadlock.
    pub(super) fn has_timeout(&self) -> bool {
        self.deadline.timeout_at.is_some()
    }

    /// Returns the time by which the requests of this call must have ended, unless one is answered.
    pub(super) fn cutoff(&self) -> Option<Instant> {
        self.deadline.cutoff(self.answered_at.get())
    }

    /// Moves the cutoff as an answer does, and returns it.
    pub(super) fn extend_cutoff(&self) -> Option<Instant> {
        self.answered_at.set(Instant::now());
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
        self.begin_notice(Instant::now());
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

    /// Returns when the call gives up, unless it learns something else first.
    pub(super) fn give_up_at(&self) -> Option<Instant> {
        self.seen.borrow().give_up_at(&self.deadline)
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

    /// Names the lock in the `error` of an acquire, and emits it as an event.
    pub(super) fn report_failure(&self, keys: &Keys, mut error: Error) -> Error {
        // A key without a TTL never becomes free, so a caller that skips a busy lock would skip its
        // work forever.
        if error.is_busy()
            && let Some(conflict) = self.missing_ttls.conflict()
        {
            error = conflict;
        }
        // The caller did not ask for this timeout, so it must not be logged as a routine one.
        let is_obsolete = self.obsolete_at.is_some_and(|at| at <= Instant::now());
        if error.kind() == ErrorKind::TimedOut && is_obsolete {
            let message = format!(
                "occurrence missed because the job is still running and the next is due; {}",
                error.message()
            );
            error = Error::new(ErrorKind::Missed, message);
        }
        let error = error.or_about(keys.subject());
        let failed = EventKind::AcquireFailed {
            waited: self.deadline.started_at.elapsed(),
            error: error.clone(),
        };
        self.client.context.telemetry.emit(event(keys, failed));
        error
    }

    /// Emits `AcquireRetrying` if there is an outage.
    pub(super) fn report_outage(&self, keys: &Keys) {
        if let Some(outage) = self.seen.borrow().outage() {
            let error = outage.failure.error.clone().or_about(keys.subject());
            let outage = outage.since.elapsed();
            let retrying = EventKind::AcquireRetrying { outage, error };
            self.client.context.telemetry.emit(event(keys, retrying));
        }
    }

    /// Notes that the call has found a lock busy. The delay counts from the first time.
    pub(super) fn begin_notice(&self, now: Instant) {
        if let Notice::Uncontended = self.notice.get() {
            self.notice.set(Notice::Due(now + LONG_WAIT));
        }
    }

    /// Returns when the `Waiting` event is due, if it is pending.
    pub(super) fn notice_due(&self) -> Option<Instant> {
        match self.notice.get() {
            Notice::Due(at) if !self.deadline.has_passed(at) => Some(at),
            _ => None,
        }
    }

    /// Emits `Waiting` if it is due, for a lock that is busy because of `reason`.
    ///
    /// The logger runs on another thread, because it may block. If it ran on this one:
    ///
    /// 1. This thread blocks in the logger while it is in the local queue.
    /// 2. The holder stops its watchdog, and hands the lock off to this thread.
    /// 3. The lease expires, because it gets a new watchdog only when this thread continues.
    pub(super) fn emit_if_due(&self, keys: &Keys, reason: impl FnOnce() -> String) {
        if self.notice_due().is_some_and(|at| at <= Instant::now()) {
            self.notice.set(Notice::Emitted);
            emit_waiting(self.client, keys, &reason());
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
            let delay = match state.on(setback, self.give_up_at(), Instant::now()) {
                Action::GiveUp => return Err(self.give_up().error),
                Action::Pause(limit) if setback == Setback::Busy => {
                    limit.min(pause(start.elapsed()))
                }
                Action::Pause(backoff) | Action::Restart(backoff) => backoff,
                Action::RestartNow => Duration::ZERO,
            };
            self.report_outage(keys);
            self.recv(&never::<()>(), Some(Instant::now() + delay))?;
        }
    }

    /// Fails if the current thread holds the lock, unless the call has a timeout.
    fn check_not_held(&self, keys: &Keys) -> Result<()> {
        if !self.has_timeout() && self.client.is_held_by_current_thread(keys) {
            return Err(self.deadlock_error(Deadlock::AlreadyHeld));
        }
        Ok(())
    }

    /// Adds the current thread to the wait-for graph, unless waiting for the lock would deadlock.
    pub(super) fn register_waiter(&self, request: &AcquireRequest) -> Result<deadlock::Edge> {
        self.check_not_held(&request.keys)?;
        let now = self.client.context.clock.now();
        let waiting = Waiting {
            lock: self.client.lock_id(&request.keys),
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

/// Returns an event of a call, which has no fencing token yet.
fn event(keys: &Keys, kind: EventKind) -> Event {
    Event {
        name: keys.name.clone(),
        lock_kind: keys.kind,
        fencing_token: None,
        kind,
    }
}

/// Emits the `Waiting` event, without blocking on the logger.
pub(super) fn emit_waiting(client: &ClientInner, keys: &Keys, reason: &str) {
    let reason = match &*client.settings.namespace {
        "" => format!("{reason}; see `leasehold list`"),
        name => format!("{reason}; see `leasehold list --namespace {name:?}`"),
    };
    let waiting = event(keys, EventKind::Waiting { reason });
    client.context.telemetry.emit_deferred(waiting);
}

/// The one `Waiting` event of a call. It passes through these states in order, and never goes back.
///
/// Wherever the call waits, it calls [`Call::begin_notice`], wakes up at [`Call::notice_due`], and
/// then calls [`Call::emit_if_due`].
#[derive(Clone, Copy)]
enum Notice {
    /// The call has not found a lock busy yet.
    Uncontended,
    /// The event is due at this time, unless the call has timed out by then.
    Due(Instant),
    Emitted,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use crate::protocol::LockKind;

    const HOUR: Duration = Duration::from_hours(1);

    fn client(max_wait: Duration) -> Client {
        let builder = Client::builder().url("redis://127.0.0.1/");
        builder.max_wait(max_wait).build().unwrap()
    }

    fn start(client: &Client, wait: Wait) -> Call<'_> {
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

    #[test]
    fn event_is_due_once_two_seconds_after_the_lock_was_first_busy() -> Result<()> {
        let client = client(HOUR);
        let keys = Keys::new("", "a".into(), LockKind::Mutex)?;
        let call = start(&client, Wait::default());
        assert_eq!(call.notice_due(), None);

        let now = Instant::now();
        call.begin_notice(now - LONG_WAIT);
        call.begin_notice(now);
        assert_eq!(call.notice_due(), Some(now));
        call.emit_if_due(&keys, String::new);
        call.begin_notice(now);
        assert_eq!(call.notice_due(), None);

        let early = start(&client, Wait::default());
        early.begin_notice(now + HOUR / 2);
        early.emit_if_due(&keys, || panic!("the event is not due yet"));
        Ok(())
    }

    #[test]
    fn call_that_times_out_first_emits_nothing() {
        let client = client(LONG_WAIT);
        let call = start(&client, Wait::default());
        call.begin_notice(call.deadline.started_at);
        assert_eq!(call.notice_due(), None);
    }
}
