//! Extended leases and fencing tokens of a quorum.

use test_support::prelude::*;

use super::SECOND;

/// Two nodes confirm a short extension, but the third node gets the request late, after a longer extension. This shortens the
/// lease there. Still, a majority must keep the lock until the holder's deadline.
#[test]
fn late_extension_ends_no_lease_too_early() {
    let quorum = RedlockFixture::start(3);
    let client = quorum.builder().io_timeout(SECOND / 2).build().unwrap();
    let lock = client.mutex("d").with_fixed_lease(60 * SECOND);
    let guard = lock.lock().unwrap();
    let third = &quorum.nodes[2];
    let lost = third
        .proxy
        .rule(is_renewal, Action::DropRequest, Times::Once);
    guard.extend(13 * SECOND).unwrap();
    assert!(lost.wait_hit(TIMEOUT));
    quorum.set_partitioned(1, true);
    eventually("the first and the third node confirm it", || {
        guard.extend(60 * SECOND).is_ok()
    });
    third.replay(&third.first_request("renew", "d"));
    let mut given = [0, 1, 2].map(|node| quorum.nodes[node].ttl("d"));
    given.sort_unstable();
    let believed = guard.remaining();
    assert!(
        believed <= given[1],
        "{believed:?} believed, {given:?} on the servers"
    );
}

/// A fencing token that is far ahead of the servers' clocks affects only its own lock.
#[test]
fn high_fencing_token_does_not_spread_to_other_locks() {
    let quorum = RedlockFixture::start(3);
    let client = quorum.client();
    let token = |name: &str| {
        let guard = client.mutex(name).lock().unwrap();
        guard.fencing_token().get()
    };
    let before = token("a");
    let ahead = before + 3_600_000_000;
    for node in &quorum.nodes {
        node.query::<u64>(&format!("HSET {{a}}:lh fencing {ahead}"));
    }
    assert!(token("a") > ahead);
    assert!(token("b") < ahead);
}
