//! The reaper: a helper process that is the command's parent and outlives `leasehold`.
//!
//! `leasehold` and the reaper share a socket. Once it holds the lock, `leasehold` sends a
//! [`Request`]. The reaper spawns the command, adopts its orphans, and sends back [`Event`]s. If
//! the socket reaches EOF, which the kernel delivers however `leasehold` exits, the reaper kills
//! all its descendants. To spare them, `leasehold` kills the reaper first. The reaper also kills
//! them if the request's [`Backstop`] falls due before `leasehold` sends a later one.
//!
//! This file runs in the reaper. The other end of the socket is in `process.rs`.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{FromRawFd, RawFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Instant;
use std::{env, fs, iter, thread};

use leasehold::crossbeam_channel::{Receiver, bounded};
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, setsid, wait};
use serde::{Deserialize, Serialize};
use signal_hook::consts::SIGCHLD;

use super::backstop::{Backstop, Spare};
use super::descendants::{
    Descendants, Group, KILL_INTERVAL, KILL_TIMEOUT, become_subreaper, is_childless,
};
use super::signals::{self, Handlers};
use crate::output::term::report;

/// The reaper's `argv[0]`. It omits "leasehold" so that `pkill -9 leasehold` spares the reaper.
pub(crate) const NAME: &str = "lock-reaper";

/// The command to spawn.
#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) program: OsString,
    pub(super) arguments: Vec<OsString>,
    /// Additional environment variables.
    pub(super) variables: Vec<(String, String)>,
    pub(super) group: Group,
    pub(super) backstop: Option<Backstop>,
}

/// The reaper sends `Spawned`, `Exited` and `Childless` in order, and may add `Expired` at any
/// point after `Spawned`. If it does not spawn the command, it sends only `Failed` or `Expired`.
#[derive(Serialize, Deserialize)]
pub(super) enum Event {
    Failed {
        errno: i32,
    },
    Spawned {
        pid: i32,
        is_subreaper: bool,
    },
    Exited {
        wait_status: i32,
    },
    /// The reaper has no children left.
    Childless,
    /// The backstop is due. The reaper is about to kill the remaining descendants or, if this is
    /// the first event, will not spawn the command.
    Expired,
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

/// The entry point of the reaper process. Its only argument is the socket's file descriptor.
pub(crate) fn main() {
    // Otherwise Linux names the process after the link that it was started through.
    let _ = fs::write("/proc/self/comm", NAME);
    let Some(socket) = inherited_socket() else {
        return;
    };
    if let Err(error) = run(&socket) {
        let errno = error.raw_os_error().unwrap_or(libc::EINVAL);
        let _ = send(&socket, &Event::Failed { errno });
    }
}

#[expect(unsafe_code, reason = "no safe API takes over an inherited file")]
fn inherited_socket() -> Option<UnixStream> {
    let fd: RawFd = env::args().nth(1)?.parse().ok().filter(|fd| *fd > 2)?;
    // SAFETY: `leasehold` left this descriptor open for us, and nothing else here owns it.
    let socket = unsafe { UnixStream::from_raw_fd(fd) };
    fcntl_setfd(&socket, FdFlags::CLOEXEC).ok()?;
    Some(socket)
}

/// Returns an error only if the command was not spawned.
fn run(socket: &UnixStream) -> io::Result<()> {
    let parent = getppid();
    let mut handlers = signals::install(&[SIGCHLD])?;
    let root = become_subreaper();
    let mut reader = BufReader::new(socket.try_clone()?);
    let Some(request) = receive::<Request>(&mut reader) else {
        return Ok(());
    };
    if request.backstop.is_some_and(Backstop::is_due) {
        return send(socket, &Event::Expired);
    }
    // Discard the signals that arrived during the wait for the lock.
    handlers.pending().for_each(drop);
    let handle = handlers.handle();
    let (expire, expiry) = bounded(1);
    thread::Builder::new().spawn(move || {
        if let Some(due) = request.backstop.and_then(|first| first.wait(&mut reader)) {
            let _ = expire.send(due.spare);
            // Wake the main thread, which waits for signals.
            let _ = kill_process(getpid(), Signal::CHILD);
        }
        let _ = io::copy(&mut reader, &mut io::sink());
        handle.close();
    })?;

    let command = spawn(&request)?;
    // The command has inherited the original mask. If it has already exited, SIGCHLD is pending.
    signals::unblock(&[SIGCHLD]);
    if request.group == Group::Inherited {
        // Leave the shell job's group, to survive a SIGKILL to it. Leave its session too: a parent
        // in the same session would make the kernel assume that a shell can resume a stopped job.
        let _ = setsid();
    }
    let mut reaper = Reaper {
        socket,
        descendants: Descendants {
            root,
            group: (request.group == Group::Dedicated).then_some(command),
            command: Some(command),
        },
        status: None,
    };
    reaper.notify(Event::Spawned {
        pid: command.as_raw_nonzero().get(),
        is_subreaper: root.is_some(),
    });
    reaper.serve(&mut handlers, parent, &expiry);
    if !reaper.kill_descendants() {
        report(&format!("failed to kill {}", reaper.descendants.describe()));
    }
    Ok(())
}

struct Reaper<'a> {
    socket: &'a UnixStream,
    descendants: Descendants,
    /// Set once the command has exited.
    status: Option<ExitStatus>,
}

