//! Redlock waits for a slow node only when its vote decides the outcome.

use std::ops::Range;

use leasehold::{Mutex, MutexGuard, Result};
use rstest::rstest;
use test_support::prelude::*;

use super::{black_hole, start, wait_for_copies};
use crate::deployment::helpers::*;

/// Lets a request to an unresponsive node take a minute, which is the maximum.
fn with_longest_timeouts(builder: ClientBuilder) -> ClientBuilder {
    let builder = builder.io_timeout(secs(60)).connect_timeout(secs(60));
    builder.ttl(secs(3600)).max_ttl(secs(3600))
}

#[test]
#[ignore = "long level"]
fn slow_minority_adds_no_latency() -> TestResult {
    let redlock = RedlockFixture::start(5);
    let client = with_longest_timeouts(redlock.builder()).build()?;
    let mutex = client.mutex("job");
    mutex.lock()?.unlock()?;
    black_hole(&redlock, 1..3, true);
    let cycles = thread::spawn(move || (0..20).try_for_each(|_| mutex.lock()?.unlock()));
    eventually("the cycles finish", || cycles.is_finished());
    join_thread(cycles)?;
    black_hole(&redlock, 1..3, false);
    wait_for_copies(&redlock, 0);
    Ok(())
}

/// The node receives its backlog in arbitrary order, after the clients have been dropped.
#[test]
#[ignore = "long level"]
fn unresponsive_node_neither_blocks_contenders_nor_keeps_a_key() {
    let redlock = RedlockFixture::start(3);
    black_hole(&redlock, 2..3, true);
    for_each(0..2, |_| {
        let (mutex, start) = (redlock.client().mutex("job"), Instant::now());
        // Outlasts two I/O timeouts, so that the backlog spans several connections.
        for _ in (0..).take_while(|&round| round < 50 || start.elapsed() < secs(5)) {
            mutex.try_lock_for(TIMEOUT).unwrap().unlock().unwrap();
        }
    });
    black_hole(&redlock, 2..3, false);
    for (i, node) in redlock.nodes.iter().enumerate() {
        eventually("the backlog drains", || node.proxy.connections() == 0);
        assert_eq!(node.query::<Option<String>>("GET job"), None, "node {i}");
    }
}

/// The cleanups that have piled up must not take a round trip each.
#[test]
#[ignore = "long level"]
fn thawed_node_is_cleaned_up_in_few_round_trips() -> TestResult {
    const NAMES: usize = 500;
    let (redlock, client) = start(3);
    let frozen = &redlock.nodes[2];
    let names = (0..NAMES).map(|name| format!("job:{name}"));
    let lock = |name| {
        client
            .mutex(name)
            .with_options(fixed_lease(secs(60)))
            .lock()
    };
    let guards = names.map(lock).collect::<Result<Vec<_>>>()?;
    let votes = || frozen.query::<Vec<String>>("KEYS job:*").len();
    eventually("the node has every vote", || votes() == NAMES);

    redlock.set_partitioned(2, true);
    drop(guards);
    frozen.proxy.reset_counts();
    redlock.set_partitioned(2, false);
    assert!(client.flush(TIMEOUT));
    assert_eq!(votes(), 0);
    // The proxy may receive a long pipeline in several parts.
    let round_trips = frozen.proxy.round_trips();
    assert!(round_trips < NAMES / 2, "{round_trips}");
    Ok(())
}

#[test]
fn request_that_was_never_sent_needs_no_cleanup() -> TestResult {
    let redlock = RedlockFixture::start(3);
    let with_password = |node: &ProxiedServer| node.proxy.url().replace("://", "://default:any@");
    let builder = redlock
        .builder()
        .redlock(redlock.nodes.iter().map(with_password));
    let client = with_longest_timeouts(builder).build()?;
    let (mutex, slow) = (client.mutex("job"), &redlock.nodes[2]);
    let stuck = slow.proxy.once(named("AUTH"), Action::DropRequest);
    mutex.is_locked()?;
    assert!(stuck.wait_hit(TIMEOUT));
    // The attempt waits for that connection until its caller's deadline has passed.
    let guard = mutex.try_lock_for(secs(2))?;
    thread::sleep(secs(3));
    slow.proxy.disconnect_all();
    eventually("the inspection is retried", || {
        slow.proxy.count(is_admin) == 1
    });
    guard.unlock()?;
    assert!(client.flush(TIMEOUT));
    assert_eq!(slow.proxy.count(is_acquire), 0);
    assert_eq!(slow.proxy.count(is_rollback), 0);
    Ok(())
}

