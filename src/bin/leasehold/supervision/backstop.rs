//! The deadline at which the reaper kills the command if `leasehold` does not.
//!
//! A suspended `leasehold` can neither renew the lease nor stop the command. It therefore tells the
//! reaper when the lease expires, and extends that deadline after every renewal.

use std::io::{BufRead, BufReader, ErrorKind};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use leasehold::Lease;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::reaper::receive;
use crate::args::{Job, OnLost};
use crate::locks::Kind;

/// Upper bound between lease checks. Timers pause during system suspend, but leases do not.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest timeout of a socket, because zero disables it.
pub(super) const MIN_TIMEOUT: Duration = Duration::from_micros(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Backstop {
    /// A reading of the boot clock. It is absolute, so that a delayed message cannot extend it.
    deadline: Duration,
    pub(super) spare: Spare,
}

/// When the descendants of a command that has exited may keep running without the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Spare {
    AfterExit,
    AfterSuccess,
    Never,
}

impl Spare {
    /// A command that exits by itself may leave a daemon behind. A failed job may not, because its
    /// retry would run beside it.
    pub(crate) fn for_kind(kind: Kind) -> Self {
        if kind == Kind::Job {
            Self::AfterSuccess
        } else {
            Self::AfterExit
        }
    }

    pub(super) fn applies_to(self, status: ExitStatus) -> bool {
        match self {
            Self::AfterExit => status.signal().is_none(),
            Self::AfterSuccess => status.success(),
            Self::Never => false,
        }
    }
}

impl Backstop {
    /// Returns `None` if the command may outlive the leases.
    pub(crate) fn at_expiry(leases: [&Lease; 2], job: &Job, spare: Spare) -> Option<Self> {
        if job.on_lost == OnLost::Ignore {
            return None;
        }
        // Read the clock first, so that a stall makes the deadline early rather than late.
        let now = boot_time();
        Some(Self {
            deadline: now + leases[0].remaining().min(leases[1].remaining()),
            spare,
        })
    }

    /// Returns the backstop for a command that is being terminated.
    pub(super) fn after(grace: Duration) -> Self {
        Self {
            deadline: boot_time().saturating_add(grace),
            spare: Spare::Never,
        }
    }

    /// Keeps the later deadline. A lease that has just been revoked has no time remaining, but its
    /// command still gets a grace period.
    pub(super) fn extended_to(self, newer: Self) -> Self {
        Self {
            deadline: self.deadline.max(newer.deadline),
            ..newer
        }
    }

    pub(super) fn is_due(self) -> bool {
        self.deadline <= boot_time()
    }

    /// Receives updates until the latest one is due, and returns it. Returns `None` if `leasehold`
    /// is gone first.
    pub(super) fn wait(mut self, reader: &mut BufReader<UnixStream>) -> Option<Self> {
        loop {
            // The socket must be found empty after the deadline. Otherwise this thread could stall
            // and overlook an update that arrived in time.
            let remaining = self.deadline.saturating_sub(boot_time());
            // Socket timeouts overshoot in proportion to their length, so approach in halves.
            let timeout = (remaining / 2).clamp(MIN_TIMEOUT, CHECK_INTERVAL);
            let _ = reader.get_ref().set_read_timeout(Some(timeout));
            match reader.fill_buf().map_err(|error| error.kind()) {
                Err(ErrorKind::WouldBlock) if remaining.is_zero() => break,
                Err(ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(_) => return None,
                Ok(_) => self = receive(reader)?,
            }
        }
        let _ = reader.get_ref().set_read_timeout(None);
        Some(self)
    }
}

/// Reads the clock that the library measures leases on. All processes share it.
fn boot_time() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: ClockId = ClockId::Monotonic;
    // The reading cannot be negative.
    clock_gettime(CLOCK).try_into().unwrap_or_default()
}
