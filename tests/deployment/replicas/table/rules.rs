//! The rules about replicas and failovers. Each holds for every way of sending.

use test_support::prelude::*;

use super::trial::Trial;
use super::ways::{DATA, Effect, Way};
use crate::deployment::replicas::shard::{Discovery, Shard};

const FORWARD: Action = Action::DelayReply(Duration::ZERO);

/// Whether this `WAIT` asks for any replica, rather than whether the command is allowed.
fn is_wait(request: &Request) -> bool {
    request.name() == "WAIT" && request.args[1] != b"0"
}

/// Promotes the replica with only what it has received by now.
fn lose_the_primary(shard: &Shard) {
    shard.links[0].cut();
    shard.fail_over();
}

fn assert_awaits_a_lag_of(lag: Duration, shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.links[0].set_lag(lag);
    trial.send();
    let outcome = trial.finish();
    lose_the_primary(shard);
    outcome.assert_stored_on(shard.successor());
}

pub(super) fn replica_has_what_is_confirmed(shard: &Arc<Shard>, way: &Way) {
    assert_awaits_a_lag_of(ms(100), shard, way);
}

/// This replica misses the brief `WAIT` behind the request.
pub(super) fn slow_replica_is_awaited(shard: &Arc<Shard>, way: &Way) {
    assert_awaits_a_lag_of(ms(400), shard, way);
}

pub(super) fn dead_replica_fails_no_call(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.successor().server.kill().unwrap();
    trial.send();
    trial.finish().assert_stored_on(&shard.primary);
}

pub(super) fn forbidden_wait_fails_no_call(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.primary.query::<()>("ACL SETUSER default -wait");
    trial.send();
    trial.finish().assert_stored_on(&shard.primary);
}

pub(super) fn zero_turns_waiting_off(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder().min_replicas(0), FORWARD);
    shard.links[0].cut();
    trial.send();
    trial.finish().assert_stored_on(&shard.primary);
    assert_eq!(shard.count(named("WAIT")), 0);
}

pub(super) fn lost_reply_repeats_no_commit(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), Action::DisconnectBeforeReply);
    trial.send();
    trial.finish().assert_repeated_if_safe(&shard.primary, 1);
}

/// On a new connection, `WAIT` would succeed without confirming anything.
pub(super) fn lost_wait_confirms_nothing(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), Action::WithholdReply);
    let proxy = &shard.primary.proxy;
    let lost = proxy.once(is_wait, Action::DisconnectBeforeRequest);
    shard.links[0].cut();
    trial.send();
    shard.fail_over();
    let outcome = trial.finish();
    assert_eq!(lost.hits(), usize::from(way.effect != Effect::Read));
    outcome.assert_repeated_if_safe(shard.successor(), 0);
}

/// The old primary still answers, so only the replica's silence shows the failover.
pub(super) fn promotion_voids_what_the_replica_lacks(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), Action::WithholdReply);
    shard.links[0].cut();
    trial.send();
    shard.fail_over();
    trial.finish().assert_repeated_if_safe(shard.successor(), 0);
}

/// Nobody has replaced the primary yet when the hold would end.
pub(super) fn death_voids_what_the_replica_lacks(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.links[0].cut();
    trial.send();
    shard.primary.server.kill().unwrap();
    let killed_at = Instant::now();
    eventually("a hold would have ended", || {
        trial.has_returned() || killed_at.elapsed() > secs(4)
    });
    shard.fail_over();
    trial.finish().assert_repeated_if_safe(shard.successor(), 0);
}

/// This client waits for no replica, so it has only its knowledge of the failover to go by.
pub(super) fn reply_of_a_known_former_primary_is_void(shard: &Arc<Shard>, way: &Way) {
    if shard.discovery() == Discovery::OneAddress {
        // Nothing tells such a client of a failover.
        return;
    }
    let builder = shard.builder().min_replicas(0);
    let mut trial = Trial::begin(shard, way, builder, Action::WithholdReply);
    shard.links[0].cut();
    trial.send();
    shard.fail_over();
    let successor = shard.successor();
    successor.query::<()>(&format!("SET {DATA} new"));
    let other = trial.client.shared_value::<u8>("other");
    eventually("the client uses the new primary", || {
        other.get().is_ok() && successor.proxy.count(|it| it.contains("other")) > 0
    });
    trial.finish().assert_repeated_if_safe(successor, 0);
}

/// A rejected request has not been applied, so even a commit can be sent again.
pub(super) fn rejected_request_follows_the_failover(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.fail_over();
    shard.demote();
    trial.send();
    trial.finish().assert_stored_on(shard.successor());
}