/// The quorum needs the distant node, so the grace period after a deadline must allow for it.
#[test]
#[ignore = "long level"]
fn short_wait_for_a_busy_lock_times_out_although_a_near_node_is_down() -> TestResult {
    let (redlock, holder) = start(3);
    let _guard = holder.mutex("job").lock()?.into_sendable();
    wait_for_copies(&redlock, 3);
    redlock.nodes[2].proxy.set_latency(ms(500));
    let client = redlock.client();
    for _ in 0..2 {
        probe(&client, "warm-up")?;
        assert!(client.flush(TIMEOUT));
    }
    redlock.nodes[0].server.kill()?;
    probe(&client, "warm-up")?;
    for timeout in [1, 10, 40].map(ms) {
        assert_fails(
            client.mutex("job").try_lock_for(timeout),
            ErrorKind::TimedOut,
        );
    }
    Ok(())
}

#[test]
#[ignore = "long level"]
fn unresponsive_majority_is_an_outage_even_if_the_lock_is_held() -> TestResult {
    let (redlock, holder) = start(5);
    let builder = with_longest_timeouts(redlock.builder());
    let client = builder
        .io_timeout(ms(500))
        .connect_timeout(secs(2))
        .build()?;
    drop(client.mutex("warm-up").lock()?);
    let _guard = holder.mutex("held").lock()?;
    black_hole(&redlock, 2..5, true);
    for name in ["held", "held", "held", "job"] {
        let mutex = client.mutex(name);
        let result = join_thread(thread::spawn(move || mutex.try_lock().map(drop)));
        let error = assert_fails(result, ErrorKind::Quorum);
        assert!(error.nodes().len() >= 3, "{error:?}");
    }
    wait_for_copies(&redlock, 0);
    black_hole(&redlock, 2..5, false);
    Ok(())
}

#[rstest]
#[ignore = "long level"]
fn timeout_is_honored(#[values(0..1, 1..2, 1..3, 0..3)] slow: Range<usize>) -> TestResult {
    let (redlock, holder) = start(3);
    let client = client_with_long_timeouts(redlock.builder());
    probe(&client, "warm-up")?;
    let _guard = holder.mutex("held").lock()?.into_sendable();
    let has_vote = |node: &ProxiedServer| node.exists("held");
    eventually("every node votes", || redlock.nodes.iter().all(has_vote));
    let is_minority = slow.len() == 1;
    let mut guards = Vec::new();
    let mut try_lock = |name: String| {
        let (elapsed, result) = timed(|| client.mutex(&name).try_lock_for(ms(200)));
        assert_in_time(elapsed.max(ms(200)), ms(200), &name);
        error_kind(result.map(|guard| guards.push(guard.into_sendable())))
    };
    let mut free_names = (0..).map(|n| format!("free:{n}"));
    // Returns the errors for a held and for a free lock. A stall can make any node look slow.
    let mut attempt = || {
        let held = repeat_if_stalled(ms(50), || try_lock("held".into()));
        let free = repeat_if_stalled(ms(50), || try_lock(free_names.next().unwrap()));
        (held, free)
    };
    let with_quorum = (Some(ErrorKind::TimedOut), None);
    let without_quorum = (Some(ErrorKind::Quorum), Some(ErrorKind::Quorum));
    black_hole(&redlock, slow.clone(), true);
    let expected = if is_minority {
        with_quorum
    } else {
        without_quorum
    };
    assert_eq!(attempt(), expected);
    black_hole(&redlock, slow.clone(), false);
    for delay in [ms(90), ms(210)] {
        let nodes = redlock.nodes[slow.clone()].iter();
        let rules: Vec<_> = nodes.map(|node| delay_replies(node, delay)).collect();
        let (held, free) = attempt();
        if is_minority {
            assert_eq!((held, free), with_quorum, "{delay:?}");
        } else {
            // A slow quorum may reply in time, depending on its backlog and its measured latency.
            assert!(
                [with_quorum.0, without_quorum.0].contains(&held),
                "{held:?}"
            );
            assert!(
                [with_quorum.1, without_quorum.1].contains(&free),
                "{free:?}"
            );
        }
        rules.iter().for_each(RuleHandle::remove);
    }
    Ok(())
}

/// See <https://github.com/go-redsync/redsync/issues/37> and
/// <https://github.com/mike-marcacci/node-redlock/issues/296>.
#[test]
fn lease_expires_on_the_client_before_any_node() -> TestResult {
    let (redlock, client) = start(3);
    let guard = client
        .mutex("job")
        .with_options(fixed_lease(secs(20)))
        .lock()?;
    wait_for_copies(&redlock, 3);
    for node in &redlock.nodes {
        delay_replies(node, ms(500));
    }
    for lease in [20, 30, 40].map(secs) {
        guard.lease().extend(lease)?;
        for node in &redlock.nodes {
            let limit = node.ttl("job").min(lease - ms(500));
            assert!(
                guard.lease().is_held() && guard.lease().remaining() <= limit,
                "{guard:?}"
            );
        }
    }
    Ok(())
}

