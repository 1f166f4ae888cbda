//! The inputs and the result of an acquire.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select};

use super::deadlock::{self, Deadlock, LockId, Waiting};
use super::wait_state::{OutageLimits, WaitLimit};
use crate::backend::Budget;
use crate::clock::BootTime;
use crate::error::{Error, ErrorKind, Result};
use crate::options::LeaseOptions;
use crate::protocol::{Crash, Holder, Job, Keys, Mode};
use crate::signal::Signal;

/// Which lock to acquire, and how to hold it.
#[derive(Clone, Debug)]
pub(crate) struct AcquireRequest {
    pub(crate) keys: Arc<Keys>,
    pub(super) mode: Mode,
    pub(super) options: LeaseOptions,
    /// Set for a `Job`.
    pub(super) job: Option<Job>,
}

/// How a wait ended, unless it failed.
pub(crate) enum Admission<T> {
    Granted(T),
    /// The caller does not need the lock, because the `Job` has completed.
    Completed,
}

impl<T> Admission<T> {
    pub(super) fn expect_granted(self) -> Result<T> {
        match self {
            Self::Granted(granted) => Ok(granted),
            Self::Completed => Err(Error::new(
                ErrorKind::Script,
                "unexpected reply to a script",
            )),
        }
    }
}

/// Where the threads of one client wait for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queueing {
    /// In the process. Only the first thread joins the server's queue.
    Local,
    /// Each thread has its own position in the server's queue.
    Server,
}

/// A successful acquire, from the server or through a local handoff.
#[derive(Clone, Debug)]
pub(crate) struct Acquisition {
    pub(crate) holder: Holder,
    pub(crate) previous_crash: Option<Crash>,
    /// When the request that the server granted was sent.
    pub(super) granted_at: BootTime,
    /// The deadline with which the lease starts.
    pub(super) deadline: BootTime,
    /// Number of local handoffs since the server granted the lock.
    pub(super) handoffs: u32,
}

/// How long a call may wait, and what interrupts it.
pub(super) struct WaitPolicy {
    pub(super) started_at: Instant,
    pub(super) limit: WaitLimit,
    /// Also bounds requests in flight. `None` for a zero timeout, which gets one full attempt.
    pub(super) caller_deadline: Option<Instant>,
    pub(super) outage_limits: OutageLimits,
    pub(super) cancellations: Vec<Arc<Signal>>,
}

impl WaitPolicy {
    pub(super) fn is_one_attempt(&self) -> bool {
        self.limit == WaitLimit::OneAttempt
    }

    /// Caps `budget` at `grace` past the caller's deadline.
    pub(super) fn cap(&self, budget: Budget, grace: Duration) -> Budget {
        self.caller_deadline
            .and_then(|deadline| deadline.max(Instant::now()).checked_add(grace))
            .map_or(budget, |deadline| budget.capped_at(deadline))
    }

    pub(super) fn check_cancelled(&self) -> Result<()> {
        if self.cancellations.iter().any(|signal| signal.is_sent()) {
            return Err(cancelled());
        }
        Ok(())
    }

    /// Blocks until a message arrives, `deadline` passes (`None`), or the wait is cancelled.
    pub(super) fn recv<T>(
        &self,
        messages: &Receiver<T>,
        deadline: Option<Instant>,
    ) -> Result<Option<T>> {
        let mut select = Select::new();
        for signal in &self.cancellations {
            select.recv(&signal.receiver);
        }
        select.recv(messages);
        let ready = match deadline {
            Some(deadline) => select.select_deadline(deadline).ok(),
            None => Some(select.select()),
        };
        let Some(ready) = ready else { return Ok(None) };
        match self.cancellations.get(ready.index()) {
            Some(signal) => {
                let _ = ready.recv(&signal.receiver);
                Err(cancelled())
            }
            None => Ok(ready.recv(messages).ok()),
        }
    }

    /// Returns the error for a lock that is still busy when the caller stops waiting.
    pub(super) fn busy_error(&self, cause: &str) -> Error {
        if self.is_one_attempt() {
            return Error::new(ErrorKind::WouldBlock, cause);
        }
        let waited = self.started_at.elapsed();
        Error::new(
            ErrorKind::TimedOut,
            format!("not acquired within {waited:.1?}: {cause}"),
        )
    }

    /// Adds the current thread to the wait-for graph, unless waiting for `lock` would deadlock.
    pub(super) fn register_waiter(
        &self,
        lock: LockId,
        mode: Mode,
        now: BootTime,
    ) -> Result<deadlock::Entry> {
        let waiting = Waiting {
            lock,
            mode,
            has_deadline: self.limit != WaitLimit::Forever,
        };
        deadlock::register_waiter(waiting, now).map_err(|deadlock| self.deadlock_error(deadlock))
    }

    pub(super) fn deadlock_error(&self, deadlock: Deadlock) -> Error {
        let message = match deadlock {
            Deadlock::AlreadyHeld => "already held by the current thread",
            Deadlock::Cycle => "waiting would create a cycle among the threads of this process",
        };
        if self.is_one_attempt() {
            self.busy_error(message).with_hint("drop its guard first")
        } else {
            Error::new(ErrorKind::Deadlock, message)
        }
    }
}

fn cancelled() -> Error {
    Error::new(ErrorKind::Cancelled, "the wait was cancelled")
}
