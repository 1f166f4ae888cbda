//! The messages between `leasehold` and the reaper, which share a socket.
//!
//! Once it holds the lock, `leasehold` sends a [`Request`], followed by [`Order`]s. The reaper
//! replies with [`Event`]s. EOF, which the kernel delivers however `leasehold` exits, tells the
//! reaper to kill all its descendants. To spare them, `leasehold` kills the reaper first.
//!
//! Deadlines are readings of [`boot_time`] rather than durations. With a duration:
//!
//! 1. `leasehold` sends "20 s remain" while the reaper is stopped.
//! 2. The lease expires, and another host acquires the lock.
//! 3. The reaper resumes, reads the order, and lets the command run for 20 s more.

use std::io::{self, BufRead, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use super::command::UserCommand;
use super::descendants::Group;
use super::signals::Received;

/// The longest sleep before a deadline. Timers pause during system suspend, but leases do not.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) command: UserCommand,
    pub(super) group: Group,
    /// Whether the command inherits the pipe that keeps the lock for its background work.
    pub(super) has_pipe: bool,
    pub(super) policy: Policy,
}

/// When the reaper ends the command and its descendants without being told to.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Policy {
    /// When the lease expires, or `None` if the command may outlive it (`--on-lost ignore`).
    pub(super) expiry: Option<Duration>,
    /// How long before the expiry `leasehold` gives up on the lease, and orders a stop.
    pub(super) margin: Duration,
    /// How long the command may run.
    pub(super) timeout: Option<Duration>,
    /// The grace period after a timeout, and that of processes that outlive the command.
    pub(super) kill_after: Duration,
    /// A command that exits by itself may leave processes behind. A failed job may not, because its
    /// retry would run beside it. Nor may a failed `run` inside a job: the job would end its
    /// survivors, but only after the `run` had released the lock that they rely on.
    pub(super) is_part_of_job: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Order {
    /// The lease was renewed.
    Extend { expiry: Duration },
    /// `leasehold` received a signal.
    Signal(Received),
    /// The lock is lost or about to expire. This deadline replaces the expiry.
    Stop { kill_at: Duration },
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Event {
    /// Tells `leasehold` what to kill if the reaper fails.
    Spawned { pid: i32, is_subreaper: bool },
    /// The command has run for too long and is being terminated. The outcome follows.
    TimedOut,
    /// Tells the user which processes were signaled. If the reaper printed this itself:
    ///
    /// 1. The command fills the stderr pipe, which nobody reads.
    /// 2. The reaper blocks while it prints the notice of a SIGTERM.
    /// 3. The lease expires, and the reaper never sends SIGKILL.
    Notice(String),
    /// These processes were sent SIGTERM. It is reported as a notice is.
    Terminated { processes: String },
    /// The command has exited, but background work still has its pipe, and so keeps the lock.
    Background,
    /// That work is taking long enough to tell the user. Not every system can name its processes.
    LongBackground { processes: Option<String> },
    /// The command has exited, and its descendants may live on. This is the outcome, unless it
    /// crosses an order that ends them.
    Detached { wait_status: i32 },
    /// The command has exited, and its descendants are gone.
    Exited { wait_status: i32 },
    /// The lease expired, so the command was killed or was not spawned.
    Expired,
    /// The command could not be spawned.
    Failed { errno: i32 },
    /// These processes survived SIGKILL.
    Unkillable { survivors: String },
}

/// Sends a message as one line of JSON.
pub(super) fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    socket.write_all(line.as_bytes())
}

/// Returns `None` once the other process is gone.
pub(super) fn receive<T: for<'a> Deserialize<'a>>(socket: &mut impl BufRead) -> Option<T> {
    let mut line = String::new();
    socket.read_line(&mut line).ok()?;
    serde_json::from_str(&line).ok()
}

/// Reads the clock that the library measures leases on. All processes share it.
pub(super) fn boot_time() -> Duration {
    const CLOCK: ClockId = cfg_select! {
        any(target_os = "linux", target_os = "android") => ClockId::Boottime,
        _ => ClockId::Monotonic,
    };
    // The reading cannot be negative.
    clock_gettime(CLOCK).try_into().unwrap_or_default()
}
