//! A holder regains the votes that it lacks, so that it survives the failure of any minority.

use leasehold::{MutexGuard, Sendable};
use rstest::rstest;
use test_support::prelude::*;

use super::waiters::*;
use super::{start, wait_for_copies};
use crate::deployment::helpers::*;

fn is_restore(request: &Request) -> bool {
    request.runs("restore")
}

fn vote(node: &ProxiedServer, name: &str) -> Option<String> {
    let value: Option<String> = node.query(&format!("GET {name}"));
    value.filter(|value| value.contains('#'))
}

#[track_caller]
fn wait_for_all_votes(redlock: &RedlockFixture, name: &str) {
    eventually("every node votes for the holder", || {
        let votes = Vec::from_iter(redlock.nodes.iter().map(|node| vote(node, name)));
        votes[0].is_some() && votes.iter().all(|vote| *vote == votes[0])
    });
}

/// Acquires `job` while a rival has the votes of the last nodes, which are free afterward.
fn win_narrowly(redlock: &RedlockFixture, mutex: &leasehold::Mutex) -> MutexGuard {
    let minority = &redlock.nodes[redlock.nodes.len() / 2 + 1..];
    for node in minority {
        set_foreign_lock(&mut node.connection(), "job", secs(600));
    }
    let refusals = Vec::from_iter(minority.iter().map(|node| node.watch(is_acquire)));
    let guard = mutex.lock().unwrap();
    for (node, refusal) in minority.iter().zip(refusals) {
        assert!(refusal.wait_hit(TIMEOUT));
        node.query::<()>("DEL job");
    }
    guard
}

#[rstest]
fn holder_of_a_bare_majority_survives_the_loss_of_a_minority(
    #[values(3, 5)] nodes: usize,
) -> TestResult {
    let (redlock, client) = start(nodes);
    let mutex = client.mutex("job").with_ttl(secs(6));
    let guard = win_narrowly(&redlock, &mutex);
    wait_for_all_votes(&redlock, "job");
    assert!(redlock.nodes.iter().all(|node| queue(node).is_empty()));

    for node in &redlock.nodes[..nodes / 2] {
        node.server.kill()?;
    }
    wait_for_renewals(&client, 2);
    assert!(mutex.inspect()?.is_locked());
    assert_fails(probe(&redlock.client(), "job"), ErrorKind::WouldBlock);
    let token = guard.fencing_token();
    guard.unlock()?;
    let next = redlock.client().mutex("job").try_lock_for(TIMEOUT)?;
    assert_eq!(*next.predecessor(), Predecessor::Clean);
    assert!(next.fencing_token() > token);
    Ok(())
}

/// Acquires `job` while the last node is unreachable. That node returns only after the holder has
/// stopped asking for its vote, and the first node is dead by then.
fn lose_the_majority(redlock: &RedlockFixture, mutex: &leasehold::Mutex) -> MutexGuard {
    let node = &redlock.nodes[2];
    let refused = inject(node, "acquire", Action::Reject);
    let withheld = inject(node, "restore", Action::Reject);
    let guard = mutex.lock().unwrap();
    assert!(refused.wait_hit(TIMEOUT) && withheld.wait_hit(TIMEOUT));
    redlock.nodes[0].server.kill().unwrap();
    // The remaining rounds take less than a second.
    thread::sleep(secs(1));
    withheld.remove();
    guard
}

#[test]
fn failed_renewal_restores_a_vote() -> TestResult {
    let (redlock, client) = start(3);
    let guard = lose_the_majority(&redlock, &client.mutex("job").with_ttl(secs(12)));
    eventually("the lease is renewed", || {
        guard.check().unwrap();
        client.metrics().renewals > 0
    });
    Ok(guard.unlock()?)
}

