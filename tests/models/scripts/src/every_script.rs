//! Runs each script that the client sends, including those that the simulation does not use.
//!
//! Lua 5.4 differs from 5.1 in ways that only show at run time: `math.max` does not convert
//! strings, and integers are distinct from floats.

use std::collections::BTreeSet;

use crate::redis::Reply;
use crate::server::Server;

const MUTEX: &str = "lock,record,waiters,queue";
const QUARANTINED: &str = "lock,record,waiters,queue,leasehold:lh:boot";
const JOB: &str = "lock,record,waiters,queue,completion,history";
const COMPLETION: &str = "a,,0,,completed,1 a me,1800000000000,5000";

/// A script, its comma-separated keys and arguments, and the integer that starts its reply, if any.
type Call = (&'static str, &'static str, &'static str, Option<i64>);

const MUTEX_CALLS: &[Call] = &[
    ("acquire", MUTEX, "a,500,me,", Some(1)),
    ("acquire", MUTEX, "b,500,me,channel", Some(0)),
    ("acquire", MUTEX, "b,500,me,channel", Some(0)),
    ("renew", "lock,record", "a,500", Some(1)),
    ("renew", "lock", "a,100", Some(1)),
    ("inspect", MUTEX, "", None),
    ("release", MUTEX, "a,,0,", Some(1)),
    ("acquire", MUTEX, "b,500,me,channel", Some(1)),
    ("release", MUTEX, "b,,100,", Some(1)),
    ("force_unlock", MUTEX, "cooldown b", Some(1)),
    ("acquire", MUTEX, "c,500,me,", Some(1)),
    ("leave", MUTEX, "c", Some(1)),
    ("acquire", MUTEX, "d,500,me,", Some(1)),
    ("release_record", "record", "d,,100,", Some(1)),
    ("release_key", "lock", "d,,100,", Some(1)),
];

const REDLOCK_CALLS: &[Call] = &[
    ("bootstrap", "leasehold:lh:boot", "", Some(1)),
    ("acquire", QUARANTINED, "a,500,me,,120000", Some(1)),
    ("raise", "lock,record", "a,1900000000000000", Some(1)),
    ("release", MUTEX, "a,,0,1900000000000000", Some(1)),
];

const PERMIT_CALLS: &[Call] = &[
    ("permits_acquire", MUTEX, "3:a,500,me,,3", Some(1)),
    ("permits_acquire", MUTEX, "1:b,500,me,channel,3", Some(0)),
    ("permits_renew", "lock,record", "3:a,500", Some(1)),
    ("permits_renew", "lock,record", "3:a,100", Some(1)),
    ("permits_inspect", MUTEX, "", None),
    ("permits_downgrade", MUTEX, "3:a,1:a,1 1:a me", Some(1)),
    ("permits_acquire", MUTEX, "1:b,500,me,channel,3", Some(1)),
    ("permits_release", MUTEX, "1:b,done,100", Some(1)),
    ("permits_set_limit", MUTEX, "5", Some(1)),
    ("permits_force_unlock", MUTEX, "1:a,1:b", Some(1)),
];

const JOB_CALLS: &[Call] = &[
    ("once_acquire", JOB, "x,500,me,,,,,5000", Some(1)),
    ("once_leave", JOB, "x", Some(1)),
    ("once_acquire", JOB, "y,500,me,,,,,5000", Some(1)),
    ("once_release", JOB, "y,,0,,failed", Some(1)),
    (
        "once_acquire",
        JOB,
        "a,500,me,,1800000000000,1800000060000,,5000",
        Some(1),
    ),
    ("once_release", JOB, COMPLETION, Some(1)),
    ("once_store_completion", "completion", COMPLETION, Some(1)),
    ("once_record_attempt", "history", COMPLETION, Some(1)),
    (
        "once_acquire",
        JOB,
        "b,500,me,,1800000000000,1800000060000,,5000",
        Some(2),
    ),
    ("once_get", JOB, "", None),
    ("once_history", JOB, "", None),
    ("once_discard", "completion", "1", Some(1)),
];

const SEQUENCES: [&[Call]; 4] = [MUTEX_CALLS, REDLOCK_CALLS, PERMIT_CALLS, JOB_CALLS];

fn status(reply: &Reply) -> Option<i64> {
    match reply {
        Reply::Int(status) => Some(*status),
        Reply::List(items) => match items[0] {
            Reply::Int(status) => Some(status),
            _ => None,
        },
        _ => panic!("unexpected reply: {reply:?}"),
    }
}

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
            if reply.as_ref().map(status) != Ok(expected) {
                failures.push(format!("{script} {args:?}: {reply:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn no_script_is_omitted() {
    let source = include_str!("../../../../src/protocol/script.rs");
    let files = source.split("Script::new(include_str!(\"lua/").skip(1);
    let sent: BTreeSet<_> = files.filter_map(|rest| rest.split('.').next()).collect();
    let tested: BTreeSet<_> = SEQUENCES.concat().iter().map(|call| call.0).collect();
    assert_eq!(tested, sent);
}
