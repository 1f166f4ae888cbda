//! The rules about replicas and failovers. Each holds for every way of sending.

use test_support::prelude::*;

use super::trial::Trial;
use super::ways::{DATA, Effect, LOCK, Way};
use crate::deployment::replicas::fixtures::proxied_primary::is_probe;
use crate::deployment::replicas::fixtures::shard::{Discovery, Shard, bystander, is_wait};

const FORWARD: Action = Action::DelayReply(Duration::ZERO);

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

/// A replica that serves reads can be busy with one for a while.
pub(super) fn busy_replica_delays_a_call_no_longer_than_it_stalls(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    let replica = &shard.successor().server;
    replica.pause().unwrap();
    trial.send();
    thread::sleep(ms(1500));
    replica.resume().unwrap();
    let outcome = roughly_within(Duration::ZERO, || trial.finish());
    outcome.assert_stored_on(&shard.primary);
}

/// Without `min_replicas`, the call would return after a hold of three seconds.
pub(super) fn required_replica_is_never_left_behind(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder().min_replicas(1), FORWARD);
    let replica = &shard.successor().server;
    replica.pause().unwrap();
    trial.send();
    thread::sleep(secs(4));
    assert!(way.effect == Effect::Read || !trial.has_returned());
    replica.resume().unwrap();
    trial.finish().assert_stored_on(&shard.primary);
}

pub(super) fn dead_replica_fails_no_call(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.successor().server.kill().unwrap();
    trial.send();
    trial.finish().assert_stored_on(&shard.primary);
}

/// The probe for the replica is a write too.
pub(super) fn dead_replica_fails_no_call_on_a_full_server(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), Action::WithholdReply);
    shard.successor().server.kill().unwrap();
    trial.send();
    // The rest of a pipeline has arrived with the request, so the server has run all of it.
    shard.primary.query::<()>("CONFIG SET maxmemory 1");
    let outcome = trial.finish();
    lift_memory_limit(&mut shard.primary.connection());
    outcome.assert_stored_on(&shard.primary);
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
    let outcome = trial.finish();
    if way.effect == Effect::Extension {
        // This is no outage, because there is a new primary.
        outcome.assert_stored_on(shard.successor());
    } else {
        outcome.assert_repeated_if_safe(shard.successor(), 0);
    }
}

/// The old primary confirms the request, and learns of the failover only a second later.
pub(super) fn failover_within_two_seconds_loses_nothing(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.links[0].cut();
    trial.send();
    shard.promote();
    thread::sleep(secs(1));
    shard.announce();
    shard.demote();
    trial.finish().assert_repeated_if_safe(shard.successor(), 0);
}

/// The old primary stays writable, and the client does nothing meanwhile but renew another lock.
pub(super) fn renewals_reveal_a_switch_after(delay: Duration, shard: &Arc<Shard>, way: &Way) {
    let call = (way.prepare)(shard, shard.builder()).unwrap();
    let other = call.client.mutex("other").with_ttl(secs(6));
    let _holder = other.lock().unwrap();
    let mut trial = Trial::begin_call(shard, way, call, Action::WithholdReply);
    shard.promote();
    thread::sleep(delay);
    shard.announce();
    eventually("a renewal reaches the new primary", || {
        shard.successor().renewals("other") > 0
    });
    trial.send();
    trial.finish().assert_repeated_if_safe(shard.successor(), 0);
}

/// The first inquiry comes after the switch, and the old primary then acknowledges as a replica.
pub(super) fn new_primary_does_not_vouch_for_the_old_one(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.promote();
    shard.announce();
    trial.send();
    thread::sleep(ms(600));
    shard.demote();
    let outcome = trial.finish();
    outcome.assert_stored_or_indeterminate(shard.successor());
}

/// Nobody has replaced the primary yet when the hold would end.
pub(super) fn death_voids_what_the_replica_lacks(shard: &Arc<Shard>, way: &Way) {
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.links[0].cut();
    trial.send();
    shard.primary.server.kill().unwrap();
    assert_void_after_a_late_failover(shard, trial);
}

/// The primary answers the probe, and dies while the client waits for news of a failover.
pub(super) fn death_during_the_hold_voids_the_reply(shard: &Arc<Shard>, way: &Way) {
    if way.effect == Effect::Read {
        // A read is not held.
        return;
    }
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    let server = shard.primary.server.clone();
    let has_probed = AtomicBool::new(false);
    let kill = move |request: &Request| {
        has_probed.fetch_or(is_probe(request), Ordering::SeqCst)
            && request.name() == "PING"
            && server.kill().is_ok()
    };
    let death = shard
        .primary
        .proxy
        .once(kill, Action::DisconnectBeforeRequest);
    shard.links[0].cut();
    trial.send();
    assert!(death.wait_hit(TIMEOUT));
    assert_void_after_a_late_failover(shard, trial);
}

/// Replaces a primary that has just died, but only once a hold would have ended.
fn assert_void_after_a_late_failover(shard: &Shard, trial: Trial) {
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

/// A primary that is being replaced grants locks that their callers never get. To a waiter that
/// has seen such a holder, the next primary looks as if it had forgotten the lock.
pub(super) fn unconfirmed_holder_causes_no_cooldown(shard: &Arc<Shard>, way: &Way) {
    if way.effect != Effect::Grant {
        // No other request can be refused.
        return;
    }
    let mut trial = Trial::begin(shard, way, shard.builder(), FORWARD);
    shard.links[0].cut();
    // This also removes the waiter from the queue, so that the rival can overtake it.
    shard.primary.query::<()>("FLUSHALL");
    let _rival = bystander(&shard.primary).mutex(LOCK).try_lock().unwrap();
    trial.send();
    shard.fail_over();
    trial.finish().assert_stored_on(shard.successor());
}
