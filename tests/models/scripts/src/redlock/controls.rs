//! Negative controls: each removes one rule, and expects a seed to violate a property.
//!
//! Where few seeds fail, the search starts at one that is known to, which keeps the tests fast. Any
//! change to the protocol can move that seed. The search then takes longer, and prints the new one.
//!
//! Two rules have no control, because no property depends on them:
//!
//! - An attempt that finds its own vote grants again. Only a duplicate can find it, and a refusal
//!   would leave the vote in place as well.
//! - Raising the token matches the attempt number. Any vote for the owner ID shows that the node's
//!   next grant comes after the raise, which is all that the order of the tokens needs.
//!
//! Tracking a restoration like any vote has none either. A node that has recorded the release
//! refuses a late restoration anyway, and the holders here never roll back instead of releasing.

use std::panic::Location;

use super::Rule;
use super::checks::Property::{self, *};
use super::scenario::Kind;
use super::world::World;
use crate::server::Server;

const MAX_SEEDS: u64 = 20_000;
const RECORD_RELEASE: &str =
    "record_latest(record, crash and 'revoked' or 'released', owner, token)";

#[track_caller]
fn assert_violates(
    property: Property,
    kind: Kind,
    first: u64,
    server: &Server,
    rule: Option<Rule>,
) {
    let fails = |seed: &u64| {
        let result = World::new(server, kind, *seed, rule).run();
        // The seed must pass with the rule, or its failure shows nothing.
        result.is_err_and(|(violated, _)| violated == property)
            && World::new(&Server::new(), kind, *seed, None).run().is_ok()
    };
    let Some(seed) = (first..first + MAX_SEEDS).find(fails) else {
        panic!("no seed violates {property:?}");
    };
    println!("{}: seed {seed} violates {property:?}", Location::caller());
}

#[track_caller]
fn without_rule(property: Property, first: u64, rule: Rule) {
    assert_violates(property, Kind::Faults, first, &Server::new(), Some(rule));
}

#[track_caller]
fn with_mutation(property: Property, first: u64, old: &str, new: &str) {
    let server = Server::with_mutation(old, new);
    assert_violates(property, Kind::Faults, first, &server, None);
}

#[test]
fn yield_must_spare_a_later_attempt() {
    let old = "stored_attempt > attempt then\n  return 'ok'";
    with_mutation(Votes, 5, old, "false then\n  return 'ok'");
}

#[test]
fn attempt_must_replace_the_vote_of_an_earlier_one() {
    let old = "if holder and value ~= vote then";
    let new = format!("if stored_attempt then vote = value end\n{old}");
    with_mutation(Votes, 1077, old, &new);
}

#[test]
fn attempt_must_spare_the_vote_of_a_later_one() {
    let old = "if stored_attempt and stored_attempt > attempt then\n  -- This request was delayed.";
    let new = format!("stored_attempt = stored_attempt and 0\n{old}");
    with_mutation(Votes, 50, old, &new);
}

#[test]
fn yielded_attempt_must_never_win() {
    without_rule(Votes, 283, Rule::YieldedAttemptNeverWins);
}

#[test]
fn renewal_must_match_the_attempt() {
    let old = "if value == owner then\n  -- A delayed renewal";
    let new = "if string.match(value or '', '^%w+#') == owner:match('^%w+#') then\n  --";
    with_mutation(Votes, 1073, old, new);
}

#[test]
fn release_must_end_the_owner_id() {
    without_rule(Votes, 5, Rule::ReleaseEndsOwner);
}

#[test]
fn rollback_must_end_the_owner_id() {
    without_rule(Votes, 28, Rule::RollbackEndsOwner);
}

#[test]
fn rollback_must_wait_until_the_owner_id_ends() {
    without_rule(Votes, 46, Rule::RollbackAwaitsTheEnd);
}

#[test]
fn progress_requires_the_ticket() {
    without_rule(Progress, 24, Rule::Ticket);
}

