//! The property tests and their negative controls.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::server::Server;
use crate::simulation::Kind::{self, Mutex, Semaphore};
use crate::simulation::{Fate, LONG_TTL, Loss, SHORT_TTL, Simulation, Step};

/// Faults are rare, so that clients make enough progress to reach interesting states.
fn steps() -> impl Strategy<Value = Vec<Step>> {
    let byte = any::<u8>;
    let step = prop_oneof![
        4 => (1..5_u8).prop_map(Step::RoundTrips),
        6 => (byte(), byte()).prop_map(|(id, choice)| Step::Client(id, choice)),
        3 => select(&[1, 50, 300, 700, 1100, 4000, 6000]).prop_map(Step::AdvanceMillis),
        5 => byte().prop_map(|n| Step::Request(n, Fate::Deliver)),
        1 => byte().prop_map(|n| Step::Request(n, Fate::Duplicate)),
        1 => byte().prop_map(|n| Step::Request(n, Fate::Drop)),
        2 => byte().prop_map(Step::Replay),
        5 => byte().prop_map(|n| Step::Reply(n, Fate::Deliver)),
        1 => byte().prop_map(|n| Step::Reply(n, Fate::Drop)),
        3 => byte().prop_map(|n| Step::Notification(n, Fate::Deliver)),
        1 => byte().prop_map(|n| Step::Notification(n, Fate::Duplicate)),
        1 => byte().prop_map(|n| Step::Notification(n, Fate::Drop)),
        1 => any::<bool>().prop_map(Step::OutOfMemory),
        2 => Just(Step::SendRollbacks),
        1 => Just(Step::SaveSnapshot),
        1 => select(&[Loss::Everything, Loss::SinceSnapshot, Loss::Lease]).prop_map(Step::LoseData),
    ];
    prop::collection::vec(step, 1..100)
}

fn config() -> ProptestConfig {
    ProptestConfig {
        failure_persistence: None,
        max_shrink_iters: 20_000,
        ..ProptestConfig::default()
    }
}

fn check_invariants(kind: Kind) {
    let server = Server::new();
    proptest!(config(), |(steps in steps(), ttl in select(&[SHORT_TTL, LONG_TTL]))| {
        Simulation::new(&server, kind, ttl).run(&steps).map_err(TestCaseError::fail)?;
    });
}

/// Runs a script and returns the status of its reply.
fn eval(server: &Server, script: &str, args: &[&str]) -> String {
    let args: Vec<_> = args.iter().map(|&arg| arg.into()).collect();
    let reply = server.eval(script, &args).unwrap();
    reply.status().unwrap().into()
}

#[test]
fn mutex_has_at_most_one_holder() {
    check_invariants(Mutex);
}

#[test]
fn semaphore_callers_never_exceed_their_own_limits() {
    check_invariants(Semaphore);
}

/// One client holds a permit, and another with a higher limit gets a reservation beside it. The third
/// waits, and has to notice that the holder's lease is gone.
#[test]
fn sighting_describes_a_holder_rather_than_a_reservation_that_outlasts_it() {
    let steps = [
        Step::Client(26, 0),
        Step::Client(12, 27),
        Step::Client(1, 44),
        Step::LoseData(Loss::Lease),
    ];
    let server = Server::new();
    let simulation = Simulation::new(&server, Semaphore, SHORT_TTL);
    simulation.run(&steps).unwrap();
}

#[test]
fn crash_is_reported_to_the_next_holder() {
    let server = Server::new();
    proptest!(config(), |(steps in steps())| {
        let mut simulation = Simulation::new(&server, Mutex, SHORT_TTL);
        simulation.is_reliable = true;
        simulation.run(&steps).map_err(TestCaseError::fail)?;
    });
}

#[test]
fn unresponsive_waiter_is_skipped() {
    let server = Server::new();
    let acquire = |owner| {
        eval(
            &server,
            "mutex/acquire",
            &[owner, "60000", "me", "channel=c"],
        )
    };
    acquire("holder");
    acquire("unresponsive");
    acquire("waiter");
    server.redis().elapsed_ms += 3500;
    acquire("waiter");
    eval(&server, "mutex/release", &["holder"]);
    let notification = ("c".to_owned(), "waiter".to_owned());
    assert_eq!(server.redis().published, [notification]);
}

/// Queues a waiter for each of `counts` behind a holder of all 20 permits, and returns how many of
/// them are invited to block.
fn count_invitations(holder_ttl: &str, counts: &[u32]) -> usize {
    let server = Server::new();
    eval(
        &server,
        "permits/acquire",
        &["20/20:holder", holder_ttl, "me"],
    );
    for (index, count) in counts.iter().enumerate() {
        server.redis().elapsed_ms += 1;
        let owner = format!("{count}/20:{index}");
        let args = [&owner, "60000", "me", "channel=c blocks=own"];
        assert_eq!(eval(&server, "permits/acquire", &args), "busy");
    }
    server.redis().published.len()
}

#[test]
fn waiters_are_invited_only_if_one_release_can_admit_them() {
    assert_eq!(count_invitations("60000", &[10, 10, 1]), 2);
    assert_eq!(count_invitations("60000", &[1, 20, 1]), 1);
    assert_eq!(count_invitations("60000", &[1; 12]), 8);
    assert_eq!(count_invitations("1100", &[1]), 0);
}