#[test]
fn fixed_lease_regains_a_vote_in_time_to_be_extended() -> TestResult {
    let (redlock, client) = start(3);
    let mutex = client.mutex("job").with_options(fixed_lease(secs(10)));
    let guard = lose_the_majority(&redlock, &mutex);
    eventually("the vote is restored", || {
        guard.check().unwrap();
        vote(&redlock.nodes[2], "job").is_some()
    });
    guard.lease().extend(secs(60))?;
    Ok(guard.unlock()?)
}

#[test]
fn release_succeeds_although_a_node_dies_before_the_vote_is_restored() -> TestResult {
    let (redlock, client) = start(3);
    inject(&redlock.nodes[2], "restore", Action::Reject);
    let guard = win_narrowly(&redlock, &client.mutex("job"));
    redlock.nodes[0].server.kill()?;
    guard.unlock()?;
    Ok(probe(&client, "job")?)
}

#[test]
fn release_fails_if_a_node_is_down_and_another_has_lost_the_vote() -> TestResult {
    let (redlock, client) = start(3);
    let guard = client
        .mutex("job")
        .with_options(fixed_lease(secs(60)))
        .lock()?;
    wait_for_copies(&redlock, 3);
    // The client may not have read the last vote yet.
    assert!(client.flush(TIMEOUT));
    redlock.nodes[1].query::<()>("SET job other PX 600000");
    redlock.nodes[0].server.kill()?;
    assert_fails(guard.lease().extend(secs(60)), ErrorKind::Quorum);
    assert_fails(guard.unlock(), ErrorKind::Quorum);
    Ok(())
}

#[test]
fn restored_vote_of_a_fixed_lease_ends_with_the_lease() -> TestResult {
    let (redlock, client) = start(3);
    let mutex = client.mutex("job").with_options(fixed_lease(secs(60)));
    let guard = win_narrowly(&redlock, &mutex);
    let remaining = guard.lease().remaining();
    wait_for_all_votes(&redlock, "job");
    let request = redlock.nodes[2].last_request("restore");
    let left_ms = str::from_utf8(&request.args[request.args.len() - 4])?.parse()?;
    assert!(ms(left_ms) <= remaining);
    assert!(guard.lease().remaining() <= remaining);
    assert_eq!(redlock.nodes[0].proxy.count(is_renewal), 0);
    assert_eq!(redlock.nodes[0].proxy.count(is_restore), 0);
    Ok(guard.unlock()?)
}

#[test]
fn healthy_holder_sends_nothing_but_renewals() -> TestResult {
    let (redlock, client) = start(3);
    let _guard = client.mutex("job").with_ttl(secs(6)).lock()?;
    wait_for_renewals(&client, 2);
    for node in &redlock.nodes {
        assert_eq!(node.proxy.count(is_restore), 0);
    }
    Ok(())
}

#[test]
fn vote_that_has_expired_on_one_node_is_not_a_crash() -> TestResult {
    let (redlock, client) = start(3);
    let guard = client.mutex("job").with_ttl(secs(6)).lock()?;
    wait_for_copies(&redlock, 3);
    let node = &redlock.nodes[2];
    // Its reply to the renewal comes after the quorum's.
    inject(node, "renew", Action::DelayReply(ms(100)));
    let withheld = inject(node, "restore", Action::Reject);
    node.query::<()>("DEL job");
    assert_fails(probe(&redlock.client(), "job"), ErrorKind::WouldBlock);
    eventually("the node records a crash", || {
        node.query("HEXISTS {job}:lh crashed")
    });
    withheld.remove();
    wait_for_all_votes(&redlock, "job");
    assert!(!node.query::<bool>("HEXISTS {job}:lh crashed"));
    Ok(guard.unlock()?)
}

