//! Cleanup never removes a vote that a holder counts on, and finishes before the program exits.

use leasehold::Result;
use rstest::rstest;
use test_support::prelude::*;

use super::waiters::{PAST_THE_GRACE, assert_waits_for_the_slow_node};
use super::{start, wait_for_copies};
use crate::deployment::helpers::*;

#[test]
fn node_whose_reply_was_lost_is_not_rolled_back_under_the_holder() -> TestResult {
    let (redlock, client) = start(3);
    let [_, second, third] = &redlock.nodes[..] else {
        unreachable!()
    };
    let lost_reply = inject_once(third, "acquire", Action::DisconnectBeforeReply);
    let stalled_rollback = inject(third, "rollback", Action::Reject);
    let guard = client
        .mutex("job")
        .with_options(fixed_lease(secs(30)))
        .lock()?;
    assert!(lost_reply.wait_hit(TIMEOUT));

    // The extension counts the first and the third node, and the second one's lease runs out.
    redlock.set_partitioned(1, true);
    guard.lease().extend(secs(60))?;
    second.query::<()>("PEXPIRE job 0");
    stalled_rollback.remove();
    assert!(client.flush(TIMEOUT));

    let urls = redlock.nodes.iter().map(|node| node.server.url());
    let rival = Client::builder().redlock(urls).build()?;
    assert_fails(probe(&rival, "job"), ErrorKind::WouldBlock);
    guard.unlock()?;
    wait_for_copies(&redlock, 0);
    Ok(())
}

/// The acquire reaches one node after the first cleanups, which therefore find nothing.
#[rstest]
#[ignore = "long level"]
fn cleanup_is_repeated_where_a_vote_was_indeterminate(
    #[values(false, true)] used: bool,
    #[values(1, 2)] earlier_cleanups: usize,
) -> TestResult {
    let (redlock, client) = start(3);
    // A release that finds its script missing is sent twice, which would upset the count below.
    client.mutex("other").lock()?.unlock()?;
    assert!(client.flush(TIMEOUT));

    let late = &redlock.nodes[2];
    let withheld = inject_once(late, "acquire", Action::DisconnectBeforeRequest);
    let is_cleanup = |r: &Request| is_release(r) || is_rollback(r);
    let times = Times::N(earlier_cleanups);
    let earlier = late
        .proxy
        .rule(is_cleanup, Action::DelayReply(ms(0)), times);
    let later = inject(late, "rollback", Action::DisconnectBeforeRequest);
    let guard = client.mutex("job").lock()?;
    assert!(withheld.wait_hit(TIMEOUT));
    if used {
        guard.unlock()?;
    } else {
        guard.release_unused()?;
    }
    assert!(earlier.wait_hits(earlier_cleanups, TIMEOUT));

    late.replay(&late.first_request("acquire", "job"));
    assert!(late.exists("job"));
    later.remove();
    assert!(client.flush(TIMEOUT));
    assert!(!late.exists("job"), "the late vote was left behind");

    let script = if used { "release" } else { "rollback" };
    let punctual = redlock.nodes[0].proxy.count(runs_on(script, "job"));
    assert_eq!(punctual, 1);
    Ok(())
}

/// Lets another library hold `name` on node 1, so that an acquire needs the votes of both others.
///
/// A `MultiMutex` otherwise moves on to its next lock while a vote is missing. A node that is late
/// for two locks has a backlog, and a cleanup does not wait for it.
fn require_both_other_votes(redlock: &RedlockFixture, name: &str) {
    set_foreign_lock(&mut redlock.nodes[1].connection(), name, secs(600));
}

#[track_caller]
fn assert_busy<T>(result: Result<T>) {
    assert_fails(result, ErrorKind::WouldBlock);
}

/// Each case leaves `key` unlocked. Another library holds `z`, and `split` on two of three nodes.
#[rstest]
#[case::release("a", |c: &Client| c.mutex("a").lock().unwrap().unlock().unwrap())]
#[ignore = "long level"]
#[case::rollback("a", |c: &Client| c.mutex("a").lock().unwrap().release_unused().unwrap())]
#[ignore = "long level"]
#[case::partial_multi_mutex("b", |c: &Client| assert_busy(c.multi_mutex(["b", "z"]).try_lock()))]
#[ignore = "long level"]
#[case::minority_grant("split", |c: &Client| assert_busy(c.mutex("split").try_lock()))]
fn cleanup_waits_for_a_slower_node_and_reaches_it(
    #[case] key: &'static str,
    #[case] call: fn(&Client),
) {
    let (redlock, client) = start(3);
    for (index, node) in redlock.nodes.iter().enumerate() {
        set_foreign_lock(&mut node.connection(), "z", secs(600));
        if index < 2 {
            node.query::<()>("SET split other PX 600000");
        }
    }
    require_both_other_votes(&redlock, "b");
    let slow = &redlock.nodes[2];
    let is_cleanup = move |r: &Request| r.runs_on("release", key) || r.runs_on("rollback", key);
    slow.proxy.always(is_cleanup, PAST_THE_GRACE);
    for _ in 0..5 {
        assert_waits_for_the_slow_node(|| call(&client));
        assert!(client.flush(TIMEOUT));
        assert!(!slow.exists(key));
    }
}

/// The request that raises the fencing token waits behind the node's vote, but is no backlog.
#[test]
fn release_waits_for_a_late_vote_after_a_second_round() {
    let (redlock, client) = start(3);
    redlock.nodes[0].query::<()>("HSET {job}:lh fencing 8000000000000000");
    let slow = &redlock.nodes[2];
    slow.proxy.always(is_acquire, PAST_THE_GRACE);
    let releases = slow.watch(is_release);
    for _ in 0..5 {
        // Nodes 0 and 1 disagree about the token.
        redlock.nodes[1].query::<()>("DEL {job}:lh");
        let before = releases.hits();
        assert_waits_for_the_slow_node(|| client.mutex("job").lock().unwrap().unlock().unwrap());
        assert!(client.flush(TIMEOUT));
        assert!(releases.hits() > before && !slow.exists("job"));
    }
}

fn try_lock_both_and_exit() {
    let urls = child_args();
    let client = client_with_long_timeouts(Client::builder().redlock(urls));
    assert_busy(client.multi_mutex(["a", "z"]).try_lock());
    std::process::exit(0);
}
entry_point!(try_lock_both_and_exit);

#[test]
#[ignore = "long level"]
fn exit_after_a_failed_multi_mutex_leaves_no_lock() -> TestResult {
    let (redlock, client) = start(3);
    // Every quorum now includes the slow node.
    redlock.nodes[1].server.kill()?;
    let _busy = client.mutex("z").lock()?;
    let voters = [&redlock.nodes[0], &redlock.nodes[2]];
    let is_cleanup = |r: &Request| r.runs_on("release", "a") || r.runs_on("rollback", "a");
    let slow = &voters[1].proxy;
    slow.always(is_cleanup, Action::DelayRequest(ms(50)));
    for _ in 0..10 {
        let urls = redlock.nodes.iter().map(|node| node.proxy.url());
        let child = urls.fold(Child::builder(try_lock_both_and_exit), ChildBuilder::arg);
        child.spawn().assert_success(TIMEOUT);
        assert_eq!(voters.map(|node| node.exists("a")), [false; 2]);
    }
    Ok(())
}
