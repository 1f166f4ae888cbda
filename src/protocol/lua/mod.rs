//! The source of every script, assembled at compile time.
//!
//! - `lib` holds constants and functions. They take parameters and never read `KEYS` or `ARGV`.
//! - `mutex`, `redlock`, `permits` and `job` hold the scripts. Each names its inputs at the top.
//!
//! Lua defines a script's functions again on every call, so a script lists only the files of `lib`
//! that it needs, each after those that it uses itself. `lib/prelude.lua` is always included.
//! Tables are costly too, which is why the exclusive lock passes its keys one by one.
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
    ($($id:ident = $name:literal uses [$($lib:ident),*];)*) => {
        $(pub(crate) static $id: Script = Script {
            name: $name,
            source: concat!(
                include_str!("lib/prelude.lua"),
                $(include_str!(concat!("lib/", stringify!($lib), ".lua")),)*
                include_str!(concat!($name, ".lua")),
            ),
            sha1: OnceLock::new(),
        };)*

        #[allow(dead_code, reason = "only the tests list the scripts")]
        pub(crate) static ALL: &[&Script] = &[$(&$id),*];
    };
}

scripts! {
    MUTEX_ACQUIRE = "mutex/acquire" uses [
        quarantine, queue, enqueue, mutex, mutex_record, mutex_handoff, mutex_grant,
        mutex_acquire
    ];
    MUTEX_RENEW = "mutex/renew" uses [];
    MUTEX_RELEASE = "mutex/release" uses [queue, mutex, mutex_handoff, mutex_ending, mutex_release];
    MUTEX_RELEASE_RECORD = "mutex/release_record" uses [mutex_ending];
    MUTEX_RELEASE_KEY = "mutex/release_key" uses [mutex];
    MUTEX_ROLLBACK = "mutex/rollback"
        uses [queue, mutex, mutex_handoff, mutex_ending, mutex_rollback];
    MUTEX_INSPECT = "mutex/inspect" uses [queue, list_waiters, mutex_record];
    MUTEX_FORCE_UNLOCK = "mutex/force_unlock"
        uses [queue, mutex, mutex_record, mutex_handoff, mutex_ending];
    MUTEX_CHECK_QUARANTINE = "mutex/check_quarantine" uses [quarantine];
    MUTEX_END_QUARANTINE = "mutex/end_quarantine" uses [quarantine];

    REDLOCK_ACQUIRE = "redlock/acquire" uses [
        quarantine, queue, enqueue, ticket, mutex, mutex_record, mutex_ending, mutex_grant,
        votes
    ];
    REDLOCK_YIELD = "redlock/yield"
        uses [queue, enqueue, ticket, mutex, mutex_ending, votes];
    REDLOCK_RELEASE = "redlock/release" uses [queue, mutex, mutex_ending, votes];
    REDLOCK_ROLLBACK = "redlock/rollback" uses [queue, mutex, mutex_ending, votes];
    REDLOCK_FORCE_UNLOCK = "redlock/force_unlock"
        uses [queue, mutex, mutex_record, mutex_ending, votes];
    REDLOCK_RAISE_TOKEN = "redlock/raise_token" uses [];

    PERMITS_ACQUIRE = "permits/acquire"
        uses [quarantine, queue, enqueue, permits, permits_handoff];
    PERMITS_RENEW = "permits/renew" uses [permits];
    PERMITS_RELEASE = "permits/release" uses [queue, permits, permits_handoff];
    PERMITS_ROLLBACK = "permits/rollback" uses [queue, permits, permits_handoff];
    PERMITS_DOWNGRADE = "permits/downgrade" uses [queue, permits, permits_handoff];
    PERMITS_INSPECT = "permits/inspect" uses [queue, list_waiters, permits];
    PERMITS_FORCE_UNLOCK = "permits/force_unlock" uses [queue, permits, permits_handoff];
    PERMITS_SET_LIMIT = "permits/set_limit" uses [queue, permits, permits_handoff];

    JOB_ACQUIRE = "job/acquire" uses [
        quarantine, queue, enqueue, mutex, mutex_record, mutex_handoff, mutex_grant,
        mutex_acquire, mutex_ending, mutex_rollback, completion, history
    ];
    JOB_RELEASE = "job/release" uses [
        queue, mutex, mutex_handoff, mutex_ending, mutex_release, completion, history
    ];
    JOB_RELEASE_COMPLETION = "job/release_completion" uses [completion];
    JOB_RELEASE_HISTORY = "job/release_history" uses [completion, history];
    JOB_ROLLBACK = "job/rollback" uses [queue, mutex, mutex_handoff, mutex_ending, mutex_rollback];
    JOB_GET_HISTORY = "job/get_history" uses [completion, history];
    JOB_DISCARD = "job/discard" uses [];
}
