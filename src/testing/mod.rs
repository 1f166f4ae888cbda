//! Disposable Redis servers and fault injection for tests. Requires the `testing` feature.
//!
//! [`Server`] gives each test its own Redis, which it can pause, kill or restart to simulate an
//! outage. To test how your code handles a lost lock, revoke the lock with [`lose()`] or
//! [`lose_by_name`]. To test a retry, call [`lose_next_reply`].
//!
//! Enable the feature only for your tests, as with `cargo add --dev leasehold --features testing`
//! and the `--path` or `--git` of your dependency.
//!
//! ```no_run
//! # fn main() -> leasehold::Result<()> {
//! let server = leasehold::testing::Server::start()?;
//! println!("listening at {}", server.url());
//! # Ok(())
//! # }
//! ```
//!
//! There is no in-memory client. To test without Redis, move the work into a function that takes a
//! closure instead of a guard. Pass `|| guard.check()` in production, and
//! `|| Err(ErrorKind::Lost.into())` in the test.
//!
//! # Drills
//!
//! Cause these failures on purpose, to test your whole application:
//!
//! | Drill | Expected result |
//! |---|---|
//! | Revoke a lock with `force_unlock` | The loss is logged, with no duplicate results or negative stock |
//! | `SIGSTOP` the holder until its successor has written, then `SIGCONT` | `check` fails, and the resource rejects the stale write |
//! | `SIGKILL` the holder | A waiter acquires within about one TTL, and its predecessor is `Abandoned` |
//! | [Pause](Server::pause) the server for half a TTL | Holders and waiters recover |
//! | Pause the server for well over a TTL | Holders get `Lost`, and `lock` returns `Unavailable` |
//!
//! Four of the repository's examples make
//! [two holders overlap](crate::guide::runbooks#did-two-holders-overlap).
//!
//! # Locating the server
//!
//! Redis 6.0 or later, or Valkey, must be installed; this crate downloads nothing. The executable
//! is looked up once per process, in this order:
//!
//! 1. The `LEASEHOLD_SERVER_BIN` environment variable, which may also name a wrapper script. The
//!    program is first run with `--version`, with no timeout and with stderr inherited.
//! 2. `redis-server` on `PATH`.
//! 3. `valkey-server` on `PATH`.
//!
//! To install one, run `apt-get install redis-server`, `dnf install valkey` or
//! `brew install redis`.

mod find;
mod launch;
mod lose;
mod port;
mod server;
mod start;

pub use lose::{lose, lose_by_name, lose_next_reply};
// Like the other hidden items, this serves the crate's own tests and is not part of the public API.
#[doc(hidden)]
pub use port::Port;
pub use server::Server;

use std::thread;
use std::time::{Duration, Instant};

use crate::raw::deadlock;
use crate::{Client, Error};

/// How long a server may take to start, pause or exit.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Server {
    /// Returns a client for this server with default settings.
    ///
    /// # Panics
    ///
    /// Panics if the client cannot spawn a thread.
    pub fn client(&self) -> Client {
        Client::open(self.url()).expect("failed to create a client")
    }
}

/// Returns the number of process-local entries for the locks that `client` holds or waits for.
#[doc(hidden)]
pub fn entries(client: &Client) -> usize {
    let backend = &client.inner.backend;
    client.inner.local_queues.len()
        + deadlock::entries(&backend.description)
        + backend.subscription.waiting()
}

/// Returns the number of threads that are queued behind another thread of `client`.
#[doc(hidden)]
pub fn queued(client: &Client) -> usize {
    client.inner.local_queues.waiting()
}

/// Makes the open connections of `client` older by `duration`.
#[doc(hidden)]
pub fn age_connections(client: &Client, duration: Duration) {
    for node in client.inner.backend.nodes().unwrap_or_default() {
        node.connection_clock().advance(duration);
    }
}

/// Keeps the connections of `client` from aging, except through [`age_connections`].
#[doc(hidden)]
pub fn stop_aging(client: &Client) {
    for node in client.inner.backend.nodes().unwrap_or_default() {
        node.connection_clock().stop();
    }
}

/// Does what [`Client::exit`] does to the locks of `client`, but leaves the process running.
#[doc(hidden)]
pub fn begin_exit(client: &Client) {
    client.inner.shorten_leases(0);
}

/// Simulates a system suspend by advancing the client's clock by `duration`.
///
/// The client treats any lease with less time left than that as expired. The server's clock is
/// unaffected.
pub fn suspend(client: &Client, duration: Duration) {
    client.inner.context.clock.advance(duration);
}

/// Returns whether `condition` becomes true within [`TIMEOUT`].
fn poll_until(mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() >= TIMEOUT {
            return false;
        }
        thread::sleep(poll_interval(start));
    }
    true
}

/// Grows with the time since `start`, so that polling does not slow a busy machine down further.
fn poll_interval(start: Instant) -> Duration {
    (start.elapsed() / 4).clamp(Duration::from_millis(1), Duration::from_millis(50))
}

fn unavailable(message: String) -> Error {
    Error::unavailable(message).with_hint(None)
}
