//! Cleanup never removes a vote that a holder counts on, and finishes before the program exits.

use leasehold::Result;
use rstest::rstest;
use test_support::prelude::*;

use super::{start, wait_for_copies};
use crate::deployment::helpers::*;

#[test]
fn node_whose_reply_was_lost_is_not_rolled_back_under_the_holder() -> TestResult {
    let (redlock, client) = start(3);
    let [_, second, third] = &redlock.nodes[..] else {
        unreachable!()
    };
    let lost_reply = inject_once(third, "acquire", Action::DisconnectBeforeReply);
    let stalled_rollback = inject(third, "rollback", Action::DisconnectBeforeRequest);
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

/// The acquire reaches one node after the first cleanup, which therefore finds nothing.
#[rstest]
fn cleanup_is_repeated_where_a_vote_was_indeterminate(#[values(false, true)] used: bool) {
    let (redlock, client) = start(3);
    let late = &redlock.nodes[2];
    let withheld = inject_once(late, "acquire", Action::DisconnectBeforeRequest);
    let guard = client.mutex("job").lock().unwrap();
    assert!(withheld.wait_hit(TIMEOUT));
    let script = if used { "release" } else { "rollback" };
    let cleanups = late.watch(|r: &Request| is_release(r) || is_rollback(r));
    if used {
        guard.unlock().unwrap();
    } else {
        guard.release_unused().unwrap();
    }
    assert!(client.flush(TIMEOUT));
    assert!(cleanups.hits() >= 2, "{}", cleanups.hits());
    let punctual = redlock.nodes[0].proxy.count(runs_on(script, "job"));
    assert_eq!(punctual, 1);
}

/// Each case leaves `a` unlocked. Another library holds `z`, and `split` on two of three nodes.
#[rstest]
#[case::release("a", |c: &Client| c.mutex("a").lock()?.unlock())]
#[case::rollback("a", |c: &Client| c.mutex("a").lock()?.release_unused())]
#[case::partial_multi_mutex("a", |c: &Client| c.multi_mutex(["a", "z"]).try_lock().map(drop))]
#[case::minority_grant("split", |c: &Client| c.mutex("split").try_lock().map(drop))]
fn cleanup_reaches_a_slightly_slower_node_before_the_call_returns(
    #[case] key: &str,
    #[case] call: fn(&Client) -> Result<()>,
) {
    let (redlock, client) = start(3);
    for (index, node) in redlock.nodes.iter().enumerate() {
        set_foreign_lock(&mut node.connection(), "z", secs(600));
        if index < 2 {
            node.query::<()>("SET split other PX 600000");
        }
    }
    let slow = &redlock.nodes[2];
    let is_cleanup = |r: &Request| is_release(r) || is_rollback(r);
    slow.proxy.always(is_cleanup, Action::DelayRequest(ms(50)));
    // The wait is brief, so a busy machine may need several tries.
    let (mut raw, mut streak) = (slow.connection(), 0);
    eventually("three calls in a row wait for the node", || {
        let _ = call(&client);
        streak = if exists(&mut raw, key) { 0 } else { streak + 1 };
        assert!(client.flush(TIMEOUT));
        streak == 3
    });
}

#[test]
#[ignore = "child process entry point"]
fn try_lock_both_and_exit() {
    let urls = child_args();
    let client = Client::builder().redlock(urls).build().unwrap();
    let result = client.multi_mutex(["a", "z"]).try_lock();
    assert_fails(result, ErrorKind::WouldBlock);
    std::process::exit(0);
}

#[test]
fn exit_after_a_failed_multi_mutex_leaves_no_lock() -> TestResult {
    let (redlock, client) = start(3);
    let _busy = client.mutex("z").lock()?;
    // The third node is awaited only briefly, so a busy machine may need more than ten runs.
    let mut streak = 0;
    eventually("ten runs in a row leave no key", || {
        let urls = redlock.nodes.iter().map(|node| node.server.url());
        let child = urls.fold(Child::builder(try_lock_both_and_exit), ChildBuilder::arg);
        child.spawn().assert_success(TIMEOUT);
        let left = redlock.count_with_key(0..3, "a");
        assert!(left <= 1, "a quorum was not rolled back");
        for node in &redlock.nodes {
            node.query::<()>("DEL a");
        }
        streak = if left == 0 { streak + 1 } else { 0 };
        streak == 10
    });
    Ok(())
}
