//! Runs each script that the client sends, including those that the simulation does not use.

use std::collections::BTreeSet;

use crate::lua;
use crate::redis::{Reply, Value};
use crate::server::Server;

const LOCK: &str = "lock,record,waiters,queue,wake";
const QUARANTINED: &str = "lock,record,waiters,queue,wake,marker";
const JOB: &str = "lock,record,waiters,queue,wake,completion,history";
const SCHEDULED: &str = "a,500,me,none,none,1800000000000,1800000060000,none,5000";
const WAITER: &str = "c,500,me,channel=c blocks=own,9000,1";
const SUCCESS: &str =
    "a,none,none,outcome=succeeded,token=1 owner=a,1800000000000,5000,none,1800000060000";
const LATER_SUCCESS: &str = "a,none,none,outcome=succeeded,token=2 owner=a,none,5000";

/// A script, its comma-separated keys and arguments, and the start of its reply's debug output.
type Call = (&'static str, &'static str, &'static str, &'static str);

const GRANTED: &str = r#"List([Text("granted"), Int(18"#;
const BUSY: &str = r#"List([Text("busy"), Int("#;
const HELD: &str = r#"Text("held")"#;
const OK: &str = r#"Text("ok")"#;
const SNAPSHOT: &str = "List([List([List([Text(";