#[test]
fn progress_requires_notifications() {
    let old = "redis.pcall('PUBLISH', field(waiter, 'channel'), owner)";
    with_mutation(Progress, 0, old, "");
}

#[test]
fn fairness_requires_a_position_behind_the_last_waiter() {
    with_mutation(Fairness, 12, "(last_us or 0) + 1", "0");
}

#[test]
fn fairness_requires_a_position_behind_the_waiter_that_has_the_vote() {
    with_mutation(Fairness, 3301, "(granted_us or 0) + 1", "0");
}

#[test]
fn cost_requires_that_a_yield_does_not_notify_its_sender() {
    with_mutation(Cost, 35, "if owner == caller then", "if false then");
}

#[test]
fn exclusion_requires_the_quarantine() {
    with_mutation(Exclusion, 446, "if left_ms > 0 then", "if false then");
}

#[test]
fn exclusion_requires_the_quarantine_after_restoring_a_snapshot() {
    with_mutation(Exclusion, 1479, " or seen ~= run_id", "");
}

#[test]
fn tokens_require_the_second_round() {
    without_rule(Tokens, 5, Rule::TokenAgreement);
}

#[test]
fn tokens_require_a_raise_to_match_the_vote() {
    let old = "if redis.call('GET', lock) ~= vote then";
    with_mutation(Tokens, 0, old, "if false then");
}

#[test]
fn tokens_require_that_a_raise_never_lowers() {
    with_mutation(Tokens, 1, "if stored_token < token then", "if true then");
}

#[test]
fn tokens_require_the_clock_after_data_loss() {
    with_mutation(Tokens, 4, "clock_us() - clock_us() % TOKEN_STEP_US", "0");
}

#[test]
fn cleanup_requires_a_rollback_on_every_node() {
    without_rule(Cleanup, 5, Rule::RollbackOnEveryNode);
}

#[test]
fn cleanup_requires_a_release_on_every_node() {
    without_rule(Cleanup, 29, Rule::ReleaseOnEveryNode);
}

#[test]
fn cleanup_requires_repetition() {
    without_rule(Cleanup, 8, Rule::CleanupIsRepeated);
}

#[test]
fn redundancy_requires_restoring_votes() {
    without_rule(Redundancy, 264, Rule::Restore);
}

#[test]
fn restore_must_spare_another_vote() {
    let old = "if not is_unclaimed(value) and owner_of(value) ~= owner then";
    with_mutation(Votes, 813, old, "if false then");
}

#[test]
fn restore_must_respect_the_quarantine() {
    let old = "  return refusal\nend\n\nlocal value = redis.call('GET', lock)\nif value == vote";
    with_mutation(Finality, 4, old, &old.replace("return refusal", ""));
}

#[test]
fn restore_must_not_follow_a_release() {
    with_mutation(Finality, 218, "ends_lease(released) or ", "");
}

#[test]
fn restore_must_not_follow_a_panic() {
    let new = format!("if not crash then {RECORD_RELEASE} end");
    with_mutation(Finality, 3354, RECORD_RELEASE, &new);
}

#[test]
fn restore_must_not_follow_a_release_that_found_no_vote() {
    let new = format!("if was_last_holder then {RECORD_RELEASE} end");
    with_mutation(Finality, 1204, RECORD_RELEASE, &new);
}

#[test]
fn restore_must_not_undo_force_unlock() {
    let old = "record_latest(record, 'revoked', owner, token)";
    with_mutation(Finality, 23, old, "");
}

#[test]
fn restore_must_recognize_its_own_revocation_by_the_owner_id() {
    with_mutation(Finality, 448, "field(entry, 'owner') == owner or ", "");
}

#[test]
fn restore_must_not_hide_a_later_holder() {
    with_mutation(Finality, 46, " or token_in(entry) >= tonumber(token)", "");
}

#[test]
fn late_release_must_keep_the_crash_of_a_later_holder() {
    let old = "unrepaired = stored_crash";
    let server = Server::with_mutation(old, "");
    assert_violates(Reports, Kind::DistantNodes, 0, &server, None);
}