#[test]
#[ignore = "long level"]
fn leader_and_standby_go_through_a_rolling_restart() -> TestResult {
    let (redlock, client) = start(3);
    let leader = LockType::Mutex.of(&redlock.builder().ttl(secs(6)).build()?, "job");
    let guard = leader.lock()?;
    let standby = enqueue_waiter(LockType::Mutex.of(&client, "job"));
    for node in &redlock.nodes {
        wait_for_all_votes(&redlock, "job");
        node.server.restart()?;
        assert!(node.watch(is_restore).wait_hits(2, TIMEOUT));
        assert_eq!(vote(node, "job"), None, "restored during the quarantine");
        // This stands for the two minutes that the quarantine takes.
        client.end_quarantine()?;
    }
    wait_for_all_votes(&redlock, "job");
    let next = assert_handoff(guard, standby)?;
    assert_eq!(*next.predecessor(), Predecessor::Clean);
    Ok(())
}

/// Returns a holder, and a copy of its request to restore the vote of the last node.
fn capture_restore(redlock: &RedlockFixture) -> (Sendable<MutexGuard>, Arc<Request>) {
    let mutex = redlock.client().mutex("job");
    let guard = win_narrowly(redlock, &mutex.with_options(fixed_lease(secs(60))));
    wait_for_all_votes(redlock, "job");
    let request = redlock.nodes[2].first_request("restore", "job");
    (guard.into_sendable(), request)
}

#[track_caller]
fn assert_refused_everywhere(redlock: &RedlockFixture, request: &Request) {
    wait_for_copies(redlock, 0);
    for node in &redlock.nodes {
        let reply: String = redis::from_redis_value(node.replay(request)).unwrap();
        assert_eq!((&*reply, vote(node, "job")), ("not_held", None));
    }
}

#[test]
#[ignore = "long level"]
fn delayed_request_does_not_undo_force_unlock() -> TestResult {
    let (redlock, operator) = start(3);
    let (guard, request) = capture_restore(&redlock);
    let mutex = operator.mutex("job");
    assert!(mutex.force_unlock()?);
    assert_refused_everywhere(&redlock, &request);

    // Neither a later release nor a later revocation makes the nodes forget.
    mutex.lock()?.unlock()?;
    assert_refused_everywhere(&redlock, &request);
    let _next = mutex.lock()?;
    wait_for_copies(&redlock, 3);
    assert!(mutex.force_unlock()?);
    assert_refused_everywhere(&redlock, &request);
    assert_fails(guard.lease().extend(secs(60)), ErrorKind::Lost);
    Ok(())
}

