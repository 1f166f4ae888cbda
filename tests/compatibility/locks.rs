//! An old and a new process share locks and batches, as they do during a rollout.

use test_support::prelude::*;
use test_support::rstest::rstest;

use crate::fixture::Version::{New, Old};
use crate::fixture::*;

/// Passes a lock from `holder` to `waiter`, and returns the two fencing tokens.
pub(crate) fn hand_off(holder: &mut Peer, waiter: &mut Peer, kind: &str) -> [u64; 2] {
    let rival = conflicting(kind);
    holder.run(&format!("lock {kind}"));
    let first = holder.token();
    assert_eq!(waiter.ask(&format!("try-lock {rival}")), "busy", "{kind}");

    waiter.send(&format!("lock {rival}"));
    eventually("the holder sees the waiter", || {
        holder.ask(&format!("waiters {kind}")) == "1"
    });
    holder.run("verify");
    holder.run("unlock");
    // The lock goes straight to the waiter, so it is never free.
    assert_eq!(holder.ask(&format!("try-lock {kind}")), "busy", "{kind}");
    assert_eq!(waiter.receive(), "ok", "{kind}");
    assert_eq!(waiter.ask("predecessor"), "clean", "{kind}");
    let second = waiter.token();
    waiter.run("unlock");
    [first, second]
}

#[rstest]
fn versions_exclude_and_hand_off_to_each_other(
    #[values(Deployment::standalone(), Deployment::redlock())] deployment: Deployment,
) {
    let [mut old, mut new] = deployment.peers(Old);
    for kind in deployment.kinds {
        let there = hand_off(&mut old, &mut new, kind);
        let back = hand_off(&mut new, &mut old, kind);
        let tokens = [there, back].concat();
        assert!(tokens.is_sorted_by(|a, b| a < b), "{kind}: {tokens:?}");
    }
}

/// Tokens follow the server's clock, so they would increase even if a version ignored the stored
/// one. Moving that into the future has the effect of setting the clock back.
#[rstest]
fn tokens_increase_after_the_clock_is_set_back(
    #[values(Deployment::standalone, Deployment::redlock)] start: fn() -> Deployment,
    #[values(Old, New)] first: Version,
) {
    let deployment = start();
    let [mut first, mut second] = deployment.peers(first);
    let mut stored = 0;
    for kind in deployment.kinds {
        first.run(&format!("lock {kind}"));
        stored = first.token().max(stored) + 3_600_000_000;
        first.run("unlock");
        for node in &deployment.nodes {
            for key in node.query::<Vec<String>>("KEYS *") {
                let is_hash = node.query::<String>(&format!("TYPE {key}")) == "hash";
                if is_hash && node.query(&format!("HEXISTS {key} fencing")) {
                    node.query::<()>(&format!("HSET {key} fencing {stored}"));
                }
            }
        }
        second.run(&format!("lock {kind}"));
        assert!(second.token() > stored, "{kind}");
        second.run("unlock");
    }
}

#[rstest]
fn readers_of_both_versions_hold_a_lock_together(#[values(Old, New)] first: Version) {
    let deployment = Deployment::standalone();
    let [mut first, mut second] = deployment.peers(first);
    first.run("lock read");
    second.run("try-lock read");
    assert_eq!(first.ask("inspect read"), second.ask("inspect read"));
    first.run("unlock");
    assert_eq!(first.ask("try-lock write"), "busy");
}

#[rstest]
fn lock_any_waits_for_the_other_version(
    #[values(Deployment::standalone, Deployment::redlock)] start: fn() -> Deployment,
    #[values(Old, New)] first: Version,
) {
    let deployment = start();
    let [mut holder, mut waiter] = deployment.peers(first);
    holder.run("lock set");
    assert_eq!(waiter.ask("try-lock any"), "busy");
    waiter.send("lock any");
    eventually("the holder sees the waiter", || {
        holder.ask("waiters any") == "1"
    });
    holder.run("unlock");
    assert_eq!(waiter.receive(), "ok");
    holder.run("lock any");
    waiter.run("verify");
}

#[test]
fn versions_lose_no_update_of_a_shared_value() {
    let deployment = Deployment::standalone();
    let mut peers = deployment.peers(Old);
    for _ in 0..50 {
        peers.iter_mut().for_each(|peer| peer.send("append key"));
    }
    for _ in 0..50 {
        for peer in &mut peers {
            assert_eq!(peer.receive(), "ok");
        }
    }
    assert_eq!(peers[0].ask("get").matches("None").count(), 100);
}

/// Runs a batch on both peers at once, and then again.
pub(crate) fn share_a_batch(peers: &mut [Peer; 2]) {
    peers.iter_mut().for_each(|peer| peer.send("batch 200"));
    let mut items: Vec<u32> = Vec::new();
    for peer in peers.iter_mut() {
        let reply = peer.receive();
        for item in reply.split(' ') {
            items.push(item.parse().unwrap_or_else(|_| panic!("{reply:?}")));
        }
    }
    items.sort_unstable();
    assert_eq!(items, (0..200).collect::<Vec<_>>());
    for peer in peers {
        assert_eq!(peer.ask("batch 200"), "");
    }
}

#[test]
fn versions_share_a_batch_without_repeating_an_item() {
    let deployment = Deployment::standalone();
    share_a_batch(&mut deployment.peers(Old));
}