/// Short random searches can miss this schedule.
#[test]
fn duplicate_release_does_not_affect_the_next_holder() {
    let server = Server::new();
    let acquire = |owner| eval(&server, "mutex/acquire", &[owner, "60000", "me"]);
    let release = |owner| eval(&server, "mutex/release", &[owner]);
    acquire("first");
    assert_eq!(release("first"), "held");
    acquire("second");
    assert_eq!(release("first"), "not_held");
    assert_eq!(release("second"), "held");
}

/// The simulation of Redlock finds this schedule only in one of thousands of seeds.
#[test]
fn late_release_does_not_hide_a_later_holder_from_a_restoration() {
    let server = Server::new();
    let keys = ["lock", "record", "waiters", "queue", "wake", "marker"];
    let run = |script: &str, args: &str| {
        let args = Vec::from_iter(args.split(',').map(String::from));
        let reply = server.eval_on(script, &keys, &args).unwrap();
        reply.status().unwrap().to_owned()
    };
    for (owner, token) in [("third", 3), ("first", 1)] {
        assert_eq!(
            run("redlock/acquire", &format!("{owner},500,me,none,0,1")),
            "granted"
        );
        assert_eq!(
            run("redlock/release", &format!("{owner},none,none,{token}")),
            "held"
        );
    }
    assert_eq!(run("redlock/restore", "second#1,500,me,2,0"), "not_held");
    assert_eq!(run("redlock/restore", "fourth#1,500,me,4,0"), "held");
}

/// Negative controls: each injected bug must cause the expected violation, not just any failure.
#[test]
fn injected_bugs_are_detected() {
    for (kind, old, new, violation) in [
        // A rollback keeps a lock that was granted to the caller.
        (
            Mutex,
            "  if not hand_off(",
            "  if false and not hand_off(",
            "liveness",
        ),
        // A reservation outlasts an unresponsive waiter.
        (
            Mutex,
            "'PX', queue.RESERVATION_MS",
            "'PX', '60000'",
            "liveness",
        ),
        // Any client can release the lock.
        (
            Mutex,
            "value ~= owner and not ends_protection",
            "not value",
            "exclusion",
        ),
        // Fencing tokens leave no room for local handoffs.
        (Mutex, "TOKEN_GAP = 32", "TOKEN_GAP = 1", "fencing"),
        // A copy of an acquire shortens a lease that has been extended.
        (
            Mutex,
            "math.max(tonumber(ttl_ms), redis.call('PTTL', lock))",
            "tonumber(ttl_ms)",
            "exclusion",
        ),
        (
            Semaphore,
            "now_ms + ttl_ms > expiry_ms",
            "true",
            "exclusion",
        ),
        // A waiter does not notice that the record is missing or outdated.
        (Mutex, "< tonumber(seen.token)", "< 0", "exclusion"),
        (Semaphore, "< tonumber(seen.token)", "< 0", "exclusion"),
        // A waiter does not notice that a lease has ended early.
        (Mutex, "'term') ~= nil", "'term') == ''", "exclusion"),
        (Semaphore, "'term') ~= nil", "'term') == ''", "exclusion"),
        // An ordinary expiry counts as an early end.
        (Mutex, "left_ms - age_ms", "left_ms - 0", "false protection"),
        (
            Semaphore,
            "left_ms - age_ms",
            "left_ms - 0",
            "false protection",
        ),
        // The limit is off by one.
        (
            Semaphore,
            "<= permit_limit(owner)",
            "<= permit_limit(owner) + 1",
            "exclusion",
        ),
        // Every caller gets the highest limit.
        (Semaphore, "<= permit_limit(owner)", "<= 3", "exclusion"),
        // A duplicate release returns its permits twice.
        (
            Semaphore,
            "leases, owner) == 0",
            "leases, owner) == 2",
            "accounting",
        ),
    ] {
        let server = Server::with_mutation(old, new);
        let mut runner = TestRunner::deterministic();
        let cases = (steps(), select(&[SHORT_TTL, LONG_TTL]));
        let is_detected = (0..5000).any(|_| {
            let (steps, ttl) = cases.new_tree(&mut runner).unwrap().current();
            let result = Simulation::new(&server, kind, ttl).run(&steps);
            result.is_err_and(|error| error.starts_with(violation))
        });
        assert!(
            is_detected,
            "no {violation} violation of a {kind:?} without {old:?}"
        );
    }
}

/// Those behind the head poll once a second, which would be too late for the next cooldown.
#[test]
fn waiter_that_becomes_the_head_is_notified_of_an_imminent_expiry() {
    for (kind, share) in [("mutex", ""), ("permits", "1/1:")] {
        for (ttl, is_notified) in [("500", true), ("5000", false)] {
            let server = Server::new();
            for owner in ["holder", "head", "next"] {
                server.redis().elapsed_ms += 1;
                let args = [&format!("{share}{owner}"), ttl, "me", "channel=c"];
                eval(&server, &format!("{kind}/acquire"), &args);
            }
            let head = format!("{share}head");
            eval(&server, &format!("{kind}/rollback"), &[&head]);
            let next = ("c".to_owned(), format!("{share}next"));
            assert_eq!(server.redis().published.contains(&next), is_notified);
        }
    }
}
