//! A stock server, and what an operation costs it.

use std::fs::File;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use leasehold::Client;
use leasehold::testing::Server;
use redis::{Connection, InfoDict};
use rustix::process::{Pid, Signal, kill_process};

use crate::Result;

/// How long a quick operation is repeated.
const REPEAT_FOR: Duration = Duration::from_millis(250);
/// How often an unrelated program takes a lock. It is too rare to affect the CPU time.
const BYSTANDER_INTERVAL: Duration = Duration::from_millis(200);

/// How many calls, items or seconds of waiting a measurement covers.
#[derive(Clone, Copy, Default)]
pub(crate) struct Calls {
    pub(crate) total: u32,
    pub(crate) failed: u32,
}

impl Calls {
    pub(crate) fn count<T>(&mut self, result: &Result<T>) {
        self.total += 1;
        if let Err(error) = result {
            if self.failed == 0 {
                eprintln!("failed: {error}");
            }
            self.failed += 1;
        }
    }
}

pub(crate) struct Measurement {
    pub(crate) operation: String,
    pub(crate) calls: Calls,
    pub(crate) elapsed: Duration,
    /// The server's user and system time.
    pub(crate) cpu: Duration,
    pub(crate) scripts: u64,
    /// The longest script or other command, in whole milliseconds.
    pub(crate) longest_ms: u64,
    /// The calls of an unrelated program, on a lock of its own.
    pub(crate) bystander: Calls,
}

pub(crate) struct Meter {
    pub(crate) server: Server,
    filter: String,
    measurements: Vec<Measurement>,
}

impl Meter {
    /// Starts a server. Only the operations whose names contain `filter` will be measured.
    pub(crate) fn start(filter: &str) -> Result<Self> {
        Ok(Self {
            server: Server::start_with(["--latency-monitor-threshold", "1"])?,
            filter: filter.into(),
            measurements: Vec::new(),
        })
    }

    pub(crate) fn finish(self) -> Vec<Measurement> {
        self.measurements
    }

    pub(crate) fn is_selected(&self, operation: &str) -> bool {
        operation.contains(&self.filter)
    }

    /// Returns a client with the default settings.
    pub(crate) fn client(&self) -> Result<Client> {
        Ok(Client::connect(self.server.url())?)
    }

    pub(crate) fn connection(&self) -> Result<Connection> {
        Ok(redis::Client::open(self.server.url())?.get_connection()?)
    }

    pub(crate) fn measure(&mut self, operation: &str, run: impl FnOnce() -> Calls) -> Result {
        if !self.is_selected(operation) {
            return Ok(());
        }
        let mut connection = self.connection()?;
        wait_until_idle(&mut connection)?;
        let unrelated = self.client()?.mutex("unrelated");
        unrelated.lock()?.unlock()?;
        redis::cmd("LATENCY").arg("RESET").exec(&mut connection)?;

        let (stop, stopped) = mpsc::channel::<()>();
        let bystander = thread::spawn(move || {
            let mut calls = Calls::default();
            while stopped.recv_timeout(BYSTANDER_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let result = unrelated.try_lock().and_then(|guard| guard.unlock());
                calls.count(&result.map_err(Into::into));
            }
            calls
        });
        let (cpu_before, scripts_before) = usage(&mut connection)?;
        let start = Instant::now();
        let calls = run();
        let elapsed = start.elapsed();
        wait_until_idle(&mut connection)?;
        let (cpu_after, scripts_after) = usage(&mut connection)?;
        drop(stop);

        self.measurements.push(Measurement {
            operation: operation.into(),
            calls,
            elapsed,
            cpu: cpu_after - cpu_before,
            scripts: scripts_after - scripts_before,
            longest_ms: longest_command(&mut connection)?,
            bystander: bystander.join().expect("the bystander panicked"),
        });
        Ok(())
    }

    /// Measures a call that changes the workload, so that it cannot be repeated.
    pub(crate) fn once<T>(&mut self, operation: &str, call: impl FnOnce() -> Result<T>) -> Result {
        self.measure(operation, || {
            let mut calls = Calls::default();
            calls.count(&call());
            calls
        })
    }

