//! Shows that the fast paths are redundant: the scripts behave identically without them.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::redis::Redis;
use crate::server::Server;

const KEYS: &[&str] = &["lock", "record", "waiters", "queue", "wake", "marker"];
const STORE_KEYS: &[&str] = &["value", "lock", "record", "waiters", "queue", "wake"];
const UNCONTENDED: &str = "local is_uncontended = ";
const CLAIM: &str = "local is_claim = ";

#[derive(Clone, Debug)]
enum Step {
    /// A script and its comma-separated arguments. `TOKEN` and `NOW` stand for the current time, in
    /// microseconds and milliseconds.
    Call(&'static str, String),
    /// The server's clock can also step back.
    AdvanceMillis(i64),
    OutOfMemory(bool),
    DeleteLock,
}

/// Returns a call with one of the `arguments`, in which `ID` stands for any owner ID.
fn call(script: &'static str, arguments: &'static [&str]) -> impl Strategy<Value = Step> {
    (select(&["a", "a", "b"]), select(arguments))
        .prop_map(move |(owner, arguments)| Step::Call(script, arguments.replace("ID", owner)))
}

fn mutex_calls() -> BoxedStrategy<Step> {
    prop_oneof![
        4 => call("mutex/acquire", &["ID,500,me", "ID,5000,me,channel=c blocks=shared"]),
        1 => call("mutex/acquire", &["ID,500,me,none,none,TOKEN NOW 500 60000 - owner=c"]),
        4 => call("mutex/release", &["ID", "ID", "ID", "ID,none,100", "ID,cause=panicked"]),
        2 => call("value/store", &[
            "ID,x,0,none,1,none,none,0,7,0,PX,5000",
            "ID,y,0,none,0,,none,0,7,0,PX,5000",
            "ID,y,1,0,1",
            "ID,x,0,none,1",
        ]),
        1 => call("mutex/renew", &["ID,5000"]),
        1 => call("mutex/rollback", &["ID"]),
        1 => call("mutex/force_unlock", &["ID"]),
    ]
    .boxed()
}

fn redlock_calls() -> BoxedStrategy<Step> {
    const ATTEMPTS: &[&str] = &[
        "ID,500,me,none,0,1",
        "ID,5000,me,channel=c blocks=own,0,1",
        "ID,5000,me,channel=c,0,2,TOKEN",
        "ID,5000,me,none,300,1",
    ];
    const RELEASES: &[&str] = &[
        "ID,none,none,TOKEN",
        "ID,none,none,TOKEN",
        // A late release, whose token is older than all others.
        "ID,none,none,1700000000000000",
        "ID,none,100,TOKEN",
        "ID,cause=panicked,none,TOKEN",
    ];
    prop_oneof![
        6 => call("redlock/acquire", ATTEMPTS),
        6 => call("redlock/release", RELEASES),
        1 => call("redlock/yield", ATTEMPTS),
        1 => call("redlock/raise_token", &["ID#1,1800000000900000"]),
        1 => call("redlock/restore", &["ID#1,500,me,TOKEN,0"]),
        1 => call("redlock/rollback", &["ID"]),
        1 => call("redlock/force_unlock", &["ID#1,TOKEN"]),
    ]
    .boxed()
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let sequence = |calls| {
        let step = prop_oneof![
            20 => calls,
            8 => select(&[-50, 1, 1, 20, 20, 600, 70_000]).prop_map(Step::AdvanceMillis),
            1 => select(&[false, false, true]).prop_map(Step::OutOfMemory),
            1 => Just(Step::DeleteLock),
        ];
        prop::collection::vec(step, 1..60)
    };
    prop_oneof![sequence(mutex_calls()), sequence(redlock_calls())]
}

/// Runs `steps`, and describes the reply, the keys and the notifications after each.
fn observe(server: &Server, steps: &[Step]) -> Vec<String> {
    *server.redis() = Redis::default();
    let run = |step: &Step| {
        let mut reply = None;
        match step {
            Step::Call(script, arguments) => {
                let token = (server.redis().now() * 1000).to_string();
                let arguments = arguments.replace("TOKEN", &token);
                let arguments = arguments.replace("NOW", &server.redis().now().to_string());
                let arguments = Vec::from_iter(arguments.split(',').map(String::from));
                let keys = match script.split('/').next() {
                    Some("mutex") => &KEYS[..5],
                    Some("value") => STORE_KEYS,
                    _ => KEYS,
                };
                // The text of an error includes a line number.
                let result = server.eval_on(script, keys, &arguments);
                reply = Some(result.map_err(|error| error.contains("OOM")));
            }
            Step::AdvanceMillis(millis) => server.redis().elapsed_ms += millis,
            Step::OutOfMemory(is_full) => server.redis().is_out_of_memory = *is_full,
            Step::DeleteLock => drop(server.redis().call("DEL", &["lock"])),
        }
        let redis = server.redis();
        format!("{reply:?} {:?} {:?}", redis.dump(), redis.published)
    };
    steps.iter().map(run).collect()
}

fn without_fast_path(condition: &str) -> Server {
    Server::with_mutation(condition, &format!("{condition}false and "))
}

#[test]
fn replies_and_keys_are_the_same_without_the_fast_paths() {
    let with = Server::new();
    let without = [UNCONTENDED, CLAIM].map(without_fast_path);
    let config = ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    proptest!(config, |(steps in steps())| {
        for without in &without {
            prop_assert_eq!(observe(&with, &steps), observe(without, &steps));
        }
    });
}

/// Negative controls: the search reaches each fast path, and each of its conditions matters.
#[test]
fn fast_path_that_handles_too_much_is_detected() {
    let without = Server::new();
    for condition in [
        "not past[2] and ",
        " and not past[3]",
        "not past[3] and ",
        " and redis.call('EXISTS', queue_key) == 0",
        " and not sighting",
        " and not has_queue",
        " and not ticket_us",
        "is_plain and ",
        " <= (tonumber(last_token) or 0)",
        " and token >= (tonumber(past[1]) or 0) + TOKEN_GAP",
        " <= time[1] * 1000000 + time[2]",
        " and (past[2] or '') < released",
    ] {
        let (server, mut runner) = (
            Server::with_mutation(condition, ""),
            TestRunner::deterministic(),
        );
        let is_detected = (0..5000).any(|_| {
            let steps = steps().new_tree(&mut runner).unwrap().current();
            observe(&server, &steps) != observe(&without, &steps)
        });
        assert!(is_detected, "no difference without {condition:?}");
    }
}
