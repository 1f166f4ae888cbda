//! Redlock over several nodes: quorums, contention, fencing tokens, and cleanup.

mod blocked_claims;
mod cleanup;
mod independence;
mod minority_votes;
mod order;
mod queue;
mod quorum;
mod restore;
mod slow_nodes;
mod threads;
mod waiters;

use std::collections::HashSet;
use std::ops::Range;

use leasehold::BusyAsNone;
use leasehold::testing::entries;
use rstest::rstest;
use test_support::prelude::*;

use crate::deployment::helpers::*;

fn start(nodes: usize) -> (RedlockFixture, Client) {
    let redlock = RedlockFixture::start(nodes);
    let client = redlock.client();
    (redlock, client)
}

/// Waits until exactly `count` nodes store the lock `job`.
#[track_caller]
fn wait_for_copies(redlock: &RedlockFixture, count: usize) {
    let copies = || redlock.count_with_key(0..redlock.nodes.len(), "job");
    eventually("the nodes converge", || copies() == count);
}

fn black_hole(redlock: &RedlockFixture, nodes: Range<usize>, on: bool) {
    nodes.for_each(|i| redlock.nodes[i].proxy.black_hole(on));
}

#[test]
#[ignore = "long level"]
fn lock_is_stored_on_all_nodes_and_needs_a_strict_majority() -> TestResult {
    try_each(1..=4, |nodes| {
        let (redlock, other) = start(nodes);
        let client = redlock.builder().ttl(secs(6)).build()?;
        for kind in [LockType::Mutex, LockType::Reentrant, LockType::Fair] {
            let guard = kind.of(&client, "job").lock()?;
            wait_for_copies(&redlock, nodes);
            assert!(other.mutex("job").inspect()?.is_locked());
            assert_fails(probe(&other, "job"), ErrorKind::WouldBlock);
            let rival = kind.of(&other, "job");
            let waiter = thread::spawn(move || Ok(rival.lock()?.lease()));
            wait_for_renewals(&client, 1);
            assert_handoff(guard, waiter)?;
            assert!(client.flush(TIMEOUT) && other.flush(TIMEOUT));
            wait_for_copies(&redlock, 0);
        }
        eventually("nothing leaks", || entries(&client) + entries(&other) == 0);
        redlock.set_partitioned(0, true);
        assert_eq!(probe(&other, "job").is_ok(), nodes > 2);
        Ok(())
    })
}

#[test]
fn lock_any_does_not_wait_for_a_frozen_node_if_the_others_disagree_about_the_gate() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let client = client_with_long_timeouts(redlock.builder());
    let (set, node) = (client.multi_mutex(["a", "b"]), &redlock.nodes[0]);
    set.lock_any()?.unlock()?;
    assert!(client.flush(TIMEOUT));
    let gate = String::from_utf8(node.last_request("inspect").keys()[0].clone())?;

    set_foreign_lock(&mut node.connection(), &gate, secs(600));
    redlock.nodes[2].server.pause()?;
    let probe = node.watch(runs_on("inspect", &gate));
    let call = thread::spawn(move || set.lock_any_with(TIMEOUT / 2).map(drop));
    assert!(probe.wait_hit(TIMEOUT));
    delete(&mut node.connection(), &gate);
    Ok(join_thread(call)?)
}

#[test]
#[ignore = "long level"]
fn minority_may_be_down_from_the_start() -> TestResult {
    let (redlock, client) = start(5);
    redlock.nodes[0].server.kill()?;
    redlock.nodes[3].proxy.black_hole(true);
    let guard = client.mutex("job").with_ttl(secs(3)).lock()?;
    wait_for_renewals(&client, 4);
    guard.lease().verify()?;
    client.ping()?;
    Ok(guard.unlock()?)
}

