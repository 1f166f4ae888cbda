//! One Redlock node keeps a queue, which provides order but is not needed for safety or progress.

use std::thread::JoinHandle;

use leasehold::MutexGuard;
use rstest::rstest;
use test_support::prelude::*;

use super::{start, wait_for_copies};
use crate::helpers::*;

/// Asks the node directly, because a client does not wait long for a slow node's list.
fn queue_length(node: &ProxiedServer) -> usize {
    node.query("ZCARD {job}:lh:queue")
}

#[track_caller]
fn wait_for_queue(redlock: &RedlockFixture, length: usize) {
    let has_length = || queue_length(&redlock.nodes[0]) == length;
    eventually("the queue has the expected length", has_length);
}

/// Returns a client that lists the nodes starting with node `first`.
fn rotated_client(redlock: &RedlockFixture, first: usize) -> Client {
    let mut urls: Vec<_> = redlock.nodes.iter().map(|node| node.proxy.url()).collect();
    urls.rotate_left(first % redlock.nodes.len());
    client_with_long_timeouts(Client::builder().redlock(urls))
}

/// Queues `count` clients one after another. Each returns its fencing token.
fn enqueue(redlock: &RedlockFixture, kind: LockType, count: usize) -> Vec<JoinHandle<u64>> {
    let spawn = |position| {
        let lock = kind.of(&rotated_client(redlock, position), "job");
        let waiter = thread::spawn(move || lock.lock().unwrap().fencing_token().get());
        wait_for_queue(redlock, position + 1);
        waiter
    };
    (0..count).map(spawn).collect()
}

#[track_caller]
fn assert_served_in_order(waiters: Vec<JoinHandle<u64>>) -> u64 {
    let tokens: Vec<_> = waiters.into_iter().map(join_thread).collect();
    assert!(tokens.is_sorted(), "{tokens:?}");
    *tokens.last().unwrap()
}

#[rstest]
fn waiters_are_served_in_order_whatever_the_order_of_their_urls(
    #[values(LockType::Fair, LockType::Mutex)] kind: LockType,
) -> TestResult {
    let (redlock, client) = start(3);
    let lock = kind.of(&client, "job");
    let guard = lock.lock()?;
    wait_for_copies(&redlock, 3);
    let waiters = enqueue(&redlock, kind, 5);
    assert!(redlock.nodes[1..].iter().all(|n| queue_length(n) == 0));
    eventually("the waiters are listed", || lock.waiters() == 5);
    guard.unlock()?;
    assert_served_in_order(waiters);
    Ok(())
}

/// The other nodes are free while the head is on its way, as they are in every handoff.
#[rstest]
#[case::reservation("reserved 0123456789abcdef0123456789abcdef")]
#[case::vote("0123456789abcdef0123456789abcdef")]
fn mutex_gives_way_to_the_head_of_the_queue(#[case] head: &str) -> TestResult {
    let (redlock, client) = start(3);
    let [queue_node, others @ ..] = &redlock.nodes[..] else {
        unreachable!()
    };
    let mut raw = queue_node.connection();
    redis::Cmd::pset_ex("job", head, 600_000).exec(&mut raw)?;
    // A first attempt does not wait long for the queue's node, so a busy machine may need several.
    eventually("a mutex joins the queue", || {
        let (mutex, token) = (redlock.client().mutex("job"), CancellationToken::new());
        let wait = Wait::default().cancelled_by(&token);
        let waiter = thread::spawn(move || mutex.lock_with(wait).map(drop));
        let has_queued = || queue_length(queue_node) == 1;
        eventually("it has decided", || waiter.is_finished() || has_queued());
        let gave_way = has_queued() && others.iter().all(|node| !node.exists("job"));
        token.cancel();
        join_thread(waiter).is_err() && gave_way
    });
    let is_reserved = head.starts_with("reserved");
    eventually("try_lock gives way only to a reservation", || {
        probe(&client, "job").is_err() == is_reserved
    });
    Ok(())
}

#[test]
fn uncontended_mutex_asks_all_nodes_at_once_also_after_contention() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let client = client_with_long_timeouts(redlock.builder());
    let guard = redlock.client().mutex("job").lock()?;
    wait_for_copies(&redlock, 3);
    let mutex = client.mutex("job");
    let waiter = thread::spawn(move || mutex.lock().map(drop));
    wait_for_queue(&redlock, 1);
    guard.unlock()?;
    join_thread(waiter)?;

    // Only an acquire that may join the queue names a channel.
    let is_queueing = |r: &Request| is_acquire(r) && mentions_channel(r);
    let proxy = &redlock.nodes[0].proxy;
    assert!(proxy.count(is_queueing) > 0);
    eventually("an acquire skips the queue", || {
        let before = proxy.count(is_queueing);
        client.mutex("job").lock().unwrap().unlock().unwrap();
        assert!(client.flush(TIMEOUT));
        proxy.count(is_queueing) == before
    });
    Ok(())
}

