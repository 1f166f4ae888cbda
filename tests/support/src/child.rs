//! Child processes that tests can pause and kill.
//!
//! A child re-executes the test binary and runs one entry point: a function that is registered with
//! [`entry_point!`](crate::entry_point). It exchanges lines of text with its parent.
//!
//! The test harness owns `main`, so a child can only start in a test. Each test binary therefore has
//! one that calls [`run_or_test_child`].

use std::any::type_name_of_val;
use std::env;
use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::{ChildStdin, Command, ExitCode, ExitStatus, Stdio, Termination};
use std::sync::{Arc, OnceLock};

use crossbeam_channel::{Receiver, RecvTimeoutError, unbounded};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::prelude::*;
use crate::threads::{TEST_NAME_VAR, test_name};

/// The test in which a child starts, at the root of each test binary.
const CHILD_TEST: &str = "child_process_runs_its_entry_point";
const ENTRY_POINT_VAR: &str = "LEASEHOLD_CHILD";
const ARGS_VAR: &str = "LEASEHOLD_CHILD_ARGS";
/// Unlikely in an argument, but allowed in an environment variable.
const SEPARATOR: char = '\u{1f}';
/// Distinguishes messages to the parent from other output.
const MESSAGE_PREFIX: &str = "@@ ";
const ISOLATED_TIMEOUT: Duration = secs(180);
const ISOLATED_PASSED: &str = "isolated test passed";

/// Registers a function without parameters, so that [`Child::builder`] can run it.
#[macro_export]
macro_rules! entry_point {
    ($function:ident) => {
        $crate::inventory::submit!($crate::EntryPoint {
            name: || std::any::type_name_of_val(&$function),
            run: || std::process::Termination::report($function()),
        });
    };
}

pub struct EntryPoint {
    /// A function, because `type_name_of_val` is not `const`.
    pub name: fn() -> &'static str,
    pub run: fn() -> ExitCode,
}

inventory::collect!(EntryPoint);

impl EntryPoint {
    #[track_caller]
    fn find(name: &str) -> &'static EntryPoint {
        let mut registered = inventory::iter::<EntryPoint>.into_iter();
        let Some(entry_point) = registered.find(|entry_point| (entry_point.name)() == name) else {
            panic!("{name} is not registered with `entry_point!`");
        };
        entry_point
    }
}

/// In a child, runs the entry point. Otherwise, tests that a child receives its arguments and its
/// input, and that its exit status reflects the entry point's result.
pub fn run_or_test_child() -> ExitCode {
    if let Ok(name) = env::var(ENTRY_POINT_VAR) {
        return (EntryPoint::find(&name).run)();
    }
    for (input, succeeds) in [("7", true), ("seven", false)] {
        let mut child = Child::builder(greet_and_parse).arg("hello").spawn();
        assert_eq!(child.recv_line(TIMEOUT), "hello");
        child.send_line(input);
        let status = child.wait(TIMEOUT).expect("the child is still running");
        assert_eq!(status.success(), succeeds, "{input}: {}", child.stderr());
    }
    ExitCode::SUCCESS
}

fn greet_and_parse() -> TestResult {
    send_line(&child_args()[0]);
    recv_line().parse::<u32>()?;
    Ok(())
}
entry_point!(greet_and_parse);

pub(super) fn is_child() -> bool {
    env::var_os(ENTRY_POINT_VAR).is_some()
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
        run_isolated(|child| child);
    }
}

/// The parent's side of [`isolated`].
#[track_caller]
pub(super) fn run_isolated(configure: impl FnOnce(ChildBuilder) -> ChildBuilder) {
    // The harness names each thread after its test.
    let thread = thread::current();
    let test = thread.name().expect("not on a test thread");
    let mut child = configure(Child::for_test(test, test)).spawn();
    child.wait_for(ISOLATED_PASSED, ISOLATED_TIMEOUT);
    child.assert_success(TIMEOUT);
}

