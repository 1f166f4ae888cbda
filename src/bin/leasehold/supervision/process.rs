//! Runs the command through the reaper, and tracks its state.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, BufReader, IsTerminal, stdin};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use leasehold::crossbeam_channel::{Receiver, RecvTimeoutError, TryRecvError, never, unbounded};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, wait};

use super::backstop::{Backstop, MIN_TIMEOUT};
use super::descendants::{
    Descendants, Group, KILL_INTERVAL, KILL_TIMEOUT, become_subreaper, is_childless,
};
use super::reaper::{Event, NAME, Request, receive, send};
use super::signals::has_nohup;
use crate::output::term::report_in_background;

/// A handle to the reaper process. Dropping it kills the command and its descendants.
pub(super) struct Reaper {
    child: Child,
    socket: UnixStream,
    /// Disconnects if the reaper dies.
    events: Receiver<Event>,
    group: Group,
    /// This process, if it would inherit the reaper's children and has no others.
    heir: Option<Pid>,
    /// The backstop that was sent last, unless the command may outlive the lease.
    backstop: Option<Backstop>,
}

impl Reaper {
    /// Returns without waiting for the reaper to initialize.
    pub(super) fn spawn() -> io::Result<Self> {
        let is_detached = File::open("/dev/tty").is_err() || has_nohup() && !stdin().is_terminal();
        let group = if is_detached {
            Group::Dedicated
        } else {
            Group::Inherited
        };
        // After `sidecar & exec leasehold`, we have children that are not ours to kill.
        let heir = is_childless().then(become_subreaper).flatten();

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
        command.arg0(NAME);
        command.arg(reapers_socket.as_raw_fd().to_string());
        if group == Group::Dedicated {
            // Survive a SIGKILL to this process's group.
            command.process_group(0);
        }
        Ok(Self {
            child: command.spawn()?,
            socket,
            events,
            group,
            heir,
            backstop: None,
        })
    }

    /// Replaces a reaper that was killed during the wait for the lock.
    pub(super) fn ensure_running(mut self) -> io::Result<Self> {
        let has_exited = !matches!(self.child.try_wait(), Ok(None));
        if has_exited || matches!(self.events.try_recv(), Err(TryRecvError::Disconnected)) {
            drop(self);
            return Self::spawn();
        }
        Ok(self)
    }

    /// Sends the request, and returns the reply unless the reaper dies first.
    fn request(
        &mut self,
        request: &Request,
        backstop: impl Fn() -> Option<Backstop>,
    ) -> Option<Event> {
        // This fails only if the reaper is gone, which the channel reports too.
        let _ = send(&self.socket, request);
        self.backstop = request.backstop;
        // From now on, a stopped reaper with a full socket must not block this process.
        let _ = self.socket.set_write_timeout(Some(MIN_TIMEOUT));
        loop {
            match self.events.recv_timeout(KILL_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => self.extend_backstop(backstop()),
                reply => return reply.ok(),
            }
        }
    }

    fn extend_backstop(&mut self, newer: Option<Backstop>) {
        if let (Some(current), Some(newer)) = (self.backstop, newer) {
            self.replace_backstop(current.extended_to(newer));
        }
    }

    fn replace_backstop(&mut self, backstop: Backstop) {
        // A message this short is sent whole or not at all. Only a reaper that has been stopped for
        // hundreds of renewals has a full socket, and it may then act on an old deadline.
        if self.backstop.is_some_and(|current| current != backstop)
            && send(&self.socket, &backstop).is_ok()
        {
            self.backstop = Some(backstop);
        }
    }
}