#[test]
fn unreachable_majority_is_reported_immediately() -> TestResult {
    let urls = CLOSED.map(|url| with_credentials(url, ":s3cret"));
    let client = Client::builder().redlock(urls).build()?;
    let (elapsed, error) = timed(|| assert_fails(probe(&client, "job"), ErrorKind::Quorum));
    assert_in_time(elapsed, Duration::ZERO, "try_lock");
    let refusals = error
        .nodes()
        .iter()
        .filter(|n| n.message.contains("refused the connection"));
    assert!(refusals.count() >= 2, "{error:?}");
    assert_fails(client.ping(), ErrorKind::Quorum);
    Ok(())
}

/// Each node times out just as the client stops waiting for it.
#[test]
#[ignore = "long level"]
fn error_lists_each_node_once() -> TestResult {
    let redlock = RedlockFixture::start(5);
    let client = redlock.builder().io_timeout(ms(30)).build()?;
    let guard = client.mutex("held").lock()?;
    black_hole(&redlock, 0..5, true);
    for result in (0..20).flat_map(|_| [probe(&client, "job"), guard.lease().verify()]) {
        let error = assert_fails(result, ErrorKind::Quorum);
        let distinct: HashSet<_> = error.nodes().iter().map(|n| &n.node).collect();
        assert_eq!(distinct.len(), error.nodes().len(), "{error:?}");
        assert!(distinct.len() >= 3, "{error:?}");
    }
    Ok(())
}

#[test]
fn replica_does_not_vote() -> TestResult {
    let (redlock, client) = start(3);
    redlock.nodes[2].query::<()>("REPLICAOF 127.0.0.1 1");
    probe(&client, "job")?;
    redlock.set_partitioned(1, true);
    let error = assert_fails(probe(&client, "job"), ErrorKind::Quorum);
    assert_contains(format!("{error:?}"), "replica");
    Ok(())
}

#[test]
fn jobs_and_counted_locks_are_unsupported() {
    let redlock = RedlockFixture::quarantined(1);
    let semaphore = redlock.client().semaphore("job", 2);
    for result in [
        redlock.client().job("job").begin(Wait::default()).map(drop),
        semaphore.try_acquire().map(drop),
        semaphore.available_permits().map(drop),
        semaphore.inspect().map(drop),
    ] {
        let error = assert_fails(result, ErrorKind::Unsupported);
        assert_eq!(error.name(), Some("job"));
        assert_contains(error, "Redlock");
    }
    assert!(redlock.nodes[0].proxy.commands().is_empty());
}

/// If a split vote had no winner, a job that is due on several hosts would run on none.
fn assert_one_winner(clients: &[Client], rounds: usize) {
    for round in 0..rounds {
        let (barrier, winners) = (Barrier::new(clients.len()), AtomicUsize::new(0));
        for_each(0..clients.len(), |i| {
            barrier.wait();
            let result = clients[i].mutex(format!("job:{round}")).try_lock();
            barrier.wait();
            let won = result.busy_as_none().unwrap().is_some();
            winners.fetch_add(won.into(), Ordering::SeqCst);
        });
        assert_eq!(winners.into_inner(), 1, "round {round}");
    }
}

#[rstest]
#[ignore = "long level"]
fn simultaneous_attempts_have_one_winner(#[values(false, true)] node_down: bool) {
    let redlock = RedlockFixture::start(3);
    redlock.set_partitioned(2, node_down);
    assert_one_winner(&[(); 4].map(|()| redlock.client()), 30);
}

/// Each client is closest to a different node, so an immediate retry splits the vote again.
#[test]
#[ignore = "long level"]
fn distant_clients_have_one_winner() {
    let redlock = RedlockFixture::start(3);
    let route = |site: usize, node: usize| {
        let proxy = redlock.nodes[node].another_proxy();
        let latency = ms(if site == node { 0 } else { 125 });
        proxy.always(|_| true, Action::DelayRequest(latency));
        proxy.black_hole(node == 2);
        proxy
    };
    let sites = [0, 1].map(|site| [0, 1, 2].map(|node| route(site, node)));
    let builder = |site: usize| Client::builder().redlock(sites[site].iter().map(Proxy::url));
    // The timeouts limit the time for retries, which a busy machine could use up in a few.
    let client = |site| builder(site).connect_timeout(secs(8)).build().unwrap();
    assert_one_winner(&[0, 1].map(client), 5);
}