/// Runs `f` in a fork of this process and asserts that it does not panic. Call it only from a child
/// process, where no other tests are running.
pub fn in_fork(f: impl FnOnce()) {
    // SAFETY: A lock held by another thread would stay locked in the fork, but the other threads
    // (harness, stdin reader, watchdogs and pool workers) are idle. The fork terminates with
    // `_exit`, which runs no destructors.
    #[allow(unsafe_code)]
    let pid = unsafe { libc::fork() };
    assert!(pid >= 0, "fork failed");
    if pid == 0 {
        let passed = catch_unwind(AssertUnwindSafe(f)).is_ok();
        // SAFETY: `_exit` has no preconditions.
        #[allow(unsafe_code)]
        unsafe {
            libc::_exit(if passed { 0 } else { 1 })
        }
    }
    let pid = Pid::from_raw(pid).unwrap();
    let mut exited = None;
    eventually("the forked process exits", || {
        exited = waitpid(Some(pid), WaitOptions::NOHANG).unwrap();
        exited.is_some()
    });
    let (_, status) = exited.unwrap();
    assert_eq!(status.exit_status(), Some(0), "{status:?}");
}

/// Compiles the C file `source` into a `library` for a child's `LD_PRELOAD`.
#[track_caller]
pub fn compile_preload(source: &str, library: &Path) {
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", source, "-ldl", "-o"]);
    assert!(cc.arg(library).status().unwrap().success());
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
    let args = env::var(ARGS_VAR).unwrap_or_default();
    args.split(SEPARATOR).skip(1).map(str::to_owned).collect()
}

/// Sends a line to the parent.
pub fn send_line(text: impl AsRef<str>) {
    // The harness may have left a line unterminated.
    let line = format!("\n{MESSAGE_PREFIX}{}\n", text.as_ref());
    let mut out = io::stdout().lock();
    let written = out.write_all(line.as_bytes()).and_then(|()| out.flush());
    written.expect("failed to write to the parent");
}

/// Blocks until the parent sends a line, and returns it.
pub fn recv_line() -> String {
    parent_lines().recv().expect("the parent closed stdin")
}

fn parent_lines() -> &'static Receiver<String> {
    assert!(is_child(), "entry points must be spawned through `Child`");
    static LINES: OnceLock<Receiver<String>> = OnceLock::new();
    LINES.get_or_init(|| {
        let (sender, receiver) = unbounded();
        spawn_named("child-stdin", move || {
            for line in io::stdin().lock().lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
            // EOF means that the parent has exited. Do not linger as an orphan.
            std::process::exit(1);
        });
        receiver
    })
}

/// A child process, which is killed and reaped on drop.
#[derive(Debug)]
pub struct Child {
    name: String,
    process: std::process::Child,
    stdin: ChildStdin,
    lines: Receiver<String>,
    stdout: Arc<Mutex<String>>,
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
        let spawned = self.command.env(ARGS_VAR, &self.args).spawn();
        let mut process = spawned.unwrap_or_else(|error| panic!("child {}: {error}", self.name));
        let (sender, lines) = unbounded();
        let stdout = capture(process.stdout.take(), move |line| {
            if let Some(message) = line.strip_prefix(MESSAGE_PREFIX) {
                let _ = sender.send(message.to_owned());
            }
        });
        let stderr = capture(process.stderr.take(), |line| {
            // Otherwise, a test that skips in its child would appear to have passed.
            if line.starts_with(crate::SKIPPED) {
                let _ = writeln!(io::stderr(), "{line}");
            }
        });
        Child {
            name: self.name,
            stdin: process.stdin.take().unwrap(),
            process,
            lines,
            stdout,
            stderr,
        }
    }
}

impl Child {
    /// Prepares a process that runs `entry_point`, which must name a registered function directly
    /// (not through a closure or function pointer).
    #[track_caller]
    pub fn builder<R>(entry_point: impl FnOnce() -> R) -> ChildBuilder {
        let name = type_name_of_val(&entry_point);
        // Fail here rather than in the child, whose failure the test may expect.
        EntryPoint::find(name);
        Child::for_test(CHILD_TEST, name)
    }

