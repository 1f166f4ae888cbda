//! Runs every rule about replicas and failovers against every way of sending a request.
//!
//! A new rule is a function in `rules`, and a row of [`every_rule`]. A new way of sending is a
//! function in `ways`, and a row of [`WAYS`].

mod rules;
mod trial;
mod ways;

use rstest::rstest;
use rstest_reuse::{apply, template};
use test_support::prelude::*;

use self::ways::{WAYS, Way};
use super::fixtures::shard::{Discovery, Shard};

type Rule = fn(&Arc<Shard>, &Way);

#[template]
#[rstest]
#[ignore = "long level"]
#[case::replica(rules::replica_has_what_is_confirmed)]
#[ignore = "long level"]
#[case::slow_replica(rules::slow_replica_is_awaited)]
#[ignore = "long level"]
#[case::busy_replica(rules::busy_replica_delays_a_call_no_longer_than_it_stalls)]
#[ignore = "long level"]
#[case::required_replica(rules::required_replica_is_never_left_behind)]
#[ignore = "long level"]
#[case::dead_replica(rules::dead_replica_fails_no_call)]
#[ignore = "long level"]
#[case::full_server(rules::dead_replica_fails_no_call_on_a_full_server)]
#[ignore = "long level"]
#[case::forbidden_wait(rules::forbidden_wait_fails_no_call)]
#[ignore = "long level"]
#[case::zero(rules::zero_turns_waiting_off)]
#[ignore = "long level"]
#[case::lost_reply(rules::lost_reply_repeats_no_commit)]
#[ignore = "long level"]
#[case::lost_wait(rules::lost_wait_confirms_nothing)]
#[case::promotion(rules::promotion_voids_what_the_replica_lacks)]
#[ignore = "long level"]
#[case::planned_switch(rules::failover_within_two_seconds_loses_nothing)]
#[ignore = "long level"]
#[case::early_switch(rules::new_primary_does_not_vouch_for_the_old_one)]
#[ignore = "long level"]
#[case::death(rules::death_voids_what_the_replica_lacks)]
#[ignore = "long level"]
#[case::death_during_the_hold(rules::death_during_the_hold_voids_the_reply)]
#[ignore = "long level"]
#[case::former_primary(rules::reply_of_a_known_former_primary_is_void)]
#[ignore = "long level"]
#[case::rejection(rules::rejected_request_follows_the_failover)]
#[ignore = "long level"]
#[case::unconfirmed_holder(rules::unconfirmed_holder_causes_no_cooldown)]
fn every_rule(#[case] rule: Rule) {}

/// Gives each way its own servers, and a thread whose name labels its panic.
fn run_every_way(rule: Rule, discovery: Discovery) {
    for_each(&WAYS, |way| rule(&Arc::new(Shard::start(discovery)), way));
}

#[apply(every_rule)]
fn on_sentinel(rule: Rule) {
    run_every_way(rule, Discovery::Sentinel);
}

#[apply(every_rule)]
#[ignore = "long level"]
fn on_cluster(rule: Rule) {
    run_every_way(rule, Discovery::Cluster);
}

#[apply(every_rule)]
#[ignore = "long level"]
fn behind_one_address(rule: Rule) {
    run_every_way(rule, Discovery::OneAddress);
}

#[apply(every_rule)]
#[ignore = "long level"]
fn with_hidden_replicas(rule: Rule) {
    run_hosted(rule, Info::Hidden);
}

/// Once the client has counted the replicas, these servers are the same to it as those above.
#[rstest]
#[case::replica(rules::replica_has_what_is_confirmed)]
#[case::planned_switch(rules::failover_within_two_seconds_loses_nothing)]
#[ignore = "long level"]
fn with_an_unusable_list(
    #[case] rule: Rule,
    #[values(Info::Placeholder, Info::Denied)] info: Info,
) {
    run_hosted(rule, info);
}

fn run_hosted(rule: Rule, info: Info) {
    for_each(&WAYS, |way| rule(&Arc::new(Shard::hosted(info, 1)), way));
}

#[test]
#[ignore = "long level"]
fn after_a_late_switch() {
    for_each(&WAYS, |way| {
        let shard = Arc::new(Shard::start(Discovery::OneAddress));
        rules::renewals_reveal_a_switch_after(secs(5), &shard, way);
    });
}

/// A repeated script finds that its first attempt has done the work, on another connection.
#[test]
fn query_that_writes_nothing_waits_for_what_it_has_seen() -> TestResult {
    let shard = Shard::start(Discovery::OneAddress);
    let client = shard.builder().build()?;
    let mut claim = redis::pipe();
    claim.set_nx("done", 1);
    client.query::<()>(redis::pipe().set("warm", 1))?;
    shard.links[0].set_lag(ms(400));
    shard.primary.query::<()>("SET done 1");
    assert_eq!(client.query::<(bool,)>(&claim)?, (false,));
    shard.links[0].cut();
    assert!(shard.successor().exists("done"));
    Ok(())
}

/// The replica is paused, so nothing may confirm the work that the script finds done.
#[test]
#[ignore = "long level"]
fn query_on_a_full_server_does_not_confirm_what_a_required_replica_lacks() -> TestResult {
    let shard = Shard::start(Discovery::OneAddress);
    let builder = shard.builder().min_replicas(1);
    let client = builder.ttl(TIMEOUT).io_timeout(TIMEOUT).build()?;
    client.query::<()>(redis::pipe().set("warm", 1))?;
    shard.successor().server.pause()?;
    shard.primary.query::<()>("SET done 1");
    shard.primary.query::<()>("CONFIG SET maxmemory 1");
    let mut repeat = redis::pipe();
    let script = "return redis.call('EXISTS', KEYS[1])";
    repeat.cmd("EVAL").arg(script).arg(1).arg("done");
    let error = client.query::<(bool,)>(&repeat).unwrap_err();
    // Some releases queue nothing while they are full.
    assert!(
        error.is_indeterminate() || error.to_string().contains("memory"),
        "{error}"
    );
    Ok(())
}

#[rstest]
#[case::key("resetkeys ~count")]
#[case::command("-del")]
fn query_whose_probe_is_denied_is_not_confirmed(#[case] rule: &str) -> TestResult {
    let shard = Shard::start(Discovery::OneAddress);
    let client = client_with_long_timeouts(shard.builder());
    let increment = || client.query::<(u32,)>(redis::pipe().incr("count", 1));
    assert_eq!(increment()?, (1,));
    shard
        .primary
        .query::<()>(&format!("ACL SETUSER default {rule}"));
    // A key is denied before the commit, but a script's command only during it.
    let error = increment().unwrap_err();
    let count: u32 = shard.primary.query("GET count");
    assert_eq!(count, 1 + u32::from(error.is_indeterminate()), "{error}");
    Ok(())
}

#[test]
fn query_does_not_see_its_own_probe() -> TestResult {
    let shard = Shard::start(Discovery::OneAddress);
    let client = shard.builder().build()?;
    let (keys,): (Vec<String>,) = client.query(redis::pipe().cmd("KEYS").arg("*:lh:*"))?;
    assert_eq!(keys, [""; 0]);
    Ok(())
}