    /// Measures a call in a loop. A call that finds the lock busy has succeeded.
    pub(crate) fn repeat<T>(
        &mut self,
        operation: &str,
        call: impl Fn() -> leasehold::Result<T>,
    ) -> Result {
        self.repeat_any(operation, || match call() {
            Err(error) if !error.is_busy() => Err(error.into()),
            _ => Ok(()),
        })
    }

    fn repeat_any(&mut self, operation: &str, call: impl Fn() -> Result) -> Result {
        if self.is_selected(operation) {
            let _ = call(); // Loads the scripts. The loop reports any error.
        }
        self.measure(operation, || {
            let start = Instant::now();
            let mut calls = Calls::default();
            while start.elapsed() < REPEAT_FOR {
                calls.count(&call());
            }
            calls
        })
    }

    /// Measures a command of the CLI in a loop.
    pub(crate) fn repeat_cli(&mut self, args: &str) -> Result {
        let url = self.server.url();
        self.repeat_any(&format!("leasehold {args}"), || cli(&url, args))
    }

    /// Measures one second of a command that waits at a terminal, and shows its status line.
    pub(crate) fn status_line(&mut self, args: &str) -> Result {
        const COMMANDS: u32 = 20;
        const SECONDS: u32 = 2;
        if !self.is_selected("status line") {
            return Ok(());
        }
        let mut children = Vec::new();
        for _ in 0..COMMANDS {
            let terminal = File::options().read(true).write(true).open("/dev/ptmx")?;
            let mut command = command(&self.server.url(), &format!("run -w 1m {args} -- true"));
            children.push(command.stderr(terminal).spawn()?);
        }
        thread::sleep(Duration::from_secs(1));
        self.measure("status line", || {
            thread::sleep(Duration::from_secs(SECONDS.into()));
            let exited = children
                .iter_mut()
                .filter_map(|child| child.try_wait().ok()?);
            Calls {
                total: COMMANDS * SECONDS,
                failed: exited.count() as u32,
            }
        })?;
        for mut child in children {
            if child.try_wait()?.is_none() {
                // Unlike `SIGKILL`, this makes the command leave the queue.
                kill_process(Pid::from_child(&child), Signal::TERM)?;
                child.wait()?;
            }
        }
        Ok(())
    }
}

fn command(url: &str, args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_leasehold"));
    command.args(["--url", url]).args(args.split(' '));
    command.stdin(Stdio::null());
    command
}

/// Runs the CLI. The status 1 means that the lock is busy, or that there is something to report.
pub(crate) fn cli(url: &str, args: &str) -> Result {
    let output = command(url, args).output()?;
    match output.status.code() {
        Some(0 | 1) => Ok(()),
        _ => Err(String::from_utf8_lossy(&output.stderr).into()),
    }
}

/// Waits for any script that is still running after its caller has timed out.
fn wait_until_idle(connection: &mut Connection) -> Result {
    loop {
        match redis::cmd("PING").exec(connection) {
            Err(error) if error.code() == Some("BUSY") => thread::sleep(REPEAT_FOR),
            result => return Ok(result?),
        }
    }
}

/// Returns the server's CPU time, and how many scripts it has run.
fn usage(connection: &mut Connection) -> Result<(Duration, u64)> {
    let mut section = |name| redis::cmd("INFO").arg(name).query::<InfoDict>(connection);
    let cpu = section("cpu")?;
    let mut seconds = 0.0;
    for field in ["used_cpu_sys", "used_cpu_user"] {
        seconds += cpu.get::<f64>(field).ok_or("INFO lacks the CPU time")?;
    }
    let commands = section("commandstats")?;
    let mut scripts = 0;
    for field in ["cmdstat_eval", "cmdstat_evalsha"] {
        if let Some(stats) = commands.get::<String>(field) {
            // It starts with `calls=NUMBER,`.
            scripts += stats
                .split(['=', ','])
                .nth(1)
                .unwrap_or("")
                .parse::<u64>()?;
        }
    }
    Ok((Duration::from_secs_f64(seconds), scripts))
}

fn longest_command(connection: &mut Connection) -> Result<u64> {
    // Each event has its name, and the time, latest duration and longest duration, in that order.
    let events: Vec<Vec<String>> = redis::cmd("LATENCY").arg("LATEST").query(connection)?;
    let mut longest = 0;
    for event in events.iter().filter(|event| event[0].ends_with("command")) {
        longest = longest.max(event[3].parse()?);
    }
    Ok(longest)
}
