//! The old version obeys the cooldown that protects a forgotten holder, and causes no false one.

use test_support::prelude::*;
use test_support::rstest::rstest;

use crate::fixture::Version::{New, Old};
use crate::fixture::*;

/// Returns a server, a holder of the `version`, and a new waiter that has seen it.
fn contend(version: Version, kind: &str) -> (Deployment, Peer, Peer) {
    let deployment = Deployment::standalone();
    let mut holder = Peer::start(version, &deployment.spec);
    let mut waiter = Peer::start(New, &deployment.spec);
    holder.run(&format!("lock {kind}"));
    waiter.send(&format!("lock {kind}"));
    eventually("the holder sees the waiter", || {
        holder.ask(&format!("waiters {kind}")) == "1"
    });
    (deployment, holder, waiter)
}

#[rstest]
fn old_version_obeys_a_protective_cooldown(
    #[values(Old, New)] version: Version,
    #[values("fair", "job", "write", "permits")] kind: &str,
) {
    let (deployment, mut holder, _waiter) = contend(version, kind);
    let mut old = Peer::start(Old, &deployment.spec);
    deployment.nodes[0].query::<()>("FLUSHALL");
    eventually("the cooldown starts", || {
        old.ask(&format!("inspect {kind}"))
            .starts_with("state=cooldown")
    });
    assert_eq!(old.ask(&format!("try-lock {kind}")), "busy");
    assert_contains(&holder.ask("verify"), "Lost");
}

/// An exit of the old version shortens a lease with these commands, and does not mark the record.
#[rstest]
fn lease_that_the_old_version_shortens_delays_nobody(
    #[values(("fair", "billing:lock"), ("write", "{billing:lock}:lh:rw"))] lock: (&str, &str),
) {
    let (kind, key) = lock;
    let (deployment, holder, mut waiter) = contend(Old, kind);
    drop(holder);
    let server = &deployment.nodes[0];
    if kind == "write" {
        let owners: Vec<String> = server.query(&format!("ZRANGE {key} -1 -1"));
        let (now, _): (u64, u64) = server.query("TIME");
        server.query::<()>(&format!("ZADD {key} {now}000 {}", owners[0]));
    } else {
        assert!(server.query::<bool>(&format!("PEXPIRE {key} 1")));
    }
    let mut observer = Peer::start(New, &deployment.spec);
    eventually("the waiter holds the lock", || {
        let info = observer.ask(&format!("inspect {kind}"));
        assert!(!info.starts_with("state=cooldown"), "{info}");
        info.starts_with("state=held") && info.contains("waiters=[]")
    });
    assert_eq!(waiter.receive(), "ok");
}
