//! The source of every script, assembled at compile time.
//!
//! - `lib` holds constants and functions. They take parameters and never read `KEYS` or `ARGV`.
//! - `mutex`, `redlock`, `permits` and `job` hold the scripts. Each names its inputs at the top.
//!
//! Lua defines a script's functions again on every call, so a script lists only the files of `lib`
//! that it needs, each after those that it uses itself. `lib/prelude.lua` is always included.
//! Tables are costly too, which is why the exclusive lock passes its keys one by one.
//!
//! For the same reason, the four scripts of an uncontended mutex begin with a fast path, and define
//! the functions of their slow path only afterward. The simulator checks that the fast path is
//! redundant: without it, every sequence of calls has the same replies and leaves the same keys.
//!
//! Outside of arithmetic, the scripts convert numbers explicitly, because some other servers embed
//! Lua 5.4. They must also renew and release on a server that is out of memory, which accepts any
//! write once the script has made one that cannot allocate.
//!
//! The tests compile this file too, so it depends only on `std`.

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
    ($($id:ident = $name:literal uses [$($lib:ident),*]
        $(then $slow:literal uses [$($slow_lib:ident),*])?;)*) => {
        $(pub(crate) static $id: Script = Script {
            name: $name,
            source: concat!(
                include_str!("lib/prelude.lua"),
                $(include_str!(concat!("lib/", stringify!($lib), ".lua")),)*
                include_str!(concat!($name, ".lua")),
                $(
                    $(include_str!(concat!("lib/", stringify!($slow_lib), ".lua")),)*
                    include_str!(concat!($slow, ".lua")),
                )?
            ),
            sha1: OnceLock::new(),
        };)*

        #[allow(dead_code, reason = "only the tests list the scripts")]
        pub(crate) static ALL: &[&Script] = &[$(&$id),*];
    };
}

scripts! {
    MUTEX_ACQUIRE = "mutex/acquire" uses [] then "mutex/acquire_slow" uses [
        common, quarantine, queue, enqueue, mutex, mutex_record, mutex_handoff, mutex_grant,
        mutex_acquire
    ];
    MUTEX_RENEW = "mutex/renew" uses [];
    MUTEX_RELEASE = "mutex/release" uses [] then "mutex/release_slow" uses [
        common, queue, mutex, mutex_handoff, mutex_ending, mutex_release
    ];
    MUTEX_RELEASE_RECORD = "mutex/release_record" uses [common, mutex_ending];
    MUTEX_RELEASE_KEY = "mutex/release_key" uses [common, mutex];
    MUTEX_ROLLBACK = "mutex/rollback" uses [
        common, queue, mutex, mutex_handoff, mutex_ending, mutex_rollback
    ];
    MUTEX_INSPECT = "mutex/inspect" uses [common, queue, list_waiters, mutex_record];
    MUTEX_FORCE_UNLOCK = "mutex/force_unlock" uses [
        common, queue, mutex, mutex_record, mutex_handoff, mutex_ending
    ];
    MUTEX_CHECK_QUARANTINE = "mutex/check_quarantine" uses [common, quarantine];
    MUTEX_END_QUARANTINE = "mutex/end_quarantine" uses [common, quarantine];

    REDLOCK_ACQUIRE = "redlock/acquire" uses [common, quarantine] then "redlock/acquire_slow" uses [
        queue, enqueue, ticket, mutex, mutex_record, mutex_ending, mutex_grant, votes
    ];
    REDLOCK_YIELD = "redlock/yield" uses [
        common, queue, enqueue, ticket, mutex, mutex_ending, votes
    ];
    REDLOCK_RELEASE = "redlock/release" uses [] then "redlock/release_slow" uses [
        common, queue, mutex, mutex_ending, votes, token
    ];
    REDLOCK_ROLLBACK = "redlock/rollback" uses [common, queue, mutex, mutex_ending, votes];
    REDLOCK_FORCE_UNLOCK = "redlock/force_unlock" uses [
        common, queue, mutex, mutex_record, mutex_ending, votes, token
    ];
    REDLOCK_RAISE_TOKEN = "redlock/raise_token" uses [common, token];
    REDLOCK_RESTORE = "redlock/restore" uses [
        common, quarantine, queue, mutex, mutex_record, votes, token
    ];

    PERMITS_ACQUIRE = "permits/acquire" uses [
        common, quarantine, queue, enqueue, permits, permits_handoff
    ];
    PERMITS_RENEW = "permits/renew" uses [common, permits];
    PERMITS_RELEASE = "permits/release" uses [common, queue, permits, permits_handoff];
    PERMITS_ROLLBACK = "permits/rollback" uses [common, queue, permits, permits_handoff];
    PERMITS_DOWNGRADE = "permits/downgrade" uses [common, queue, permits, permits_handoff];
    PERMITS_INSPECT = "permits/inspect" uses [common, queue, list_waiters, permits];
    PERMITS_FORCE_UNLOCK = "permits/force_unlock" uses [common, queue, permits, permits_handoff];
    PERMITS_SET_LIMIT = "permits/set_limit" uses [common, queue, permits, permits_handoff];

    JOB_ACQUIRE = "job/acquire" uses [
        common, quarantine, queue, enqueue, mutex, mutex_record, mutex_handoff, mutex_grant,
        mutex_acquire, mutex_ending, mutex_rollback, completion, history
    ];
    JOB_RELEASE = "job/release" uses [
        common, queue, mutex, mutex_handoff, mutex_ending, mutex_release, completion, history
    ];
    JOB_RELEASE_COMPLETION = "job/release_completion" uses [common, completion];
    JOB_RELEASE_HISTORY = "job/release_history" uses [common, completion, history];
    JOB_ROLLBACK = "job/rollback" uses [
        common, queue, mutex, mutex_handoff, mutex_ending, mutex_rollback
    ];
    JOB_GET_HISTORY = "job/get_history" uses [common, completion, history];
    JOB_DISCARD = "job/discard" uses [common];
}
