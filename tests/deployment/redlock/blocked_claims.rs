//! On slow links, the next waiter sends its attempt to every node in advance, behind a `BLPOP`.

use std::thread::JoinHandle;

use rstest::rstest;
use test_support::prelude::*;

use super::waiters::*;
use crate::deployment::helpers::*;

fn blocks(node: &ProxiedServer) -> usize {
    node.proxy.count(named("BLPOP"))
}

/// Returns a client that has measured slow links to all nodes, and has subscribed.
fn remote_client(redlock: &RedlockFixture) -> TestResult<Client> {
    set_latency(redlock, ms(2));
    let (guard, client) = (hold(redlock), rotated_client(redlock, 0));
    let waiter = spawn_waiter(LockType::Fair.of(&client, "job"));
    for node in &redlock.nodes {
        let channels = || node.query::<Vec<String>>("PUBSUB CHANNELS");
        eventually("the client subscribes", || !channels().is_empty());
    }
    guard.unlock()?;
    join_thread(waiter);
    assert!(client.flush(TIMEOUT));
    super::wait_for_copies(redlock, 0);
    Ok(client)
}

/// Calls `spawn`, and returns once its waiter has sent a blocked claim to each of `nodes`.
#[track_caller]
fn until_blocked<T>(
    nodes: &[ProxiedServer],
    spawn: impl FnOnce() -> JoinHandle<T>,
) -> JoinHandle<T> {
    nodes.iter().for_each(|node| node.proxy.reset_counts());
    let waiter = spawn();
    eventually("the claim is sent", || nodes.iter().all(|n| blocks(n) > 0));
    waiter
}

#[rstest]
#[ignore = "long level"]
fn release_grants_the_lock_without_another_attempt(
    #[values(LockType::Mutex, LockType::Fair)] kind: LockType,
) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let client = remote_client(&redlock)?;
    let holder = rotated_client(&redlock, 0);
    let guard = holder
        .mutex("job")
        .with_options(fixed_lease(secs(60)))
        .lock()?;
    super::wait_for_copies(&redlock, 3);
    // The claims stay in the proxies until the release has reached every node.
    let (resume, resumed) = crossbeam_channel::bounded::<()>(0);
    for node in &redlock.nodes {
        let resumed = resumed.clone();
        let hold_up = move |r: &Request| r.name() == "BLPOP" && resumed.recv().is_err();
        node.proxy.once(hold_up, Action::DelayReply(ms(0)));
        node.proxy.reset_counts();
    }
    let waiter = spawn_waiter(kind.of(&client, "job"));
    let has_claim = |node: &ProxiedServer| node.proxy.count(named("BLPOP")) > 0;
    eventually("the claims are sent", || {
        redlock.nodes.iter().all(has_claim)
    });
    guard.unlock()?;
    assert!(holder.flush(TIMEOUT));
    drop(resume);
    join_thread(waiter);
    assert!(client.flush(TIMEOUT));
    for node in &redlock.nodes {
        // The first attempt joins the queue, and the second is the blocked claim.
        assert_eq!(node.proxy.count(is_acquire), 2);
    }
    super::wait_for_copies(&redlock, 0);
    assert_nothing_is_left(&redlock, &client);
    Ok(())
}

/// The offer makes every release push to a wake key, which is wasted unless a quorum is distant.
#[test]
fn client_does_not_offer_to_block_before_it_has_measured_the_links() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let client = rotated_client(&redlock, 0);
    let _guard = client.mutex("job").lock()?;
    let proxy = &redlock.nodes[0].proxy;
    eventually("the attempt arrives", || proxy.count(is_acquire) > 0);
    let requests = proxy.commands();
    let first = requests.iter().find(|request| is_acquire(request)).unwrap();
    assert!(first.contains("channel=") && !first.contains("blocks="));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn frozen_node_does_not_hold_up_blocked_claims() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let client = remote_client(&redlock)?;
    let holder = rotated_client(&redlock, 0);
    redlock.nodes[0].server.pause()?;
    // There are more rounds than connections that can block on the frozen node.
    for _ in 0..5 {
        let guard = holder.mutex("job").try_lock_for(TIMEOUT)?;
        let spawn = || spawn_waiter(LockType::Fair.of(&client, "job"));
        let waiter = until_blocked(&redlock.nodes[1..], spawn);
        guard.unlock()?;
        join_thread(waiter);
    }
    redlock.nodes[0].server.resume()?;
    assert!(holder.flush(TIMEOUT));
    assert_nothing_is_left(&redlock, &client);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn nodes_may_deny_blpop(#[values(1, 3)] denying: usize) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let denying = &redlock.nodes[..denying];
    for node in denying {
        node.query::<()>("ACL SETUSER default -blpop");
    }
    set_latency(&redlock, ms(2));
    let (holder, client) = (rotated_client(&redlock, 0), rotated_client(&redlock, 0));
    let hand_off = || {
        let guard = holder.mutex("job").lock().unwrap();
        let waiter = spawn_waiter(LockType::Fair.of(&client, "job"));
        wait_for_queue(&redlock.nodes, 1);
        guard.unlock().unwrap();
        join_thread(waiter);
        assert!(holder.flush(TIMEOUT) && client.flush(TIMEOUT));
    };
    // A node whose latency is still unknown gets no blocked claim. If the others deny theirs, the
    // client stops blocking, and that node never gets one.
    let most_blocks = || denying.iter().map(blocks).max().unwrap();
    repeat_if_missed("a claim is sent in advance", || {
        hand_off();
        (most_blocks() > 0).then_some(())
    });
    (0..3).for_each(|_| hand_off());
    assert_eq!(most_blocks(), 1);
    assert_nothing_is_left(&redlock, &client);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
#[case::punctual_claim(false, ms(0))]
#[ignore = "long level"]
#[case::late_claim(true, ms(0))]
#[ignore = "long level"]
#[case::late_claim_is_answered_before_the_rollback(true, secs(2))]
fn cancelled_claim_leaves_nothing_behind(
    #[case] is_late: bool,
    #[case] rollback_reply_delay: Duration,
) -> TestResult {
    let redlock = RedlockFixture::start(3);
    let client = remote_client(&redlock)?;
    let holder = rotated_client(&redlock, 0);
    let guard = holder.mutex("job").lock()?;
    assert!(holder.flush(TIMEOUT));
    let proxy = &redlock.nodes[0].proxy;
    proxy.once(is_rollback, Action::DelayReply(rollback_reply_delay));
    if is_late {
        // The claim reaches this node after the rollback and the release, and gets its vote.
        proxy.once(named("BLPOP"), Action::DelayRequest(secs(1)));
    }
    let token = CancellationToken::new();
    let (mutex, wait) = (
        client.fair_mutex("job"),
        Wait::default().cancelled_by(&token),
    );
    let spawn = || thread::spawn(move || mutex.lock_with(wait).map(drop));
    let waiter = until_blocked(&redlock.nodes, spawn);
    token.cancel();
    assert_fails(join_thread(waiter), ErrorKind::Cancelled);
    guard.unlock()?;
    assert!(holder.flush(TIMEOUT));
    assert_nothing_is_left(&redlock, &client);
    Ok(())
}
