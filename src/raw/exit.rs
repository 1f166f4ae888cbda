//! Shortens the leases of a client before its process exits.
//!
//! [`ClientInner::exit`] releases nothing, because other threads may still be in their critical
//! sections. It makes the leases expire soon instead, as they would after a crash:
//!
//! 1. It sets one deadline for the whole client, which caps every lease from then on.
//! 2. It cancels every wait. A lock that is granted anyway is rolled back.
//! 3. Each watchdog shortens its lease on the server, to just past that deadline.
//! 4. The process ends once nothing is [`Unfinished`], or after [`MAX_EXIT_DELAY`].
//!
//! Step 1 must come first, because the process can be paused at any point. If the server knew
//! first, this could happen:
//!
//! 1. The server shortens the lease, and the process is paused.
//! 2. The lease expires, and another process acquires the lock.
//! 3. This process resumes, and a thread that checks its lease still finds most of the TTL left.
//!
//! The other steps only save time. A lease that they miss lasts for its TTL.
//!
//! Other threads keep running while `process::exit` calls the C exit handlers, which can take any
//! amount of time. Before step 1, a thread is therefore spawned that kills the process after
//! [`KILL_DELAY`], while its leases are still valid.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, process, thread};

use super::client::ClientInner;
use super::lease::shorten_in_background;
use crate::error::Result;
use crate::timing::{EXIT_LEASE, KILL_DELAY, MAX_EXIT_DELAY};
use crate::util::clock::BootTime;
use crate::util::signal::Signal;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Whether a client's process is exiting, and what it is waiting for.
#[derive(Default)]
pub(crate) struct Exit {
    /// Set by the first caller.
    plan: OnceLock<Plan>,
    /// Sent after `plan` has been set. It cancels every wait, and wakes the watchdogs.
    pub(super) begun: Arc<Signal>,
    /// Cloned by every [`Unfinished`], so a strong count of one means that there is none.
    unfinished: Arc<()>,
}

struct Plan {
    deadline: BootTime,
    code: i32,
}

/// Delays the exit for the sake of an acquire, a release, or a lease that has not been shortened.
///
/// A lock passes from its acquire to its lease, and then to its release. Each must create its own
/// `Unfinished` before the previous one is dropped. Otherwise, the exit could find none in between,
/// and end the process while the server still has a long lease.
///
/// An acquire creates its own before it checks for cancellation, so either the exit waits for it,
/// or it sends nothing.
#[derive(Clone)]
pub(super) struct Unfinished {
    _count: Arc<()>,
}

impl Exit {
    /// Returns when all leases of the client end, once the exit has begun.
    pub(super) fn deadline(&self) -> Option<BootTime> {
        self.plan.get().map(|plan| plan.deadline)
    }

    pub(super) fn has_begun(&self) -> bool {
        self.plan.get().is_some()
    }

    pub(super) fn unfinished(&self) -> Unfinished {
        Unfinished {
            _count: self.unfinished.clone(),
        }
    }

    /// Returns `result` to the application, but holds back an error until the process has ended.
    ///
    /// The exit makes calls fail. Without this, `main` would return such an error, release its
    /// locks as if the work were complete, and exit with another code. The caller must have nothing
    /// [`Unfinished`], or the exit would wait for it in turn.
    pub(super) fn delay_error<T>(&self, result: Result<T>) -> Result<T> {
        if result.is_err() && self.has_begun() {
            // If the process were paused, one long sleep would elapse in the meantime, and this
            // thread would race with the exit when both resume. A pause uses up only one of these
            // short sleeps.
            for _ in 0..100 {
                thread::sleep(EXIT_LEASE / 100);
            }
        }
        result
    }
}

impl ClientInner {
    /// Shortens the client's leases, and ends the process.
    ///
    /// This calls no logger or observer, because the caller may be a panic hook that runs inside of
    /// one.
    pub(crate) fn exit(&self, code: i32) -> ! {
        if self.context.is_forked() {
            // The parent still trusts these leases.
            process::exit(code);
        }
        if self.schedule_kill().is_err() {
            // The process could outlive a short lease, so the leases keep their TTL.
            process::exit(code);
        }
        process::exit(self.shorten_leases(code))
    }

    fn schedule_kill(&self) -> io::Result<()> {
        let context = self.context.clone();
        let kill_at = context.clock.now() + KILL_DELAY;
        let builder = thread::Builder::new().name("leasehold-kill".into());
        builder.spawn(move || {
            // One long sleep would not count the time for which the machine is suspended.
            while context.clock.now() < kill_at {
                thread::sleep(POLL_INTERVAL);
            }
            // Unlike an abort, SIGKILL runs no handler and dumps no core. Only PID 1 survives it.
            #[cfg(unix)]
            {
                use rustix::process::{Signal, getpid, kill_process};
                let _ = kill_process(getpid(), Signal::KILL);
            }
            process::abort();
        })?;
        Ok(())
    }

    /// Runs the steps of an exit up to the end of the process. Returns the first caller's `code`.
    pub(crate) fn shorten_leases(&self, code: i32) -> i32 {
        let give_up_at = Instant::now() + MAX_EXIT_DELAY;
        let exit = &self.context.exit;
        let deadline = self.context.clock.now() + EXIT_LEASE;
        let plan = exit.plan.get_or_init(|| Plan { deadline, code });
        exit.begun.send();
        // A lost lease has no watchdog, but the server may keep it until its guard is dropped.
        for lease in self.leases.all() {
            if lease.is_lost_and_unshortened() {
                shorten_in_background(lease);
            }
        }

        // A release that fails is passed to the background before it drops its `Unfinished`, so the
        // count must be read first. In the other order:
        //
        // 1. This thread finds nothing in the background.
        // 2. A release fails, is passed to the background, and drops its `Unfinished`.
        // 3. This thread finds nothing unfinished, and ends the process before the retry.
        let is_finished = || Arc::strong_count(&exit.unfinished) == 1 && self.is_flushed();
        while !is_finished() && Instant::now() < give_up_at {
            thread::sleep(POLL_INTERVAL);
        }
        plan.code
    }
}