fn mentions_channel(request: &Request) -> bool {
    request.args.iter().any(|arg| arg.starts_with(b"channel="))
}

/// A client that locks in a tight loop used to starve the others.
#[test]
fn mutex_that_is_locked_again_at_once_waits_for_its_turn() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let greedy = rotated_client(&redlock, 0).mutex("job");
    let first = redlock.client().mutex("job").lock()?;
    wait_for_copies(&redlock, 3);
    let guard = thread::scope(|scope| {
        let waiter = scope.spawn(|| greedy.lock().map(MutexGuard::into_sendable));
        wait_for_queue(&redlock, 1);
        first.unlock()?;
        waiter.join().unwrap()
    })?;
    let waiters = enqueue(&redlock, LockType::Mutex, 3);
    guard.unlock()?;
    let again = greedy.lock()?.fencing_token().get();
    assert!(assert_served_in_order(waiters) < again);
    Ok(())
}

#[test]
fn head_keeps_its_position_if_it_outruns_the_release() -> TestResult {
    let (redlock, client) = start(3);
    let guard = client.mutex("job").lock()?;
    wait_for_copies(&redlock, 3);
    let waiters = enqueue(&redlock, LockType::Fair, 2);
    let others = &redlock.nodes[1..];
    let withhold = |node| inject(node, "release", Action::DisconnectBeforeRequest);
    let withheld: Vec<_> = others.iter().map(withhold).collect();
    let attempts = others[0].watch(is_acquire);
    drop(guard);
    eventually("the head retries", || attempts.hits() >= 3);
    withheld.iter().for_each(RuleHandle::remove);
    assert_served_in_order(waiters);
    assert_eq!(redlock.nodes[0].proxy.count(is_rollback), 0);
    Ok(())
}

/// A program may exit right after the release, which would leave a late vote behind.
#[test]
fn release_waits_for_a_node_that_refused_an_earlier_attempt() {
    let redlock = RedlockFixture::start(3);
    let client = client_with_long_timeouts(redlock.builder());
    let (others, slow) = (&redlock.nodes[1..], &redlock.nodes[2]);
    slow.proxy.set_latency(ms(15));
    // The release does not wait long, so a busy machine may need several rounds.
    eventually("a release waits for the slow node", || {
        for node in others {
            set_foreign_lock(&mut node.connection(), "job", secs(600));
        }
        let (mutex, attempts) = (client.fair_mutex("job"), slow.watch(is_acquire));
        let is_released = thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                mutex.lock().unwrap().unlock().unwrap();
                client.flush(Duration::ZERO)
            });
            eventually("the head retries slowly", || attempts.hits() >= 12);
            others.iter().for_each(|node| node.query::<()>("DEL job"));
            waiter.join().unwrap()
        });
        attempts.remove();
        assert!(client.flush(TIMEOUT));
        is_released
    });
}

/// Going through the queue takes more round trips than a request may run past the deadline.
#[test]
fn short_wait_gets_a_free_lock_on_a_slow_link() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let mutex = client_with_long_timeouts(redlock.builder()).fair_mutex("job");
    for node in &redlock.nodes {
        node.proxy.set_latency(ms(40));
    }
    mutex.lock()?.unlock()?;
    eventually("the lock is granted", || mutex.try_lock_for(ms(1)).is_ok());
    Ok(())
}

#[test]
fn short_wait_gets_a_free_lock_while_the_queue_node_is_frozen() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let mutex = client_with_long_timeouts(redlock.builder()).fair_mutex("job");
    mutex.lock()?.unlock()?;
    redlock.nodes[0].server.pause()?;
    eventually("the lock is granted", || mutex.try_lock_for(ms(50)).is_ok());
    Ok(())
}

/// The head asks a node several times with one owner ID, and any of those requests may be late.
#[test]
fn late_acquire_does_not_shorten_an_extended_lease() -> TestResult {
    let (redlock, client) = start(1);
    let mutex = client.mutex("job").with_options(fixed_lease(secs(10)));
    let guard = mutex.lock()?;
    guard.lease().extend(secs(60))?;
    let node = &redlock.nodes[0];
    node.replay(&node.first_request("acquire", "job"));
    assert!(node.ttl("job") > secs(10));
    Ok(())
}