const MUTEX_CALLS: &[Call] = &[
    ("mutex/acquire", LOCK, "a,500,me", GRANTED),
    (
        "mutex/acquire",
        LOCK,
        "b,500,me,channel=c blocks=shared",
        BUSY,
    ),
    (
        "mutex/acquire",
        LOCK,
        "b,500,me,channel=c blocks=shared",
        BUSY,
    ),
    (
        "mutex/acquire",
        LOCK,
        "e,500,me,channel=c blocks=shared",
        BUSY,
    ),
    ("mutex/renew", "lock,record", "a,500", HELD),
    ("mutex/renew", "lock", "a,100", HELD),
    ("mutex/shorten", "lock,record", "a,100", HELD),
    ("mutex/inspect", LOCK, "all", SNAPSHOT),
    ("mutex/release", LOCK, "a", HELD),
    ("mutex/acquire", LOCK, "b,5000,me,channel=c", GRANTED),
    ("mutex/rollback", LOCK, "e", r#"Text("not_held")"#),
    ("mutex/release", LOCK, "b,none,100", HELD),
    ("mutex/force_unlock", LOCK, "cooldown b", HELD),
    ("mutex/acquire", LOCK, "c,500,me", GRANTED),
    ("mutex/rollback", LOCK, "c", HELD),
    ("mutex/acquire", LOCK, "d,500,me", GRANTED),
    ("mutex/release_record", "record", "d,none,100", HELD),
    ("mutex/release_key", "lock", "d,none,100", HELD),
];

const REDLOCK_CALLS: &[Call] = &[
    ("mutex/end_quarantine", "marker", "", OK),
    ("mutex/check_quarantine", "marker", "9000", OK),
    ("mutex/acquire", QUARANTINED, "a,500,me,none,9000", GRANTED),
    ("mutex/release", LOCK, "a", HELD),
    (
        "redlock/acquire",
        QUARANTINED,
        "b,500,me,none,9000,1",
        GRANTED,
    ),
    ("redlock/acquire", QUARANTINED, WAITER, BUSY),
    ("redlock/yield", QUARANTINED, WAITER, OK),
    ("redlock/raise_token", LOCK, "b#1,1890000000000000", HELD),
    (
        "redlock/release",
        LOCK,
        "b,none,none,1890000000000000",
        HELD,
    ),
    ("redlock/acquire", QUARANTINED, WAITER, GRANTED),
    ("redlock/rollback", LOCK, "c", HELD),
    ("redlock/acquire", QUARANTINED, WAITER, GRANTED),
    ("redlock/force_unlock", LOCK, "c#1,1890000000000100", HELD),
    (
        "redlock/restore",
        QUARANTINED,
        "d#2,500,me,1890000000000200,9000",
        HELD,
    ),
];

const PERMIT_CALLS: &[Call] = &[
    ("permits/acquire", LOCK, "3/3:a,500,me", GRANTED),
    ("permits/acquire", LOCK, "1/3:b,500,me,channel=c", BUSY),
    ("permits/renew", "lock,record", "3/3:a,500", HELD),
    ("permits/renew", "lock,record", "3/3:a,100", HELD),
    ("permits/shorten", "lock,record", "3/3:a,100", HELD),
    ("permits/inspect", LOCK, "all", SNAPSHOT),
    ("permits/inspect", LOCK, "last", SNAPSHOT),
    ("permits/inspect", LOCK, "holders", SNAPSHOT),
    ("permits/inspect", LOCK, "summary", SNAPSHOT),
    ("permits/inspect", LOCK, "lease,3/3:a", SNAPSHOT),
    ("permits/downgrade", LOCK, "3/3:a,1/3:a,owner=1/3:a", HELD),
    ("permits/acquire", LOCK, "1/3:b,500,me,channel=c", GRANTED),
    ("permits/release", LOCK, "1/3:b,none,100", HELD),
    ("permits/inspect", LOCK, "page", SNAPSHOT),
    (
        "permits/force_unlock",
        LOCK,
        "1/3:a,1/3:b,1890000000000000",
        HELD,
    ),
    ("permits/acquire", LOCK, "1/3:c,500,me", GRANTED),
    ("permits/rollback", LOCK, "1/3:c", HELD),
];

const JOB_CALLS: &[Call] = &[
    ("job/acquire", JOB, SCHEDULED, GRANTED),
    ("job/rollback", JOB, "a", HELD),
    ("job/acquire", JOB, SCHEDULED, GRANTED),
    ("job/release", JOB, "a,none,none,outcome=failed", HELD),
    ("job/acquire", JOB, SCHEDULED, GRANTED),
    ("job/release", JOB, SUCCESS, HELD),
    ("job/release_completion", "completion", LATER_SUCCESS, HELD),
    ("job/release_history", "history", SUCCESS, HELD),
    ("job/acquire", JOB, SCHEDULED, r#"List([Text("completed")"#),
    (
        "job/get_history",
        "lock,history,completion",
        "",
        "List([Int(",
    ),
    ("job/discard", "completion,history", "2,2", "Int(1)"),
];

const VALUE: &str = "lock,record,waiters,queue,wake,value";
const STORE: &str = "value,lock,record,waiters,queue,wake";
const STORED: &str = r#"List([Text("stored"), Int(1), Int(1)])"#;
const KEPT: &str = r#"List([Text("stored"), Int(1), Int(0)])"#;
const VALUE_CALLS: &[Call] = &[
    (
        "mutex/acquire",
        VALUE,
        "a,500,me,none,none,none,64",
        GRANTED,
    ),
    (
        "mutex/acquire",
        VALUE,
        "b,500,me,channel=c,none,none,64",
        BUSY,
    ),
    (
        "value/store",
        STORE,
        "a,x,0,none,1,,none,0,7,0,PX,5000",
        STORED,
    ),
    (
        "mutex/acquire",
        VALUE,
        "b,500,me,channel=c,none,none,64",
        GRANTED,
    ),
    // Two threads share the turn of `b`. The second one's store arrives first, and then again.
    ("value/store", STORE, "b,y,1,0,1", r#"Text("early")"#),
    (
        "value/store",
        STORE,
        "b,y,0,none,0,none,none,0,8,0,PX,5000",
        KEPT,
    ),
    ("value/store", STORE, "b,y,1,0,1", STORED),
    (
        "value/store",
        STORE,
        "b,y,0,none,0,none,none,0,8,0,PX,5000",
        STORED,
    ),
    (
        "value/store",
        STORE,
        "a,x,0,none,1,,none,0,7,0,PX,5000",
        STORED,
    ),
    ("value/store", STORE, "c,z,0,none,1", r#"Text("not_held")"#),
];

const OTHER: &str = "lock2,record2,waiters2,queue2,wake2,value2";
const SET: &str = "value,lock,record,waiters,queue,wake,value2,lock2,record2,waiters2,queue2,wake2";
const SET_STORED: &str = r#"List([Text("stored"), Int(1), Int(1), Int(1)])"#;
const TRANSFER: &str = "a,b,x,0,none,1,,none,0,7,0,PX,5000,,none,0,8,0,PX,5000";
const SET_CALLS: &[Call] = &[
    (
        "mutex/acquire",
        VALUE,
        "a,500,me,none,none,none,64",
        GRANTED,
    ),
    (
        "value/store",
        SET,
        TRANSFER,
        r#"List([Text("not_held"), Int(1)])"#,
    ),
    (
        "mutex/acquire",
        OTHER,
        "b,500,me,none,none,none,64",
        GRANTED,
    ),
    (
        "mutex/acquire",
        OTHER,
        "c,500,me,channel=c,none,none,64",
        BUSY,
    ),
    (
        "value/store",
        SET,
        "a,b,x,0,none,1,,none,0,7,0,PX,5000,0123,none,keep",
        r#"List([Text("changed"), Int(1)])"#,
    ),
    // The refusal has written nothing, so both keys are still missing. A copy finds the receipt.
    ("value/store", SET, TRANSFER, SET_STORED),
    ("value/store", SET, TRANSFER, SET_STORED),
    (
        "mutex/acquire",
        OTHER,
        "c,500,me,channel=c,none,none,64",
        GRANTED,
    ),
    (
        "value/store_long",
        "new,value",
        ",none,0,7,0,PX,5000,,none,keep",
        "Int(1)",
    ),
    ("value/store_long", "new", ",none,0,7,0,PX,5000", "Nil"),
];

const COUNTER: &str = "counter,queue";
const BATCH_CALLS: &[Call] = &[
    // The first host starts the counter, gets a chunk to read, and then takes one of its items.
    (
        "batch/take",
        COUNTER,
        "300,1,128,0,0,0,1,",
        "List([Int(1), Int(0), List([]), Int(0), Int(128)",
    ),
    (
        "batch/take",
        COUNTER,
        "300,1,128,0,128,1,0,0,-299,1,-298,2",
        r#"List([Int(2), Int(0), List([Text("1")])"#,
    ),
    // The second one cannot restart it.
    (
        "batch/take",
        COUNTER,
        "300,1,128,0,0,0,1,",
        "List([Int(2), Int(1), List([])",
    ),
    (
        "batch/take",
        COUNTER,
        "300,1,128,0,0,2,0,",
        r#"List([Int(3), Int(0), List([Text("2")])"#,
    ),
];

const SEQUENCES: [&[Call]; 7] = [
    MUTEX_CALLS,
    REDLOCK_CALLS,
    PERMIT_CALLS,
    JOB_CALLS,
    VALUE_CALLS,
    SET_CALLS,
    BATCH_CALLS,
];

#[test]
fn every_script_runs() {
    let mut failures = Vec::new();
    for calls in SEQUENCES {
        let server = Server::new();
        for &(script, keys, args, expected) in calls {
            server.redis().elapsed_ms += 1;
            let keys: Vec<_> = keys.split(',').collect();
            let args: Vec<_> = args.split(',').map(String::from).collect();
            let reply = server.eval_on(script, &keys, &args);
            if !format!("{reply:?}").starts_with(&format!("Ok({expected}")) {
                failures.push(format!("{script} {args:?}: {reply:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// The count is the size of the record, less the other fields, so it must know all of them.
#[test]
fn holders_are_counted_exactly_after_every_script() {
    let server = Server::new();
    for &(script, keys, args, _) in PERMIT_CALLS {
        server.redis().elapsed_ms += 1;
        let keys: Vec<_> = keys.split(',').collect();
        let args: Vec<_> = args.split(',').map(String::from).collect();
        server.eval_on(script, &keys, &args).unwrap();
        let Some(Value::Hash(record)) = server.redis().get("record").cloned() else {
            panic!("no record after {script}");
        };
        let holders = record.keys().filter(|name| name.starts_with("holder:"));
        let Ok(Reply::List(reply)) = server.eval("permits/inspect", &["holders".into()]) else {
            panic!("no snapshot after {script}");
        };
        assert_eq!(reply[7], Reply::Int(holders.count() as i64), "{record:?}");
    }
}

#[test]
fn no_script_is_omitted() {
    let sent: BTreeSet<_> = lua::ALL.iter().map(|script| script.name).collect();
    let tested: BTreeSet<_> = SEQUENCES.concat().iter().map(|call| call.0).collect();
    assert_eq!(tested, sent);
}
