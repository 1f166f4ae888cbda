//! The prelude of this suite.

use std::thread::JoinHandle;

pub(crate) use leasehold::ErrorKind::*;
use leasehold::Result;
pub(crate) use leasehold::testing::{entries, lose, queued, suspend};
pub(crate) use test_support::prelude::*;

/// For tests that wait for a renewal or an expiry. Long enough to survive a scheduler stall.
pub(crate) const SHORT_TTL: Duration = secs(3);
pub(crate) const HOUR: Duration = secs(3600);
pub(crate) const WEEK: Duration = secs(7 * 24 * 3600);

/// Starts a server and returns a client that connects through its proxy.
pub(crate) fn setup() -> (ProxiedServer, Client) {
    let server = ProxiedServer::start();
    let client = server.client();
    (server, client)
}

/// Asserts the kind of an error, and returns its message and hint.
#[track_caller]
pub(crate) fn error_text<T>(result: Result<T>, kind: ErrorKind) -> String {
    let error = assert_err(result, kind);
    format!("{error} ({})", error.hint().unwrap_or_default())
}

/// Asserts that `acquire` times out. After a stall, it could report an outage instead, because the
/// first reply has not arrived.
#[track_caller]
pub(crate) fn assert_times_out<T>(acquire: impl Fn(Duration) -> Result<T>) {
    assert_err(repeat_if_stalled(ms(200), || acquire(secs(1))), TimedOut);
}

/// Returns the total length of the wait queues on the server.
pub(crate) fn waiters(server: &ProxiedServer) -> usize {
    let mut connection = server.connection();
    let queues: Vec<String> = query(&mut connection, "KEYS *:queue");
    let length = |key| query::<usize>(&mut connection, &format!("ZCARD {key}"));
    queues.iter().map(length).sum()
}

/// Runs `acquire` on a new thread, and returns once it has joined a queue on the server.
pub(crate) fn enqueue<L: Clone + Send + 'static, T: Send + 'static>(
    server: &ProxiedServer,
    lock: &L,
    acquire: impl FnOnce(&L) -> T + Send + 'static,
) -> JoinHandle<T> {
    let (before, lock) = (waiters(server), lock.clone());
    let waiter = thread::spawn(move || acquire(&lock));
    eventually("the waiter is queued", || waiters(server) > before);
    waiter
}

/// Runs `acquire` on a new thread, and returns once it waits behind another thread of `client`.
pub(crate) fn enqueue_locally<T: Send + 'static>(
    client: &Client,
    acquire: impl FnOnce(&Client) -> T + Send + 'static,
) -> JoinHandle<T> {
    let (before, clone) = (queued(client), client.clone());
    let waiter = thread::spawn(move || acquire(&clone));
    eventually("the thread is queued", || queued(client) > before);
    waiter
}

/// Spawns a process whose threads each acquire `job`, print their fencing token and never release.
pub(crate) fn spawn_process(server: &ProxiedServer, kind: LockType, threads: usize) -> Child {
    let child = Child::builder(hold_until_killed).arg(server.server.url());
    child.arg(format!("{kind:?}")).arg(threads).spawn()
}

fn hold_until_killed() -> TestResult {
    let args = child_args();
    let client = Client::builder().url(&args[0]).ttl(SHORT_TTL).build()?;
    let lock = LockType::from_name(&args[1]).of(&client, "job");
    for_each(0..args[2].parse::<usize>()?, |_| {
        let guard = lock.lock().unwrap();
        send_line(guard.fencing_token().to_string());
        recv_line();
    });
    Ok(())
}
entry_point!(hold_until_killed);
