//! Steps shared by the tests of Redlock's queue.

use std::borrow::Borrow;
use std::thread::JoinHandle;

use test_support::prelude::*;

use crate::deployment::helpers::*;

/// Once a quorum has confirmed a cleanup, a call waits this long for the other nodes.
const CLEANUP_GRACE: Duration = ms(100);

/// Makes a request miss the grace period on any machine.
pub(super) const PAST_THE_GRACE: Action = Action::DelayRequest(ms(150));

/// Asserts that `call` waits out the grace period, for a node that is delayed [`PAST_THE_GRACE`].
#[track_caller]
pub(super) fn assert_waits_for_the_slow_node(call: impl FnOnce()) {
    let (elapsed, ()) = timed(call);
    assert!(elapsed >= CLEANUP_GRACE, "gave up after {elapsed:?}");
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Down,
    Frozen,
    Slow,
}

impl Fault {
    /// Applies the fault to one node, and returns the other nodes.
    pub(super) fn apply(self, redlock: &RedlockFixture, node: usize) -> Vec<&ProxiedServer> {
        let mut nodes = Vec::from_iter(&redlock.nodes);
        let faulty = nodes.remove(node);
        match self {
            Fault::Down => faulty.server.kill().unwrap(),
            Fault::Frozen => faulty.server.pause().unwrap(),
            Fault::Slow => faulty.proxy.set_latency(ms(200)),
        }
        nodes
    }
}

pub(super) fn is_yield(request: &Request) -> bool {
    request.runs("yield")
}

pub(super) fn set_latency(redlock: &RedlockFixture, round_trip: Duration) {
    for node in &redlock.nodes {
        node.proxy.set_latency(round_trip);
    }
}

/// Returns a client that lists the nodes starting with node `first`.
pub(super) fn rotated_client(redlock: &RedlockFixture, first: usize) -> Client {
    let mut urls: Vec<_> = redlock.nodes.iter().map(|node| node.proxy.url()).collect();
    urls.rotate_left(first % redlock.nodes.len());
    client_with_long_timeouts(Client::builder().redlock(urls))
}

/// Acquires `job` with a new client, and waits until every node has stored the vote.
pub(super) fn hold(redlock: &RedlockFixture) -> AnyGuard {
    let client = rotated_client(redlock, 0);
    let guard = LockType::Mutex.of(&client, "job").lock().unwrap();
    super::wait_for_copies(redlock, redlock.nodes.len());
    guard
}

/// Returns the owner ID and the ticket of each waiter for `job`.
pub(super) fn queue(node: &ProxiedServer) -> Vec<(String, String)> {
    node.query("ZRANGE {job}:lh:queue 0 -1 WITHSCORES")
}

/// Waits until `nodes` have the same `length` waiters with the same tickets.
#[track_caller]
pub(super) fn wait_for_queue(nodes: &[impl Borrow<ProxiedServer>], length: usize) {
    eventually("the nodes agree on the queue", || {
        let queues = Vec::from_iter(nodes.iter().map(|node| queue(node.borrow())));
        queues[0].len() == length && queues.iter().all(|queue| *queue == queues[0])
    });
}

/// Acquires and releases `lock` on a new thread, which returns the fencing token.
pub(super) fn spawn_waiter(lock: AnyLock) -> JoinHandle<u64> {
    thread::spawn(move || lock.try_lock_for(TIMEOUT).unwrap().fencing_token().get())
}

/// Queues `count` clients one after another, as seen by the `healthy` nodes.
pub(super) fn enqueue(
    redlock: &RedlockFixture,
    healthy: &[impl Borrow<ProxiedServer>],
    count: usize,
) -> Vec<JoinHandle<u64>> {
    let spawn = |position: usize| {
        let kind = [LockType::Fair, LockType::Mutex, LockType::Reentrant][position % 3];
        let waiter = spawn_waiter(kind.of(&rotated_client(redlock, position), "job"));
        wait_for_queue(healthy, position + 1);
        waiter
    };
    (0..count).map(spawn).collect()
}

/// Returns the last waiter's fencing token.
#[track_caller]
pub(super) fn assert_served_in_order(waiters: Vec<JoinHandle<u64>>) -> u64 {
    let tokens: Vec<_> = waiters.into_iter().map(join_thread).collect();
    assert!(tokens.is_sorted(), "{tokens:?}");
    *tokens.last().unwrap()
}

/// Asserts that no node stores anything but its quarantine marker and the record of `job`.
#[track_caller]
pub(super) fn assert_nothing_is_left(redlock: &RedlockFixture, client: &Client) {
    assert!(client.flush(TIMEOUT));
    for node in &redlock.nodes {
        let mut keys: Vec<String> = node.query("KEYS *");
        keys.retain(|key| key != MARKER && key != "{job}:lh");
        assert!(keys.is_empty(), "{keys:?}");
    }
    assert_eq!(leasehold::testing::entries(client), 0);
}

/// Returns a second proxy for each node and a builder that uses them, so that one client's
/// requests can be counted or cut off.
pub(super) fn private_links(redlock: &RedlockFixture) -> (Vec<Proxy>, ClientBuilder) {
    let proxies = Vec::from_iter(redlock.nodes.iter().map(ProxiedServer::another_proxy));
    let builder = Client::builder().redlock(proxies.iter().map(Proxy::url));
    (proxies, builder)
}
