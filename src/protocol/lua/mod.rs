//! The source of every script, assembled at compile time.
//!
//! - `lib` holds constants and functions. They take parameters and never read `KEYS` or `ARGV`.
//!   It has a directory for each kind of lock, and one for the wait queue that they share.
//! - `mutex`, `redlock`, `permits`, `job`, `value` and `batch` hold the scripts. Each names its
//!   inputs at the top.
//!
//! Lua defines a script's functions again on every call, so a script lists only the files of `lib`
//! that it needs, each after those that it uses itself. `lib/prelude.lua` is always included.
//! Tables are costly too, which is why the exclusive lock passes its keys one by one.
//!
//! For the same reason, the scripts of an uncontended mutex or value begin with a fast path, and
//! define the functions of their slow path only afterward. The simulator checks that the fast path
//! is redundant: without it, every sequence of calls has the same replies and leaves the same keys.
//! What only a holder that has lost its lease needs comes last, in a file named `*_lost.lua`.
//!
//! The files of a script are concatenated, so a slow path sees the variables of its fast path.
//! Comments are not removed. A rollback, a shortening and a deferred release usually send their
//! whole source, so keep the comments in their files short.
//!
//! The tests compile this file too, so it depends only on `std`.
//!
//! # The states of an exclusive lock
//!
//! | Value of the key | State | Ends when |
//! |---|---|---|
//! | None | Free | An acquire takes the lock, or reserves it for the first waiter |
//! | `OWNER` | Held | The owner releases it or rolls back |
//! | `reserved OWNER` | Handed off to a waiter | That waiter claims it or rolls back |
//! | `cooldown OWNER` | Released, but not yet available | The key expires |
//! | `cooldown 000…` | In a protective cooldown, because the server has forgotten the holder | That holder releases it or rolls back |
//!
//! Each of these values also ends if it expires or is force-unlocked. No script runs when a key
//! expires, so the next acquire does what is left to do: it records the crash of a holder, and
//! hands the lock off. `lib/redlock/votes.lua` describes how a Redlock node differs.
//!
//! # Conventions
//!
//! **Numbers.** Arguments and many replies of Redis are strings, and converting them is a
//! significant part of a script's cost. A number that is mostly passed on to commands therefore
//! stays a string. Lua converts a string in arithmetic, as in `ttl_ms + CRASH_RETENTION_MS`.
//! Everywhere else, the scripts convert explicitly, because some other servers embed Lua 5.4.
//!
//! **Missing values.** Redis passes a nil reply to Lua as `false`. A script returns `false` for a
//! nil in the middle of an array, because Lua's `nil` would end the array.
//!
//! **Out of memory.** Renewals and releases must work on a server that is out of memory. Such a
//! server rejects a write that can allocate, such as `SET` or `HSET`, only if it is the script's
//! first write. These scripts therefore begin with one that cannot, such as `DEL` or `PEXPIRE`.
//!
//! **Long scripts.** No script may take time in proportion to a lock's waiters or cooldowns. It
//! works on one `STEP` of them. If its answer depends on the rest, it replies with `{'again'}`, and
//! the client repeats it.
//!
//! **Replication.** `WAIT` covers only the writes that were made up to the last one on its own
//! connection. If a request is applied but its reply is lost, the retry on a new connection may
//! find nothing left to do, and `WAIT` could succeed although no replica has the first write. A
//! script whose reply needs replication therefore writes on a retry too.

use std::sync::OnceLock;

#[derive(Debug)]
pub(crate) struct Script {
    /// The path of the script's own file, without the extension.
    #[allow(dead_code, reason = "only the tests identify scripts by name")]
    pub(crate) name: &'static str,
    pub(crate) source: &'static str,
    pub(crate) sha1: OnceLock<String>,
}

macro_rules! scripts {
    ($($id:ident = $name:literal uses [$($($lib:ident)/+),*]
        $(then $slow:literal uses [$($($slow_lib:ident)/+),*])*;)*) => {
        $(pub(crate) static $id: Script = Script {
            name: $name,
            source: concat!(
                include_str!("lib/prelude.lua"),
                $(include_str!(concat!("lib", $("/", stringify!($lib),)+ ".lua")),)*
                include_str!(concat!($name, ".lua")),
                $(
                    $(include_str!(concat!("lib", $("/", stringify!($slow_lib),)+ ".lua")),)*
                    include_str!(concat!($slow, ".lua")),
                )*
            ),
            sha1: OnceLock::new(),
        };)*

        #[allow(dead_code, reason = "only the tests list the scripts")]
        pub(crate) static ALL: &[&Script] = &[$(&$id),*];
    };
}