#[rstest]
fn error_of_another_lock_does_not_cost_a_waiter_its_position(
    #[values(false, true)] is_disconnect: bool,
) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let (node, client) = (&redlock.nodes[0], rotated_client(&redlock, 0));
    let guard = rotated_client(&redlock, 0).mutex("job").lock()?;
    wait_for_copies(&redlock, 3);
    let mutex = client.fair_mutex("job");
    let waiter = thread::spawn(move || mutex.lock().map(drop));
    wait_for_queue(&redlock, 1);

    let is_for = |r: &Request, name: &str| r.args.iter().any(|arg| arg == name.as_bytes());
    if is_disconnect {
        let is_other = move |r: &Request| is_acquire(r) && is_for(r, "other");
        node.proxy.always(is_other, Action::DisconnectBeforeRequest);
    } else {
        node.query::<()>("HSET other field value");
    }
    client.fair_mutex("other").lock()?.unlock()?;
    let polls = node.watch(move |r: &Request| is_acquire(r) && is_for(r, "job"));
    eventually("the waiter polls", || polls.hits() >= 2);
    let leaves_queue = move |r: &Request| is_rollback(r) && is_for(r, "job");
    assert_eq!(node.proxy.count(leaves_queue), 0);
    guard.unlock()?;
    Ok(join_thread(waiter)?)
}

#[test]
fn impatient_caller_bypasses_the_queue_only_for_itself() {
    let redlock = RedlockFixture::start(3);
    let node = &redlock.nodes[0];
    set_foreign_lock(&mut node.connection(), "job", secs(600));
    let queued = node.watch(|r: &Request| is_acquire(r) && mentions_channel(r));
    // On a busy machine, the impatient caller may time out or give up on the queue's node.
    eventually("the next caller joins the queue", || {
        let client = rotated_client(&redlock, 0);
        let mutex = client.fair_mutex("job");
        let has_bypassed = mutex.try_lock_for(secs(1)).is_ok();
        assert!(client.flush(TIMEOUT));
        let before = queued.hits();
        mutex.try_lock_for(TIMEOUT).unwrap().unlock().unwrap();
        assert!(client.flush(TIMEOUT));
        has_bypassed && queued.hits() > before
    });
}

fn set_cooldown(node: &ProxiedServer) {
    let value = "cooldown 0123456789abcdef0123456789abcdef";
    let command = redis::Cmd::pset_ex("job", value, 600_000);
    command.exec(&mut node.connection()).unwrap();
}

#[test]
fn cooldown_on_the_queue_node_alone_is_bypassed() -> TestResult {
    let (redlock, client) = start(3);
    set_cooldown(&redlock.nodes[0]);
    Ok(client.fair_mutex("job").try_lock_for(TIMEOUT)?.unlock()?)
}

#[test]
fn cooldown_on_a_quorum_is_not_bypassed() -> TestResult {
    let redlock = RedlockFixture::start(3);
    redlock.nodes.iter().for_each(set_cooldown);
    let checks = redlock.nodes[1].watch(|r: &Request| r.runs("inspect"));
    let waiters = enqueue(&redlock, LockType::Fair, 1);
    eventually("the waiter checks the cooldown", || checks.hits() >= 1);
    let polls = redlock.nodes[0].watch(is_acquire);
    eventually("it keeps polling", || polls.hits() >= 2);
    assert_eq!(redlock.nodes[1].proxy.count(is_acquire), 0);
    for node in redlock.nodes.iter().rev() {
        node.query::<()>("DEL job");
    }
    assert_served_in_order(waiters);
    Ok(())
}

#[rstest]
fn stale_owner_on_the_queue_node_is_bypassed(
    #[values(LockType::Fair, LockType::Mutex)] kind: LockType,
    #[values(false, true)] is_foreign: bool,
) -> TestResult {
    let (redlock, client) = start(3);
    let node = &redlock.nodes[0];
    let stale = if is_foreign {
        set_foreign_lock(&mut node.connection(), "job", secs(600));
        None
    } else {
        Some(node.server.client().mutex("job").lock()?)
    };
    for _ in 0..3 {
        kind.of(&client, "job").try_lock_for(TIMEOUT)?.unlock()?;
    }
    assert!(client.flush(TIMEOUT));
    assert_eq!(queue_length(node), 0);
    assert!(node.exists("job"));
    drop(stale);
    Ok(())
}