    fn for_test(test: &str, name: &str) -> ChildBuilder {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args([
                "--exact",
                test,
                "--include-ignored",
                "--nocapture",
                "--test-threads=1",
            ])
            .env(ENTRY_POINT_VAR, name)
            .env(TEST_NAME_VAR, test_name().unwrap_or_default())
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

    /// Returns the child's next line. Panics on timeout.
    #[track_caller]
    pub fn recv_line(&self, timeout: Duration) -> String {
        match self.lines.recv_timeout(timeout) {
            Ok(line) => line,
            Err(error) => self.fail(&describe_recv_error("a line", timeout, error)),
        }
    }

    /// Discards lines until one equals `text`. Panics on timeout.
    #[track_caller]
    pub fn wait_for(&self, text: &str, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        loop {
            match self.lines.recv_deadline(deadline) {
                Ok(line) if line == text => return,
                Ok(_) => {}
                Err(error) => self.fail(&describe_recv_error(text, timeout, error)),
            }
        }
    }

    /// Returns the child's next line, or `None` on timeout or EOF.
    pub fn try_recv_line(&self, timeout: Duration) -> Option<String> {
        self.lines.recv_timeout(timeout).ok()
    }

    /// Sends a line to the child.
    #[track_caller]
    pub fn send_line(&mut self, line: impl AsRef<str>) {
        let line = format!("{}\n", line.as_ref());
        if let Err(error) = self.stdin.write_all(line.as_bytes()) {
            self.fail(&format!("failed to write to stdin: {error}"));
        }
    }

    /// Returns the stderr output captured so far.
    pub fn stderr(&self) -> String {
        self.stderr.lock().clone()
    }

    /// Sends `SIGSTOP` and, on Linux, waits until the process has stopped.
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

    /// Sends `signal`. The child must not have been reaped, since its PID could be reused.
    #[track_caller]
    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.pid().cast_signed()).unwrap();
        if let Err(error) = kill_process(pid, signal) {
            self.fail(&format!("failed to send {signal:?}: {error}"));
        }
    }

    /// Sends `SIGKILL` and reaps the process.
    pub fn kill(&mut self) -> ExitStatus {
        self.process.kill().expect("failed to kill the child");
        self.process.wait().expect("failed to reap the child")
    }

    /// Waits for the process to exit. Returns `None` on timeout.
    pub fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            let status = self.process.try_wait().expect("failed to reap the child");
            if status.is_some() || Instant::now() >= deadline {
                return status;
            }
            thread::sleep(ms(10));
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
        eventually("the harness finds the test", || {
            self.stdout.lock().contains("running 1 test")
        });
    }

    #[track_caller]
    fn fail(&self, message: &str) -> ! {
        panic!(
            "child {}: {message}\nstdout: {}\nstderr: {}",
            self.name,
            self.stdout.lock(),
            self.stderr.lock()
        );
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

fn describe_recv_error(expected: &str, timeout: Duration, error: RecvTimeoutError) -> String {
    match error {
        RecvTimeoutError::Timeout => {
            format!("timed out after {timeout:?} waiting for {expected:?}")
        }
        RecvTimeoutError::Disconnected => format!("exited before sending {expected:?}"),
    }
}

/// Drains `pipe` on a background thread, so that the child never blocks on a write.
fn capture(
    pipe: Option<impl Read + Send + 'static>,
    mut on_line: impl FnMut(&str) + Send + 'static,
) -> Arc<Mutex<String>> {
    let output = Arc::new(Mutex::new(String::new()));
    let sink = Arc::clone(&output);
    let pipe = BufReader::new(pipe.unwrap());
    spawn_named("child-output", move || {
        for line in pipe.lines().map_while(Result::ok) {
            *sink.lock() += &format!("{line}\n");
            on_line(&line);
        }
    });
    output
}