scripts! {
    MUTEX_ACQUIRE = "mutex/acquire" uses [value/read] then "mutex/acquire_claim" uses [
        common, steps, queue/operations, queue/invite, mutex/values, mutex/record, mutex/grant,
        mutex/admit
    ] then "mutex/acquire_slow" uses [
        quarantine, queue/enqueue, queue/imminent, mutex/handoff, sighting, mutex/forgotten,
        mutex/sight, mutex/acquire
    ];
    MUTEX_RENEW = "mutex/renew" uses [common] then "mutex/renew_lost" uses [
        mutex/values, mutex/record, sighting, testimony, mutex/forgotten
    ];
    MUTEX_SHORTEN = "mutex/shorten" uses [common, mutex/values];
    MUTEX_RELEASE = "mutex/release" uses [mutex/uncontended] then "mutex/release_slow" uses [
        common, steps, queue/operations, mutex/values, mutex/handoff, mutex/ending, mutex/release
    ] then "mutex/release_lost" uses [testimony, mutex/recall];
    MUTEX_RELEASE_RECORD = "mutex/release_record" uses [common, mutex/ending];
    MUTEX_RELEASE_KEY = "mutex/release_key" uses [common, mutex/values];
    MUTEX_ROLLBACK = "mutex/rollback" uses [
        common, steps, queue/operations, mutex/values, mutex/handoff, mutex/ending, mutex/rollback
    ];
    MUTEX_INSPECT = "mutex/inspect" uses [
        common, steps, queue/operations, queue/list, mutex/values, mutex/record
    ];
    MUTEX_FORCE_UNLOCK = "mutex/force_unlock" uses [
        common, steps, queue/operations, mutex/values, mutex/record, mutex/handoff, mutex/ending
    ];
    MUTEX_CHECK_QUARANTINE = "mutex/check_quarantine" uses [common, quarantine];
    MUTEX_END_QUARANTINE = "mutex/end_quarantine" uses [common, quarantine];

    REDLOCK_ACQUIRE = "redlock/acquire" uses [common, quarantine] then "redlock/acquire_slow" uses [
        steps, queue/operations, queue/enqueue, queue/invite, redlock/ticket, mutex/values,
        mutex/record, mutex/ending, mutex/grant, redlock/votes
    ];
    REDLOCK_YIELD = "redlock/yield" uses [
        common, steps, queue/operations, queue/enqueue, redlock/ticket, mutex/values, mutex/ending,
        redlock/votes
    ];
    REDLOCK_RELEASE = "redlock/release" uses [] then "redlock/release_slow" uses [
        common, steps, queue/operations, mutex/values, mutex/ending, redlock/votes, redlock/token
    ];
    REDLOCK_ROLLBACK = "redlock/rollback" uses [
        common, steps, queue/operations, mutex/values, mutex/ending, redlock/votes
    ];
    REDLOCK_FORCE_UNLOCK = "redlock/force_unlock" uses [
        common, steps, queue/operations, mutex/values, mutex/record, mutex/ending, redlock/votes,
        redlock/token
    ];
    REDLOCK_RAISE_TOKEN = "redlock/raise_token" uses [common, redlock/token];
    REDLOCK_RESTORE = "redlock/restore" uses [
        common, quarantine, steps, queue/operations, mutex/values, mutex/record, redlock/votes,
        redlock/token
    ];

    PERMITS_ACQUIRE = "permits/acquire" uses [
        common, quarantine, steps, queue/operations, queue/enqueue, queue/invite, permits/leases,
        permits/expiry, permits/handoff, permits/history, sighting, permits/forgotten,
        queue/imminent, permits/sight
    ];
    PERMITS_RENEW = "permits/renew" uses [
        common, permits/leases, permits/history
    ] then "permits/renew_lost" uses [
        steps, permits/expiry, sighting, testimony, permits/forgotten
    ];
    PERMITS_SHORTEN = "permits/shorten" uses [common, permits/leases];
    PERMITS_RELEASE = "permits/release" uses [
        common, steps, queue/operations, permits/leases, permits/handoff, permits/expiry, testimony,
        permits/history, permits/recall
    ];
    PERMITS_ROLLBACK = "permits/rollback" uses [
        common, steps, queue/operations, permits/leases, permits/handoff
    ];
    PERMITS_DOWNGRADE = "permits/downgrade" uses [
        common, steps, queue/operations, permits/leases, permits/handoff
    ];
    PERMITS_INSPECT = "permits/inspect" uses [
        common, steps, queue/operations, queue/list, permits/leases, permits/expiry
    ];
    PERMITS_FORCE_UNLOCK = "permits/force_unlock" uses [
        common, steps, queue/operations, permits/leases, permits/expiry, permits/handoff
    ];

    JOB_ACQUIRE = "job/acquire" uses [
        common, quarantine, steps, queue/operations, queue/enqueue, queue/invite, queue/imminent,
        mutex/values, mutex/record, mutex/handoff, mutex/grant, mutex/admit, sighting,
        mutex/forgotten, mutex/sight, mutex/acquire, mutex/ending, mutex/rollback, job/completion,
        job/history
    ];
    JOB_RELEASE = "job/release" uses [
        common, steps, queue/operations, mutex/values, mutex/handoff, mutex/ending, mutex/release,
        testimony, mutex/recall, job/completion, job/history
    ];
    JOB_RELEASE_COMPLETION = "job/release_completion" uses [common, job/completion];
    JOB_RELEASE_HISTORY = "job/release_history" uses [common, job/completion, job/history];
    JOB_ROLLBACK = "job/rollback" uses [
        common, steps, queue/operations, mutex/values, mutex/handoff, mutex/ending, mutex/rollback
    ];
    JOB_GET_HISTORY = "job/get_history" uses [common, job/completion, job/history];
    JOB_DISCARD = "job/discard" uses [common];

    VALUE_STORE = "value/store" uses [mutex/uncontended, value/write] then "value/store_slow" uses [
        common, steps, queue/operations, mutex/values, mutex/handoff, mutex/ending, mutex/release
    ];
    VALUE_STORE_LONG = "value/store_long" uses [value/write];

    BATCH_TAKE = "batch/take" uses [common];
}
