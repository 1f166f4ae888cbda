//! What a failure means for a wait. Every kind of wait decides that here.

use std::time::{Duration, Instant};

use crossbeam_channel::never;

use super::call::Call;
use super::wait_state::{Action, Reason, Setback, WaitState};
use crate::backend::{Cause, Failure};
use crate::error::{Delivery, Error, Result};
use crate::protocol::Keys;
use crate::raw::client::ClientInner;
use crate::telemetry::{Event, EventKind};

/// The attempts of one call.
pub(super) struct Retry<'a> {
    client: &'a ClientInner,
    keys: &'a Keys,
    call: &'a Call,
    pub(super) state: WaitState,
    /// The cause of the current outage, if there is one.
    pub(super) outage: Option<Failure>,
}

impl<'a> Retry<'a> {
    pub(super) fn new(client: &'a ClientInner, keys: &'a Keys, call: &'a Call) -> Self {
        Self {
            client,
            keys,
            call,
            state: WaitState::new(call.deadline),
            outage: None,
        }
    }

    /// Records that the lock is contended. The server has replied, so any outage has ended.
    pub(super) fn on_busy(&mut self) -> Setback {
        self.outage = None;
        Setback::Busy
    }

    /// Records and classifies a failed attempt. Returns an error only if retrying cannot help.
    pub(super) fn on_failure(&mut self, failure: Failure) -> Result<Setback> {
        if !failure.is_transient() {
            return Err(failure.error);
        }
        if failure.cause == Cause::Quarantined {
            self.state.quarantined_at = Some(Instant::now());
        }
        failure.record_in(&mut self.outage);
        Ok(match (failure.delivery, failure.cause) {
            (Delivery::NotApplied, _) => Setback::Rejected,
            (Delivery::MaybeApplied, Cause::Disconnected) => Setback::Disconnected,
            (Delivery::MaybeApplied, _) => Setback::Indeterminate,
        })
    }

    /// Returns why the call fails. `busy` describes a lock that is still contended.
    pub(super) fn give_up(&self, reason: Reason, busy: impl FnOnce() -> Error) -> Failure {
        match (reason, &self.outage) {
            (Reason::Unavailable, Some(failure)) => failure.clone(),
            _ => busy().into(),
        }
    }

    /// Emits `AcquireRetrying` if there is an outage.
    pub(super) fn report_outage(&self) {
        if let Some(since) = self.state.unavailable_since
            && let Some(failure) = &self.outage
        {
            let outage = since.elapsed();
            let error = failure.error.clone().or_about(self.keys.subject());
            self.client.context.telemetry.emit(Event {
                name: self.keys.name.clone(),
                fencing_token: None,
                kind: EventKind::AcquireRetrying { outage, error },
            });
        }
    }

    /// Repeats `attempt` until it returns `Some`, for a wait that gets no notifications. The last
    /// attempt is made at the deadline.
    ///
    /// - `attempt` is told whether an earlier attempt found the lock busy. If it fails, it must
    ///   roll itself back, so its failure counts as not applied.
    /// - `pause` maps the time spent so far to the pause after an attempt that returned `None`.
    /// - `busy` returns the error for a call that runs out of time while the lock is busy.
    pub(super) fn poll<T>(
        mut self,
        pause: impl Fn(Duration) -> Duration,
        busy: impl FnOnce() -> Error,
        mut attempt: impl FnMut(bool) -> Result<Option<T>, Failure>,
    ) -> Result<T> {
        let start = Instant::now();
        loop {
            let setback = match attempt(self.state.was_busy) {
                Ok(Some(output)) => return Ok(output),
                Ok(None) => self.on_busy(),
                Err(failure) => self.on_failure(failure.with_delivery(Delivery::NotApplied))?,
            };
            let delay = match self.state.on(setback, Instant::now()) {
                Action::GiveUp(reason) => return Err(self.give_up(reason, busy).error),
                Action::Pause(limit) if setback == Setback::Busy => {
                    limit.min(pause(start.elapsed()))
                }
                Action::Pause(backoff) | Action::Restart(backoff) => backoff,
                Action::RestartNow => Duration::ZERO,
            };
            self.report_outage();
            self.call
                .recv(&never::<()>(), Some(Instant::now() + delay))?;
        }
    }
}