/// The timeouts limit the time for retries, so they are long enough for any machine.
#[test]
#[ignore = "long level"]
fn clients_that_are_each_close_to_another_node_have_one_winner() {
    let redlock = RedlockFixture::start(3);
    let route = |site: usize, node: usize| {
        let proxy = redlock.nodes[node].another_proxy();
        proxy.set_latency(ms(if site == node { 2 } else { 150 }));
        proxy
    };
    let sites = [0, 1, 2].map(|site| [0, 1, 2].map(|node| route(site, node)));
    let builder = |site: usize| Client::builder().redlock(sites[site].iter().map(Proxy::url));
    assert_one_winner(
        &[0, 1, 2].map(|site| client_with_long_timeouts(builder(site))),
        3,
    );
}

/// The holder has the vote of only one live node, so every attempt looks like a split vote. At this
/// distance, the caller runs out of time before it runs out of retries.
#[test]
fn split_vote_on_distant_nodes_is_reported_as_busy() -> TestResult {
    let (redlock, client) = start(3);
    let holder = redlock.client().mutex("job");
    let _guard = holder.with_options(fixed_lease(secs(60))).lock()?;
    wait_for_copies(&redlock, 3);
    redlock.nodes[0].query::<()>("DEL job");
    redlock.nodes[2].server.kill()?;
    for node in &redlock.nodes {
        node.proxy.set_latency(ms(150));
    }

    let result = on_other_thread(|| probe(&client, "job"));
    assert_fails(result, ErrorKind::WouldBlock);
    eventually("the vote is returned", || !redlock.nodes[0].exists("job"));
    Ok(())
}

#[test]
#[ignore = "long level"]
fn mutual_exclusion_holds_while_nodes_fail() {
    let redlock = RedlockFixture::start(3);
    let builder = || redlock.builder().ttl(ms(500)).io_timeout(ms(200));
    let clients = [(); 3].map(|()| builder().build().unwrap());
    let leases = parking_lot::Mutex::new(Vec::<Lease>::new());
    let inject_fault = |round: usize| {
        let proxy = &redlock.nodes[round % 3].proxy;
        match round % 5 {
            0 => redlock.set_partitioned(round % 3, true),
            1 => proxy.black_hole(true),
            2 => proxy.disconnect_all(),
            3 => drop(proxy.rule(|_| true, Action::DelayRequest(ms(100)), Times::N(20))),
            _ => drop(proxy.rule(|_| true, Action::DeliverAfterClose, Times::N(3))),
        }
        thread::sleep(ms(100));
        proxy.black_hole(false);
        redlock.set_partitioned(round % 3, false);
    };
    let contend = |client: &Client| {
        let result = client.mutex("job").try_lock_for(secs(1));
        let mut leases = leases.lock();
        if let Some(guard) = result.as_ref().ok().filter(|guard| guard.lease().is_held()) {
            if let Some(previous) = leases.last() {
                assert!(!previous.is_held(), "{previous:?} {guard:?}");
                assert!(previous.fencing_token() < guard.fencing_token());
            }
            leases.push(guard.lease().clone());
        }
        let count = leases.len();
        drop(leases);
        thread::sleep(ms(2)); // Gives a second holder time to overlap.
        count
    };
    thread::scope(|scope| {
        let faults = scope.spawn(|| (0..45).for_each(inject_fault));
        for_each(0..6, |i| {
            let is_done = || contend(&clients[i % 3]) >= 20 && faults.is_finished();
            eventually_within(secs(60), "the clients make progress", is_done);
        });
    });
    wait_for_copies(&redlock, 0);
}

