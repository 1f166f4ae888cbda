//! Interactive child processes, attached to pipes or to a pseudoterminal.

use std::ffi::CStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::{fs::OpenOptionsExt, process::CommandExt};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::Mutex;

use crossbeam_channel::{Receiver, RecvTimeoutError, unbounded};
use rustix::process::{Pid, ioctl_tiocsctty, kill_process, kill_process_group, setsid};
use rustix::termios::{tcgetwinsize, tcsetwinsize};
use test_support::assert_cmd::assert::Assert;

use crate::prelude::*;

/// A session leader, whose process group is killed on drop.
pub(crate) struct Process {
    child: Child,
    killer: GroupKiller,
    description: String,
    stdin: Box<dyn Write>,
    pub(crate) stdout: Stream,
    pub(crate) stderr: Stream,
}

impl Process {
    pub(crate) fn piped(mut command: Command) -> Self {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = spawn_session(command.stdin(Stdio::piped()), None);
        Self {
            description: format!("{:?}", command.get_args()),
            stdin: Box::new(child.stdin.take().unwrap()),
            stdout: Stream::new(child.stdout.take().unwrap()),
            stderr: Stream::new(child.stderr.take().unwrap()),
            killer: GroupKiller::spawn(&child),
            child,
        }
    }

    /// Spawns `command` on a terminal with 24 rows. All of its output arrives on `stdout`.
    pub(crate) fn on_terminal(mut command: Command) -> Self {
        let (controller, terminal) = open_pty().unwrap();
        let stdio = || terminal.try_clone().unwrap();
        command.stdin(stdio()).stdout(stdio()).stderr(stdio());
        let child = spawn_session(&mut command, Some(terminal));
        Self {
            killer: GroupKiller::spawn(&child),
            child,
            description: format!("{:?}", command.get_args()),
            stdin: Box::new(controller.try_clone().unwrap()),
            stdout: Stream::new(controller),
            stderr: Stream::new(io::empty()),
        }
    }

    pub(crate) fn send(&mut self, input: &str) -> &mut Self {
        self.stdin.write_all(input.as_bytes()).unwrap();
        self
    }

    pub(crate) fn signal(&mut self, signal: Signal) -> &mut Self {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
        self
    }

    pub(crate) fn signal_group(&mut self, signal: Signal) {
        kill_process_group(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Stops the process, and waits until none of its threads can react to anything.
    #[cfg(target_os = "linux")]
    pub(crate) fn suspend(&mut self) {
        use rustix::process::{WaitId, WaitIdOptions, waitid};

        self.signal(Signal::STOP);
        let child = WaitId::Pid(Pid::from_child(&self.child));
        waitid(child, WaitIdOptions::STOPPED).unwrap();
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        let has_exited = self.child.try_wait().unwrap().is_some();
        if has_exited {
            // The PID can now be reused.
            self.killer.cancel();
        }
        has_exited
    }

    #[track_caller]
    pub(crate) fn wait(&mut self) -> ExitStatus {
        eventually(&format!("{} exits", self.description), || self.has_exited());
        self.child.wait().unwrap()
    }

    /// Waits for the process and for all descendants that share its output, so a survivor fails
    /// the test.
    #[track_caller]
    pub(crate) fn finish(&mut self) -> Assert {
        let output = Output {
            stderr: self.stderr.read_to_end(),
            stdout: self.stdout.read_to_end(),
            status: self.wait(),
        };
        Assert::new(output).append_context("command", self.description.clone())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.has_exited() {
            let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
            self.killer.cancel();
            let _ = self.child.wait();
        }
    }
}

/// A shell that kills a process group when our exit closes its standard input.
///
/// A test that exceeds its time limit is killed with its own process group. That runs no
/// destructors, and does not reach the sessions that the test has started.
struct GroupKiller(Child);

impl GroupKiller {
    fn spawn(leader: &Child) -> Self {
        let shell = Command::new("sh")
            .args(["-c", r#"read -r _; kill -s KILL -- "-$0""#])
            .arg(leader.id().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn();
        Self(shell.unwrap())
    }

    fn cancel(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// An output stream whose reads panic after [`TIMEOUT`].
pub(crate) struct Stream {
    bytes: Receiver<u8>,
    received: Vec<u8>,
}

impl Stream {
    fn new(source: impl Read + Send + 'static) -> Self {
        let (sender, bytes) = unbounded();
        let mut source = io::BufReader::new(source).bytes().map_while(Result::ok);
        thread::spawn(move || source.try_for_each(|byte| sender.send(byte)));
        let received = Vec::new();
        Self { bytes, received }
    }

    /// Reads through the next occurrence of `text`, and returns what preceded it.
    #[track_caller]
    pub(crate) fn expect(&mut self, text: &str) -> String {
        let (start, deadline) = (self.received.len(), Instant::now() + TIMEOUT);
        while self.read_byte(deadline) {
            if let Some(before) = self.received[start..].strip_suffix(text.as_bytes()) {
                return String::from_utf8_lossy(before).trim().to_owned();
            }
        }
        panic!("no {text:?} in: {}", self.received.escape_ascii());
    }

    #[track_caller]
    fn read_to_end(&mut self) -> Vec<u8> {
        let deadline = Instant::now() + TIMEOUT;
        while self.read_byte(deadline) {}
        self.received.clone()
    }

    #[track_caller]
    fn read_byte(&mut self, deadline: Instant) -> bool {
        match self.bytes.recv_deadline(deadline) {
            Err(RecvTimeoutError::Timeout) => panic!("timed out: {}", self.received.escape_ascii()),
            byte => byte.map(|byte| self.received.push(byte)).is_ok(),
        }
    }
}

/// Spawns a process that inherits neither the test runner's terminal nor its ignored signals.
fn spawn_session(command: &mut Command, terminal: Option<File>) -> Child {
    let detach = move || {
        for signal in 1..=64 {
            // SAFETY: restoring the default disposition installs no handler.
            unsafe { libc::signal(signal, libc::SIG_DFL) };
        }
        setsid()?;
        Ok(terminal.iter().try_for_each(ioctl_tiocsctty)?)
    };
    // SAFETY: `detach` makes only async-signal-safe calls.
    let child = unsafe { command.pre_exec(detach) }.spawn();
    child.unwrap_or_else(|error| panic!("failed to run {:?}: {error}", command.get_program()))
}

/// Unlike `openpty`, sets close-on-exec atomically, so that other tests do not inherit the files.
fn open_pty() -> TestResult<(File, File)> {
    static PTSNAME: Mutex<()> = Mutex::new(());
    let _guard = PTSNAME.lock().unwrap();
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NOCTTY);
    let controller = options.open("/dev/ptmx")?;
    let fd = controller.as_raw_fd();
    // SAFETY: `fd` is a pseudoterminal, so it has a name. The mutex protects the name's buffer.
    let path = unsafe {
        assert!(libc::grantpt(fd) == 0 && libc::unlockpt(fd) == 0);
        CStr::from_ptr(libc::ptsname(fd))
    };
    let terminal = options.open(path.to_str()?)?;
    let mut size = tcgetwinsize(&terminal)?;
    (size.ws_row, size.ws_col) = (24, 200);
    tcsetwinsize(&terminal, size)?;
    Ok((controller, terminal))
}