impl Drop for Reaper {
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

/// The running command.
pub(crate) struct Process {
    reaper: Reaper,
    reaper_state: ReaperState,
    pub(super) descendants: Descendants,
    /// Set once the command has exited.
    pub(super) status: Option<ExitStatus>,
    /// Whether the backstop fell due while processes that needed the lock were still running.
    pub(super) has_expired: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReaperState {
    HasChildren,
    Childless,
    Dead,
}

impl Process {
    /// Returns `None` if the backstop is due before the command can start.
    pub(super) fn spawn(
        program: &OsStr,
        arguments: &[OsString],
        variables: &[(&str, String)],
        backstop: impl Fn() -> Option<Backstop>,
        mut reaper: Reaper,
    ) -> io::Result<Option<Process>> {
        let variables = variables.iter().cloned();
        let request = Request {
            program: program.into(),
            arguments: arguments.into(),
            variables: variables
                .map(|(name, value)| (name.into(), value))
                .collect(),
            group: reaper.group,
            backstop: backstop(),
        };
        let reply = reaper.request(&request, backstop);
        match reply {
            Some(Event::Failed { errno }) => return Err(io::Error::from_raw_os_error(errno)),
            Some(Event::Expired) => return Ok(None),
            _ => {}
        }
        // A reaper that died without replying may have spawned the command.
        let mut process = Process {
            reaper,
            reaper_state: ReaperState::HasChildren,
            descendants: Descendants {
                root: None,
                group: None,
                command: None,
            },
            status: None,
            has_expired: false,
        };
        process.update(reply);
        Ok(Some(process))
    }

    pub(crate) fn group(&self) -> Group {
        self.reaper.group
    }

    /// Returns a channel whose messages, and whose disconnection, must be passed to `update`.
    pub(super) fn events(&self) -> Receiver<Event> {
        self.reaper.events.clone()
    }

    pub(super) fn extend_backstop(&mut self, newer: Option<Backstop>) {
        self.reaper.extend_backstop(newer);
    }

    /// Has no effect if the command was spawned without a backstop.
    pub(super) fn replace_backstop(&mut self, backstop: Backstop) {
        self.reaper.replace_backstop(backstop);
    }

    /// Waits for an event that is still on its way after a suspension, and returns whether the
    /// state has changed. Waits for longer than `timeout` if the backstop is due.
    pub(super) fn catch_up(&mut self, timeout: Duration) -> bool {
        if self.reaper_state != ReaperState::HasChildren {
            return false;
        }
        let is_due = self.reaper.backstop.is_some_and(Backstop::is_due);
        let timeout = if is_due { KILL_TIMEOUT } else { timeout };
        match self.reaper.events.recv_timeout(timeout) {
            // The reaper is suspended too.
            Err(RecvTimeoutError::Timeout) if is_due => self.has_expired = true,
            Err(RecvTimeoutError::Timeout) => return false,
            event => self.update(event.ok()),
        }
        true
    }

    pub(super) fn update(&mut self, event: Option<Event>) {
        match event {
            Some(Event::Spawned { pid, is_subreaper }) => {
                let command = Pid::from_raw(pid);
                self.descendants = Descendants {
                    root: is_subreaper.then(|| Pid::from_child(&self.reaper.child)),
                    group: command.filter(|_| self.group() == Group::Dedicated),
                    command,
                };
            }
            Some(Event::Exited { wait_status }) => {
                self.descendants.command = None;
                self.status = Some(ExitStatus::from_raw(wait_status));
            }
            Some(Event::Expired) => self.has_expired = true,
            Some(Event::Childless) => self.reaper_state = ReaperState::Childless,
            Some(Event::Failed { .. }) | None => self.take_over(),
        }
    }

    /// Takes the place of a reaper that has died. The command's exit status is lost with it.
    fn take_over(&mut self) {
        // The kernel closes a process's files before it reparents its children.
        let _ = self.reaper.child.wait();
        self.reaper.events = never();
        self.reaper_state = ReaperState::Dead;
        self.descendants.root = self.reaper.heir;
        if self.status.is_none() {
            self.descendants.signal_all(Signal::KILL);
            self.descendants.command = None;
            self.status = Some(ExitStatus::from_raw(Signal::KILL.as_raw()));
            report_in_background(format!("{NAME} died, so the command was killed"));
        }
    }

    /// Returns whether the command or any of its descendants remains.
    pub(super) fn has_survivors(&self) -> bool {
        let is_root_childless = match self.reaper_state {
            ReaperState::HasChildren => false,
            ReaperState::Childless => true,
            ReaperState::Dead => {
                while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
                is_childless()
            }
        };
        !self.descendants.are_gone(is_root_childless)
    }

    /// Stops the reaper, and leaves any remaining descendants running.
    pub(super) fn detach(mut self) {
        let _ = self.reaper.child.kill();
    }
}
