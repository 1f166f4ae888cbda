//! Decides when a call says that it is waiting.

use std::cell::Cell;
use std::time::Instant;

use crate::protocol::Keys;
use crate::raw::client::ClientInner;
use crate::telemetry::{Event, EventKind};
use crate::timing::LONG_WAIT;

/// The `Waiting` event of one call.
///
/// It belongs to the call because that can wait in several places, one after another: behind other
/// threads, at a gate, and for each mutex of a set. Each of them calls `on_busy`, wakes up when the
/// event is `due`, and then calls `emit_if_due`.
#[derive(Clone)]
pub(super) struct Notice {
    state: Cell<State>,
    /// When the call times out, after which it is no longer waiting.
    timeout: Option<Instant>,
}

/// A notice passes through these states in order, and never goes back.
#[derive(Clone, Copy)]
enum State {
    /// The call has not found a lock busy yet.
    Uncontended,
    /// The event is due at this time, unless the call has timed out by then.
    Due(Instant),
    Emitted,
}

impl Notice {
    pub(super) fn new(timeout: Option<Instant>) -> Self {
        Self {
            state: Cell::new(State::Uncontended),
            timeout,
        }
    }

    /// Notes that the call has found a lock busy. The delay counts from the first time.
    pub(super) fn on_busy(&self, now: Instant) {
        if let State::Uncontended = self.state.get() {
            self.state.set(State::Due(now + LONG_WAIT));
        }
    }

    /// Returns when the event is due, if it is pending.
    pub(super) fn due(&self) -> Option<Instant> {
        match self.state.get() {
            State::Due(at) if self.timeout.is_none_or(|timeout| at < timeout) => Some(at),
            _ => None,
        }
    }

    /// Emits the event for the lock with these `keys`, which is busy because of `reason`.
    ///
    /// The logger runs on another thread, because it may block. If it ran on this one:
    ///
    /// 1. This thread blocks in the logger while it is in the local queue.
    /// 2. The holder stops its watchdog, and hands the lock off to this thread.
    /// 3. The lease expires, because it gets a new watchdog only when this thread continues.
    pub(super) fn emit_if_due(
        &self,
        client: &ClientInner,
        keys: &Keys,
        reason: impl FnOnce() -> String,
    ) {
        if self.take_if_due(Instant::now()) {
            emit(client, keys, &reason());
        }
    }

    fn take_if_due(&self, now: Instant) -> bool {
        let is_due = self.due().is_some_and(|at| at <= now);
        if is_due {
            self.state.set(State::Emitted);
        }
        is_due
    }
}

/// Emits the `Waiting` event, without blocking on the logger.
pub(super) fn emit(client: &ClientInner, keys: &Keys, reason: &str) {
    let reason = match &*client.settings.namespace {
        "" => format!("{reason}; see `leasehold list`"),
        name => format!("{reason}; see `leasehold list --namespace {name:?}`"),
    };
    client.context.telemetry.emit_deferred(Event {
        name: keys.name.clone(),
        lock_kind: keys.kind,
        fencing_token: None,
        kind: EventKind::Waiting { reason },
    });
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn event_is_due_once_two_seconds_after_the_lock_was_first_busy() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let notice = Notice::new(None);
        assert!(!notice.take_if_due(at(5000)));

        notice.on_busy(at(5000));
        notice.on_busy(at(6000));
        assert!(!notice.take_if_due(at(6999)));
        assert!(notice.take_if_due(at(7000)));

        notice.on_busy(at(8000));
        assert_eq!(notice.due(), None);
    }

    #[test]
    fn call_that_times_out_first_emits_nothing() {
        let start = Instant::now();
        let notice = Notice::new(Some(start + LONG_WAIT));
        notice.on_busy(start);
        assert!(!notice.take_if_due(start + 2 * LONG_WAIT));
    }
}
