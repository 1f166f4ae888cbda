//! Runs a test case across lock types and topologies.

use std::fmt::Debug;

use crate::prelude::*;

/// Runs all cases concurrently. Each thread is named after its case, which labels its panic.
pub fn for_each<C: Debug + Send>(cases: impl IntoIterator<Item = C>, test: impl Fn(C) + Sync) {
    thread::scope(|scope| {
        for case in cases {
            let thread = thread::Builder::new().name(format!("{case:?}"));
            thread.spawn_scoped(scope, || test(case)).unwrap();
        }
    });
}

/// Runs `test` on fresh servers for each lock type that the topology supports.
pub fn for_each_lock_type<T: Topology>(test: fn(&T, LockType)) {
    let is_supported = |kind: &LockType| !T::IS_REDLOCK || kind.lock_kind() == LockKind::Mutex;
    let kinds = LockType::ALL.into_iter().filter(is_supported);
    for_each(kinds, |kind| test(&T::with_args([]), kind));
}
