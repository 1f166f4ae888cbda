//! TCP port reservations shared between test processes.

use std::collections::hash_map::RandomState;
use std::env;
use std::fs::{self, OpenOptions};
use std::hash::BuildHasher;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::{Pid, test_kill_process};

use super::unavailable;
use crate::Result;

/// Below the ephemeral range, where a client connecting to a closed port can be assigned that same
/// port and connect to itself. The cluster bus, at the port plus 10,000, fits between the two
/// ranges. The length is prime, so that every stride visits every port.
const PORTS: std::ops::Range<u16> = 12_700..22_673;
/// Age after which the lock file of an exited process is removed.
const STALE_AFTER: Duration = Duration::from_secs(600);

/// A free TCP port on `127.0.0.1`, reserved until dropped.
///
/// All processes that use this type honor the reservation, so the clients of a killed server cannot
/// reach another test's server. Clients retry their cleanup for minutes after they are dropped, so
/// a process also cycles through nearly 10,000 ports before it reuses one. A
/// [`Server`](super::Server) keeps its port across kills and restarts.
#[derive(Debug)]
pub struct Port {
    number: u16,
    lock_file: PathBuf,
}

impl Port {
    /// Reserves a free port.
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if no port is free.
    ///
    /// # Examples
    ///
    /// ```
    /// let port = leasehold::testing::Port::reserve()?;
    /// let listener = std::net::TcpListener::bind(("127.0.0.1", port.number()))?;
    /// # drop(listener); Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn reserve() -> Result<Port> {
        PORTS
            .map(|_| next_candidate())
            .find_map(Port::try_reserve)
            .ok_or_else(|| unavailable(format!("no free port in {PORTS:?}")))
    }

    /// Returns the port number.
    pub fn number(&self) -> u16 {
        self.number
    }

    fn try_reserve(number: u16) -> Option<Port> {
        let lock_file = env::temp_dir().join(format!("leasehold-port-{number}"));
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(&lock_file);
        let Ok(mut file) = file else {
            remove_if_stale(&lock_file);
            return None;
        };
        let port = Port { number, lock_file };
        let written = write!(file, "{}", std::process::id());
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, number));
        (written.is_ok() && free.is_ok()).then_some(port)
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.lock_file);
    }
}

/// Cycles through `PORTS`, in an order that differs between processes.
fn next_candidate() -> u16 {
    const LEN: u64 = (PORTS.end - PORTS.start) as u64;
    static STRIDE: LazyLock<u64> = LazyLock::new(|| 1 + RandomState::new().hash_one(0) % (LEN - 1));
    static STEP: AtomicU64 = AtomicU64::new(1);
    PORTS.start + (STEP.fetch_add(1, Ordering::Relaxed) * *STRIDE % LEN) as u16
}

/// Removes an old lock file whose owner has exited.
#[allow(
    clippy::disallowed_methods,
    reason = "files are dated by the wall clock"
)]
fn remove_if_stale(lock_file: &Path) {
    let age = fs::metadata(lock_file)
        .and_then(|m| m.modified())
        .ok()
        .and_then(|at| at.elapsed().ok());
    let owner = fs::read_to_string(lock_file)
        .ok()
        .and_then(|pid| pid.parse().ok())
        .and_then(Pid::from_raw);
    let owner_exited = owner.is_none_or(|pid| test_kill_process(pid).is_err());
    if owner_exited && age.is_some_and(|age| age > STALE_AFTER) {
        let _ = fs::remove_file(lock_file);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn released_ports_are_not_reused() {
        let reserve = |_| Port::reserve().unwrap().number();
        assert_eq!((0..1000).map(reserve).collect::<HashSet<_>>().len(), 1000);
    }
}
