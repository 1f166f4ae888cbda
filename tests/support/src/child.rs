//! Child processes that tests can pause and kill.
//!
//! A child re-executes the test binary and runs one entry point: a function marked `#[test]` and
//! `#[ignore = "child process entry point"]`. It exchanges lines of text with its parent.

use std::any::type_name_of_val;
use std::env;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{ChildStdin, Command, ExitCode, ExitStatus, Stdio, Termination};
use std::sync::{Arc, OnceLock};
use std::thread::{self, sleep};

use crossbeam_channel::{Receiver, RecvTimeoutError, unbounded};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::prelude::*;

const ENTRY_POINT: &str = "LEASEHOLD_CHILD";
const ARGS: &str = "LEASEHOLD_CHILD_ARGS";
/// Unlikely in an argument, but allowed in an environment variable.
const SEPARATOR: char = '\u{1f}';
const MARK: &str = "@@ ";
const ISOLATED_TIMEOUT: Duration = secs(180);
const ISOLATED_PASSED: &str = "isolated test passed";

pub(super) fn is_child() -> bool {
    env::var_os(ENTRY_POINT).is_some()
}

/// Re-executes the current test alone in a child process, and runs `test` there.
///
/// Use it for process-wide state such as loggers, resource limits and thread counts. It must wrap
/// the whole test body, because anything outside it runs in both processes.
#[track_caller]
pub fn isolated<R: Termination>(test: impl FnOnce() -> R) {
    if is_child() {
        exit_with_parent();
        assert_eq!(test().report(), ExitCode::SUCCESS);
        send_line(ISOLATED_PASSED);
    } else {
        // The harness names each thread after its test.
        let mut child = Child::for_test(thread::current().name().expect("a test thread")).spawn();
        child.wait_for(ISOLATED_PASSED, ISOLATED_TIMEOUT);
        child.assert_success(TIMEOUT);
    }
}

/// Runs `f` in a fork of this process and asserts that it does not panic. Call it only from a child
/// process, where no other tests are running.
pub fn in_fork(f: impl FnOnce()) {
    // SAFETY: only this thread exists in the copy, so locks of other threads stay locked there. But
    // the other threads sleep: the harness, the reader of standard input, watchdogs and pool
    // threads. The copy ends by _exit, which runs no destructors.
    #[allow(unsafe_code)]
    let pid = unsafe { libc::fork() };
    assert!(pid >= 0, "fork failed");
    if pid == 0 {
        let passed = catch_unwind(AssertUnwindSafe(f)).is_ok();
        // SAFETY: it does not return, and has no conditions.
        #[allow(unsafe_code)]
        unsafe {
            libc::_exit(if passed { 0 } else { 1 })
        }
    }
    let pid = Pid::from_raw(pid).unwrap();
    let mut ended = None;
    eventually("the fork ends", || {
        ended = waitpid(Some(pid), WaitOptions::NOHANG).unwrap();
        ended.is_some()
    });
    let (_, status) = ended.unwrap();
    assert_eq!(status.exit_status(), Some(0), "{status:?}");
}

/// Makes this child exit when its parent dies. [`child_args`] and [`recv_line`] imply it.
///
/// The first call spawns a thread, so make it before counting or limiting threads.
pub fn exit_with_parent() {
    parent_lines();
}

/// Returns the arguments passed to [`ChildBuilder::arg`].
pub fn child_args() -> Vec<String> {
    exit_with_parent();
    let args = env::var(ARGS).unwrap_or_default();
    args.split(SEPARATOR).skip(1).map(str::to_owned).collect()
}

/// Sends a line to the other process.
pub fn send_line(text: impl AsRef<str>) {
    // The harness may have printed part of a line.
    let line = format!("\n{MARK}{}\n", text.as_ref());
    let mut out = io::stdout().lock();
    let written = out.write_all(line.as_bytes()).and_then(|()| out.flush());
    written.expect("the parent listens");
}

/// Blocks until the other process sends a line, and returns it.
pub fn recv_line() -> String {
    parent_lines().recv().expect("a line from the parent")
}

fn parent_lines() -> &'static Receiver<String> {
    assert!(is_child(), "entry points must be spawned through `Child`");
    static LINES: OnceLock<Receiver<String>> = OnceLock::new();
    LINES.get_or_init(|| {
        let (sender, receiver) = unbounded();
        let listen = move || {
            for line in io::stdin().lock().lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
            // The parent has ended, and nothing else would end this process.
            std::process::exit(1);
        };
        thread::Builder::new()
            .name("child-stdin".into())
            .spawn(listen)
            .expect("a thread");
        receiver
    })
}

/// A child process, which is killed and reaped on drop.
#[derive(Debug)]
pub struct Child {
    name: String,
    process: std::process::Child,
    stdin: Option<ChildStdin>,
    lines: Receiver<String>,
    /// All output, for failure messages.
    printed: Arc<Mutex<String>>,
    stderr: Arc<Mutex<String>>,
}

#[derive(Debug)]
pub struct ChildBuilder {
    name: String,
    args: String,
    command: Command,
}

impl ChildBuilder {
    pub fn arg(mut self, arg: impl ToString) -> ChildBuilder {
        self.args.push(SEPARATOR);
        self.args += &arg.to_string();
        self
    }

    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> ChildBuilder {
        self.command.env(name, value);
        self
    }

    pub fn env_remove(mut self, name: impl AsRef<OsStr>) -> ChildBuilder {
        self.command.env_remove(name);
        self
    }

