//! Runs a test case across lock types and topologies.

use std::fmt::Debug;

use crate::prelude::*;
use crate::threads::test_name;

/// Runs all cases concurrently. Each thread is named after its case, which labels its panic.
pub fn for_each<C: Debug + Send>(cases: impl IntoIterator<Item = C>, test: impl Fn(C) + Sync) {
    let test_name = test_name().unwrap_or_default();
    thread::scope(|scope| {
        for case in cases {
            let thread = thread::Builder::new().name(format!("{test_name} {case:?}"));
            thread.spawn_scoped(scope, || test(case)).unwrap();
        }
    });
}

/// Runs `test` on fresh servers for each set of scripts that the topology supports. A write
/// lock stands for all locks that count permits.
pub fn for_each_script_set<T: Topology>(test: fn(&T, LockType)) {
    let kinds: &[_] = if T::IS_REDLOCK {
        &[LockType::Mutex]
    } else {
        &[LockType::Mutex, LockType::Write, LockType::Job]
    };
    for_each(kinds, |kind| test(&T::start(), *kind));
}