#[test]
fn reordered_extend_does_not_shorten_the_quorum_lease() -> TestResult {
    let (redlock, client) = start(3);
    let guard = client
        .mutex("job")
        .with_options(fixed_lease(secs(60)))
        .lock()?;
    // The first extension needs the votes of nodes 0 and 1, and could overtake a late acquire.
    wait_for_copies(&redlock, 3);
    let late = &redlock.nodes[2];
    let rule = inject_once(late, "renew", Action::DropRequest);
    guard.lease().extend(secs(13))?;
    assert!(rule.wait_hit(TIMEOUT));
    redlock.set_partitioned(1, true);
    eventually("extend succeeds", || guard.lease().extend(secs(60)).is_ok());
    late.replay(&late.first_request("renew", "job"));
    let mut ttls = [0, 1, 2].map(|node| redlock.nodes[node].ttl("job"));
    ttls.sort();
    assert!(guard.lease().remaining() <= ttls[1], "{guard:?} {ttls:?}");
    Ok(())
}

/// Limits the quorum to nodes 0 and 1, of which node 1 replies late to `script`.
fn slow_voter(redlock: &RedlockFixture, script: &'static str) -> RuleHandle {
    let nodes = &redlock.nodes;
    inject(&nodes[2], "acquire", Action::DisconnectBeforeRequest);
    inject(&nodes[1], script, Action::DelayReply(ms(300)))
}

#[rstest]
#[case::second_round("raise_token", |_, guard: MutexGuard| guard.lease().verify())]
#[ignore = "long level"]
#[case::extend("renew", |_, guard: MutexGuard| guard.lease().extend(secs(30)))]
#[ignore = "long level"]
#[case::release("release", |_, guard: MutexGuard| guard.unlock())]
#[ignore = "long level"]
#[case::force_unlock("force_unlock", |m: Mutex, _guard| m.force_unlock().map(|held| assert!(held)))]
fn operation_waits_for_the_deciding_vote(
    #[case] script: &'static str,
    #[case] operation: fn(Mutex, MutexGuard) -> Result<()>,
) -> TestResult {
    let (redlock, client) = start(3);
    let rule = slow_voter(&redlock, script);
    // Node 0 issues the higher fencing token, so the slow node needs a second round.
    redlock.nodes[0].query::<()>("HSET {job}:lh fencing 8000000000000000");
    let mutex = client.mutex("job").with_options(fixed_lease(secs(20)));
    operation(mutex.clone(), mutex.try_lock()?)?;
    assert!(rule.hits() > 0);
    Ok(())
}

#[test]
fn renewal_waits_for_the_deciding_vote() {
    let (redlock, client) = start(3);
    slow_voter(&redlock, "renew");
    let _guard = client.mutex("job").with_ttl(secs(6)).lock().unwrap();
    wait_for_renewals(&client, 1);
    assert_eq!(client.metrics().renewal_failures, 0);
}

#[test]
fn release_waits_for_the_vote_that_proves_a_loss() {
    let (redlock, client) = start(5);
    redlock.set_partitioned(4, true);
    inject(&redlock.nodes[0], "release", Action::DelayReply(ms(300)));
    let guard = client.mutex("job").lock().unwrap();
    wait_for_copies(&redlock, 4);
    (0..3).for_each(|i| redlock.nodes[i].query("DEL job"));
    assert_fails(guard.unlock(), ErrorKind::Lost);
}

#[test]
fn flush_waits_for_the_slowest_node() {
    let (redlock, client) = start(3);
    inject_once(&redlock.nodes[2], "release", Action::DelayRequest(ms(500)));
    probe(&client, "job").unwrap();
    assert!(client.flush(TIMEOUT));
    assert_eq!(redlock.count_with_key(0..3, "job"), 0);
}

#[rstest]
#[cfg(target_os = "linux")]
#[ignore = "long level"]
fn requests_spawn_no_threads(#[values(false, true)] hung_node: bool) {
    // Thread IDs come from a counter, so a gap reveals even threads that have already exited.
    let next_thread_id = || {
        let id = format!("{:?}", on_other_thread(|| thread::current().id()));
        id.trim_matches(|c: char| !c.is_numeric()).parse::<u64>()
    };
    isolated(|| -> TestResult {
        let servers = [Server::start()?, Server::start()?, Server::start()?];
        let builder = Client::builder().redlock(servers.iter().map(Server::url));
        let client = with_longest_timeouts(builder).build()?;
        client.end_quarantine()?;
        let mutex = client.mutex("job");
        // Start the renewal multiplexers too, as any lock does that is held during a stall.
        let guard = mutex.clone().with_options(fixed_lease(secs(60))).lock()?;
        guard.lease().extend(secs(60))?;
        guard.unlock()?;
        assert!(client.flush(TIMEOUT));
        let threads = live_threads(std::process::id(), "");
        if hung_node {
            servers[0].pause()?;
        }
        (0..100).try_for_each(|_| mutex.lock()?.unlock())?;
        assert_eq!(live_threads(std::process::id(), ""), threads);

        // An acquire may spawn a watchdog, so count spawns with requests that hold no lock.
        let before = next_thread_id()?;
        assert!((0..100).all(|_| !mutex.is_locked().unwrap()));
        assert_eq!(next_thread_id()?, before + 1);
        Ok(servers[0].resume()?)
    });
}
