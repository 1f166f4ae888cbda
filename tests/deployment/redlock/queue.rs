//! Every node keeps the queue. Joining it, staying in it and leaving it.

use rstest::rstest;
use test_support::prelude::*;

use super::waiters::*;
use super::{start, wait_for_copies};
use crate::deployment::helpers::*;

#[test]
fn uncontended_lock_takes_one_attempt_also_after_contention() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let (guard, client) = (hold(&redlock), rotated_client(&redlock, 0));
    let waiter = spawn_waiter(LockType::Mutex.of(&client, "job"));
    wait_for_queue(&redlock.nodes, 1);
    guard.unlock()?;
    join_thread(waiter);
    wait_for_copies(&redlock, 0);
    for kind in [LockType::Mutex, LockType::Fair] {
        assert!(client.flush(TIMEOUT));
        redlock.nodes.iter().for_each(|n| n.proxy.reset_counts());
        kind.of(&client, "job").lock()?.unlock()?;
        assert!(client.flush(TIMEOUT));
        for ProxiedServer { proxy, .. } in &redlock.nodes {
            assert_eq!((proxy.count(is_acquire), proxy.count(is_yield)), (1, 0));
        }
    }
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn waiters_are_listed_with_a_faulty_node(
    #[values(Fault::Down, Fault::Frozen)] fault: Fault,
    #[values(0, 1, 2)] node: usize,
) -> TestResult {
    let (redlock, client) = start(3);
    let guard = hold(&redlock);
    let waiters = enqueue(&redlock, &redlock.nodes, 2);
    fault.apply(&redlock, node);
    let info = client.mutex("job").inspect()?;
    assert!(info.is_locked(), "{info:?}");
    assert_eq!((info.waiter_count, info.waiters.len()), (2, 2), "{info:?}");
    guard.unlock()?;
    waiters.into_iter().for_each(|w| _ = join_thread(w));
    Ok(())
}

/// A program may exit right after the release, which would leave a late vote behind.
#[test]
#[ignore = "long level"]
fn release_waits_for_a_node_that_refused_an_earlier_attempt() {
    let redlock = RedlockFixture::start(3);
    let client = client_with_long_timeouts(redlock.builder());
    let (others, slow) = (&redlock.nodes[1..], &redlock.nodes[2]);
    slow.proxy.set_latency(ms(15));
    slow.proxy.always(is_release, PAST_THE_GRACE);
    for _ in 0..3 {
        for node in others {
            set_foreign_lock(&mut node.connection(), "job", secs(600));
        }
        let (mutex, attempts) = (client.fair_mutex("job"), slow.watch(is_acquire));
        thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                let guard = mutex.lock().unwrap();
                assert_waits_for_the_slow_node(|| guard.unlock().unwrap());
            });
            eventually("the waiter is refused", || attempts.hits() >= 2);
            others.iter().for_each(|node| node.query::<()>("DEL job"));
            waiter.join().unwrap()
        });
        attempts.remove();
        assert!(client.flush(TIMEOUT));
        assert!(!slow.exists("job"));
    }
}

#[test]
fn short_wait_gets_a_free_lock_on_a_slow_link() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let client = client_with_long_timeouts(redlock.builder());
    let mutex = client.fair_mutex("job");
    // Tokens that are ahead of the clocks are equal on all nodes. Otherwise, agreeing on one may
    // take a second round trip, and then even a delay of 10 ms exceeds the time limit.
    for node in &redlock.nodes {
        node.query::<()>("HSET {job}:lh fencing 8000000000000000");
    }
    set_latency(&redlock, ms(300));
    // A request may overrun the timeout by two round trips, unless a stall uses them up.
    Ok(repeat_if_stalled(ms(100), || {
        assert!(client.flush(TIMEOUT));
        mutex.lock()?.unlock()?;
        mutex.try_lock_for(ms(1))?.unlock()
    })?)
}

/// A node grants a repeated attempt again.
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
    let guard = hold(&redlock);
    let mutex = client.fair_mutex("job");
    let waiter = thread::spawn(move || mutex.lock().map(drop));
    wait_for_queue(&redlock.nodes, 1);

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

#[rstest]
#[ignore = "long level"]
fn waiter_that_gives_up_leaves_nothing_behind(
    #[values(false, true)] wins_a_vote: bool,
    #[values(false, true)] is_cancelled: bool,
) {
    let (redlock, client) = start(3);
    let occupied = &redlock.nodes[usize::from(wins_a_vote)..];
    for node in occupied {
        set_foreign_lock(&mut node.connection(), "job", secs(600));
    }
    let is_waiting = || redlock.nodes.iter().all(|node| queue(node).len() == 1);
    let timeout = if is_cancelled { TIMEOUT } else { secs(3) };
    // On a busy machine, a waiter may time out before it is seen.
    repeat_if_missed("a thread waits before it gives up", || {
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
        has_waited.then_some(())
    });
    assert!(client.flush(TIMEOUT));
    occupied.iter().for_each(|node| node.query("DEL job"));
    assert_nothing_is_left(&redlock, &client);
}

#[test]
#[ignore = "long level"]
fn waiter_that_cannot_hear_a_quorum_does_not_hold_up_the_others() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let (guard, (proxies, builder)) = (hold(&redlock), private_links(&redlock));
    let cut_off = spawn_waiter(LockType::Fair.of(&client_with_long_timeouts(builder), "job"));
    wait_for_queue(&redlock.nodes, 1);
    proxies[1..].iter().for_each(Proxy::partition);
    let rollbacks = proxies[0].always(is_rollback, Action::DelayReply(ms(0)));
    assert!(rollbacks.wait_hit(TIMEOUT));
    guard.unlock()?;
    let other = rotated_client(&redlock, 0).mutex("job");
    other.try_lock_for(TIMEOUT)?.unlock()?;
    proxies.iter().for_each(|proxy| proxy.refuse(false));
    join_thread(cut_off);
    Ok(())
}