#[test]
#[ignore = "long level"]
fn node_that_never_had_the_vote_refuses_it_after_force_unlock() -> TestResult {
    let (redlock, client) = start(3);
    let node = &redlock.nodes[2];
    let withheld = inject(node, "restore", Action::Reject);
    let _guard = win_narrowly(&redlock, &client.mutex("job"));
    assert!(withheld.wait_hit(TIMEOUT));
    let operator = redlock.client();
    assert!(operator.mutex("job").force_unlock()? && operator.flush(TIMEOUT));
    assert_refused_everywhere(&redlock, &node.first_request("restore", "job"));
    assert!(keys_without_ttl(&mut node.connection()).is_empty());
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn node_that_never_had_the_vote_refuses_it_after_the_release(#[values(false, true)] panics: bool) {
    let (redlock, client) = start(3);
    let node = &redlock.nodes[2];
    let withheld = inject(node, "restore", Action::Reject);
    let guard = win_narrowly(&redlock, &client.mutex("job"));
    assert!(withheld.wait_hit(TIMEOUT));
    if panics {
        drop_while_panicking(guard);
    } else {
        drop(guard);
    }
    assert!(client.flush(TIMEOUT));
    assert_refused_everywhere(&redlock, &node.first_request("restore", "job"));
    assert!(keys_without_ttl(&mut node.connection()).is_empty());
    let next = client.mutex("job").try_lock_for(TIMEOUT).unwrap();
    assert_eq!(panicked_token(next.lease()).is_some(), panics);
}

#[rstest]
#[ignore = "long level"]
fn delayed_request_does_not_follow_the_release(#[values(false, true)] panics: bool) {
    let redlock = RedlockFixture::start(3);
    let (guard, request) = capture_restore(&redlock);
    if panics {
        drop_while_panicking(guard);
    } else {
        drop(guard);
    }
    assert_refused_everywhere(&redlock, &request);
}

#[test]
#[ignore = "long level"]
fn delayed_request_does_not_replace_the_vote_of_the_next_holder() -> TestResult {
    let (redlock, rival) = start(3);
    let (_guard, request) = capture_restore(&redlock);
    redlock.nodes.iter().for_each(|node| node.query("DEL job"));
    let next = rival.mutex("job").try_lock()?;
    wait_for_copies(&redlock, 3);
    for node in &redlock.nodes {
        node.replay(&request);
    }
    Ok(next.lease().verify()?)
}

#[test]
#[ignore = "long level"]
fn delayed_request_does_not_hide_a_holder_in_between() -> TestResult {
    let (redlock, rival) = start(3);
    let (_guard, request) = capture_restore(&redlock);
    redlock.nodes.iter().for_each(|node| node.query("DEL job"));
    let guard = rival.mutex("job").try_lock()?;
    wait_for_copies(&redlock, 3);
    guard.unlock()?;
    assert_refused_everywhere(&redlock, &request);
    Ok(())
}

#[rstest]
fn cleanup_removes_a_vote_that_is_being_restored(
    #[values(Action::DelayRequest(ms(500)), Action::DisconnectBeforeReply)] fault: Action,
) -> TestResult {
    let (redlock, client) = start(3);
    let rule = inject(&redlock.nodes[2], "restore", fault);
    let guard = win_narrowly(&redlock, &client.mutex("job"));
    assert!(rule.wait_hit(TIMEOUT));
    guard.release_unused()?;
    assert_nothing_is_left(&redlock, &client);
    Ok(())
}

/// Three clients race for each name, and one node dies two seconds after the last win.
#[rstest]
#[ignore = "takes a minute"]
#[case::serial_hundred_leaders_survive_on_three_nodes(&[1, 1, 20])]
#[ignore = "takes a minute"]
#[case::serial_hundred_leaders_survive_on_five_nodes(&[1, 1, 5, 20, 20])]
fn leaders_survive_the_death_of_a_node(#[case] links: &[u64]) -> TestResult {
    let mut narrow_wins = 0;
    for round in 0..10 {
        let redlock = RedlockFixture::start(links.len());
        for (node, millis) in redlock.nodes.iter().zip(links) {
            node.proxy.set_latency(ms(*millis));
        }
        let token = CancellationToken::new();
        let builder = redlock.builder().ttl(secs(9)).cancelled_by(&token);
        let (won, winners) = crossbeam_channel::unbounded();
        let mut leaders = Vec::new();
        for trial in 0..10 {
            let barrier = Arc::new(Barrier::new(3));
            for _ in 0..3 {
                let (client, barrier, won) =
                    (builder.clone().build()?, barrier.clone(), won.clone());
                client.ping()?;
                thread::spawn(move || {
                    barrier.wait();
                    let guard = client.mutex(format!("leader:{trial}")).lock();
                    guard.map(|guard| won.send((client, guard.into_sendable())).is_ok())
                });
            }
            leaders.push(winners.recv_timeout(TIMEOUT)?);
        }
        thread::sleep(secs(2));
        redlock.nodes[round % links.len()].server.kill()?;
        for (client, guard) in &leaders {
            let name = guard.lease().name();
            let restores = |node: &ProxiedServer| node.proxy.count(runs_on("restore", name));
            narrow_wins += usize::from(redlock.nodes.iter().any(|node| restores(node) > 0));
            let renewals = client.metrics().renewals;
            eventually("the lease is renewed", || {
                guard.check().unwrap();
                client.metrics().renewals > renewals
            });
        }
        for (_, guard) in &leaders {
            guard.lease().verify()?;
        }
        token.cancel();
    }
    println!("{narrow_wins} of 100 leaders had won without some node's vote");
    assert!(narrow_wins > 0);
    Ok(())
}
