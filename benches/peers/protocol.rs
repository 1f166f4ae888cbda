//! The worker side of the line protocol, shared by the workers that are written in Rust.
//!
//! A worker receives the arguments `PORT LIBRARY URL...`, creates one client, connects to the
//! harness on `PORT`, and serves commands until the connection closes. Several URLs select Redlock,
//! if the worker supports it.
//!
//! All workers except the JavaScript one also accept a comma-separated list of ports, and serve each
//! on its own thread or goroutine with the same client.
//!
//! | Command | Action | Reply |
//! |---|---|---|
//! | `lock NAME` | Acquires the lock | When the acquire returned |
//! | `unlock` | Releases it | When the release started |
//! | `run NAME END PAUSE HOLD...` | Locks repeatedly until `END`, at least once | An empty line |
//! | `samples` | | The start and end of each acquire and release in the last run |
//!
//! `run` cycles through the hold times and sleeps for `PAUSE` after each release. If `NAME` ends
//! with a colon, it appends a counter, so that every lock has a new name. All times are in
//! nanoseconds, and timestamps come from `CLOCK_MONOTONIC`. On failure, a worker replies with
//! `error MESSAGE` and disconnects.
//!
//! For the Rust and Java workers, the `NAME` of a `run` can be a comma-separated list to cycle
//! through. A name with a slash selects a primitive other than the mutex; see `target.rs`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread::{self, sleep};
use std::time::Duration;

use redis::io::tcp::TcpSettings;
use redis::{ConnectionInfo, IntoConnectionInfo};
use rustix::time::{ClockId, clock_gettime};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Returns a timestamp that is comparable across processes.
pub(crate) fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Enables `TCP_NODELAY`, which redis-rs leaves off. Without it, a request on a shared connection
/// waits until the server has acknowledged the previous one.
pub(crate) fn with_nodelay(url: &str) -> Result<ConnectionInfo> {
    let settings = TcpSettings::default().set_nodelay(true);
    Ok(url.into_connection_info()?.set_tcp_settings(settings))
}

pub(crate) fn join(numbers: impl IntoIterator<Item = u64>) -> String {
    let words: Vec<_> = numbers.into_iter().map(|n| n.to_string()).collect();
    words.join(" ")
}

pub(crate) fn serve<G>(
    ports: &str,
    lock: impl Fn(&str) -> Result<G> + Sync,
    unlock: impl Fn(G) -> Result<()> + Sync,
) -> Result<()> {
    let (lock, unlock) = (&lock, &unlock);
    thread::scope(|scope| {
        let spawn = |port| scope.spawn(move || serve_thread(port, lock, unlock));
        let threads: Vec<_> = ports.split(',').map(spawn).collect();
        for thread in threads {
            thread.join().map_err(|_| "a worker thread panicked")??;
        }
        Ok(())
    })
}

fn serve_thread<G>(
    port: &str,
    lock: impl Fn(&str) -> Result<G>,
    unlock: impl Fn(G) -> Result<()>,
) -> Result<()> {
    let (mut held, mut samples) = (None, Vec::new());
    let mut execute = |line: &str| -> Result<String> {
        match &line.split(' ').collect::<Vec<_>>()[..] {
            ["lock", name] => {
                held = Some(lock(name)?);
                Ok(now().to_string())
            }
            ["unlock"] => {
                let releasing = now();
                unlock(held.take().ok_or("no lock is held")?)?;
                Ok(releasing.to_string())
            }
            ["run", names, end, pause, holds @ ..] => {
                let (end, pause) = (end.parse()?, Duration::from_nanos(pause.parse()?));
                samples.clear();
                let steps = names.split(',').cycle().zip(holds.iter().cycle());
                for (count, (name, hold)) in steps.enumerate() {
                    let hold = Duration::from_nanos(hold.parse()?);
                    let name = if name.ends_with(':') {
                        format!("{name}{count}")
                    } else {
                        name.to_owned()
                    };
                    let started = now();
                    let guard = lock(&name)?;
                    let acquired = now();
                    sleep(hold);
                    let releasing = now();
                    unlock(guard)?;
                    samples.extend([started, acquired, releasing, now()]);
                    sleep(pause);
                    if now() >= end {
                        break;
                    }
                }
                Ok(String::new())
            }
            ["samples"] => Ok(join(samples.drain(..))),
            _ => Err(format!("unknown command: {line}").into()),
        }
    };

    let mut stream = TcpStream::connect(format!("127.0.0.1:{port}"))?;
    stream.set_nodelay(true)?;
    for line in BufReader::new(stream.try_clone()?).lines() {
        match execute(&line?) {
            Ok(reply) => stream.write_all((reply + "\n").as_bytes())?,
            Err(error) => {
                writeln!(stream, "error {error}")?;
                return Err(error);
            }
        }
    }
    Ok(())
}