#[test]
fn stale_minority_does_not_validate_a_revoked_lock() -> TestResult {
    let (redlock, client) = start(3);
    let mutex = client.mutex("job").with_options(fixed_lease(secs(30)));
    let stale = mutex.lock()?.into_sendable();
    wait_for_copies(&redlock, 3);
    redlock.set_partitioned(0, true);
    let other = redlock.client().mutex("job");
    assert!(other.force_unlock()?);
    let guard = other.try_lock_for(TIMEOUT)?;
    redlock.set_partitioned(0, false);
    redlock.set_partitioned(2, true);
    stale.lease().verify().unwrap_err();
    stale.unlock().unwrap_err();
    redlock.set_partitioned(2, false);
    Ok(guard.lease().verify()?)
}

fn next_token(client: &Client, name: &str) -> u64 {
    let guard = client.mutex(name).try_lock_for(TIMEOUT).unwrap();
    guard.fencing_token().get()
}

#[test]
fn fencing_tokens_increase_across_majorities_and_are_per_lock() {
    let redlock = RedlockFixture::start(3);
    let clients = [redlock.client(), redlock.client()];
    // Puts one node an hour ahead. Otherwise the shared clock alone would order the tokens.
    let ahead = next_token(&clients[0], "other") + 3_600_000_000;
    redlock.nodes[1].query::<()>(&format!("HSET {{job}}:lh fencing {ahead}"));
    let mut tokens = vec![ahead];
    for round in 0..12 {
        redlock.set_partitioned(round % 3, true);
        tokens.push(next_token(&clients[round % 2], "job"));
        redlock.set_partitioned(round % 3, false);
    }
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    assert!(next_token(&clients[0], "other") < ahead);
}

#[test]
#[ignore = "long level"]
fn fencing_tokens_increase_despite_malformed_replies() {
    let redlock = RedlockFixture::start(3);
    let mut tokens = Vec::new();
    for (text, count) in [("z", 40), ("é", 20), ("-", 33), ("", 0)] {
        let garbage = format!("${}\r\n{}", text.len() * count, text.repeat(count));
        let rule = inject(&redlock.nodes[2], "acquire", reply_with(&garbage));
        tokens.extend((0..5).map(|_| next_token(&redlock.client(), "job")));
        assert!(rule.wait_hit(TIMEOUT));
        rule.remove();
    }
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test]
fn acquire_is_rolled_back_when_a_majority_is_out_of_memory() {
    let (redlock, client) = start(3);
    for node in &redlock.nodes[1..] {
        inject(node, "acquire", reply_with("-OOM command not allowed"));
    }
    assert_fails(probe(&client, "job"), ErrorKind::OutOfMemory);
    wait_for_copies(&redlock, 0);
}

#[test]
fn acquire_is_rolled_back_after_a_partition_heals() {
    let (redlock, client) = start(3);
    probe(&client, "warm-up").unwrap();
    assert!(client.flush(TIMEOUT));
    redlock.nodes[0].proxy.refuse(true);
    let rule = inject_once(&redlock.nodes[0], "acquire", Action::DisconnectBeforeReply);
    (1..3).for_each(|node| redlock.set_partitioned(node, true));
    assert_fails(probe(&client, "job"), ErrorKind::Quorum);
    assert!(rule.wait_hit(TIMEOUT));
    (0..3).for_each(|node| redlock.set_partitioned(node, false));
    wait_for_copies(&redlock, 0);
}

#[test]
fn background_release_preserves_the_cooldown_and_the_panic() -> TestResult {
    let (redlock, client) = start(3);
    let interrupt_release = || {
        for ProxiedServer { proxy, .. } in &redlock.nodes[1..] {
            proxy.rule(is_release, Action::DisconnectBeforeRequest, Times::N(2));
        }
    };
    interrupt_release();
    drop(
        client
            .mutex("job")
            .with_options(hold_at_least(secs(60)))
            .lock()?,
    );
    assert!(client.flush(TIMEOUT));
    assert_fails(probe(&redlock.client(), "job"), ErrorKind::WouldBlock);

    interrupt_release();
    drop_while_panicking(client.mutex("crash").lock()?);
    assert!(client.flush(TIMEOUT));
    let next = redlock.client().mutex("crash").try_lock_for(TIMEOUT)?;
    assert!(
        panicked_token(next.lease()).is_some(),
        "{:?}",
        next.predecessor()
    );
    Ok(())
}
