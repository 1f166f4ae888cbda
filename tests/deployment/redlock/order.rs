//! Waiters are served in order, whichever minority of the nodes is down, frozen or slow.

use leasehold::BusyAsNone;
use rstest::rstest;
use test_support::prelude::*;

use super::waiters::*;
use crate::deployment::helpers::*;

#[test]
fn waiters_are_served_in_order_whatever_the_order_of_their_urls() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let guard = hold(&redlock);
    let waiters = enqueue(&redlock, &redlock.nodes, 5);
    guard.unlock()?;
    assert_served_in_order(waiters);
    Ok(())
}

#[rstest]
#[case::down(Fault::Down, 0)]
#[case::frozen(Fault::Frozen, 1)]
#[case::slow(Fault::Slow, 2)]
#[ignore = "long level"]
fn waiters_are_served_in_order_with_a_faulty_node(
    #[case] fault: Fault,
    #[case] node: usize,
) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let guard = hold(&redlock);
    let healthy = fault.apply(&redlock, node);
    let waiters = enqueue(&redlock, &healthy, 5);
    guard.unlock()?;
    assert_served_in_order(waiters);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn waiters_keep_their_order_when_two_of_five_nodes_fail(
    #[values(Fault::Down, Fault::Frozen, Fault::Slow)] fault: Fault,
) -> TestResult {
    let redlock = RedlockFixture::start(5);
    let guard = hold(&redlock);
    let waiters = enqueue(&redlock, &redlock.nodes, 5);
    fault.apply(&redlock, 0);
    fault.apply(&redlock, 3);
    guard.unlock()?;
    assert_served_in_order(waiters);
    Ok(())
}

#[rstest]
#[case::healthy(None)]
#[case::down(Some(Fault::Down))]
#[case::frozen(Some(Fault::Frozen))]
#[case::slow(Some(Fault::Slow))]
#[ignore = "long level"]
fn try_lock_loop_does_not_overtake_a_waiter(#[case] fault: Option<Fault>) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let greedy = rotated_client(&redlock, 0).mutex("job");
    let healthy = match fault {
        Some(fault) => fault.apply(&redlock, 0),
        None => Vec::from_iter(&redlock.nodes),
    };
    for _ in 0..3 {
        let guard = greedy.lock()?;
        let waiters = enqueue(&redlock, &healthy, 1);
        // Outlasts a blocked claim, so that the waiter needs a notification and a round trip.
        thread::sleep(ms(500));
        guard.unlock()?;
        let mut next = None;
        eventually("try_lock succeeds again", || {
            let guard = greedy.try_lock().busy_as_none().unwrap();
            next = guard.map(|guard| guard.fencing_token().get());
            next.is_some()
        });
        assert!(assert_served_in_order(waiters) < next.unwrap());
    }
    Ok(())
}

#[test]
#[ignore = "long level"]
fn mutex_that_is_locked_again_at_once_waits_for_its_turn() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let greedy = rotated_client(&redlock, 0).mutex("job");
    let guard = greedy.lock()?;
    let waiters = enqueue(&redlock, &redlock.nodes, 3);
    guard.unlock()?;
    let again = greedy.lock()?.fencing_token().get();
    assert!(assert_served_in_order(waiters) < again);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn head_keeps_its_position_if_it_outruns_the_release() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let guard = hold(&redlock);
    let waiters = enqueue(&redlock, &redlock.nodes, 2);
    let tickets = queue(&redlock.nodes[1]);
    let withhold = |node| inject(node, "release", Action::Reject);
    let withheld: Vec<_> = redlock.nodes[1..].iter().map(withhold).collect();
    let yields = redlock.nodes[0].watch(is_yield);
    thread::scope(|scope| {
        scope.spawn(|| {
            assert!(yields.wait_hits(2, TIMEOUT));
            // The head keeps winning node 0's vote, which takes it out of that queue until it
            // yields again. A second look at the queue could therefore miss it.
            eventually("every node has the original tickets", || {
                redlock.nodes.iter().all(|node| queue(node) == tickets)
            });
            withheld.iter().for_each(RuleHandle::remove);
        });
        // This waits until a quorum has the release.
        drop(guard);
    });
    assert_served_in_order(waiters);
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Failure {
    Kill,
    Freeze,
    Restart,
}

#[rstest]
#[ignore = "long level"]
fn every_client_gets_turns_while_a_node_fails(
    #[values(Failure::Kill, Failure::Freeze, Failure::Restart)] failure: Failure,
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
            match failure {
                Failure::Kill => server.kill().unwrap(),
                Failure::Freeze => server.pause().unwrap(),
                Failure::Restart => server.restart().unwrap(),
            }
            wait_for_progress();
            match failure {
                Failure::Kill => return,
                Failure::Freeze => server.resume().unwrap(),
                Failure::Restart => redlock.client().end_quarantine().unwrap(),
            }
            eventually("the node keeps the queue again", || {
                !queue(&redlock.nodes[0]).is_empty()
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