#[test]
fn long_hold_is_not_mistaken_for_a_stale_owner() -> TestResult {
    let (redlock, client) = start(3);
    let guard = client.mutex("job").lock()?;
    wait_for_copies(&redlock, 3);
    let checks = redlock.nodes[1].watch(|r: &Request| r.runs("inspect"));
    let waiters = enqueue(&redlock, LockType::Fair, 2);
    eventually("the waiters check the holder", || checks.hits() >= 2);
    let polls = redlock.nodes[0].watch(is_acquire);
    eventually("they keep polling", || polls.hits() >= 3);
    guard.unlock()?;
    assert_served_in_order(waiters);
    assert_eq!(redlock.nodes[0].proxy.count(is_rollback), 0);
    Ok(())
}

#[rstest]
fn waiter_that_gives_up_leaves_nothing_behind(
    #[values(false, true)] is_head: bool,
    #[values(false, true)] is_cancelled: bool,
) -> TestResult {
    let (redlock, client) = start(3);
    // The head has the vote of the queue's node, and waits for the others.
    for node in &redlock.nodes[usize::from(is_head)..] {
        set_foreign_lock(&mut node.connection(), "job", secs(600));
    }
    let node = &redlock.nodes[0];
    let is_waiting = || queue_length(node) == 1 || (is_head && node.exists("job"));
    let timeout = if is_cancelled { TIMEOUT } else { secs(3) };
    // On a busy machine, a waiter may time out before it is seen.
    eventually("a thread waits and gives up", || {
        let token = CancellationToken::new();
        let wait = Wait::for_duration(timeout).cancelled_by(&token);
        let mutex = client.fair_mutex("job");
        let waiter = thread::spawn(move || mutex.lock_with(wait).map(drop));
        eventually("it waits or ends", || is_waiting() || waiter.is_finished());
        let has_waited = is_waiting();
        if is_cancelled {
            token.cancel();
            assert_fails(join_thread(waiter), ErrorKind::Cancelled);
        } else {
            assert_fails(join_thread(waiter), ErrorKind::TimedOut);
        }
        has_waited
    });
    assert!(client.flush(TIMEOUT));
    assert!(!is_waiting() && !node.exists("{job}:lh:waiters"));
    assert_eq!(leasehold::testing::entries(&client), 0);
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    Freeze,
    Restart,
}

#[rstest]
fn queue_node_may_fail_under_contention(
    #[values(Fault::Kill, Fault::Freeze, Fault::Restart)] fault: Fault,
) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let server = &redlock.nodes[0].server;
    let (token, previous) = (
        CancellationToken::new(),
        parking_lot::Mutex::new(None::<Lease>),
    );
    let counts = [(); 4].map(|()| AtomicUsize::new(0));
    let contend = |worker: usize| {
        let client = redlock.builder().cancelled_by(&token).build().unwrap();
        let lock = [LockType::Mutex, LockType::Fair][worker % 2].of(&client, "job");
        loop {
            let guard = match lock.lock() {
                Err(error) if error.kind() == ErrorKind::Cancelled => return,
                result => result.unwrap(),
            };
            if let Some(previous) = previous.lock().replace(guard.lease()) {
                assert!(!previous.is_held(), "{previous:?}");
                assert!(previous.fencing_token() < guard.fencing_token());
            }
            thread::sleep(ms(2)); // Gives a second holder time to overlap.
            counts[worker].fetch_add(1, Ordering::SeqCst);
            drop(guard);
            thread::sleep(ms(2)); // Without a queue, only a pause lets the others in.
        }
    };
    // Every limit is well below the TTL, so waiting for a lease to expire would fail the test.
    let wait_for_progress = || {
        let read = || counts.each_ref().map(|count| count.load(Ordering::SeqCst));
        let before = read();
        let total = |counts: [usize; 4]| counts.iter().sum::<usize>();
        let has_resumed = || total(read()) > total(before) + 4;
        eventually_within(secs(10), "the lock is granted", has_resumed);
        eventually("every client gets a turn", || {
            read()
                .iter()
                .zip(before)
                .all(|(now, before)| *now > before + 1)
        });
    };
    thread::scope(|scope| {
        let workers = scope.spawn(|| for_each(0..4, contend));
        let faults = scope.spawn(|| {
            wait_for_progress();
            match fault {
                Fault::Kill => server.kill().unwrap(),
                Fault::Freeze => server.pause().unwrap(),
                Fault::Restart => server.restart().unwrap(),
            }
            wait_for_progress();
            match fault {
                Fault::Kill => return,
                Fault::Freeze => server.resume().unwrap(),
                Fault::Restart => redlock.client().end_quarantine().unwrap(),
            }
            eventually("the queue is used again", || {
                queue_length(&redlock.nodes[0]) > 0
            });
            wait_for_progress();
        });
        let result = faults.join();
        token.cancel();
        workers.join().unwrap();
        result.unwrap();
    });
    Ok(())
}