    pub fn spawn(mut self) -> Child {
        let spawned = self.command.env(ARGS, &self.args).spawn();
        let mut process = spawned.unwrap_or_else(|error| panic!("child {}: {error}", self.name));
        let (sender, lines) = unbounded();
        let printed = collect(process.stdout.take(), move |line| {
            if let Some(message) = line.strip_prefix(MARK) {
                let _ = sender.send(message.to_owned());
            }
        });
        let stderr = collect(process.stderr.take(), |_| ());
        Child {
            name: self.name,
            stdin: process.stdin.take(),
            process,
            lines,
            printed,
            stderr,
        }
    }
}

impl Child {
    /// Prepares a process that runs `entry_point`, which must name a `#[test]` function directly
    /// (not through a closure or function pointer).
    pub fn builder<R>(entry_point: impl FnOnce() -> R) -> ChildBuilder {
        // Test names omit the crate name.
        let (_, name) = type_name_of_val(&entry_point)
            .split_once("::")
            .expect("a function item");
        Child::for_test(name)
    }

    fn for_test(name: &str) -> ChildBuilder {
        let this = env::current_exe().expect("the path of this program");
        let mut command = Command::new(this);
        command
            .args([
                "--exact",
                name,
                "--include-ignored",
                "--nocapture",
                "--test-threads=1",
            ])
            .env(ENTRY_POINT, name)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        ChildBuilder {
            name: name.to_owned(),
            args: String::new(),
            command,
        }
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Blocks until the other process sends a line, and returns it.
    #[track_caller]
    pub fn recv_line(&self, timeout: Duration) -> String {
        match self.lines.recv_timeout(timeout) {
            Ok(line) => line,
            Err(error) => self.fail(&missing("a line", timeout, error)),
        }
    }

    /// Reads lines until one is equal to `text`. Panics if that does not happen in time.
    #[track_caller]
    pub fn wait_for(&self, text: &str, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        loop {
            match self.lines.recv_deadline(deadline) {
                Ok(line) if line == text => return,
                Ok(_) => {}
                Err(error) => self.fail(&missing(text, timeout, error)),
            }
        }
    }

    /// Returns the next line if there is one in time.
    pub fn try_recv_line(&self, timeout: Duration) -> Option<String> {
        self.lines.recv_timeout(timeout).ok()
    }

    /// Sends a line to the other process.
    #[track_caller]
    pub fn send_line(&mut self, line: impl AsRef<str>) {
        let line = format!("{}\n", line.as_ref());
        let stdin = self.stdin.as_mut().expect("its standard input is open");
        if let Err(error) = stdin.write_all(line.as_bytes()) {
            self.fail(&format!("does not listen: {error}"));
        }
    }

    /// The standard error output so far.
    pub fn stderr(&self) -> String {
        self.stderr.lock().clone()
    }

    /// Sends `SIGSTOP`. On Linux, the process has stopped when this returns. On other systems, it
    /// stops soon after.
    #[track_caller]
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let stat = format!("/proc/{}/stat", self.pid());
        eventually("the child stops", || match std::fs::read_to_string(&stat) {
            Ok(stat) => stat
                .rsplit(')')
                .next()
                .is_some_and(|rest| rest.trim_start().starts_with(['T', 'Z'])),
            Err(_) => true,
        });
    }

    /// Sends `SIGCONT`.
    #[track_caller]
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends any other signal. The process has not been reaped yet, so its pid is still valid.
    #[track_caller]
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.pid().cast_signed()).expect("a pid");
        if let Err(error) = kill_process(pid, signal) {
            self.fail(&format!("cannot be signalled: {error}"));
        }
    }

    /// Sends `SIGKILL`, and returns when the process has ended.
    pub fn kill(&mut self) -> ExitStatus {
        self.process.kill().expect("a child may be killed");
        self.process.wait().expect("a child may be reaped")
    }

    /// Returns the exit status if the process ends by itself in time.
    pub fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            let status = self.process.try_wait().expect("a child may be reaped");
            if status.is_some() || Instant::now() >= deadline {
                return status;
            }
            sleep(Duration::from_millis(2));
        }
    }

    /// Panics with the child's output unless it exits successfully within `timeout`.
    #[track_caller]
    pub fn assert_success(&mut self, timeout: Duration) {
        match self.wait(timeout) {
            Some(status) if status.success() => {}
            Some(status) => self.fail(&status.to_string()),
            None => self.fail(&format!("still running after {timeout:?}")),
        }
        // The harness also succeeds if no test matches.
        eventually("the harness finds the entry point", || {
            self.printed.lock().contains("running 1 test")
        });
    }

    #[track_caller]
    fn fail(&self, what: &str) -> ! {
        panic!(
            "child {}: {what}\nstdout: {}\nstderr: {}",
            self.name,
            self.printed.lock(),
            self.stderr.lock()
        );
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

fn missing(what: &str, timeout: Duration, error: RecvTimeoutError) -> String {
    match error {
        RecvTimeoutError::Timeout => format!("no {what:?} within {timeout:?}"),
        RecvTimeoutError::Disconnected => format!("ended before {what:?}"),
    }
}

/// Reads the pipe to its end on another thread, so that the child never blocks on a full pipe.
fn collect(
    pipe: Option<impl Read + Send + 'static>,
    mut each: impl FnMut(&str) + Send + 'static,
) -> Arc<Mutex<String>> {
    let all = Arc::new(Mutex::new(String::new()));
    let collected = Arc::clone(&all);
    let pipe = BufReader::new(pipe.expect("a piped stream"));
    let read = move || {
        for line in pipe.lines().map_while(Result::ok) {
            *collected.lock() += &format!("{line}\n");
            each(&line);
        }
    };
    thread::Builder::new()
        .name("child-output".into())
        .spawn(read)
        .expect("a thread");
    all
}
