//! What a minority of the nodes stores neither blocks a free lock nor misleads other clients.

use rstest::rstest;
use test_support::prelude::*;

use super::waiters::*;
use super::{start, wait_for_copies};
use crate::deployment::helpers::*;

/// Leaves the vote of a holder that could not reach `node` when it released the lock.
fn leave_stale_vote(redlock: &RedlockFixture, node: usize) -> TestResult {
    let (proxies, builder) = private_links(redlock);
    let guard = client_with_long_timeouts(builder).mutex("job").lock()?;
    wait_for_copies(redlock, 3);
    proxies[node].partition();
    guard.unlock()?;
    wait_for_copies(redlock, 1);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
#[case::fair_mutex(0, LockType::Fair)]
#[ignore = "long level"]
#[case::mutex(1, LockType::Mutex)]
fn distant_node_outvotes_a_stale_vote(
    #[case] stale: usize,
    #[case] kind: LockType,
    #[values(false, true)] waits: bool,
) -> TestResult {
    let redlock = RedlockFixture::start(3);
    leave_stale_vote(&redlock, stale)?;
    set_latency(&redlock, ms(1));
    redlock.nodes[2].proxy.set_latency(ms(60));
    let (client, near) = (rotated_client(&redlock, 0), &redlock.nodes[1 - stale].proxy);
    let lock = kind.of(&client, "job");
    // In the first round, the client has not measured the distant node's latency yet.
    let mut attempts = Vec::new();
    for _ in 0..5 {
        near.reset_counts();
        let guard = if waits {
            lock.try_lock_for(TIMEOUT)?
        } else {
            lock.try_lock()?
        };
        attempts.push(near.count(is_acquire));
        guard.unlock()?;
        assert!(client.flush(TIMEOUT));
    }
    attempts.sort_unstable();
    assert!(attempts[2] <= 2, "{attempts:?}");
    assert!(redlock.nodes[stale].exists("job"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn try_lock_gives_up_if_no_node_can_break_the_tie() -> TestResult {
    let redlock = RedlockFixture::start(3);
    leave_stale_vote(&redlock, 0)?;
    Fault::Down.apply(&redlock, 2);
    let client = rotated_client(&redlock, 0);
    assert_fails(probe(&client, "job"), ErrorKind::WouldBlock);
    let attempts = redlock.nodes[1].proxy.count(is_acquire);
    assert!(attempts <= 17, "{attempts}");
    eventually("the vote is rolled back", || {
        !redlock.nodes[1].exists("job")
    });
    assert!(redlock.nodes[..2].iter().all(|n| queue(n).is_empty()));
    Ok(())
}

fn occupy(node: &ProxiedServer, value: &str) {
    let command = redis::Cmd::pset_ex("job", value, 600_000);
    command.exec(&mut node.connection()).unwrap();
}

const COOLDOWN: &str = "cooldown 0123456789abcdef0123456789abcdef";

#[rstest]
#[case::cooldown(COOLDOWN)]
#[ignore = "long level"]
#[case::vote("0123456789abcdef0123456789abcdef#1")]
#[ignore = "long level"]
#[case::foreign_lock("another library")]
fn occupant_of_one_node_is_outvoted(
    #[case] value: &str,
    #[values(LockType::Fair, LockType::Mutex)] kind: LockType,
) -> TestResult {
    let (redlock, client) = start(3);
    let node = &redlock.nodes[0];
    occupy(node, value);
    for _ in 0..3 {
        kind.of(&client, "job").try_lock_for(TIMEOUT)?.unlock()?;
    }
    assert!(client.flush(TIMEOUT));
    assert_eq!(queue(node), []);
    assert_eq!(node.query::<String>("GET job"), value);
    Ok(())
}

#[test]
fn cooldown_on_a_quorum_is_not_outvoted() {
    let redlock = RedlockFixture::start(3);
    let cooling = &redlock.nodes[1..];
    cooling.iter().for_each(|node| occupy(node, COOLDOWN));
    let waiters = enqueue(&redlock, cooling, 1);
    assert!(cooling[0].watch(is_acquire).wait_hits(2, TIMEOUT));
    assert!(!waiters[0].is_finished());
    cooling.iter().for_each(|node| node.query("DEL job"));
    assert_served_in_order(waiters);
}

/// A waiter that wins the vote of one node, while a leader holds the other two and cannot
/// restore the third.
struct Standby {
    leader: AnyGuard,
    proxies: Vec<Proxy>,
    token: CancellationToken,
    thread: thread::JoinHandle<leasehold::Result<()>>,
}

impl Standby {
    fn start(redlock: &RedlockFixture, restarted: usize) -> TestResult<Standby> {
        let leader = hold(redlock);
        inject(&redlock.nodes[restarted], "restore", Action::Reject);
        redlock.nodes[restarted].server.restart()?;
        redlock.client().end_quarantine()?;
        let ((proxies, builder), token) = (private_links(redlock), CancellationToken::new());
        let client = builder.ttl(secs(6)).cancelled_by(&token).build()?;
        let thread = thread::spawn(move || client.fair_mutex("job").lock().map(drop));
        for node in &redlock.nodes {
            let channels = || node.query::<Vec<String>>("PUBSUB CHANNELS");
            eventually("the standby subscribes", || !channels().is_empty());
        }
        wait_for_attempts(&proxies[restarted], 3);
        // A waiter polls faster until it has read the replies to its subscriptions. No server can
        // tell us when that has happened.
        eventually("the standby slows down", || {
            let attempts = proxies[restarted].count(is_acquire);
            thread::sleep(ms(600));
            proxies[restarted].count(is_acquire) == attempts
        });
        Ok(Standby {
            leader,
            proxies,
            token,
            thread,
        })
    }
}

#[track_caller]
fn wait_for_attempts(proxy: &Proxy, count: usize) {
    let target = proxy.count(is_acquire) + count;
    eventually("the standby polls", || proxy.count(is_acquire) >= target);
}

#[rstest]
#[ignore = "long level"]
#[case::first_node(0)]
#[ignore = "long level"]
#[case::last_node(2)]
fn standby_with_a_minority_vote_polls_once_per_second(#[case] restarted: usize) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let standby = Standby::start(&redlock, restarted)?;
    let start = Instant::now();
    standby.proxies.iter().for_each(Proxy::reset_counts);
    wait_for_attempts(&standby.proxies[restarted], 4);
    for (node, proxy) in standby.proxies.iter().enumerate() {
        // A node that refuses gets a yield only if its reply is late. That depends on the machine,
        // so the tests of the decider cover it.
        let yields = proxy.count(is_yield);
        let others = proxy.count(|request| request.script().is_some() && !is_yield(request));
        let polls = start.elapsed().as_secs() as usize + 2;
        assert!(yields <= polls, "node {node}: {yields} yields > {polls}");
        assert!(others <= polls, "node {node}: {others} requests > {polls}");
    }
    standby.leader.unlock()?;
    Ok(join_thread(standby.thread)?)
}

#[rstest]
#[ignore = "long level"]
#[case::first_node(0)]
#[ignore = "long level"]
#[case::last_node(2)]
fn standby_that_dies_is_not_reported_as_a_crashed_holder(#[case] restarted: usize) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let standby = Standby::start(&redlock, restarted)?;
    // The standby dies between two polls, so neither an attempt nor a rollback arrives anymore.
    // Dropping its attempts first keeps it from winning another vote while the links are cut.
    let attempts = standby.proxies[restarted].always(is_acquire, Action::DropRequest);
    assert!(attempts.wait_hit(TIMEOUT));
    eventually("its last vote is yielded", || {
        let value: Option<String> = redlock.nodes[restarted].query("GET job");
        value.is_none_or(|value| value.starts_with("reserved"))
    });
    standby.proxies.iter().for_each(Proxy::partition);
    standby.token.cancel();
    join_thread(standby.thread).unwrap_err();

    standby.leader.unlock()?;
    // The next holder needs the vote of the restarted node.
    redlock.set_partitioned((restarted + 1) % 3, true);
    let next = redlock.client().mutex("job").try_lock_for(TIMEOUT)?;
    assert_eq!(abandoned_token(next.lease()), None);
    Ok(())
}
