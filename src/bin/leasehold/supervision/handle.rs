//! Spawns the reaper, cleans up after it if it fails, and reaps orphans.

use std::fs::{self, File};
use std::io::{self, BufReader, IsTerminal, stdin};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;
use std::{env, thread};

use leasehold::crossbeam_channel::{Receiver, TryRecvError, unbounded};
use parking_lot::Mutex;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, getpid};

use super::REAPER_NAME;
use super::descendants::{self, Descendants, Group, become_subreaper, is_childless};
use super::protocol::{CHECK_INTERVAL, Event, Order, Request, receive, send};
use super::signals::has_nohup;
use crate::failure::{self, Failure, UNAVAILABLE};

/// The one child that [`reap_orphans`] must leave to its handle. Locking this pauses the reaping.
static REAPER_PID: Mutex<Option<Pid>> = Mutex::new(None);

/// Reaps the children that this process did not start, in the background.
pub(crate) fn reap_orphans() {
    // PID 1 adopts all orphans in its container, and `sidecar & exec leasehold` leaves us a child.
    if getpid().is_init() || !is_childless() {
        // Zombies are no reason to fail.
        let _ = crate::thread::spawn("orphans", || {
            loop {
                thread::sleep(CHECK_INTERVAL);
                let reaper = REAPER_PID.lock();
                descendants::reap_except(*reaper);
            }
        });
    }
}

/// A handle to the reaper process. Dropping it kills the command and its descendants.
pub(crate) struct ReaperHandle {
    child: Child,
    socket: UnixStream,
    /// Disconnects if the reaper dies.
    pub(super) events: Receiver<Event>,
    pub(crate) group: Group,
    /// This process, if it would inherit the reaper's children.
    heir: Option<Pid>,
    /// Set once the command has been spawned.
    pub(super) descendants: Option<Descendants>,
}

impl ReaperHandle {
    /// Returns without waiting for the reaper to initialize.
    pub(crate) fn spawn() -> failure::Result<Self> {
        Self::try_spawn().map_err(|error| {
            let message = format!("failed to spawn the reaper process: {error}");
            Failure::new(UNAVAILABLE, message)
        })
    }

    fn try_spawn() -> io::Result<Self> {
        let has_terminal = File::open("/dev/tty").is_ok();
        let is_detached = !has_terminal || (has_nohup() && !stdin().is_terminal());
        let group = if is_detached {
            Group::Dedicated
        } else {
            Group::Inherited
        };
        let heir = become_subreaper();

        let (socket, reapers_socket) = UnixStream::pair()?;
        let mut reader = BufReader::new(socket.try_clone()?);
        let (sender, events) = unbounded();
        crate::thread::spawn("reaper", move || {
            while let Some(event) = receive(&mut reader) {
                let _ = sender.send(event);
            }
        })?;

        // The standard streams are passed on to the command, so the socket needs its own number.
        fcntl_setfd(&reapers_socket, FdFlags::empty())?;
        let mut command = Command::new(executable());
        command.arg0(REAPER_NAME);
        command.arg(reapers_socket.as_raw_fd().to_string());
        if group == Group::Dedicated {
            // Survive a SIGKILL to this process's group.
            command.process_group(0);
        }
        // Lock before spawning. Otherwise, the reaper could exit before its PID is recorded, and
        // `reap_orphans` could reap it. This handle would then signal a PID that may be reused.
        let mut pid = REAPER_PID.lock();
        let child = command.spawn()?;
        *pid = Some(Pid::from_child(&child));
        Ok(Self {
            child,
            socket,
            events,
            group,
            heir,
            descendants: None,
        })
    }

    /// Replaces a reaper that was killed during the wait for the lock.
    pub(super) fn ensure_running(mut self) -> failure::Result<Self> {
        let has_exited = !matches!(self.child.try_wait(), Ok(None));
        if has_exited || matches!(self.events.try_recv(), Err(TryRecvError::Disconnected)) {
            drop(self);
            return Self::spawn();
        }
        Ok(self)
    }

    pub(super) fn start(&self, request: &Request) {
        // This fails only if the reaper is gone, which the channel reports too.
        let _ = send(&self.socket, request);
        // From now on, a stopped reaper with a full socket must not block this process.
        let _ = self
            .socket
            .set_write_timeout(Some(Duration::from_micros(1)));
    }

    /// Returns whether the order was sent. A message this short is sent whole or not at all, and
    /// only a reaper that has been stopped for hundreds of renewals has a full socket.
    pub(super) fn order(&self, order: Order) -> bool {
        let is_sent = send(&self.socket, &order).is_ok();
        if !matches!(order, Order::Extend { .. }) {
            // A stopped reaper could not obey.
            let _ = rustix::process::kill_process(Pid::from_child(&self.child), Signal::CONT);
        }
        is_sent
    }

    pub(super) fn record_spawn(&mut self, pid: i32, is_subreaper: bool) {
        let root = if is_subreaper {
            Some(Pid::from_child(&self.child))
        } else {
            None
        };
        self.descendants = Pid::from_raw(pid).map(|command| Descendants {
            // Only the reaper learns when this PID becomes free for reuse, so prefer the root.
            command: if is_subreaper { None } else { Some(command) },
            ..Descendants::new(root, self.group, command)
        });
    }

    /// Forgets the IDs that may be reused now that the reaper has reaped the command.
    pub(super) fn forget_command(&mut self) {
        if let Some(descendants) = &mut self.descendants {
            descendants.command = None;
            descendants.forget_empty_group();
        }
    }

    /// Kills a reaper that has failed, and all its descendants. Returns the result of
    /// [`Descendants::kill`].
    pub(super) fn kill_all(&mut self) -> Result<Option<String>, String> {
        let reaper = REAPER_PID.lock();
        // A reaper that has not replied may still have spawned the command.
        let known = self.descendants.unwrap_or_default();
        // Do not wait for the reaper's exit, which may be slow.
        known.signal_all(Signal::KILL);
        let _ = self.child.kill();
        // Read the reaper's start time before reaping it, which removes it from `/proc`. Without
        // that time, a sidecar that this process inherited would be killed too.
        let since = reaper.and_then(descendants::cutoff);
        // The kernel reparents a process's children before it reports its exit.
        let _ = self.child.wait();
        let mut orphans = Descendants {
            root: self.heir,
            since,
            command: None,
            ..known
        };
        orphans.kill()
    }

    /// Stops the reaper, and leaves any remaining descendants running.
    ///
    /// The kill must precede the drop, which closes the socket. A reaper that saw EOF would
    /// conclude that `leasehold` has died, and would kill the daemons that the command left behind.
    pub(super) fn detach(mut self) {
        let _ = self.child.kill();
    }
}

impl Drop for ReaperHandle {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
        let _ = self.child.wait();
    }
}

fn executable() -> PathBuf {
    // This link remains valid after an upgrade has replaced the file.
    const LINK: &str = "/proc/self/exe";
    if fs::metadata(LINK).is_ok() {
        return LINK.into();
    }
    env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into())
}