impl Reaper<'_> {
    fn notify(&self, event: Event) {
        // If `leasehold` is gone, the socket also reaches EOF.
        let _ = send(self.socket, &event);
    }

    /// Reaps children until `leasehold` is gone.
    fn serve(&mut self, handlers: &mut Handlers, parent: Option<Pid>, expiry: &Receiver<Spare>) {
        for origin in handlers.forever() {
            if origin.signal == SIGCHLD {
                self.reap();
                if let Ok(spare) = expiry.try_recv() {
                    self.enforce_backstop(spare);
                }
                continue;
            }
            // A command that runs `kill $PPID` means `leasehold`. A signal from the terminal, which
            // has no sender, has reached `leasehold` already.
            if origin.process.is_some()
                && let Some(signal) = Signal::from_named_raw(origin.signal)
                && let Some(parent) = parent
                && getppid() == Some(parent)
            {
                let _ = kill_process(parent, signal);
            }
        }
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if self.descendants.command == Some(pid) {
                self.descendants.command = None;
                self.status = Some(ExitStatus::from_raw(status.as_raw()));
                self.notify(Event::Exited {
                    wait_status: status.as_raw(),
                });
            }
        }
        if is_childless() {
            self.notify(Event::Childless);
        }
    }

    fn enforce_backstop(&mut self, spare: Spare) {
        let is_spared = self.status.is_some_and(|status| spare.applies_to(status));
        if is_spared || self.descendants.are_gone(is_childless()) {
            return;
        }
        // This precedes `Exited`, so that `leasehold` cannot mistake the kill for a normal exit.
        self.notify(Event::Expired);
        // `leasehold` reports any survivors when it resumes.
        self.kill_descendants();
    }

    /// Returns whether all descendants are gone.
    fn kill_descendants(&mut self) -> bool {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while !self.descendants.are_gone(is_childless()) {
            if Instant::now() >= deadline {
                return false;
            }
            self.descendants.signal_all(Signal::KILL);
            thread::sleep(KILL_INTERVAL);
            self.reap();
        }
        true
    }
}

fn spawn(request: &Request) -> io::Result<Pid> {
    let (program, arguments) = (&request.program, &request.arguments);
    match spawn_program(program, arguments, request) {
        // Like flock(1), fall back to the shell for a script without a shebang.
        Err(e) if Errno::from_io_error(&e) == Some(Errno::NOEXEC) => {
            let script = iter::once(resolve(program)).chain(arguments.iter().cloned());
            spawn_program("/bin/sh".as_ref(), &script.collect::<Vec<_>>(), request)
        }
        spawned => spawned,
    }
}

fn spawn_program(program: &OsStr, arguments: &[OsString], request: &Request) -> io::Result<Pid> {
    // glibc's `execvp` passes a script without a shebang to `sh` as is.
    let is_like_flag = matches!(program.as_encoded_bytes(), [b'-' | b'+', ..]);
    let mut command = Command::new(if is_like_flag {
        resolve(program)
    } else {
        program.into()
    });
    command.args(arguments);
    command.envs(request.variables.iter().cloned());
    if request.group == Group::Dedicated {
        command.process_group(0);
    }
    #[cfg(target_os = "linux")]
    die_with_parent(&mut command);
    Ok(Pid::from_child(&command.spawn()?))
}

/// Ends at least the command itself if the reaper is killed along with `leasehold`.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no safe API runs code before `exec`")]
fn die_with_parent(command: &mut Command) {
    let arm = || {
        let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
        Ok(())
    };
    // SAFETY: The closure makes one system call. It does not allocate or lock.
    unsafe { command.pre_exec(arm) };
}

/// Resolves `program` through `PATH`, because `sh` would search the working directory first.
fn resolve(program: &OsStr) -> OsString {
    let is_executable = |path: &PathBuf| {
        fs::metadata(path)
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    let is_path = program.as_encoded_bytes().contains(&b'/');
    let path = env::var_os("PATH").filter(|_| !is_path);
    // An empty entry means the working directory. `./` keeps a name from being parsed as a flag.
    let mut candidates = path
        .iter()
        .flat_map(env::split_paths)
        .map(|directory| Path::new(".").join(directory).join(program));
    candidates
        .find(is_executable)
        .map_or(program.into(), PathBuf::into)
}
