//! Spawns workers and implements the harness side of the [protocol](crate::protocol).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::protocol::Result;
use crate::toolchain::Toolchain;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Builds each toolchain on first use and owns the shared JVM.
pub(crate) struct Launcher {
    pub(crate) versions: BTreeMap<Toolchain, String>,
    jvm: Option<Process>,
    pub(crate) reply_timeout: Duration,
}

impl Launcher {
    pub(crate) fn new(reply_timeout: Duration) -> Self {
        Self {
            versions: BTreeMap::new(),
            jvm: None,
            reply_timeout,
        }
    }

    pub(crate) fn build(&mut self, toolchain: Toolchain) -> Result<()> {
        if let Entry::Vacant(entry) = self.versions.entry(toolchain) {
            entry.insert(toolchain.build()?);
        }
        Ok(())
    }

    /// Starts one client with a worker for each of its `threads`. The process inherits stderr, so
    /// that a crash is visible.
    pub(crate) fn spawn(
        &mut self,
        toolchain: Toolchain,
        id: &'static str,
        urls: &[String],
        threads: usize,
    ) -> Result<Vec<Worker>> {
        self.build(toolchain)?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let ports = vec![listener.local_addr()?.port().to_string(); threads].join(",");
        let mut command = toolchain.command()?;
        command.stdin(Stdio::piped()).stdout(io::stderr());
        let mut owned = None;
        let process = if toolchain == Toolchain::Java {
            let jvm = match &mut self.jvm {
                Some(jvm) => jvm,
                none => none.insert(Process(command.spawn()?)),
            };
            let stdin = jvm.0.stdin.as_mut().expect("stdin is piped");
            writeln!(stdin, "{ports} {id} {}", urls.join(" "))?;
            jvm
        } else {
            owned.insert(Process(command.args([&ports, id]).args(urls).spawn()?))
        };
        let mut workers = Vec::new();
        for _ in 0..threads {
            let stream = accept(&listener, process, id)?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(self.reply_timeout))?;
            workers.push(Worker {
                id,
                timeout: self.reply_timeout,
                process: None,
                stream: BufReader::new(stream),
            });
        }
        workers[0].process = owned;
        Ok(workers)
    }
}

fn accept(listener: &TcpListener, process: &mut Process, id: &str) -> Result<TcpStream> {
    listener.set_nonblocking(true)?;
    let start = Instant::now();
    while start.elapsed() < STARTUP_TIMEOUT {
        match listener.accept() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => sleep(Duration::from_millis(2)),
            result => return Ok(result?.0),
        }
        if let Some(status) = process.0.try_wait()? {
            return Err(format!("{id} failed to start ({status})").into());
        }
    }
    Err(format!("{id} did not start within {STARTUP_TIMEOUT:?}").into())
}

/// One thread that uses a lock library.
pub(crate) struct Worker {
    pub(crate) id: &'static str,
    timeout: Duration,
    /// Owned by the first worker of each process, except for the shared JVM.
    process: Option<Process>,
    stream: BufReader<TcpStream>,
}

impl Worker {
    pub(crate) fn send(&mut self, command: &str) -> Result<()> {
        Ok(self
            .stream
            .get_mut()
            .write_all(format!("{command}\n").as_bytes())?)
    }

    /// Reads one reply. Fails with [`ErrorKind::TimedOut`] if the worker hangs.
    pub(crate) fn receive(&mut self) -> Result<Vec<u64>> {
        let (id, mut line) = (self.id, String::new());
        match self.stream.read_line(&mut line) {
            Ok(1..) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                let message = format!("{id} was still blocked after {:?}", self.timeout);
                return Err(io::Error::new(ErrorKind::TimedOut, message).into());
            }
            Ok(0) | Err(_) => {
                return Err(match &mut self.process {
                    Some(Process(child)) => {
                        // Its other threads may still be running.
                        child.kill()?;
                        format!("{id} crashed ({})", child.wait()?).into()
                    }
                    None => format!("{id} disconnected").into(),
                });
            }
        }
        if let Some(message) = line.strip_prefix("error ") {
            return Err(format!("{id}: {}", message.trim()).into());
        }
        line.split_whitespace()
            .map(|word| Ok(word.parse()?))
            .collect()
    }

    pub(crate) fn call(&mut self, command: &str) -> Result<Vec<u64>> {
        self.send(command)?;
        self.receive()
    }

    /// Returns the worker's error if it has already failed. The worker is unusable afterward.
    pub(crate) fn check_failure(&mut self) -> Result<()> {
        self.stream.get_ref().set_nonblocking(true)?;
        match self.receive() {
            Err(error) if !is_timeout(&*error) => Err(error),
            _ => Ok(()),
        }
    }
}

pub(crate) fn is_timeout(error: &(dyn std::error::Error + 'static)) -> bool {
    error.downcast_ref().map(io::Error::kind) == Some(ErrorKind::TimedOut)
}
