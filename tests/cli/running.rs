//! Helpers for spawning the CLI and reading its output.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, unbounded};
use leasehold::testing::Server;
use rustix::process::{Pid, Signal, kill_process};
use test_support::prelude::*;

/// Returns a CLI command configured for `server`.
pub(super) fn leasehold(server: &Server, arguments: &[&str]) -> Command {
    at(&server.url(), arguments)
}

pub(super) fn at(url: &str, arguments: &[&str]) -> Command {
    let mut command = bare(arguments);
    command.env("LEASEHOLD_URL", url);
    command
}

/// Returns a CLI command with no server, isolated from the developer's environment.
pub(super) fn bare(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold"));
    for variable in ["LEASEHOLD_URL", "REDIS_URL", "LEASEHOLD_RUNS", "NO_COLOR"] {
        command.env_remove(variable);
    }
    command.env("SHELL", "/bin/sh").args(arguments);
    command
}

/// Returns a shell command with the CLI's path in `$LEASEHOLD`.
pub(super) fn script(server: &Server, shell: &str, script: &str) -> Command {
    let mut command = Command::new(shell);
    command.args(["-c", script]);
    command.env("LEASEHOLD_URL", server.url());
    command.env("LEASEHOLD", env!("CARGO_BIN_EXE_leasehold"));
    command.env_remove("LEASEHOLD_RUNS").env("SHELL", "/bin/sh");
    command
}

/// Captured output and exit code.
#[derive(Debug)]
pub(super) struct Output {
    pub(super) code: Option<i32>,
    pub(super) out: String,
    pub(super) err: String,
}

/// Runs `command` to completion.
#[track_caller]
pub(super) fn output(command: Command) -> Output {
    let mut command = without_terminal(command);
    let output = command.stdin(Stdio::null()).output().expect("it starts");
    Output {
        code: output.status.code(),
        out: String::from_utf8_lossy(&output.stdout).into_owned(),
        err: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Runs a program on a new pseudoterminal, then prints its exit status.
///
/// Signal dispositions are reset because background test runs inherit an ignored SIGINT.
const TERMINAL: &str = "
import os, pty, signal, sys
for key in signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGHUP, signal.SIGTERM:
    signal.signal(key, signal.SIG_DFL)
sized = 'stty cols 200 rows 24; exec \"$0\" \"$@\"'
status = pty.spawn(['sh', '-c', sized] + sys.argv[1:])
os.write(1, b'\\nended with %d\\n' % os.waitstatus_to_exitcode(status))
";

/// Detaches from the test runner's controlling terminal.
const NO_TERMINAL: &str = "
import os, sys
os.setsid()
os.execvp(sys.argv[1], sys.argv[1:])
";

pub(super) fn on_terminal(program: &Command) -> Running {
    Running::spawn(python(TERMINAL, program))
}

fn without_terminal(program: Command) -> Command {
    match File::open("/dev/tty") {
        Ok(_) => python(NO_TERMINAL, &program),
        Err(_) => program,
    }
}

/// A Python script that starts the program.
fn python(script: &str, program: &Command) -> Command {
    let mut python = Command::new("python3");
    python.args(["-c", script]).arg(program.get_program());
    python.args(program.get_args());
    for (name, value) in program.get_envs() {
        match value {
            Some(value) => python.env(name, value),
            None => python.env_remove(name),
        };
    }
    if let Some(directory) = program.get_current_dir() {
        python.current_dir(directory);
    }
    python
}

/// A child process. Dropping it sends SIGTERM, then SIGKILL if necessary.
pub(super) struct Running {
    process: Child,
    /// Disconnects once the CLI and all of its descendants have closed standard output.
    lines: Receiver<String>,
    errors: Receiver<String>,
}

impl Running {
    /// Without a terminal.
    #[track_caller]
    pub(super) fn start(command: Command) -> Running {
        Running::spawn(without_terminal(command))
    }

    #[track_caller]
    fn spawn(mut command: Command) -> Running {
        let piped = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut process = piped.spawn().expect("it starts");
        let lines = lines_of(process.stdout.take().expect("a pipe"));
        let errors = lines_of(process.stderr.take().expect("a pipe"));
        Running {
            process,
            lines,
            errors,
        }
    }

    #[track_caller]
    pub(super) fn expect_line(&self) -> String {
        match self.lines.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(e) => {
                let errors: Vec<_> = self.errors.try_iter().collect();
                panic!("no such line: {e}; {errors:?}");
            }
        }
    }

    /// Waits for a line that contains `part`, and skips others.
    #[track_caller]
    pub(super) fn wait_for(&self, part: &str) -> String {
        let until = Instant::now() + TIMEOUT;
        let mut before = Vec::new();
        while let Ok(line) = self.lines.recv_deadline(until) {
            if line.contains(part) {
                return line;
            }
            before.push(line);
        }
        let errors: Vec<_> = self.errors.try_iter().collect();
        panic!("no {part:?}, but {before:?}, {errors:?}");
    }

    /// Waits for a line on standard error that contains `part`, and skips others.
    #[track_caller]
    pub(super) fn wait_for_error(&self, part: &str) {
        let until = Instant::now() + TIMEOUT;
        let mut before = Vec::new();
        while let Ok(line) = self.errors.recv_deadline(until) {
            if line.contains(part) {
                return;
            }
            before.push(line);
        }
        panic!("no error {part:?}, but {before:?}");
    }

    #[track_caller]
    pub(super) fn write(&mut self, text: &str) {
        let stdin = self.process.stdin.as_mut().expect("a pipe");
        stdin.write_all(text.as_bytes()).expect("an open pipe");
        stdin.flush().expect("an open pipe");
    }

    pub(super) fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.process);
        kill_process(pid, signal).expect("it was not waited for yet");
    }

    /// Whether the program runs.
    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    #[track_caller]
    pub(super) fn wait(&mut self) -> ExitStatus {
        eventually("it ends", || !self.is_running());
        self.process.wait().expect("it has ended")
    }

    /// Waits for the CLI and all of its descendants to exit.
    #[track_caller]
    pub(super) fn wait_for_descendants(&self) {
        let until = Instant::now() + TIMEOUT;
        loop {
            match self.lines.recv_deadline(until) {
                Ok(_) => {}
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => panic!("a process is left"),
            }
        }
    }

    /// Reads standard error to EOF.
    pub(super) fn errors(&self) -> String {
        self.errors.iter().collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if !self.is_running() {
            return;
        }
        self.signal(Signal::TERM);
        let until = Instant::now() + TIMEOUT;
        while Instant::now() < until && self.is_running() {
            thread::sleep(Duration::from_millis(5));
        }
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Also splits on carriage returns, which status lines use to redraw.
fn lines_of(pipe: impl Read + Send + 'static) -> Receiver<String> {
    let (send, lines) = unbounded();
    thread::spawn(move || {
        let mut line = Vec::new();
        for byte in BufReader::new(pipe).bytes().map_while(Result::ok) {
            if matches!(byte, b'\n' | b'\r') {
                let _ = send.send(String::from_utf8_lossy(&line).into_owned());
                line.clear();
            } else {
                line.push(byte);
            }
        }
    });
    lines
}
